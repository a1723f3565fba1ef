//! Locates the image stores of this machine and its nodes.
//!
//! `trireme image` keeps the images that it builds, pulls or imports in a store that is separate from the nodes'
//! stores. This store holds the complete images, so that they can be pushed, exported and used as base images. The
//! store of each local node has hard links to only the files that containers need.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use trireme_container::{ContainerSpec, MountSource};
use trireme_image::{Image, ImageStore, Registries};

use crate::cleanup::{remove_file, remove_tree, unmount};
use crate::connect::local_up;
use crate::local_cluster::state::State;
use crate::node_record;

/// Default data directories of `trireme up` and of a node.
const DEFAULT_UP_DIRECTORY: &str = "/var/lib/trireme/up";
const DEFAULT_NODE_DIRECTORY: &str = "/var/lib/trireme/node";
/// Name prefix of the built-in images.
const BUILTIN_PREFIX: &str = "trireme.local/";
const DEFAULT_PREFIXES: [&str; 2] = ["docker.io/library/", "docker.io/"];
/// Number of hexadecimal digits in a short image ID.
const SHORT_ID_LENGTH: usize = 12;

#[derive(Args, Debug)]
pub struct StoreFlags {
    /// Data directory of `trireme up` or of the node that receives the images [default: the data directory of the
    /// cluster or node on this machine]
    #[arg(long, global = true)]
    data: Option<PathBuf>,
    /// Registry mirrors and credentials, in the format of k3s's registries.yaml [default: the file that the cluster was
    /// started with]
    #[arg(long, global = true, value_name = "FILE")]
    registries: Option<PathBuf>,
    /// Never fall back from a registry's mirrors to the registry itself
    #[arg(long, global = true)]
    disable_default_registry_endpoint: bool,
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

/// The images and layers that containers on this machine's nodes use.
#[derive(Default)]
pub struct ImageUsage {
    /// Maps each image ID to one pod that uses it.
    pub images: BTreeMap<String, String>,
    pub layers: BTreeSet<PathBuf>,
}

impl LocalStores {
    pub async fn find(flags: &StoreFlags) -> Result<Self> {
        let data_flag = flags.data.as_deref();
        let node = data_flag.unwrap_or(Path::new(DEFAULT_NODE_DIRECTORY));
        let (directory, nodes, registries) = if let Some(state) = local_up(data_flag)? {
            let nodes = data_of_nodes(&state);
            (images_of(&state)?, nodes, state.registries)
        } else if node.join("node.json").is_file() {
            let name = node_record::name_in(node)?.unwrap_or_default();
            (node.join("built"), vec![(name, node.to_path_buf())], None)
        } else {
            // This machine has no cluster yet, so use the image directory of `trireme up`. When `trireme up` creates a
            // cluster, it shares these images with its nodes.
            (
                data_flag
                    .unwrap_or(Path::new(DEFAULT_UP_DIRECTORY))
                    .join("images"),
                Vec::new(),
                None,
            )
        };

        let mut registries = match flags.registries.clone().or(registries) {
            Some(file) => Registries::load(&file)?,
            None => Registries::default(),
        };
        registries.disable_default_endpoint = flags.disable_default_registry_endpoint;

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

    /// Returns this machine's image store, followed by the image stores of the nodes on this machine.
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

    /// Returns an output suffix that describes where images are available, such as `, for pods on node-1, node-2`.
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

    /// Returns a pod that uses the named image, if any.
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
    // `trireme image` never pulls images into a node's store directly, so open that store without a registry
    // configuration.
    Ok(ImageStore::open(&node.join("images"), Registries::default()).await?)
}

fn data_of_nodes(state: &State) -> Vec<(String, PathBuf)> {
    let nodes = state.nodes();
    nodes
        .map(|node| (node.name.clone(), node.data.clone()))
        .collect()
}

/// Returns the directory in which `trireme image` stores the images of a `trireme up` cluster. It is next to the data
/// directories of the servers and nodes, and is removed together with them.
fn images_of(state: &State) -> Result<PathBuf> {
    let machine = state
        .machines
        .first()
        .context("the cluster state lists no machines")?;
    let data = machine
        .data
        .parent()
        .context("the path of a machine's data directory has no parent directory")?;
    Ok(data.join("images"))
}

/// Shares locally built images with the nodes that do not have them yet, such as new or wiped nodes.
pub async fn share_with_cluster(state: &State) -> Result<()> {
    share_from(&images_of(state)?, data_of_nodes(state)).await
}

/// Shares locally built images with a node that has just joined. The images are those that an earlier `trireme leave`
/// left in `data`.
pub async fn share_with_node(name: &str, data: &Path) -> Result<()> {
    share_from(
        &data.join("built"),
        vec![(name.to_owned(), data.to_owned())],
    )
    .await
}

/// Deletes the image store in `directory`. Unrelated files are kept, and the directory is only removed if it ends up
/// empty.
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
            // Share the image only if the node lacks one of the image's names. An existing name should not be
            // overwritten, because the node may have pulled a newer image under that name.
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

/// Returns the specs of a node's containers, including those that have exited but were not removed.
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
            // A container directory without `spec.json` belongs to a container that is being created or removed. Skip
            // it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        }
    }
    Ok(found)
}

pub fn is_builtin(name: &str) -> bool {
    name.starts_with(BUILTIN_PREFIX)
}

/// Returns an image name without the default registry prefix.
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
