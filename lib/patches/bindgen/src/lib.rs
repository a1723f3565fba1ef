//! Rust declarations of RocksDB's C header: the part of `bindgen` that librocksdb-sys uses.
//!
//! The original reads any C, by way of libclang, which has to be installed, and brings thirty crates that nothing else
//! here needs. This header has four kinds of declaration: opaque structs, enums without a name, functions, and functions
//! as parameters. What comes in is the header that is installed, what goes out are the original's declarations of it.
//! Anything else is refused with its line: a guess would be undefined behaviour. Deliberately not here: structs with
//! fields, macros, other headers.

#![forbid(unsafe_code)]

mod declarations;
mod tokens;

use std::io;
use std::path::Path;

/// What is to be read. Beside the header, everything that can be set is already as librocksdb-sys wants it.
#[derive(Default)]
pub struct Builder {
    header: String,
}

impl Builder {
    pub fn header(mut self, path: impl Into<String>) -> Builder {
        self.header = path.into();
        self
    }

    /// Types are never written with `Debug`.
    pub fn derive_debug(self, _: bool) -> Builder {
        self
    }

    /// Types of other headers are never written.
    pub fn blocklist_type(self, _: impl AsRef<str>) -> Builder {
        self
    }

    /// C's types are always those of crate `libc`.
    pub fn ctypes_prefix(self, _: impl Into<String>) -> Builder {
        self
    }

    /// It always is.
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

/// Why there are no declarations.
#[derive(Clone, Debug)]
pub struct BindgenError(#[allow(dead_code, reason = "only read through Debug")] String);

/// The declarations, as Rust.
pub struct Bindings(String);

impl Bindings {
    pub fn write_to_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        std::fs::write(path, &self.0)
    }
}
