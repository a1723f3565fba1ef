//! What people see: logs, tables, and the end on a signal.

use std::io::IsTerminal;

use clap::ValueEnum;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// Daemons log at `info`, commands only warnings; `RUST_LOG` says otherwise.
pub fn start_logging(daemon: bool) {
    // Of a lost server openraft warns with every heartbeat; trireme_raft says once that it is lost.
    let default = if daemon {
        "info,openraft=error,libcontainer=warn"
    } else {
        "error"
    };
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(daemon)
        .init();
}

/// Cancels on the first SIGTERM or SIGINT; a second one ends the process at once. From the moment that this
/// returns, not from when the task is first run: what a command makes until then would be left behind.
pub fn cancel_on_signal(shutdown: CancellationToken) -> std::io::Result<JoinHandle<()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if shutdown.is_cancelled() {
                std::process::exit(130);
            }
            shutdown.cancel();
        }
    }))
}

/// Rows under headings, columns as wide as their widest cell and two spaces apart.
pub fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = headings
        .iter()
        .map(|heading| heading.chars().count())
        .collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let headings: Vec<String> = headings.iter().map(|&heading| heading.to_owned()).collect();
    let mut text = String::new();
    for row in std::iter::once(&headings).chain(rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&format!("{cell:<width$}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// What a command prints. Other programs rely on the names in the JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text
    #[default]
    Text,
    /// JSON, for scripts
    Json,
}

impl Format {
    /// A table, or a list of objects whose fields are the headings in lower case.
    pub fn rows(self, headings: &[&str], rows: &[Vec<String>]) -> String {
        if self == Format::Text {
            return table(headings, rows);
        }
        let name = |heading: &&str| heading.to_lowercase().replace(' ', "_");
        let object = |row: &Vec<String>| -> Value {
            let fields = headings.iter().map(name).zip(row.iter().cloned());
            fields
                .map(|(name, cell)| (name, Value::from(cell)))
                .collect()
        };
        let list: Vec<Value> = rows.iter().map(object).collect();
        format!("{:#}\n", Value::from(list))
    }
}

/// Bytes as people read them.
pub fn format_megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1_000_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_rows_are_objects() {
        let rows = vec![vec!["a".to_owned(), "3".to_owned()]];
        let text = Format::Json.rows(&["NAME", "DAYS LEFT"], &rows);
        let read: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(read, serde_json::json!([{"name": "a", "days_left": "3"}]));
    }

    #[test]
    fn columns_line_up() {
        let rows = vec![
            vec!["a".to_owned(), "leader".to_owned()],
            vec!["server-2".to_owned(), "x".to_owned()],
        ];
        let text = table(&["NAME", "ROLE"], &rows);
        assert_eq!(text, "NAME      ROLE\na         leader\nserver-2  x\n");
    }
}
