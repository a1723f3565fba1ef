//! `trireme leave`: removes a node's containers, network and state from this machine.
//!
//! The command deletes only files that the agent wrote and can recreate. It keeps volume data, static pod manifests,
//! locally built images and anything else in the data directory, such as a server's state.

use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;
use trireme_daemon::Directory;

use crate::cleanup::{remove_empty_parents, remove_file, remove_tree, unmount, unshare};
use crate::local_cluster::state::lock;
use crate::node::removal;
use crate::node_record::{self, NodeRecord};

/// The file that identifies a node's data directory. The file is deleted last, so that `trireme leave` can be run again
/// after an interruption.
const IDENTITY: &str = "node.json";
/// Directories that contain the agent's state.
const STATE_DIRECTORIES: [&str; 13] = [
    "cni",
    "cri",
    "device-plugins",
    "images",
    "mesh",
    "netns",
    "network",
    "plugins/kubernetes.io",
    "plugins_registry",
    "pod-resources",
    "pods",
    "runtime",
    "volume-records",
];
/// Files that contain the agent's state.
const STATE_FILES: [&str; 14] = [
    "apparmor.profile",
    node_record::CGROUP_ROOT_FILE,
    "cpu_manager_state",
    "device-drivers.json",
    "devices.json",
    "ipv6.json",
    "last-pod-ip.json",
    removal::TOKEN_FINGERPRINT_FILE,
    "pod-cidr.json",
    "tls/node.pem",
    "tls/node-key.pem",
    "tls/node-next-key.pem",
    crate::node::join::PASSWORD_FILE,
    "wireguard.key",
];
const VOLUMES: &str = "volumes";
/// Name prefix of the directories of provisioned volumes.
const VOLUME_PREFIX: &str = "pvc-";

#[derive(Args, Debug)]
pub struct Options {
    /// Data directory of the node
    #[arg(long, default_value = crate::config_file::NODE_DIRECTORY)]
    data: PathBuf,
    /// The --cgroup-root that was passed to `trireme node` [default: the one that the node last used]
    #[arg(long)]
    cgroup_root: Option<String>,
    /// Also delete the data of local volumes in the data directory. This cannot be undone. You can also use this flag
    /// after the node has left
    #[arg(long)]
    delete_volumes: bool,
    /// Only stop the containers and remove the network, so that the node can start again with its credentials and its
    /// pods' files
    #[arg(long, conflicts_with = "delete_volumes")]
    keep_state: bool,
}

pub async fn run(options: Options) -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "stopping containers and removing their network requires root: run `sudo trireme leave`"
        );
    }

    let data = &options.data;
    let record = match data.join(IDENTITY).exists() {
        true => NodeRecord::load(&Directory::open(data)?)?,
        false => None,
    };
    if record.is_none() {
        match (volumes(data)?.is_empty(), options.delete_volumes) {
            (true, _) => bail!(
                "{} contains no node; set --data to the node's data directory",
                data.display()
            ),
            (false, false) => bail!(
                "{} contains no node, only volume data from a node that has left the cluster; add --delete-volumes \
                 to delete that data",
                data.display()
            ),
            (false, true) => {}
        }
    }

    let data = data.canonicalize()?;
    let Ok(_lock) = lock(&data) else {
        let node = record.map_or("a node".to_owned(), |record| {
            format!("node {}", record.name)
        });
        bail!(
            "{node} is still running: stop it first, for example with `systemctl disable --now trireme-node`"
        );
    };
    if let Some(NodeRecord {
        name, cluster_dns, ..
    }) = record
    {
        let root = options
            .cgroup_root
            .or_else(|| node_record::cgroup_root_in(&data));
        remove_containers(&root.unwrap_or_else(|| format!("/trireme/{name}")))?;
        for failure in trireme_agent::remove_cni_attachments(&data).await {
            eprintln!("warning: a pod's address may remain allocated: {failure}");
        }
        trireme_network::teardown::clear(&data.join("netns"))?;
        if let Ok(address) = cluster_dns.parse::<IpAddr>() {
            trireme_network::dns::release_address(address)?;
        }
        if options.keep_state {
            println!(
                "stopped the containers of node {name} and removed its network; its state remains in {}",
                data.display()
            );
            return Ok(());
        }

        trireme_agent::remove_pod_logs(&data).context("failed to remove the container logs")?;
        trireme_agent::remove_kubelet_link(&data)
            .context("failed to remove the link /var/lib/kubelet")?;
        // A run that was interrupted has already written the marker, from files that may be gone by now.
        if !data.join(removal::MARKER_FILE).exists() {
            removal::record(&data)?;
        }
        remove_state(&data)?;
        println!(
            "node {name} has left this machine: its containers, network, rules and credentials were removed; run \
             `kubectl delete node {name}` to remove it from the cluster, also if it is to join again"
        );
    }

    if options.delete_volumes {
        for volume in volumes(&data)? {
            remove_tree(&volume)?;
            println!("deleted volume data: {}", volume.display());
        }
    }

    // `remove_dir` fails if the directory is not empty, so only empty directories are removed.
    for directory in [VOLUMES, "manifests", "tls"] {
        let _ = std::fs::remove_dir(data.join(directory));
    }
    unshare(&data)?;

    let _ = std::fs::remove_dir(&data);
    print!("{}", describe_kept(&data)?);
    Ok(())
}

