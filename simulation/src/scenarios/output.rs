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

/// Checks that the report files overwrite neither the `inputs` nor each other.
pub fn check_report_paths(flags: &Common, inputs: &[&PathBuf]) -> Result<()> {
    let resolve = |file: &Path| file.canonicalize().or_else(|_| std::path::absolute(file));
    let inputs = inputs.iter().copied().chain(&flags.kubeconfig);
    let mut used: Vec<PathBuf> = inputs.flat_map(|file| resolve(file)).collect();
    for (flag, file) in [
        ("--report", &flags.report),
        ("--junit", &flags.junit),
        ("--sarif", &flags.sarif),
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
    Ok(())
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

/// Writes an output file.
pub fn write_file(file: &Path, text: &str) -> Result<()> {
    std::fs::write(file, text).with_context(|| format!("failed to write {}", file.display()))
}

/// Prints a report to standard output, and writes the files that the flags name.
pub fn publish(report: &Report, flags: &Common) -> Result<()> {
    let text = match flags.output {
        Output::Json => serde_json::to_string(report)? + "\n",
        Output::Text if flags.verbose => report.text(Detail::Full),
        Output::Text => report.text(Detail::Brief),
    };
    // The files are written even if printing fails.
    let printed = std::io::stdout().write_all(text.as_bytes());

    if let Some(file) = &flags.report {
        write_file(file, &report.html())?;
    }
    if let Some(file) = &flags.junit {
        write_file(file, &report.junit())?;
    }
    if let Some(file) = &flags.sarif {
        write_file(file, &report.sarif())?;
    }

    match printed {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        printed => printed.context("failed to print the result"),
    }
}
