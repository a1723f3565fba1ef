//! Prints progress and reports.

use std::io::{ErrorKind, IsTerminal, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use trireme_scenario::Report;
use trireme_simulation_flags::Output;

/// Moves the cursor to the start of the line, and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";

/// Prints one line of progress to standard error. On a terminal, it replaces the previous line.
pub fn show_progress(line: &str) {
    if std::io::stderr().is_terminal() {
        eprint!("{ERASE_LINE}{line}");
    } else {
        eprintln!("{line}");
    }
}

/// Erases the line of progress from a terminal.
pub fn clear_progress() {
    if std::io::stderr().is_terminal() {
        eprint!("{ERASE_LINE}");
    }
}

/// Rejects an invalid `--report` path, so that the error does not come at the end of a long run.
pub fn check_report_path(html_file: Option<&Path>) -> Result<()> {
    let Some(file) = html_file else {
        return Ok(());
    };
    let is_valid = !file.is_dir()
        && std::path::absolute(file)?
            .parent()
            .is_some_and(Path::is_dir);
    ensure!(
        is_valid,
        "invalid --report {}: expected a file in an existing directory",
        file.display()
    );
    Ok(())
}

/// Prints a report to standard output, and writes its HTML page to `html_file`.
pub fn publish(report: &Report, html_file: Option<&Path>, format: Output) -> Result<()> {
    let text = match format {
        Output::Text => report.to_string(),
        Output::Json => serde_json::to_string(report)? + "\n",
    };
    // The page is written even if printing fails.
    let printed = std::io::stdout().write_all(text.as_bytes());

    if let Some(file) = html_file {
        std::fs::write(file, report.html())
            .with_context(|| format!("failed to write {}", file.display()))?;
    }

    match printed {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        printed => printed.context("failed to print the result"),
    }
}
