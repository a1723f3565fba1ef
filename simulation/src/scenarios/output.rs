//! Prints progress and reports.

use std::io::{ErrorKind, IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use trireme_scenario::{Detail, Report};
use trireme_simulation_flags::{Common, Output};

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

/// Prints a warning to standard error.
pub fn warn(warning: String) {
    eprintln!("Warning: {warning}");
}

/// Erases the line of progress from a terminal.
pub fn clear_progress() {
    if std::io::stderr().is_terminal() {
        eprint!("{ERASE_LINE}");
    }
}

/// The files to which a report is written.
#[derive(Default)]
pub struct ReportFiles<'a> {
    /// The HTML page.
    pub html: Option<&'a Path>,
    /// The JUnit XML report.
    pub junit: Option<&'a Path>,
    /// The SARIF log.
    pub sarif: Option<&'a Path>,
}

impl ReportFiles<'_> {
    /// Returns the files that the flags name, after checking that they overwrite neither the `inputs` nor each other.
    pub fn from_flags<'a>(flags: &'a Common, inputs: &[&PathBuf]) -> Result<ReportFiles<'a>> {
        let files = ReportFiles {
            html: flags.report.as_deref(),
            junit: flags.junit.as_deref(),
            sarif: flags.sarif.as_deref(),
        };

        let resolve = |file: &Path| file.canonicalize().or_else(|_| std::path::absolute(file));
        let inputs = inputs.iter().copied().chain(&flags.kubeconfig);
        let mut used: Vec<PathBuf> = inputs.flat_map(|file| resolve(file)).collect();
        for (flag, file) in [
            ("--report", files.html),
            ("--junit", files.junit),
            ("--sarif", files.sarif),
        ] {
            let Some(file) = file else { continue };
            check_path(flag, file)?;

            // A YAML file can also be an input as part of a directory.
            let path = resolve(file)?;
            let is_yaml = path
                .extension()
                .is_some_and(|extension| extension == "yaml" || extension == "yml");
            ensure!(
                !(used.contains(&path) || is_yaml && path.exists()),
                "invalid {flag} {}: the report would overwrite an input or another report",
                file.display()
            );
            used.push(path);
        }
        Ok(files)
    }
}

/// Rejects an invalid path of an output file, so that the error does not come at the end of a long run.
pub fn check_path(flag: &str, file: &Path) -> Result<()> {
    let is_valid = !file.is_dir()
        && std::path::absolute(file)?
            .parent()
            .is_some_and(Path::is_dir);
    ensure!(
        is_valid,
        "invalid {flag} {}: expected a file in an existing directory",
        file.display()
    );
    Ok(())
}

/// The format of a report on standard output.
#[derive(Clone, Copy)]
pub enum Format {
    /// Text for a terminal.
    Text(Detail),
    /// One line of JSON.
    Json,
}

impl Format {
    /// Returns the format that the flags select.
    pub fn from_flags(flags: &Common) -> Format {
        match flags.output {
            Output::Json => Format::Json,
            Output::Text if flags.verbose => Format::Text(Detail::Full),
            Output::Text => Format::Text(Detail::Brief),
        }
    }
}

/// Prints a report to standard output, and writes its files.
pub fn publish(report: &Report, files: &ReportFiles, format: Format) -> Result<()> {
    let text = match format {
        Format::Text(detail) => report.text(detail),
        Format::Json => serde_json::to_string(report)? + "\n",
    };
    // The files are written even if printing fails.
    let printed = std::io::stdout().write_all(text.as_bytes());

    let write = |file: Option<&Path>, render: fn(&Report) -> String| match file {
        Some(file) => std::fs::write(file, render(report))
            .with_context(|| format!("failed to write {}", file.display())),
        None => Ok(()),
    };
    write(files.html, Report::html)?;
    write(files.junit, Report::junit)?;
    write(files.sarif, Report::sarif)?;

    match printed {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        printed => printed.context("failed to print the result"),
    }
}
