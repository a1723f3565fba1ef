//! The container shim as a separate binary, equivalent to `trireme shim`. The separate binary omits the server code, so
//! a container's shim neither spends time loading that code nor keeps it in memory.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let code = trireme_container::shim_main(&arguments);
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}
