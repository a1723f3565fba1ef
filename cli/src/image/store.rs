//! Where images are kept, and which nodes have them, too.
//!
//! Images that are made or fetched by hand lie whole in a store of their own, so that they can be built on, pushed and
//! exported. Each node of this machine has what containers need of them: links to the same files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use trireme_container::{ContainerSpec, MountSource};
use trireme_image::{Image, ImageStore, Registries};

use crate::connect::local_up;
use crate::down::{remove_file, remove_tree, unmount};
use crate::node;
use crate::up::state::State;

/// Where `trireme up` and a machine's node keep what they are not told to keep elsewhere.
const DEFAULT_UP_DIRECTORY: &str = "/var/lib/trireme/up";
const DEFAULT_NODE_DIRECTORY: &str = "/var/lib/trireme/node";
/// Of the images that come with the program.
const BUILTIN_PREFIX: &str = "trireme.local/";
const DEFAULT_PREFIXES: [&str; 2] = ["docker.io/library/", "docker.io/"];
/// Letters of an id that are enough to tell images apart.
const SHORT_ID_LENGTH: usize = 12;

#[derive(Args, Debug)]
pub struct StoreFlags {
    /// The directory of `trireme up` or of a node; it gets the images [default: that of what runs on this machine]
    #[arg(long, global = true)]
    data: Option<PathBuf>,
    /// Registry mirrors and credentials, k3s's registries.yaml [default: what the cluster was started with]
    #[arg(long, global = true, value_name = "FILE")]
    registries: Option<PathBuf>,
}

pub struct Node {
    pub name: String,
    data: PathBuf,
    pub store: ImageStore,
}

pub struct LocalStores {
    pub directory: PathBuf,
    pub store: ImageStore,
    pub nodes: Vec<Node>,
}

/// What containers of this machine's nodes were made from.
#[derive(Default)]
pub struct ImageUsage {
    /// Ids, each with one of its users.
    pub images: BTreeMap<String, String>,
    pub layers: BTreeSet<PathBuf>,
}

impl LocalStores {
    pub async fn find(flags: &StoreFlags) -> Result<Self> {
        let given = flags.data.as_deref();
        let node = given.unwrap_or(Path::new(DEFAULT_NODE_DIRECTORY));
        let (directory, nodes, registries) = if let Some(state) = local_up(given)? {
            let nodes = data_of_nodes(&state);
            (images_of(&state)?, nodes, state.registries)
        } else if node.join("node.json").is_file() {
            let name = node::name_in(node)?.unwrap_or_default();
            (node.join("built"), vec![(name, node.to_path_buf())], None)
        } else {
            // Nothing runs yet: `trireme up` gives its nodes what it finds there.
            (
                given
                    .unwrap_or(Path::new(DEFAULT_UP_DIRECTORY))
                    .join("images"),
                Vec::new(),
                None,
            )
        };
        let registries = match flags.registries.clone().or(registries) {
            Some(file) => Registries::load(&file)?,
            None => Registries::default(),
        };
        let mut opened = Vec::new();
        for (name, data) in nodes {
            opened.push(Node {
                store: open(&data).await?,
                name,
                data,
            });
        }
        Ok(LocalStores {
            store: ImageStore::open_with_blobs(&directory, registries).await?,
            directory,
            nodes: opened,
        })
    }

    /// The store of this machine, and those of its nodes.
    pub fn stores(&self) -> impl Iterator<Item = &ImageStore> {
        let nodes = self.nodes.iter().map(|node| &node.store);
        std::iter::once(&self.store).chain(nodes)
    }

    pub async fn share(&self, image: &Image) -> Result<()> {
        for node in &self.nodes {
            let shared = node.store.share(&self.store, &image.id).await;
            shared.with_context(|| format!("failed to share the image with {}", node.name))?;
        }
        Ok(())
    }

    /// `, for pods on node-1, node-2`.
    pub fn availability(&self) -> String {
        let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        match names.as_slice() {
            [] => format!(", in {}", self.directory.display()),
            names => format!(", for pods on {}", names.join(", ")),
        }
    }

    pub fn used(&self) -> Result<ImageUsage> {
        let mut used = ImageUsage::default();
        for node in &self.nodes {
            for container in containers(&node.data)? {
                let label = |name: &str| container.labels.get(name).cloned().unwrap_or_default();
                let pod = label("io.kubernetes.pod.name");
                let user = format!("pod {}/{pod}", label("io.kubernetes.pod.namespace"));
                used.images.insert(label("trireme.image"), user);
                used.layers.extend(container.layers);
                for mount in container.mounts {
                    if let MountSource::Layers { layers, .. } = mount.source {
                        used.layers.extend(layers);
                    }
                }
            }
        }
        Ok(used)
    }

