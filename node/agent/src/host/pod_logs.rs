//! The kubelet's layout of container logs, on which log shippers depend:
//!
//! ```text
//! /var/log/pods/<namespace>_<pod>_<uid>/<container>/<attempt>.log
//! /var/log/containers/<pod>_<namespace>_<container>-<id>.log    a symlink to that file
//! ```
//!
//! The agent and the shims reach a pod's logs through the symlink `pods/<uid>/logs` in the data directory. If
//! `/var/log` is not writable, that path is an ordinary directory, so containers still start.

use super::checkpoint::{self, PodDirectory};
use super::container_id::{container_id, public_id};
use super::kubelet_dir::{PRIVATE_LOG_DIR, log_dir};
use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

const PODS: &str = "pods";
const CONTAINERS: &str = "containers";
/// Linux's limit for a file name. A pod's name alone can have 253 bytes.
const MAX_NAME_BYTES: usize = 255;
/// Logs can contain secrets, so only root and its group may read them.
const POD_DIRECTORY_MODE: u32 = 0o750;

/// Returns the two directories, which a log shipper mounts before any container has written to them.
pub(crate) fn directories(data: &Path) -> [PathBuf; 2] {
    [PODS, CONTAINERS].map(|name| log_dir(data).join(name))
}

/// Publishes the log of a running container again if its directory or its link is gone, and then returns true.
pub(crate) fn restore(
    directory: &PodDirectory,
    pod: &Pod,
    container: &str,
    attempt: u32,
) -> io::Result<bool> {
    let of_container = directory.logs().join(container);
    let is_intact = of_container.is_dir() && link(directory, pod, container, attempt).is_symlink();
    // Without the symlink, the logs could not be published in the first place.
    if is_intact || !directory.logs().is_symlink() {
        return Ok(false);
    }
    try_publish(directory, pod, container, attempt)?;
    fs::create_dir_all(of_container)?;
    // The shim notices that its file was deleted, and continues in this one.
    fs::File::options()
        .create(true)
        .append(true)
        .open(directory.log(container, attempt))?;
    Ok(true)
}

/// Returns the path of the symlink in `/var/log/containers`.
fn link(directory: &PodDirectory, pod: &Pod, container: &str, attempt: u32) -> PathBuf {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let id = public_id(&container_id(directory.uid(), container, attempt));
    let suffix = format!("_{namespace}_{container}-{id}.log");
    log_dir(directory.data())
        .join(CONTAINERS)
        .join(file_name("", name, &suffix))
}

/// Makes the log of one run of a container visible to log shippers. A failure is only logged.
pub(crate) fn publish(directory: &PodDirectory, pod: &Pod, container: &str, attempt: u32) {
    if let Err(error) = try_publish(directory, pod, container, attempt) {
        tracing::warn!(uid = directory.uid(), container, %error, "failed to make a container's log available in /var/log; log shippers will not find it");
        // Remove a dangling symlink, so that the log can be written to the data directory instead.
        if rustix::fs::access(directory.logs(), rustix::fs::Access::WRITE_OK).is_err() {
            let _ = fs::remove_file(directory.logs());
        }
    }
}

fn try_publish(
    directory: &PodDirectory,
    pod: &Pod,
    container: &str,
    attempt: u32,
) -> io::Result<()> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let root = log_dir(directory.data());
    let uid = directory.uid();
    directories(directory.data())
        .iter()
        .try_for_each(fs::create_dir_all)?;
    let relative = Path::new(PODS).join(file_name(
        &format!("{namespace}_"),
        name,
        &format!("_{uid}"),
    ));
    redirect(&directory.logs(), &root.join(&relative))?;

    let link = |attempt| link(directory, pod, container, attempt);
    if let Some(pruned) = attempt.checked_sub(checkpoint::KEPT_ATTEMPTS) {
        let _ = fs::remove_file(link(pruned));
    }
    // A relative target resolves wherever a shipper mounts the directory.
    let log = Path::new("..")
        .join(relative)
        .join(format!("{container}/{attempt}.log"));
    ensure_symlink(&log, &link(attempt))
}

/// Concatenates the arguments, and truncates the pod's name if the result would be too long for a file name.
fn file_name(prefix: &str, pod: &str, suffix: &str) -> String {
    let room = MAX_NAME_BYTES.saturating_sub(prefix.len() + suffix.len());
    format!("{prefix}{pod:.room$}{suffix}")
}

/// Makes `link` a symlink to the directory `target`. If `link` is a directory, it is moved to `target`.
fn redirect(link: &Path, target: &Path) -> io::Result<()> {
    if link
        .symlink_metadata()
        .is_ok_and(|metadata| metadata.is_dir())
    {
        // Exchange the directory and the symlink atomically, because a shim may be rotating a log in the directory.
        let _ = fs::remove_file(target);
        symlink(target, target)?;
        renameat_with(CWD, link, CWD, target, RenameFlags::EXCHANGE).inspect_err(|_| {
            let _ = fs::remove_file(target);
        })?;
    } else {
        fs::create_dir_all(target)?;
        ensure_symlink(target, link)?;
    }
    fs::set_permissions(target, fs::Permissions::from_mode(POD_DIRECTORY_MODE))
}