fn remove_containers(cgroup_root: &str) -> Result<()> {
    if cgroup_root.trim_matches('/').is_empty() {
        bail!(
            "--cgroup-root {cgroup_root:?} is the root cgroup, which contains every process of this machine"
        );
    }
    let groups = trireme_container::Cgroup::new(cgroup_root.to_owned());
    groups.kill();
    groups
        .remove()
        .context("failed to remove the node's cgroups")?;
    remove_empty_parents();
    Ok(())
}

/// Unmounts the pods' volumes and deletes the agent's state. The node's processes must already have exited.
fn remove_state(data: &Path) -> Result<()> {
    let plugins = data.join("plugins");
    unmount(&plugins)?;
    for directory in STATE_DIRECTORIES {
        unmount(&data.join(directory))?;
        remove_tree(&data.join(directory))?;
    }
    // Delete only the sockets, because a CSI driver may store volume data next to its socket.
    for driver in entries(&plugins)? {
        for file in entries(&driver)?.iter().chain([&driver]) {
            if file.symlink_metadata()?.file_type().is_socket() {
                remove_file(file)?;
            }
        }
        let _ = std::fs::remove_dir(driver);
    }
    let _ = std::fs::remove_dir(plugins);
    // Every `trireme image` command creates the image store in `built`. If the store has no `images.json` index, it
    // never contained an image and can be deleted.
    if !data.join("built/images.json").exists() {
        crate::image::remove_store(&data.join("built"))?;
    }
    // A server that shares this data directory uses the same files.
    let has_server = data.join("server.json").exists();
    let shared = ["tls/ca.pem", trireme_daemon::revocation_list::FILE];
    let ca = shared.into_iter().filter(|_| !has_server);
    for file in STATE_FILES.into_iter().chain(ca).chain([IDENTITY]) {
        remove_file(&data.join(format!("{file}{}", trireme_atomic_file::TEMP_SUFFIX)))?;
        remove_file(&data.join(file))?;
    }
    Ok(())
}

/// Returns the sorted entries of `directory`, or an empty list if the path is missing or is not a directory.
fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    let list = || -> io::Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(directory)?;
        entries.map(|entry| Ok(entry?.path())).collect()
    };
    let mut paths = match list() {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Vec::new(),
        listed => listed.with_context(|| format!("failed to list {}", directory.display()))?,
    };
    paths.sort();
    Ok(paths)
}

/// Returns the directories of the provisioned volumes in `data`.
fn volumes(data: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = entries(&data.join(VOLUMES))?;
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(VOLUME_PREFIX) && path.is_dir()
    });
    Ok(paths)
}

