//! Build script: lists the dashboard's static files so that all of them are embedded in the binary.
//!
//! The files are copied next to the list, so that the crate does not depend on the path of the checkout. Checkouts
//! that share a target directory can then reuse it and the crates that depend on it.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=page");
    let mut names = Vec::new();
    for entry in std::fs::read_dir("page")? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();

    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut list = String::new();
    for name in names {
        // `fs::copy` would keep the mode of a read-only source, and the next run could not overwrite the copy.
        let contents = std::fs::read(Path::new("page").join(&name))?;
        std::fs::write(out.join(&name), contents)?;
        writeln!(list, "({name:?}, include_bytes!({name:?})),")?;
    }
    Ok(std::fs::write(out.join("files.rs"), format!("&[{list}]"))?)
}