/// Creates a symlink, or replaces one that has another target, as after the data directory was moved.
fn ensure_symlink(target: &Path, link: &Path) -> io::Result<()> {
    match fs::read_link(link) {
        Ok(current) if current == target => return Ok(()),
        Ok(_) => fs::remove_file(link)?,
        Err(_) => {}
    }
    symlink(target, link)
}

/// Deletes a pod's logs in `/var/log/pods`, and their symlinks in `/var/log/containers`.
pub(crate) fn remove(directory: &PodDirectory) -> io::Result<()> {
    let target = fs::read_link(directory.logs()).unwrap_or_default();
    let Some(name) = target.file_name() else {
        return Ok(());
    };
    let root = log_dir(directory.data());
    let relative = PathBuf::from_iter(["..".as_ref(), PODS.as_ref(), name]);
    for entry in fs::read_dir(root.join(CONTAINERS)).into_iter().flatten() {
        let link = entry?.path();
        if fs::read_link(&link).is_ok_and(|log| log.starts_with(&relative)) {
            fs::remove_file(link)?;
        }
    }
    trireme_container::remove_tree(&root.join(PODS).join(name))
}

/// Deletes the container logs of all pods of the stopped node whose data directory is `data`.
pub fn remove_pod_logs(data: &Path) -> io::Result<()> {
    for uid in checkpoint::pod_uids(data)? {
        remove(&PodDirectory::new(data, &uid))?;
    }
    // `remove_dir` keeps a directory that has other files.
    let root = log_dir(data);
    for directory in [
        root.join(PODS),
        root.join(CONTAINERS),
        data.join(PRIVATE_LOG_DIR),
    ] {
        let _ = fs::remove_dir(directory);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> tempfile::TempDir {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join(PRIVATE_LOG_DIR)).unwrap();
        data
    }

    fn write_log(directory: &PodDirectory, attempt: u32) {
        let log = directory.log("app", attempt);
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        fs::write(log, format!("{} {attempt}", directory.uid())).unwrap();
    }

    /// Does what the agent and the shim do for one run of a container.
    fn run(data: &Path, uid: &str, name: &str, attempt: u32) -> PodDirectory {
        let mut pod = Pod::default();
        pod.metadata.namespace = Some("shop".to_owned());
        pod.metadata.name = Some(name.to_owned());
        let directory = PodDirectory::new(data, uid);
        directory.save_pod(&pod).unwrap();
        directory.prune("app", attempt);
        publish(&directory, &pod, "app", attempt);
        write_log(&directory, attempt);
        directory
    }

    fn linked_logs(data: &Path) -> Vec<String> {
        let links = fs::read_dir(log_dir(data).join(CONTAINERS)).unwrap();
        let mut logs: Vec<_> = links
            .map(|link| fs::read_to_string(link.unwrap().path()).unwrap())
            .collect();
        logs.sort();
        logs
    }

    #[test]
    fn links_follow_restarts_and_removal() {
        let node = node();
        let data = node.path();
        let [web, ..] = [0, 1, 2].map(|attempt| run(data, "a", "web", attempt));
        run(data, "b", &"x".repeat(253), 0);
        assert_eq!(linked_logs(data), ["a 1", "a 2", "b 0"]);
        web.remove().unwrap();
        assert_eq!(linked_logs(data), ["b 0"]);
        remove_pod_logs(data).unwrap();
        assert!(!data.join(PRIVATE_LOG_DIR).exists());
    }

    #[test]
    fn logs_of_an_earlier_release_are_moved() {
        let node = node();
        write_log(&PodDirectory::new(node.path(), "a"), 0);
        let directory = run(node.path(), "a", "web", 1);
        for log in [
            directory.log("app", 0),
            log_dir(node.path()).join("pods/shop_web_a/app/0.log"),
        ] {
            assert_eq!(fs::read_to_string(log).unwrap(), "a 0");
        }
    }

    #[test]
    fn a_wiped_or_unusable_log_directory_does_not_block_a_restart() {
        let node = node();
        let pods = log_dir(node.path()).join(PODS);
        run(node.path(), "a", "web", 0);
        fs::remove_dir_all(&pods).unwrap();
        run(node.path(), "a", "web", 1);
        assert!(pods.join("shop_web_a/app/1.log").exists());
        fs::remove_dir_all(&pods).unwrap();
        fs::write(&pods, "").unwrap();
        assert!(!run(node.path(), "a", "web", 2).logs().is_symlink());
    }
}
