//! Minimal replacement for `bindgen`: the subset that librocksdb-sys uses to generate bindings for RocksDB's C header.
//!
//! The original crate parses arbitrary C with libclang, which must be installed, and pulls in nine crates that
//! nothing else needs. RocksDB's header has only four kinds of declaration: opaque structs, anonymous enums, functions
//! and function pointer parameters. For the installed version of the header, this crate generates the same items as the
//! original crate.
//!
//! Any other declaration is rejected with its line number, because an incorrect binding would cause undefined
//! behaviour. Structs with fields, macros and other headers are not supported.

#![forbid(unsafe_code)]

mod declarations;
mod tokens;

use std::io;
use std::path::Path;

/// Configures the generation of bindings, like `bindgen::Builder`. Only the header path has an effect. All other
/// options are fixed to the values that librocksdb-sys sets.
#[derive(Default)]
pub struct Builder {
    header: String,
}

impl Builder {
    pub fn header(mut self, path: impl Into<String>) -> Builder {
        self.header = path.into();
        self
    }

    /// Does nothing, and exists for compatibility with `bindgen`. The generated types never derive `Debug`.
    pub fn derive_debug(self, _: bool) -> Builder {
        self
    }

    /// Does nothing, and exists for compatibility with `bindgen`. Types from other headers are never generated.
    pub fn blocklist_type(self, _: impl AsRef<str>) -> Builder {
        self
    }

    /// Does nothing, and exists for compatibility with `bindgen`. C types always come from the `libc` crate.
    pub fn ctypes_prefix(self, _: impl Into<String>) -> Builder {
        self
    }

    /// Does nothing, and exists for compatibility with `bindgen`. `size_t` is always translated to `usize`.
    pub fn size_t_is_usize(self, _: bool) -> Builder {
        self
    }

    pub fn generate(self) -> Result<Bindings, BindgenError> {
        let to_error = |cause: String| BindgenError(format!("{}: {cause}", self.header));
        println!("cargo:rerun-if-changed={}", self.header);
        let text =
            std::fs::read_to_string(&self.header).map_err(|error| to_error(error.to_string()))?;
        declarations::translate(&text)
            .map(Bindings)
            .map_err(to_error)
    }
}

/// An error in reading or translating the header.
#[derive(Clone, Debug)]
pub struct BindgenError(#[allow(dead_code, reason = "only read through Debug")] String);

/// The generated Rust source.
pub struct Bindings(String);

impl Bindings {
    pub fn write_to_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        std::fs::write(path, &self.0)
    }
}
