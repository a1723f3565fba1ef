//! Per-pod checkpoints on disk, from which a restarted agent resumes.
//!
//! ```text
//! pods/<uid>/pod.json        the Pod object as last received from the API server
//! pods/<uid>/runtime.json    the actions started and their results
//! pods/<uid>/started-<container>    see `start_marker`
//! pods/<uid>/volumes/…       see `volumes`
//! pods/<uid>/claims/<volume>.json    location of a PVC's volume: a directory or a block device
//! pods/<uid>/mounts/<volume>.json    mount state of a CSI or network volume
//! pods/<uid>/devices.json    device plugin allocations
//! pods/<uid>/placement.json    exclusive CPUs and NUMA nodes
//! pods/<uid>/resourceclaims/<uid>.json    the DRA drivers called for a claim, and its prepared devices
//! pods/<uid>/exclusive-claims/<uid>    marks a ReadWriteOncePod claim as used by this pod
//! pods/<uid>/logs/<container>/<attempt>.log    see `pod_logs`
//! pods/<uid>/containers/<container>/<attempt>/termination-log
//! pods/<uid>/etc/{hosts,hostname,resolv.conf}
//! pods/<uid>/verified-image-<id>    marks a private image that the pod may use
//! pods/<uid>/users.json    first host UID of the pod's user namespace
//! pods/<uid>/categories.json    the pod's SELinux MCS categories
//! ```

use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::{Path, PathBuf};
use trireme_model::typed::{Typed, Written};
use trireme_node_lifecycle::PodRuntime;

/// Number of runs of a container whose logs are kept.
pub(crate) const KEPT_ATTEMPTS: u32 = 2;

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

    /// Returns the UID of the pod whose directory contains `path`.
    pub fn uid_of_path<'a>(data: &Path, path: &'a Path) -> Option<&'a str> {
        let relative = path.strip_prefix(data.join("pods")).ok()?;
        relative.iter().next()?.to_str()
    }

    /// Returns the node's data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn volumes(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// Returns the directory that records the location of each PersistentVolumeClaim volume of the pod. It is separate
    /// from the pod's `volumes` directory. That directory is deleted recursively with the pod, whereas the data of a
    /// claim must outlive the pod.
    pub fn claims(&self) -> PathBuf {
        self.root.join("claims")
    }

    /// Returns the directory of mount records for CSI and network volumes; see `volumes::remote`.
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

    pub fn placement(&self) -> PathBuf {
        self.root.join("placement.json")
    }

    pub fn resource_claims(&self) -> PathBuf {
        self.root.join("resourceclaims")
    }

    pub fn exclusive_claims(&self) -> PathBuf {
        self.root.join("exclusive-claims")
    }

    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    pub fn etc(&self) -> PathBuf {
        self.root.join("etc")
    }

    /// Returns the path of the current log file for one run of a container. `attempt` numbers the runs, and increases
    /// with each restart.
    pub fn log(&self, container: &str, attempt: u32) -> PathBuf {
        self.logs().join(container).join(format!("{attempt}.log"))
    }

    /// Returns the file that is mounted at the container's `terminationMessagePath`.
    pub fn termination_log(&self, container: &str, attempt: u32) -> PathBuf {
        self.root
            .join("containers")
            .join(container)
            .join(attempt.to_string())
            .join("termination-log")
    }

    /// Removes the logs of an earlier run (attempt) of a restarted container. Only the logs of the current and the
    /// previous run are kept. The previous one is needed for `kubectl logs --previous`.
    pub fn prune(&self, container: &str, attempt: u32) {
        let Some(old) = attempt.checked_sub(KEPT_ATTEMPTS) else {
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

    /// Loads the pod and its runtime state. Returns `None` if either is missing or unreadable.
    pub fn load(&self) -> Option<(Pod, PodRuntime)> {
        let path = self.root.join("pod.json");
        let pod = ok_or_warn(&path, Pod::read(read_json(&path)?))?;
        let runtime = read_json(&self.root.join("runtime.json"))?;
        Some((pod, runtime))
    }

    pub fn remove(&self) -> io::Result<()> {
        super::pod_logs::remove(self)?;
        trireme_container::remove_tree(&self.root)
    }
}

fn max_log_files() -> u32 {
    trireme_container::LogSpec::at("").max_files
}

/// A pod that the agent found on disk at startup. The first element is the pod's UID. The second is its checkpointed
/// Pod object and runtime state, or `None` if they are unreadable.
pub(crate) type Record = (String, Option<(Pod, PodRuntime)>);

/// Loads the checkpoint of every pod directory.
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

/// Replaces a JSON file atomically. A power failure can still leave the file empty, and readers treat an empty file as
/// missing.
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
