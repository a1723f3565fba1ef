//! Restores the node's cgroups, mounts and directories, and reports every repair of the host: as an event, in a metric and,
//! while one fails, in a condition. [`crate::network::host`] restores the network.

use crate::config::AgentConfig;
use crate::context::mailbox::PodMessage;
use crate::context::metrics;
use crate::host::checkpoint::PodDirectory;
use crate::host::drift::{self, Check, CheckError, Outcome, POLL_INTERVAL, Repair, Resource};
use crate::host::{conntrack, kubelet_dir, kubelet_link, pod_logs};
use crate::network::host::FIREWALL_CHECK;
use crate::pod::PodManager;
use crate::{devices, plugin_watcher};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use trireme_model::pod_network::{DEGRADED, HOST_DEGRADED};
use trireme_node_lifecycle::{EventType, Instance};

/// The resources that the agent created at start-up. Only these are restored; a failure to create one was logged.
#[derive(Clone, Default)]
pub(crate) struct Prepared {
    is_shared: bool,
    has_kubelet_link: bool,
    directories: Vec<PathBuf>,
}

/// Creates the node's directories. Only the plugin directories are required.
pub(crate) fn prepare(config: &AgentConfig) -> io::Result<Prepared> {
    let data = &config.data;
    let mut prepared = Prepared::default();
    match trireme_container::share(data) {
        Ok(()) => prepared.is_shared = true,
        Err(error) => {
            tracing::warn!(%error, "failed to make the data directory a shared mount; CSI drivers cannot mount \
            volumes until the node agent is restarted while no pods are running")
        }
    }

    for name in plugin_watcher::DIRECTORIES {
        std::fs::create_dir_all(data.join(name))?;
        prepared.directories.push(data.join(name));
    }
    for directory in pod_logs::directories(data)
        .into_iter()
        .chain([config.manifests.clone()])
    {
        match std::fs::create_dir_all(&directory) {
            Ok(()) => prepared.directories.push(directory),
            Err(error) => {
                tracing::warn!(directory = %directory.display(), %error, "failed to create a directory")
            }
        }
    }

    if config.owns_kubelet_directory {
        match kubelet_link::ensure(data) {
            Ok(_) => prepared.has_kubelet_link = true,
            Err(error) => {
                tracing::warn!(%error, "failed to link /var/lib/kubelet to the data directory; software that uses \
                that path on the host does not work until it is moved away and the node agent is restarted")
            }
        }
    }
    Ok(prepared)
}

/// Runs the checks. Never returns.
pub(crate) async fn run(
    manager: Arc<PodManager>,
    prepared: Prepared,
    outcomes: mpsc::Sender<Outcome>,
) {
    let check =
        |name, restore: fn(&PodManager, &Prepared, &mut Vec<Repair>) -> Result<(), CheckError>| {
            let manager = manager.clone();
            let prepared = prepared.clone();
            Check::new(name, move |repairs| restore(&manager, &prepared, repairs))
        };
    let limits = check("the cgroup limits", restore_limits).every(POLL_INTERVAL);
    let mounts = check("the mounts", restore_mounts).triggered_by(manager.mounts.trigger.clone());
    let directories = check("the directories", restore_directories).every(POLL_INTERVAL);

    let mount_trigger = mounts.trigger();
    let directory_trigger = directories.trigger();
    let mut tasks = JoinSet::new();
    for check in [limits, mounts, directories] {
        tasks.spawn(check.run(outcomes.clone()));
    }
    let watches = tokio::join!(
        watch_mounts(&mount_trigger),
        watch_directories(&manager, &prepared, &directory_trigger),
    );
    tracing::error!(mounts = %watches.0, directories = %watches.1, "failed to watch the host");
    std::future::pending().await
}

/// Triggers a check whenever the mount table changes. Returns only if it fails.
async fn watch_mounts(trigger: &Notify) -> io::Error {
    let watch = async {
        let table = File::open("/proc/self/mountinfo")?;
        // SAFETY: a `File` keeps the same descriptor open for its lifetime.
        let table = unsafe { AsyncFd::register_with_interest(table, Interest::PRIORITY)? };
        loop {
            table.ready(Interest::PRIORITY).await?.clear_ready();
            trigger.notify_one();
        }
    };
    let Err::<!, io::Error>(error) = watch.await;
    error
}

/// Triggers a check whenever an entry disappears next to one of the node's directories, or within a log directory. Returns
/// only if it fails.
async fn watch_directories(
    manager: &PodManager,
    prepared: &Prepared,
    trigger: &Notify,
) -> io::Error {
    let data = &manager.context.config.data;
    let link = prepared
        .has_kubelet_link
        .then(|| PathBuf::from(kubelet_dir::KUBELET_DIR));
    let kept = prepared.directories.iter().chain(&link);
    let mut watched: Vec<PathBuf> = kept
        .filter_map(|path| Some(path.parent()?.to_owned()))
        .collect();
    watched.extend(pod_logs::directories(data));
    watched.push(data.join(devices::registration::DIRECTORY));
    watched.push(manager.device_manager.pod_resources.directory.clone());
    watched.push(manager.cri_socket.directory.clone());

    let with_events = |path| (path, drift::ENTRY_CHANGES);
    let watched: Vec<_> = watched.into_iter().map(with_events).collect();
    drift::watch_directories(&watched, trigger).await
}

