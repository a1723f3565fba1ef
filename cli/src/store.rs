//! `trireme store`: lists, inspects, exports and sets aside the stores in a server's data directory.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use tempfile::NamedTempFile;
use trireme_daemon::ReadableStore;
use trireme_daemon::replication::set_aside;

use crate::output::{Format, format_megabytes};

#[derive(Args, Debug)]
pub struct Options {
    /// Data directory of the server
    #[arg(long, global = true, default_value = crate::config_file::SERVER_DIRECTORY)]
    data: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the stores that were set aside
    List {
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: Format,
    },
    /// Show the revision of a store, and what is unreadable in it
    Inspect(Source),
    /// Save the readable part of a store as a backup
    Export {
        /// Backup file to create
        file: PathBuf,
        #[command(flatten)]
        source: Source,
    },
    /// Move the store, identity and keys of a stopped server aside, so that it can join or restore as a new server
    SetAside,
    /// Undo `set-aside` on a stopped server. A server that has used the directory since is set aside
    Reinstate {
        /// Number of the store, as `trireme store list` shows it
        number: u64,
    },
}

#[derive(Args, Debug)]
struct Source {
    /// Read the store that was set aside with this number, instead of the current store of the stopped server
    #[arg(long, value_name = "NUMBER")]
    set_aside: Option<u64>,
}

pub fn run(options: Options) -> Result<()> {
    let data = &options.data;
    ensure!(
        data.is_dir(),
        "{} is not a directory: set --data to a server's data directory",
        data.display()
    );
    match options.command {
        Command::List { output } => list(data, output),
        Command::Inspect(source) => inspect(data, source.set_aside),
        Command::Export { file, source } => export(data, source.set_aside, &file),
        Command::SetAside => set_server_aside(data),
        Command::Reinstate { number } => reinstate(data, number),
    }
}

fn reinstate(data: &Path, number: u64) -> Result<()> {
    if let Some(replaced) = set_aside::reinstate(data, number)? {
        println!("set the current server aside as store {}", replaced.number);
    }
    println!("reinstated store {number}; start the server");
    Ok(())
}

fn set_server_aside(data: &Path) -> Result<()> {
    let Some(store) = set_aside::move_server(data)? else {
        println!("{} contains no server to set aside", data.display());
        return Ok(());
    };

    println!("moved the store to {}", store.path.display());
    println!(
        "moved the identity and keys to {}",
        store.keys_path().display()
    );
    if store.size_bytes() == 0 {
        println!(
            "The store was empty. If its disk is not mounted, undo this command, and mount it."
        );
    }
    println!(
        "Start the server with --join and a token, or restore a backup. `trireme store reinstate {}` undoes this command.",
        store.number
    );
    Ok(())
}

fn list(data: &Path, output: Format) -> Result<()> {
    let mut rows = Vec::new();
    for store in set_aside::list(data)? {
        let kept = match store.record.is_deletable {
            true => "while there is room",
            false => "always",
        };
        rows.push(vec![
            store.number.to_string(),
            store.record.time.clone(),
            format_megabytes(store.size_bytes()),
            kept.to_owned(),
            store.record.cause,
        ]);
    }
    let headings = ["NUMBER", "TIME", "SIZE", "KEPT", "CAUSE"];
    print!("{}", output.rows(&headings, &rows));
    Ok(())
}

fn inspect(data: &Path, number: Option<u64>) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let store = ReadableStore::open(data, number, scratch.path())?;
    print_report(&store)
}

fn export(data: &Path, number: Option<u64>, file: &Path) -> Result<()> {
    let name = file.display();
    ensure!(!file.exists(), "{name} exists; choose another file");
    let parent = file
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    let failed = || format!("failed to write {name}");

    let scratch = tempfile::tempdir_in(parent).with_context(failed)?;
    let store = ReadableStore::open(data, number, scratch.path())?;
    let partial = NamedTempFile::new_in(parent).with_context(failed)?;
    let mut out = BufWriter::new(partial.as_file());
    store.write_backup(&mut out).with_context(failed)?;
    out.flush().with_context(failed)?;
    drop(out);
    partial.as_file().sync_all().with_context(failed)?;
    partial.persist_noclobber(file).with_context(failed)?;

    print_report(&store)?;
    println!("saved {name}, which `trireme backup restore` accepts");
    store.record_export()
}

fn print_report(store: &ReadableStore) -> Result<()> {
    let report = store.report()?;
    let state = match report.losses.is_empty() {
        true => "complete",
        false => "incomplete",
    };
    println!(
        "revision {}, {} objects, {state}",
        report.revision, report.objects
    );
    print_losses(&report.losses);
    Ok(())
}

/// Prints what could not be read from a damaged store.
pub fn print_losses(losses: &[String]) {
    for loss in losses {
        println!("  {loss}");
    }
}
