//! A container's shim, which is `trireme shim` too: no container waits until what only servers need is loaded, nor keeps it.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let code = trireme_container::shim_main(&arguments);
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}
