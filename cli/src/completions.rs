//! `trireme completions` and `trireme manual`: generate shell completion scripts and manual pages.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use clap_complete::Shell;

#[derive(Args, Debug)]
pub struct Completions {
    /// Shell to generate the script for
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(Args, Debug)]
pub struct Manual {
    /// Directory to write the pages to, one per command
    directory: PathBuf,
}

pub fn print_completions(options: &Completions, mut program: clap::Command) {
    let mut text = Vec::new();
    clap_complete::generate(options.shell, &mut program, "trireme", &mut text);
    print!("{}", String::from_utf8_lossy(&text));
}

pub fn write_manual_pages(options: &Manual, program: clap::Command) -> Result<()> {
    let directory = &options.directory;
    let write = || {
        std::fs::create_dir_all(directory)?;
        clap_mangen::generate_to(program, directory)
    };
    write().with_context(|| format!("failed to write manual pages to {}", directory.display()))
}
