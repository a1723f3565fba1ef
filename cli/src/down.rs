//! `trireme down`: stops the cluster that `trireme up` started and removes only what it created.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::cleanup::{
    CGROUP_PARENT, remove_empty_parents, remove_file, remove_tree, unmount, unshare,
};
use crate::local_cluster::network;
use crate::local_cluster::process::ProcessId;
use crate::local_cluster::record;
use crate::local_cluster::state::{State, lock};

/// Grace period for servers to transfer leadership and close their store. Nodes exit without stopping their containers;
/// `trireme down` removes the containers itself.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Parent of the default data directories.
const HOME: &str = "/var/lib/trireme";

#[derive(Args, Debug)]
pub struct Options {
    /// Data directory that was passed to `trireme up`
    #[arg(long, default_value = "/var/lib/trireme/up")]
    data: PathBuf,
}

pub fn run(options: Options) -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("removing network namespaces and mounts requires root: run `sudo trireme down`");
    }
    let data = real_path(&options.data)?;
    if load_state(&data)?.is_none() {
        let reason = match data.exists() {
            true => "it contains no up.json",
            false => "it does not exist",
        };
        println!("no cluster is running in {}: {reason}", data.display());
        for other in record::all() {
            let other = other.data.display();
            println!("a cluster is running in {other}: stop it with `trireme down --data {other}`");
        }
        return Ok(());
    }

    let _lock = data.exists().then(|| lock(&data)).transpose()?;
    remove(&data)?;
    let files = match data.exists() {
        true => format!(
            "the cluster's files in {}; other files are kept",
            data.display()
        ),
        false => data.display().to_string(),
    };
    println!(
        "removed the cluster's processes, namespaces, mounts, cgroups, network interfaces, firewall rules and {files}"
    );
    Ok(())
}

/// Returns the state of the `trireme up` cluster in `data`. If the cluster's files were deleted, falls back to the copy
/// that `trireme up` keeps in its list of all clusters on this host.
fn load_state(data: &Path) -> Result<Option<State>> {
    Ok(State::load(data)?.or_else(|| record::of(data)))
}

/// Resolves symlinks in `data` to get the path that `up` recorded, even if the directory was deleted.
fn real_path(data: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(data)
        .with_context(|| format!("failed to resolve {}", data.display()))?;
    for ancestor in absolute.ancestors() {
        if let Ok(real) = ancestor.canonicalize()
            && let Ok(rest) = absolute.strip_prefix(ancestor)
        {
            return Ok(real.components().chain(rest.components()).collect());
        }
    }
    Ok(absolute)
}

/// Stops and removes the cluster in `data`. Can be run again after an interruption.
pub fn remove(data: &Path) -> Result<()> {
    let Some(state) = load_state(data)? else {
        return Ok(());
    };
    // If `data` is a copy of another cluster's directory, its state refers to the original cluster's processes, network
    // and paths, which must be left alone.
    let is_copy = is_copy(&state, data);
    if !is_copy {
        terminate_all(state.processes().collect());
    }

    let owns_network = !is_copy && record::successor(&state, data).is_none();
    if owns_network {
        stop_machines(&state)?;
    }
    let machines = state
        .machines
        .iter()
        .filter_map(|machine| machine.data.file_name());
    let machines: Vec<PathBuf> = machines.map(|name| data.join(name)).collect();
    for machine in &machines {
        if !is_copy {
            trireme_agent::release_cni_namespaces(machine)?;
        }
        unmount(machine)?;
    }
    if owns_network {
        network::remove(&state)?;
    }

    for machine in &machines {
        // A node that an earlier release created has no log directory of its own, and uses the host's `/var/log`.
        if !is_copy && machine.join("pods").is_dir() {
            trireme_agent::remove_pod_logs(machine)
                .context("failed to remove the container logs")?;
        }
        remove_tree(machine)?;
    }

    remove_empty_parents();
    crate::image::remove_store(&data.join("images"))?;
    let logs = state
        .machines
        .iter()
        .filter_map(|machine| machine.log.file_name());
    for log in logs.chain(["balance.log".as_ref()]) {
        remove_file(&data.join("logs").join(log))?;
    }

    let _ = std::fs::remove_dir(data.join("logs"));
    unshare(data)?;
    if state.etcd_port.is_some() {
        for file in crate::local_cluster::state::ETCD_CLIENT_FILES {
            remove_file(&data.join(file))?;
        }
    }
    for file in ["kubeconfig", "up.json"] {
        remove_file(&data.join(file))?;
    }

    // Remove the cluster from the host's list of clusters last. This releases the cluster's number, which a new cluster
    // can take immediately.
    if owns_network {
        record::remove(&state);
    }

    // Remove the data directory only if it is now empty. If it contains files that do not belong to the cluster, the
    // call fails and the error is ignored.
    let _ = std::fs::remove_dir(data);
    // `trireme up` creates `/var/lib/trireme`. A server or another cluster may also use that directory, so remove it
    // only if it is empty.
    let _ = std::fs::remove_dir(HOME);
    Ok(())
}

