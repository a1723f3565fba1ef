//! Runs the host's network tools.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use crate::NetworkError;

/// Runs a program with `input` as its standard input, and returns its output.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, NetworkError> {
    let attempt = || {
        let mut child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        // If the program exits early, its own message is the better error.
        let _ = child
            .stdin
            .take()
            .map(|mut stdin| stdin.write_all(input.as_bytes()));
        let output = child.wait_with_output()?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(io::Error::other(text(&output.stderr))),
        }
    };
    attempt().map_err(|error| NetworkError::Command {
        program: program.to_owned(),
        cause: error.to_string(),
    })
}
