//! Runs the simulator's binary.

use std::process::Command;

use serde_json::Value;

/// The text that a command has printed.
pub struct Printed {
    pub stdout: String,
    pub stderr: String,
}

/// Returns the command that runs the simulator with these space-separated arguments.
pub fn simulator(arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_simulation"));
    command.args(arguments.split_whitespace());
    command
}

/// Runs a command, and checks its exit code.
#[track_caller]
pub fn run(command: &mut Command, expected_code: i32) -> Printed {
    let output = command.output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(
        output.status.code(),
        Some(expected_code),
        "{command:?}: {stderr} {stdout:.10000}"
    );
    Printed { stdout, stderr }
}

/// Runs a command, checks its exit code, and returns its JSON report, or `Null` if it has printed none.
#[track_caller]
pub fn report(command: &mut Command, expected_code: i32) -> Value {
    serde_json::from_str(&run(command, expected_code).stdout).unwrap_or_default()
}
