//! `trireme image`: builds, pulls, pushes, imports and exports images, and makes them available to this machine's
//! nodes.

mod build;
mod build_network;
mod build_sandbox;
mod build_secrets;
mod list;
mod store;

use std::fs::File;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use tokio_util::sync::CancellationToken;
use trireme_image::{Image, ImageStore, PullSecrets};

use store::{LocalStores, short_name};
pub use store::{remove_store, share_with_cluster, share_with_node};

use crate::output::format_megabytes;

#[derive(Args, Debug)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    home: store::StoreFlags,
}

#[derive(Subcommand, Debug)]
#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "the comments are help texts"
)]
enum Command {
    /// Build an image from a Dockerfile
    Build(build::Options),
    /// Push images to their registries
    Push {
        /// Image names, as NAME[:TAG]
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Pull images from their registries
    Pull {
        /// Image names, as NAME[:TAG]
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Import images from a `docker save` or OCI layout archive
    Import {
        /// Archive to import; `-` means standard input
        file: PathBuf,
        /// Name for the image, if the archive contains a single unnamed image
        #[arg(long)]
        name: Option<String>,
    },
    /// Export images to an archive that is compatible with `docker load`
    Export {
        /// Image names, as NAME[:TAG]
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// File to write [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List the images on this machine and its nodes
    List(list::Options),
    /// Remove images; run `prune` afterwards to free their disk space
    Rm {
        /// Image names, as NAME[:TAG]
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Remove images even if containers use them
        #[arg(long, short)]
        force: bool,
    },
    /// Delete unused layers and the build cache
    Prune {
        /// First remove all images that no container uses
        #[arg(long, short)]
        all: bool,
    },
}

pub async fn run(options: Options, shutdown: CancellationToken) -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "managing images requires root, because the files in an image have many different owners: run `sudo \
             trireme image`"
        );
    }
    let stores = LocalStores::find(&options.home).await?;
    if let Command::Build(options) = options.command {
        return build::run(options, &stores, shutdown).await;
    }
    tokio::select! {
        result = execute(options.command, &stores) => result,
        () = shutdown.cancelled() => bail!("the image command was interrupted; run the same command again to resume"),
    }
}

async fn execute(command: Command, stores: &LocalStores) -> Result<()> {
    match command {
        Command::Build(_) => Ok(()),
        Command::Push { names } => {
            for name in names {
                let digest = stores.store.push(&name, &PullSecrets::none()).await?;
                println!("pushed {name}: {digest}");
            }
            Ok(())
        }
        Command::Pull { names } => {
            for name in names {
                let image = stores.store.pull(&name, &PullSecrets::none()).await?;
                stores.share(&image).await?;
                print_image(stores, &image);
            }
            Ok(())
        }
        Command::Import { file, name } => {
            let file = match file == Path::new("-") {
                true => PathBuf::from("/dev/stdin"),
                false => file,
            };
            for image in stores.store.import_archive(&file, name.as_deref()).await? {
                stores.share(&image).await?;
                print_image(stores, &image);
            }
            Ok(())
        }
        Command::Export { names, output } => {
            let store = stores.store.clone();
            // Writing blocks if the process that reads the output is slow. Write on a blocking thread, so that signals
            // are still handled.
            let work = move || export(&store, &names, output.as_deref());
            tokio::task::spawn_blocking(work).await?
        }
        Command::List(options) => list::run(&options, stores),
        Command::Rm { names, force } => remove(stores, &names, force),
        Command::Prune { all } => prune(stores, all).await,
    }
}

/// Prints an image's names, ID and size, and the nodes that can run it.
fn print_image(stores: &LocalStores, image: &Image) {
    for name in image.references.iter().filter(|name| !name.contains('@')) {
        println!(
            "{} {} {}{}",
            short_name(name),
            store::short_id(&image.id),
            format_megabytes(image.size_bytes),
            stores.availability()
        );
    }
}

fn export(store: &ImageStore, names: &[String], output: Option<&Path>) -> Result<()> {
    let Some(path) = output.filter(|path| *path != Path::new("-")) else {
        let output = std::io::stdout().lock();
        if output.is_terminal() {
            bail!("cannot write an archive to a terminal: use -o FILE or `> FILE`");
        }
        return Ok(store.export(names, output)?);
    };
    let written = match path.metadata() {
        // Write to a pipe or device directly instead of replacing it.
        Ok(found) if !found.is_file() => File::options()
            .write(true)
            .open(path)
            .and_then(|file| export_to(store, names, file)),
        _ => trireme_atomic_file::replace_with(path, |file| export_to(store, names, file)),
    };
    written.with_context(|| format!("failed to write {}", path.display()))
}

fn export_to(store: &ImageStore, names: &[String], target: impl Write) -> std::io::Result<()> {
    let exported = store.export(names, target);
    exported.map_err(std::io::Error::other)
}

fn remove(stores: &LocalStores, names: &[String], force: bool) -> Result<()> {
    for name in names {
        if store::is_builtin(name) {
            bail!("cannot remove {name}: it is built in, and nodes restore it on every start");
        }
        if let Some(user) = stores.user_of(name)?
            && !force
        {
            bail!("{name} is used by {user}: delete the pod first, or add --force");
        }
        let mut found = false;
        for store in stores.stores() {
            if store.get(name)?.is_some() {
                store.remove(name)?;
                found = true;
            }
        }
        if !found {
            bail!("image {name} not found: `trireme image list` shows the available images");
        }
        println!("removed {name}; run `trireme image prune` to delete its unused layers");
    }
    Ok(())
}

async fn prune(stores: &LocalStores, all: bool) -> Result<()> {
    let used = stores.used()?;
    if all {
        for store in stores.stores() {
            for image in store.list()? {
                let builtin = image.references.iter().any(|name| store::is_builtin(name));
                if !builtin && !used.images.contains_key(&image.id) {
                    store.remove(&image.id)?;
                }
            }
        }
    }
    let ids = used.images.into_keys().collect();
    let mut freed = 0;
    for store in stores.stores() {
        freed += store.prune(&ids, &used.layers).await?;
    }
    println!("freed {}", format_megabytes(freed));
    Ok(())
}
