//! Tests that measure speed, or that take minutes without optimization. `make test` runs them with the release profile:
//!
//! ```sh
//! cargo test --release -p trireme-controllers --test optimized -- --ignored
//! ```

mod leader_change;
#[path = "../decisions/script_files.rs"]
mod script_files;
mod throughput;