/// Returns a message for the user that lists the files that `trireme leave` kept in `data`, and explains how to delete
/// them.
fn describe_kept(data: &Path) -> Result<String> {
    let lines = |paths: &[PathBuf]| -> String {
        let lines = paths.iter().map(|path| format!("  {}\n", path.display()));
        lines.collect::<Vec<_>>().concat()
    };
    let volumes = volumes(data)?;
    let mut others = entries(data)?;
    let mut text = String::new();
    let marker = data.join(removal::MARKER_FILE);
    if marker.exists() {
        others.retain(|path| *path != marker);
        text += &format!(
            "the node will not rejoin by itself; to let it join again, delete the file {} or give it a new token\n",
            marker.display()
        );
    }
    if !volumes.is_empty() {
        others.retain(|path| !path.ends_with(VOLUMES));
        text += &format!(
            "kept volume data, which the PersistentVolumeClaims use again if the node rejoins under the same \
             name:\n{}to delete it: trireme leave --data {} --delete-volumes\n",
            lines(&volumes),
            data.display()
        );
    }
    if !others.is_empty() {
        text += &format!(
            "kept these files, which the node cannot recreate; delete them yourself if they are no longer needed:\n{}",
            lines(&others)
        );
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use nix::mount::{MsFlags, mount};

    use super::*;

    fn write(data: &Path, files: &[&str]) {
        for file in files {
            let path = data.join(file);
            std::fs::create_dir_all(path.parent().expect("parent")).expect("directory");
            std::fs::write(path, "content").expect("file");
        }
    }

    #[test]
    fn only_the_state_of_the_agent_is_deleted() {
        let scratch = tempfile::tempdir().expect("directory");
        let data = scratch.path();
        let state = [
            IDENTITY,
            "pods/u/pod.json",
            "tls/node-key.pem",
            "ipv6.json.new",
        ];
        let retained = [
            "volumes/pvc-1_default_db/rows",
            "manifests/web.yaml",
            "built/images.json",
            "plugins/driver/data/rows",
            "host-path/rows",
            "server.json",
            "store/CURRENT",
            "tls/ca.pem",
            "tls/ca-key.pem",
        ];
        write(data, &state);
        write(data, &retained);
        remove_state(data).expect("removed");
        for file in state {
            assert!(!data.join(file).exists(), "{file} remains");
        }
        for file in retained {
            assert!(data.join(file).exists(), "{file} is deleted");
        }

        let report = describe_kept(data).expect("listed");
        for text in ["pvc-1_default_db\n", "--delete-volumes", "manifests\n"] {
            assert!(report.contains(text), "{report}");
        }
    }

    #[test]
    fn mounted_volumes_are_unmounted_and_not_emptied() {
        if !trireme_testing::require_root() {
            return;
        }
        let scratch = tempfile::tempdir().expect("directory");
        let root = scratch.path().canonicalize().expect("path");
        // The path contains a backslash, a tab and a space, which the kernel escapes in its mount table.
        let data = root.join("a\\b\tc d");
        let disk = root.join("disk");
        write(&disk, &["rows"]);
        let points = ["pods/u/volumes/kubernetes.io~nfs/v", VOLUMES].map(|path| data.join(path));
        for point in &points {
            std::fs::create_dir_all(point).expect("directory");
            let none = None::<&str>;
            mount(Some(&disk), point, none, MsFlags::MS_BIND, none).expect("mounted");
        }
        let rejected = remove_tree(&data.join("pods"));
        let removed = remove_state(&data);
        let volumes_stay_mounted = points[1].join("rows").exists();
        unmount(&data).expect("unmounted");
        removed.expect("removed");
        assert!(rejected.is_err() && volumes_stay_mounted);
        assert!(disk.join("rows").exists() && !data.join("pods").exists());
    }

    #[tokio::test]
    async fn a_directory_without_a_node_is_not_changed() {
        let scratch = tempfile::tempdir().expect("directory");
        write(scratch.path(), &["server.json", "volumes/photos/1"]);
        let options = Options {
            data: scratch.path().to_owned(),
            cgroup_root: None,
            delete_volumes: true,
            keep_state: false,
        };
        assert!(run(options).await.is_err());
        assert_eq!(entries(scratch.path()).expect("listed").len(), 2);
        assert!(scratch.path().join("volumes/photos/1").exists());
    }
}