/// Returns true if `data` is a copy of another cluster's data directory. In that case, `state` refers to the original
/// directory, which still exists.
fn is_copy(state: &State, data: &Path) -> bool {
    let file = |directory: &Path| {
        let metadata = std::fs::metadata(directory).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    let home = state
        .machines
        .first()
        .and_then(|machine| machine.data.parent());
    home.is_some_and(|home| home.join("up.json").exists() && file(home) != file(data))
}

/// Checks that a new cluster in `data` would not take over unrelated files, which `down` would later delete. Returns
/// true if the directory contains the state of earlier servers or nodes.
pub fn check_new_cluster(data: &Path) -> Result<bool> {
    let mut has_state = false;
    let mut foreign = None;
    for entry in
        std::fs::read_dir(data).with_context(|| format!("failed to list {}", data.display()))?
    {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let number = name.strip_prefix("server-").or(name.strip_prefix("node-"));
        if number.is_none_or(|number| number.parse::<u8>().is_err()) {
            continue;
        }
        // If the user mounted a disk at the machine's directory, the directory contains `lost+found` even though it is
        // unused.
        let is_unused = std::fs::read_dir(&path)
            .is_ok_and(|files| files.flatten().all(|file| file.file_name() == "lost+found"));
        if ["server.json", "node.json"]
            .iter()
            .any(|file| path.join(file).exists())
        {
            has_state = true;
        } else if !is_unused {
            foreign = Some(path);
        }
    }

    let kubeconfig = Some(data.join("kubeconfig")).filter(|path| !has_state && path.exists());
    if let Some(path) = foreign.or(kubeconfig) {
        bail!(
            "{} exists but was not created by `trireme up`, and would be overwritten or deleted: move it \
             elsewhere, or use another --data",
            path.display()
        );
    }
    Ok(has_state)
}

/// Kills all processes of the servers and nodes that `trireme up` started, and removes the nodes' cgroups.
fn stop_machines(state: &State) -> Result<()> {
    for node in state.nodes() {
        trireme_container::Cgroup::new(cgroup_root(state, &node.name)).kill();
    }
    // Kill container shims and any other processes that remain in the network namespace of a server or node.
    for machine in &state.machines {
        terminate_all(processes_in_namespace(&machine.namespace));
    }
    for node in state.nodes() {
        let cgroup = trireme_container::Cgroup::new(cgroup_root(state, &node.name));
        // An agent that was started by hand may have started new processes before it exited.
        cgroup.kill();
        cgroup
            .remove()
            .with_context(|| format!("failed to remove the cgroups of {}", node.name))?;
    }
    Ok(())
}

/// Returns the path of a node's root cgroup. The path includes the cluster ID, so that clusters on the same host do not
/// collide.
pub fn cgroup_root(state: &State, node: &str) -> String {
    format!("{CGROUP_PARENT}/{}-{node}", state.id)
}

/// Sends SIGTERM to all processes, then kills those that outlive the grace period.
fn terminate_all(processes: Vec<ProcessId>) {
    for process in &processes {
        process.signal(nix::sys::signal::Signal::SIGTERM);
    }
    for process in &processes {
        process.terminate(GRACE_PERIOD);
    }
}

/// Returns the processes in the network namespace that is mounted at `namespace`.
fn processes_in_namespace(namespace: &Path) -> Vec<ProcessId> {
    if !trireme_network::namespace::exists(namespace) {
        return Vec::new();
    }
    let Ok(inode) = std::fs::metadata(namespace).map(|metadata| metadata.ino()) else {
        return Vec::new();
    };
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| {
            std::fs::metadata(format!("/proc/{pid}/ns/net"))
                .is_ok_and(|metadata| metadata.ino() == inode)
        })
        .filter_map(ProcessId::of)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_directory_resolves_to_same_path() {
        let scratch = tempfile::tempdir().expect("directory");
        let real = scratch.path().canonicalize().expect("path");
        std::os::unix::fs::symlink(&real, real.join("link")).expect("link");
        let data = real.join("link/data");
        std::fs::create_dir(&data).expect("directory");
        let before = real_path(&data).expect("found");
        assert_eq!(before, real.join("data"));
        std::fs::remove_dir(&data).expect("removed");
        assert_eq!(real_path(&data).expect("found"), before);
    }

    #[test]
    fn a_new_cluster_takes_over_no_foreign_files() {
        let check = |files: &[&str]| {
            let data = tempfile::tempdir().expect("directory");
            for file in files {
                let path = data.path().join(file);
                std::fs::create_dir_all(path.parent().expect("parent")).expect("directory");
                std::fs::write(path, "").expect("file");
            }
            check_new_cluster(data.path()).ok()
        };
        let harmless = ["logs/app.log", "node-modules/x", "server-1/lost+found/x"];
        assert_eq!(check(&harmless), Some(false));
        assert_eq!(check(&["server-1/server.json", "kubeconfig"]), Some(true));
        assert_eq!(check(&["kubeconfig"]), None);
        assert_eq!(check(&["node-1/volumes/pvc-1/rows"]), None);
    }
}
