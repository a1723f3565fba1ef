//! What the agent keeps on disk of each pod, so that the next agent continues.
//!
//! ```text
//! pods/<uid>/pod.json        the pod as last seen in the API
//! pods/<uid>/runtime.json    what was begun and what came of it
//! pods/<uid>/volumes/…       see `volumes`
//! pods/<uid>/claims/<volume>.json    where the volume is that the pod has by a claim, files or a device
//! pods/<uid>/mounts/<volume>.json    what a storage driver or another machine has of it here
//! pods/<uid>/devices.json    what device plugins gave its containers
//! pods/<uid>/resourceclaims/<uid>.json    which drivers were asked for a claim's devices, and what they gave
//! pods/<uid>/logs/<container>/<attempt>.log
//! pods/<uid>/containers/<container>/<attempt>/termination-log
//! pods/<uid>/etc/{hosts,hostname,resolv.conf}
//! pods/<uid>/users.json    the first of the host's users that are the pod's own
//! pods/<uid>/categories.json    those of SELinux that are the pod's own
//! ```

use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::{Path, PathBuf};
use trireme_model::typed::{Typed, Written};
use trireme_node_lifecycle::PodRuntime;

/// The directories of one pod.
#[derive(Clone, Debug)]
pub(crate) struct PodDirectory {
    data: PathBuf,
    root: PathBuf,
}

impl PodDirectory {
    pub fn new(data: &Path, uid: &str) -> Self {
        PodDirectory {
            data: data.to_owned(),
            root: data.join("pods").join(uid),
        }
    }

    /// Where the node keeps its state.
    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn volumes(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// Beside the volumes: what it names is not the pod's to remove.
    pub fn claims(&self) -> PathBuf {
        self.root.join("claims")
    }

    /// What is known of volumes that drivers or other machines have: see `volumes::remote`.
    pub fn mounts(&self) -> PathBuf {
        self.root.join("mounts")
    }

    pub fn uid(&self) -> &str {
        let name = self.root.file_name().and_then(|name| name.to_str());
        name.unwrap_or_default()
    }

    pub fn users(&self) -> PathBuf {
        self.root.join("users.json")
    }

    pub fn categories(&self) -> PathBuf {
        self.root.join("categories.json")
    }

    pub fn devices(&self) -> PathBuf {
        self.root.join("devices.json")
    }

    pub fn resource_claims(&self) -> PathBuf {
        self.root.join("resourceclaims")
    }

    pub fn etc(&self) -> PathBuf {
        self.root.join("etc")
    }

    /// The current log file of an instance.
    pub fn log(&self, container: &str, attempt: u32) -> PathBuf {
        self.root
            .join("logs")
            .join(container)
            .join(format!("{attempt}.log"))
    }

    /// The file that the container sees at its terminationMessagePath.
    pub fn termination_log(&self, container: &str, attempt: u32) -> PathBuf {
        self.root
            .join("containers")
            .join(container)
            .join(attempt.to_string())
            .join("termination-log")
    }

    /// Removes what instances before the given one left: only the one before is kept, for
    /// `logs --previous`.
    pub fn prune(&self, container: &str, attempt: u32) {
        let Some(old) = attempt.checked_sub(2) else {
            return;
        };
        let log = self.log(container, old);
        let _ = std::fs::remove_file(&log);
        for rotated in 1..max_log_files() {
            let mut name = log.clone().into_os_string();
            name.push(format!(".{rotated}"));
            let _ = std::fs::remove_file(PathBuf::from(name));
        }
        if let Some(directory) = self.termination_log(container, old).parent() {
            let _ = std::fs::remove_dir_all(directory);
        }
    }

    pub fn save_pod(&self, pod: &Pod) -> io::Result<()> {
        write_json(&self.root.join("pod.json"), &pod.write()?)
    }

    pub fn save_runtime(&self, runtime: &PodRuntime) -> io::Result<()> {
        write_json(&self.root.join("runtime.json"), runtime)
    }

    /// The pod and its state; none where either is missing or unreadable.
    pub fn load(&self) -> Option<(Pod, PodRuntime)> {
        let path = self.root.join("pod.json");
        let pod = ok_or_warn(&path, Pod::read(read_json(&path)?))?;
        let runtime = read_json(&self.root.join("runtime.json"))?;
        Some((pod, runtime))
    }

    pub fn remove(&self) -> io::Result<()> {
        trireme_container::remove_tree(&self.root)
    }
}

fn max_log_files() -> u32 {
    trireme_container::LogSpec::at("").max_files
}

/// A pod as the last agent left it: its uid, and what was kept of it unless that cannot be read.
pub(crate) type Record = (String, Option<(Pod, PodRuntime)>);

/// Every pod with a directory here.
pub(crate) fn records(data: &Path) -> io::Result<Vec<Record>> {
    let uids = pod_uids(data)?.into_iter();
    let record = |uid: String| {
        let checkpoint = PodDirectory::new(data, &uid).load();
        (uid, checkpoint)
    };
    Ok(uids.map(record).collect())
}

pub(crate) fn pod_uids(data: &Path) -> io::Result<Vec<String>> {
    let root = data.join("pods");
    std::fs::create_dir_all(&root)?;
    let mut found = Vec::new();
    for entry in std::fs::read_dir(&root)? {
        if let Ok(name) = entry?.file_name().into_string() {
            found.push(name);
        }
    }
    found.sort();
    Ok(found)
}

/// Readers find the old or the new content. What a power cut leaves empty is taken for missing.
pub(crate) fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    let bytes = serde_json::to_vec(value).map_err(io::Error::other)?;
    trireme_atomic_file::replace_unsynced(path, &bytes)
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = std::fs::read(path).ok()?;
    ok_or_warn(path, serde_json::from_slice(&bytes))
}

fn ok_or_warn<T>(path: &Path, read: serde_json::Result<T>) -> Option<T> {
    let warn = |error: &serde_json::Error| {
        tracing::warn!(path = %path.display(), %error, "ignoring an unreadable checkpoint file");
    };
    read.inspect_err(warn).ok()
}