    /// A pod that runs the image of this name.
    pub fn user_of(&self, name: &str) -> Result<Option<String>> {
        let mut used = self.used()?;
        for store in self.stores() {
            let Some(image) = store.get(name)? else {
                continue;
            };
            if let Some(user) = used.images.remove(&image.id) {
                return Ok(Some(user));
            }
        }
        Ok(None)
    }
}

async fn open(node: &Path) -> Result<ImageStore> {
    // Nothing is fetched by it from here.
    Ok(ImageStore::open(&node.join("images"), Registries::default()).await?)
}

fn data_of_nodes(state: &State) -> Vec<(String, PathBuf)> {
    let nodes = state.nodes();
    nodes
        .map(|node| (node.name.clone(), node.data.clone()))
        .collect()
}

/// Beside the machines of a cluster, and gone with them.
fn images_of(state: &State) -> Result<PathBuf> {
    let machine = state
        .machines
        .first()
        .context("the cluster state lists no machines")?;
    let data = machine
        .data
        .parent()
        .context("a machine's data directory has no parent")?;
    Ok(data.join("images"))
}

/// Gives the nodes of a cluster what was built before they were there, or before they lost it.
pub async fn share_with_cluster(state: &State) -> Result<()> {
    share_from(&images_of(state)?, data_of_nodes(state)).await
}

/// Gives a node that has joined the locally built images that `trireme leave` kept in its data directory.
pub async fn share_with_node(name: &str, data: &Path) -> Result<()> {
    share_from(
        &data.join("built"),
        vec![(name.to_owned(), data.to_owned())],
    )
    .await
}

/// Deletes the image store in `directory`. Other files there are kept, and then so is the directory.
pub fn remove_store(directory: &Path) -> Result<()> {
    if !directory.join("layers").is_dir() || !directory.join("unfinished").is_dir() {
        return Ok(());
    }
    remove_file(&directory.join("images.json"))?;
    remove_file(&directory.join(format!("images.json{}", trireme_atomic_file::TEMP_SUFFIX)))?;
    for part in ["blobs", "cache", "runs", "layers", "unfinished"] {
        unmount(&directory.join(part))?;
        remove_tree(&directory.join(part))?;
    }
    let _ = std::fs::remove_dir(directory);
    Ok(())
}

async fn share_from(directory: &Path, nodes: Vec<(String, PathBuf)>) -> Result<()> {
    if !directory.join("images.json").exists() {
        return Ok(());
    }
    let built = ImageStore::open_with_blobs(directory, Registries::default()).await?;
    let images = built.list()?;
    for (name, data) in nodes {
        let store = open(&data).await?;
        for image in &images {
            // A node may have fetched a newer one of the same name.
            let lacks = |name: &String| {
                !name.contains('@') && store.get(name).is_ok_and(|found| found.is_none())
            };
            if image.references.iter().any(lacks) {
                let shared = store.share(&built, &image.id).await;
                shared
                    .with_context(|| format!("failed to share locally built images with {name}"))?;
            }
        }
    }
    Ok(())
}

/// The orders of a node's containers, also of those that have ended and not been removed.
fn containers(node: &Path) -> Result<Vec<ContainerSpec>> {
    let directory = node.join("runtime/containers");
    let mut found = Vec::new();
    for entry in std::fs::read_dir(&directory)
        .into_iter()
        .flatten()
        .flatten()
    {
        let path = entry.path().join("spec.json");
        match std::fs::read(&path) {
            Ok(text) => found
                .push(serde_json::from_slice(&text).with_context(|| path.display().to_string())?),
            // It goes, or comes, at this moment.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        }
    }
    Ok(found)
}

pub fn is_builtin(name: &str) -> bool {
    name.starts_with(BUILTIN_PREFIX)
}

/// A name as people write it.
pub fn short_name(name: &str) -> &str {
    let found = DEFAULT_PREFIXES
        .iter()
        .find_map(|long| name.strip_prefix(long));
    found.unwrap_or(name)
}

pub fn short_id(id: &str) -> &str {
    let id = id.trim_start_matches("sha256:");
    id.get(..SHORT_ID_LENGTH).unwrap_or(id)
}
