//! Terminal output and signal handling: logging, tables and output formats.

use std::io::IsTerminal;

use clap::ValueEnum;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::log_filter::with_current_crate_names;

/// Initializes logging: `info` for daemons and errors only for other commands, unless `RUST_LOG` is set.
pub fn start_logging(daemon: bool) {
    // Suppress openraft's warnings: it warns on every heartbeat to an unreachable server, and `trireme_raft` already
    // logs that condition once.
    let default = if daemon {
        "info,openraft=error,libcontainer=warn"
    } else {
        "error,trireme_image=warn,trireme_external_client=warn"
    };
    let filter = std::env::var(EnvFilter::DEFAULT_ENV)
        .ok()
        .and_then(|filter| EnvFilter::try_new(with_current_crate_names(&filter)).ok())
        .unwrap_or_else(|| EnvFilter::new(default));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| crate::maintenance::LogWriter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(daemon)
        .init();
}

/// Formats an error with its causes. A cause is left out if the preceding message already ends with it.
pub fn describe(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.ends_with(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Cancels `shutdown` on the first SIGTERM or SIGINT; a second signal exits immediately. The handlers are installed
/// before this function returns, not when the spawned task first runs. Otherwise an early signal would terminate the
/// process before it could clean up the resources that the command has created.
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

/// Formats a table. Each column is as wide as its widest cell, with two spaces between columns.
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

/// Output format of a command. Scripts rely on the field names in the JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text
    #[default]
    Text,
    /// JSON, for scripts
    Json,
}

impl Format {
    /// Formats rows as a table, or as a JSON array of objects whose keys are the lowercase headings.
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

/// Formats a size in megabytes (10^6 bytes).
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
