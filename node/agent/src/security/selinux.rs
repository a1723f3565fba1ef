//! SELinux: reads the host's container policy, allocates Multi-Category Security (MCS) categories to pods, and relabels
//! the files and volumes that a container mounts.

use crate::context::pod_index::PodIndex;
use crate::error::FileError;
use crate::host::checkpoint::{self, PodDirectory};
use crate::host::machine;
use crate::volumes;
use k8s_openapi::api::core::v1::{Container, Pod};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Once};
use trireme_container::{PodSandbox, SeLinux};
use trireme_node_lifecycle::lsm::labels::{self, Categories, InvalidSeLinuxOption, Label, Policy};
use trireme_sync::lock;

const CONFIG: &str = "/etc/selinux/config";
/// Path of the file that lists the SELinux labels for containers. It exists if a container policy is installed
/// separately from the host's main SELinux policy.
const CONTAINER_CONTEXTS: &str = "/usr/share/containers/selinux/contexts";
/// Writing a label to this file succeeds only if the label is valid under the loaded SELinux policy.
const CONTEXT_CHECK_FILE: &str = "/sys/fs/selinux/context";

/// The reason that a container and its files could not be labelled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SeLinuxError {
    #[error("seLinuxOptions: {0}")]
    UnsupportedPolicy(UnsupportedPolicy),
    #[error(transparent)]
    InvalidOption(#[from] InvalidSeLinuxOption),
    #[error(
        "seLinuxOptions: label {0} is not valid in the node's policy: the user, role, type and level must exist and \
         be compatible"
    )]
    InvalidLabel(Label),
    #[error("no free SELinux MCS level is left")]
    LevelsExhausted,
    #[error(transparent)]
    Checkpoint(FileError),
    #[error("failed to relabel {} as {label}: {cause}", path.display())]
    Relabel {
        path: PathBuf,
        label: String,
        cause: io::Error,
    },
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// The error for a node whose SELinux policy has no usable labels for containers.
#[derive(Debug, thiserror::Error)]
#[error("the node's SELinux policy does not support containers ({0}); install container-selinux")]
pub(crate) struct UnsupportedPolicy(ContextsError);

/// The reason that the policy's container contexts file cannot be used.
#[derive(Debug, thiserror::Error)]
enum ContextsError {
    #[error(transparent)]
    Unreadable(FileError),
    #[error("the SELinux contexts file {} lacks the `process` entry or the `file` entry", .0.display())]
    MissingEntry(PathBuf),
    #[error("label {0} is not valid")]
    InvalidLabel(Label),
}

/// Computes a container's SELinux labels and relabels its files and volumes. Returns no labels on a host without
/// SELinux.
pub(crate) async fn prepare(
    pods: &PodIndex,
    pod: &Pod,
    container: &Container,
    attempt: u32,
    layers: &[PathBuf],
    sandbox: &PodSandbox,
    directory: &PodDirectory,
) -> Result<SeLinux, SeLinuxError> {
    if !machine::security_modules().selinux {
        return Ok(SeLinux::default());
    }
    let policy = match policy().map_err(UnsupportedPolicy) {
        Ok(policy) => policy,
        Err(cause) if labels::options(pod, container).is_some() => {
            return Err(SeLinuxError::UnsupportedPolicy(cause));
        }
        Err(cause) => {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    cause = cause.to_string(),
                    "containers on this node run without SELinux isolation"
                )
            });
            return Ok(SeLinux::default());
        }
    };

    let others = pods.admitted().into_iter();
    let others: Vec<Arc<Pod>> = others.map(|snapshot| snapshot.allocated).collect();
    let shm = (!sandbox.spec.host_ipc).then(|| sandbox.shm.clone());
    let pod = pod.clone();
    let container = container.clone();
    let directory = directory.clone();
    let mut layers = layers.to_vec();
    let work = move || {
        let categories = categories(&directory, &others)?;
        let assigned = policy.labels(&pod, &container, categories)?;
        for label in assigned.process.iter().chain([&assigned.files]) {
            if !is_valid_label(label) {
                return Err(SeLinuxError::InvalidLabel(label.clone()));
            }
        }
        let relabel = |path: &Path, label: Option<Label>| {
            let label = label.as_ref().unwrap_or(&assigned.files).to_string();
            volumes::label::relabel(path, &label).map_err(|cause| SeLinuxError::Relabel {
                path: path.to_owned(),
                label,
                cause,
            })
        };
        relabel(&directory.termination_log(&container.name, attempt), None)?;
        let shared_label = policy.shared_label(&pod, categories, |_| true);
        for path in shm.into_iter().chain([directory.etc()]) {
            relabel(&path, shared_label.clone())?;
        }
        for volume in volumes::volumes(&pod) {
            let mounts_it = |container: &Container| {
                let mut mounts = container.volume_mounts.iter().flatten();
                mounts.any(|mount| mount.name == volume.name)
            };
            if !mounts_it(&container) {
                continue;
            }
            layers.extend(volumes::image::layers(&directory, &volume.name).unwrap_or_default());
            if let Some(path) = volumes::label::relabel_path(&directory, volume) {
                relabel(&path, policy.shared_label(&pod, categories, mounts_it))?;
            }
        }
        // Relabel the image layers too. The root file system is mounted with one label for all files, but for `mmap`
        // the kernel also checks the file's label in the underlying image layer.
        for layer in layers {
            relabel(&layer, Some(policy.layers.clone()))?;
        }
        Ok(SeLinux {
            process: assigned.process.as_ref().map(Label::to_string),
            files: Some(assigned.files.to_string()),
            queues: shared_label.as_ref().map(Label::to_string),
        })
    };
    tokio::task::spawn_blocking(work).await?
}