fn restore_limits(
    manager: &PodManager,
    _: &Prepared,
    repairs: &mut Vec<Repair>,
) -> Result<(), CheckError> {
    let config = &manager.context.config;
    if manager.network.has_synced_rules()
        && conntrack::ensure_size(config.conntrack_max_per_core).is_ok_and(|raised| raised)
    {
        let subject = "the sysctl net.netfilter.nf_conntrack_max".to_owned();
        repairs.push(Repair::new(Resource::Sysctl, subject));
    }

    let mut cgroups = Vec::new();
    let of_node = super::allocatable::restore(config, &mut cgroups);
    let of_shared_pool = manager.placements().update_cpusets(&manager.runtime);
    let of_pods = manager.runtime.restore_limits(&mut cgroups);
    let repair = |path| Repair::new(Resource::Cgroup, format!("the limits of the cgroup {path}"));
    repairs.extend(cgroups.into_iter().map(repair));
    Ok(of_node.and(of_shared_pool).and(of_pods)?)
}

fn restore_mounts(
    manager: &PodManager,
    prepared: &Prepared,
    repairs: &mut Vec<Repair>,
) -> Result<(), CheckError> {
    let data = &manager.context.config.data;
    let mut sharing = Ok(());
    if prepared.is_shared && !trireme_container::is_shared(data)? {
        sharing = trireme_container::share(data).map(|()| {
            let subject = format!("the mount propagation of {}", data.display());
            repairs.push(Repair::new(Resource::Mount, subject));
        });
    }
    manager
        .mounts
        .restore(repairs, |path| request_mount(manager, path))?;
    Ok(sharing?)
}

/// Asks the worker of the pod whose volume was at `path` to mount it again.
fn request_mount(manager: &PodManager, path: &Path) {
    let uid = PodDirectory::uid_of_path(&manager.context.config.data, path);
    if let Some(handle) = uid.and_then(|uid| manager.pods.get(uid)) {
        // If the mailbox is full, the next attempt of the check sends the message.
        let _ = handle.mailbox.try_send(PodMessage::Unmounted);
    }
}

fn restore_directories(
    manager: &PodManager,
    prepared: &Prepared,
    repairs: &mut Vec<Repair>,
) -> Result<(), CheckError> {
    let data = &manager.context.config.data;
    let mut restored = |subject: String| repairs.push(Repair::new(Resource::Directory, subject));
    for directory in prepared.directories.iter().filter(|path| !path.is_dir()) {
        let shown = directory.display();
        std::fs::create_dir_all(directory).map_err(|error| format!("{shown}: {error}"))?;
        restored(format!("the directory {shown}"));
    }
    if manager.device_manager.restore_registration_socket() {
        restored("the registration socket for device plugins".to_owned());
    }
    if manager.cri_socket.restore() {
        restored("the CRI socket".to_owned());
    }
    if manager.device_manager.pod_resources.restore() {
        restored("the pod-resources socket".to_owned());
    }

    for handle in manager.pods.all() {
        let snapshot = handle.snapshot.borrow().clone();
        let metadata = &snapshot.pod.metadata;
        let directory = PodDirectory::new(data, metadata.uid.as_deref().unwrap_or_default());
        for (name, record) in &snapshot.runtime.containers {
            if let Instance::Running { attempt, .. } = record.instance
                && pod_logs::restore(&directory, &snapshot.pod, name, attempt)?
            {
                let pod = metadata.name.as_deref().unwrap_or_default();
                restored(format!(
                    "the log directory and link of the container {name} of the pod {pod}"
                ));
            }
        }
    }

    if prepared.has_kubelet_link && kubelet_link::ensure(data)? {
        restored(format!("the link {}", kubelet_dir::KUBELET_DIR));
    }
    Ok(())
}

/// Reports the outcomes of all checks.
pub(crate) async fn report(manager: Arc<PodManager>, mut outcomes: mpsc::Receiver<Outcome>) {
    let context = &manager.context;
    let mut failures = BTreeMap::new();
    while let Some(outcome) = outcomes.recv().await {
        if !outcome.repairs.is_empty() {
            metrics::count_host_repairs(&outcome.repairs);
            let message = format!("Restored {}", drift::summary(&outcome.repairs));
            context.events.node(
                &context.config.name,
                EventType::Warning,
                "HostStateRestored",
                message,
            );
        }

        if outcome.check == FIREWALL_CHECK {
            let finding = outcome.failure.clone().map(|failure| (DEGRADED, failure));
            manager.network.set_finding("HostFirewall", finding);
        }
        match outcome.failure {
            Some(failure) => failures.insert(
                outcome.check,
                format!("failed to restore {}: {failure}", outcome.check),
            ),
            None => failures.remove(outcome.check),
        };
        let messages: Vec<&str> = failures.values().map(String::as_str).collect();
        let finding = (!messages.is_empty()).then(|| (HOST_DEGRADED, messages.join("; ")));
        manager.network.set_finding("RestoreFailed", finding);
    }
}
