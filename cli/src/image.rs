//! `trireme image`: images made, fetched and given away, and put where this machine's nodes find them.

mod build;
mod home;
mod list;
mod uplink;
mod workshop;

use std::fs::File;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use tokio_util::sync::CancellationToken;
use trireme_image::{Image, ImageStore, PullSecrets};

use home::{Home, short};
pub use home::{give, give_to_node, remove_store};

use crate::output::mebibytes;

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    home: home::Choice,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Make an image of a folder as its Dockerfile says
    Build(build::Options),
    /// Give images to the registries that their names say
    Push {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Fetch images from their registries
    Pull {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Take images out of an archive of `docker save`, or one with an OCI layout
    Import {
        /// `-` is the standard input
        file: PathBuf,
        /// Name for the one image of an archive that names none
        #[arg(long)]
        name: Option<String>,
    },
    /// Write images into an archive that `docker load` and others take
    Export {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Where to; the standard output where not given
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Show the images of this machine and its nodes
    List(list::Options),
    /// Forget images; `prune` frees their room
    Rm {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Also those that containers use
        #[arg(long, short)]
        force: bool,
    },
    /// Free what no image needs any more: layers, and what builds would find again
    Prune {
        /// Forget all images before that no container uses
        #[arg(long, short)]
        all: bool,
    },
}

pub async fn run(options: Options, shutdown: CancellationToken) -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("an image's files belong to many users, which needs root: sudo trireme image");
    }
    let home = Home::find(&options.home).await?;
    if let Command::Build(options) = options.command {
        return build::run(options, &home, shutdown).await;
    }
    tokio::select! {
        result = follow(options.command, &home) => result,
        () = shutdown.cancelled() => bail!("interrupted; the same command goes on from here"),
    }
}

async fn follow(command: Command, home: &Home) -> Result<()> {
    match command {
        Command::Build(_) => Ok(()),
        Command::Push { names } => {
            for name in names {
                let digest = home.store.push(&name, &PullSecrets::none()).await?;
                println!("{name} is pushed: {digest}");
            }
            Ok(())
        }
        Command::Pull { names } => {
            for name in names {
                let image = home.store.pull(&name, &PullSecrets::none()).await?;
                home.share(&image).await?;
                tell(home, &image);
            }
            Ok(())
        }
        Command::Import { file, name } => {
            let file = match file == Path::new("-") {
                true => PathBuf::from("/dev/stdin"),
                false => file,
            };
            for image in home.store.import_archive(&file, name.as_deref()).await? {
                home.share(&image).await?;
                tell(home, &image);
            }
            Ok(())
        }
        Command::Export { names, output } => {
            let store = home.store.clone();
            // Who reads may be slow, and signals are heard meanwhile.
            let work = move || export(&store, &names, output.as_deref());
            tokio::task::spawn_blocking(work).await?
        }
        Command::List(options) => list::run(&options, home),
        Command::Rm { names, force } => remove(home, &names, force),
        Command::Prune { all } => prune(home, all).await,
    }
}

/// What an image is called, how large it is, and who can run it.
fn tell(home: &Home, image: &Image) {
    for name in image.references.iter().filter(|name| !name.contains('@')) {
        println!(
            "{} {} {}{}",
            short(name),
            home::short_id(&image.id),
            mebibytes(image.size_bytes),
            home.who()
        );
    }
}

fn export(store: &ImageStore, names: &[String], output: Option<&Path>) -> Result<()> {
    let Some(path) = output.filter(|path| *path != Path::new("-")) else {
        let output = std::io::stdout().lock();
        if output.is_terminal() {
            bail!("an archive is nothing to look at: -o FILE, or `> FILE`");
        }
        return Ok(store.export(names, output)?);
    };
    let written = match path.metadata() {
        // A pipe or a device takes what comes, and stays what it is.
        Ok(found) if !found.is_file() => File::options()
            .write(true)
            .open(path)
            .and_then(|file| export_to(store, names, file)),
        _ => trireme_atomic_file::fill(path, |file| export_to(store, names, file)),
    };
    written.with_context(|| format!("writing {}", path.display()))
}

fn export_to(store: &ImageStore, names: &[String], target: impl Write) -> std::io::Result<()> {
    let exported = store.export(names, target);
    exported.map_err(std::io::Error::other)
}

fn remove(home: &Home, names: &[String], force: bool) -> Result<()> {
    for name in names {
        if home::is_builtin(name) {
            bail!("{name} comes with the program, and with every start of a node");
        }
        if let (Some(user), false) = (home.user_of(name)?, force) {
            bail!("{name} is used by {user}: delete that first, or add --force");
        }
        let mut found = false;
        for store in home.stores() {
            if store.get(name)?.is_some() {
                store.remove(name)?;
                found = true;
            }
        }
        if !found {
            bail!("there is no image {name}: `trireme image list` shows what there is");
        }
        println!("{name} is removed; `trireme image prune` frees what only it needed");
    }
    Ok(())
}

async fn prune(home: &Home, all: bool) -> Result<()> {
    let used = home.used()?;
    if all {
        for store in home.stores() {
            for image in store.list()? {
                let builtin = image.references.iter().any(|name| home::is_builtin(name));
                if !builtin && !used.images.contains_key(&image.id) {
                    store.remove(&image.id)?;
                }
            }
        }
    }
    let ids = used.images.into_keys().collect();
    let mut freed = 0;
    for store in home.stores() {
        freed += store.prune(&ids, &used.layers).await?;
    }
    println!("{} are free again", mebibytes(freed));
    Ok(())
}