/// Reads the SELinux policy for containers. It is read again for each container, because a policy may be installed
/// while the node is running.
fn policy() -> Result<Policy, ContextsError> {
    let config = std::fs::read_to_string(CONFIG).unwrap_or_default();
    let mut lines = config.lines();
    let name = lines.find_map(|line| line.trim().strip_prefix("SELINUXTYPE="));
    let name = name.unwrap_or_default().trim().trim_matches('"');
    let file = match Path::new(CONTAINER_CONTEXTS).exists() {
        true => PathBuf::from(CONTAINER_CONTEXTS),
        false => Path::new("/etc/selinux")
            .join(name)
            .join("contexts/lxc_contexts"),
    };
    let text = std::fs::read_to_string(&file)
        .map_err(|cause| ContextsError::Unreadable(FileError::new(&file, cause)))?;
    let policy = Policy::read(&text).ok_or(ContextsError::MissingEntry(file))?;

    // Check that the labels are valid. On Debian 12, the contexts file names SELinux types that the installed policy
    // does not define.
    let labels = [&policy.process, &policy.files, &policy.layers];
    let unknown = labels.into_iter().find(|label| !is_valid_label(label));
    match unknown {
        Some(label) => Err(ContextsError::InvalidLabel(label.clone())),
        None => Ok(policy),
    }
}

/// Returns false if the SELinux policy rejects the label. Returns true if the agent lacks permission to run the check;
/// an invalid label then causes an error when it is applied.
fn is_valid_label(label: &Label) -> bool {
    let checked = std::fs::write(CONTEXT_CHECK_FILE, label.to_string());
    !checked.is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput)
}

/// Returns the pod's SELinux Multi-Category Security (MCS) categories, allocating them if necessary. The pod keeps its
/// categories as long as its directory exists. Newly allocated categories differ from those that other pods on the node
/// have or request.
fn categories(directory: &PodDirectory, others: &[Arc<Pod>]) -> Result<Categories, SeLinuxError> {
    static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());
    let _guard = lock(&ALLOCATION_LOCK);
    let file = directory.categories();
    if let Some(assigned) = checkpoint::read_json(&file) {
        return Ok(assigned);
    }
    let failed = |cause| SeLinuxError::Checkpoint(FileError::new(&file, cause));
    let requested = others
        .iter()
        .flat_map(|pod| labels::explicit_categories(pod));
    let mut in_use: BTreeSet<Categories> = requested.collect();
    for uid in checkpoint::pod_uids(directory.data()).map_err(failed)? {
        let other = PodDirectory::new(directory.data(), &uid);
        in_use.extend(checkpoint::read_json::<Categories>(&other.categories()));
    }
    let assigned = labels::free_categories(directory.uid(), &in_use);
    let assigned = assigned.ok_or(SeLinuxError::LevelsExhausted)?;
    checkpoint::write_json(&file, &assigned).map_err(failed)?;
    Ok(assigned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn categories_are_unique_and_stable() {
        let data = tempfile::tempdir().unwrap();
        let [one, other] = ["one", "other"].map(|uid| PodDirectory::new(data.path(), uid));
        let first_choice = labels::free_categories("one", &BTreeSet::new()).unwrap();
        checkpoint::write_json(&other.categories(), &first_choice).unwrap();
        let allocated = categories(&one, &[]).unwrap();
        assert_ne!(allocated, first_choice);
        other.remove().unwrap();
        assert_eq!(categories(&one, &[]).unwrap(), allocated);
    }
}
