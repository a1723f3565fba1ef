//! The container shim as a separate binary, equivalent to `trireme shim`. Containers then neither wait for server-only
//! code to load nor keep it in memory.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let code = trireme_container::shim_main(&arguments);
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}
