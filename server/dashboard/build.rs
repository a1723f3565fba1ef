//! Build script: lists the dashboard's static files so that all of them are embedded in the binary.

use std::fmt::Write as _;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=page");
    let mut names = Vec::new();
    for entry in std::fs::read_dir("page")? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    let mut list = String::new();
    for name in names {
        writeln!(list, "embedded!({name:?}),")?;
    }
    let target = Path::new(&std::env::var("OUT_DIR")?).join("files.rs");
    Ok(std::fs::write(target, format!("&[{list}]"))?)
}
