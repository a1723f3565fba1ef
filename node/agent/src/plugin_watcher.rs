//! Finding drivers of storage and of devices: each shows a socket in the node's directory of registrations while it lives.

use crate::context::NodeContext;
use crate::context::mailbox::Mail;
use crate::context::pod_index::PodIndex;
use crate::devices::dra::{self, DraManager};
use crate::host::kubelet_dir;
use crate::plugin_client;
use crate::volumes::{VolumeManager, csi};
use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trireme_node_lifecycle::Report;

/// Directories that drivers' pods want to find, by the kubelet's names.
const DIRECTORIES: [&str; 3] = ["plugins", "plugins_registry", "pods"];
/// How often the directory is looked at. What a driver's pod took to start was longer.
const LOOK: Duration = Duration::from_secs(1);
/// How often a driver of devices is asked whether it lives: one that was killed leaves its socket behind.
const STILL_THERE: Duration = Duration::from_secs(10);
/// Sockets that are looked at: more than a node has drivers.
const SOCKETS_MAX: usize = 100;
/// Pauses before a driver that could not be taken is tried again; they double.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// The subsystems that the plugin watcher registers CSI and DRA drivers with.
pub(crate) struct PluginWatcher {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub volumes: Arc<VolumeManager>,
    pub dra: Arc<DraManager>,
}

/// One socket. Another one with the same path is another driver, or the same one after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    inode: u64,
    changed: (i64, i64),
}

struct Plugin {
    seen: Seen,
    /// The driver that it turned out to be.
    name: Option<Name>,
    is_asked: bool,
    /// When it is to be asked again, and how long after that.
    again: Option<Instant>,
    pause: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Name {
    Storage(String),
    Devices(String),
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Name::Storage(name) => write!(f, "{name} (CSI)"),
            Name::Devices(name) => write!(f, "{name} (DRA)"),
        }
    }
}

/// A driver that was taken, with its name.
enum Taken {
    Storage(String, csi::registration::Met),
    Devices(String, dra::Driver),
}

/// Makes the directories in which drivers and the node meet.
pub(crate) fn prepare(node: &Path) -> std::io::Result<()> {
    let mut all = DIRECTORIES.iter();
    all.try_for_each(|name| std::fs::create_dir_all(node.join(name)))
}

type Answer = (PathBuf, Seen, Result<Taken, String>);

/// Every socket in the directory and in those below; names with a dot are unfinished.
fn sockets(directory: &Path) -> BTreeMap<PathBuf, Seen> {
    let mut found = BTreeMap::new();
    let mut left = vec![directory.to_owned()];
    while let Some(directory) = left.pop() {
        let entries = std::fs::read_dir(&directory)
            .into_iter()
            .flatten()
            .flatten();
        for entry in entries.filter(|it| !it.file_name().as_encoded_bytes().starts_with(b".")) {
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if metadata.is_dir() && left.len() < SOCKETS_MAX {
                left.push(entry.path());
            } else if metadata.file_type().is_socket() && found.len() < SOCKETS_MAX {
                let seen = Seen {
                    inode: metadata.ino(),
                    changed: (metadata.ctime(), metadata.ctime_nsec()),
                };
                found.insert(entry.path(), seen);
            }
        }
    }
    found
}

/// Asks whoever listens at a socket who it is, and tells it whether the node takes it.
async fn register(watcher: &PluginWatcher, socket: &Path) -> Result<Taken, String> {
    let taken = take(watcher, socket).await;
    let outcome = match &taken {
        Ok(_) => Ok(()),
        Err(error) => Err(error.as_str()),
    };
    // One that does not want to know is taken all the same.
    if let Err(error) = plugin_client::tell(socket, outcome).await {
        tracing::debug!(socket = %socket.display(), error, "a driver was not told of its registration");
    }
    taken
}

async fn take(watcher: &PluginWatcher, socket: &Path) -> Result<Taken, String> {
    let plugin = plugin_client::who(socket).await?;
    let (name, versions) = (plugin.name, plugin.supported_versions);
    let endpoint = match plugin.endpoint.as_str() {
        "" => socket.to_owned(),
        path => kubelet_dir::host_path(&watcher.context.config.data, path),
    };
    match plugin.r#type.as_str() {
        "CSIPlugin" => {
            let met =
                csi::registration::meet(&watcher.volumes, &name, &versions, &endpoint).await?;
            Ok(Taken::Storage(name, met))
        }
        "DRAPlugin" => {
            let driver = dra::Driver::at(&endpoint, &versions)?;
            Ok(Taken::Devices(name, driver))
        }
        other => Err(format!(
            "no handler registered for plugin type: {other} at socket {}",
            socket.display()
        )),
    }
}

/// Pods that waited for a driver need not wait for their next turn.
async fn wake_pods(watcher: &PluginWatcher) {
    for handle in watcher.pods.all() {
        // An error means that the pod's worker has ended.
        let _ = handle.mail.send(Mail::report(Report::TryAgain)).await;
    }
}

#[derive(Default)]
struct Plugins {
    plugins: BTreeMap<PathBuf, Plugin>,
    storage: csi::registration::Roll,
}

impl Plugins {
    /// Forgets drivers whose sockets are gone or replaced; answers which sockets are to be asked.
    fn look(
        &mut self,
        watcher: &PluginWatcher,
        found: &BTreeMap<PathBuf, Seen>,
    ) -> Vec<(PathBuf, Seen)> {
        let (kept, gone): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.plugins)
            .into_iter()
            .partition(|(path, plugin)| found.get(path) == Some(&plugin.seen));
        self.plugins = kept;
        for (path, plugin) in gone {
            let Some(name) = &plugin.name else { continue };
            tracing::info!(driver = %name, "a driver has left");
            match name {
                Name::Storage(_) if self.plugins.values().any(|it| it.name == plugin.name) => {}
                Name::Storage(name) => self.storage.leave(&watcher.volumes, name),
                Name::Devices(_) => watcher.dra.claims.leave(&path),
            }
        }
        let now = Instant::now();
        let mut due = Vec::new();
        for (path, seen) in found {
            let plugin = self.plugins.entry(path.clone()).or_insert(Plugin {
                seen: *seen,
                name: None,
                is_asked: false,
                again: Some(now),
                pause: RETRY_FIRST,
            });
            if !plugin.is_asked && plugin.again.is_some_and(|at| at <= now) {
                plugin.is_asked = true;
                due.push((path.clone(), *seen));
            }
        }
        due
    }

    /// Takes in what became of one; true if a driver is new.
    fn learn(&mut self, watcher: &PluginWatcher, (path, seen, answer): Answer) -> bool {
        let plugin = self.plugins.get_mut(&path);
        let Some(plugin) = plugin.filter(|plugin| plugin.seen == seen) else {
            return false;
        };
        plugin.is_asked = false;
        let taken = match answer {
            Ok(taken) => taken,
            Err(error) => {
                tracing::warn!(socket = %path.display(), error, "a driver is not taken");
                if plugin
                    .name
                    .take_if(|it| matches!(it, Name::Devices(_)))
                    .is_some()
                {
                    watcher.dra.claims.leave(&path);
                }
                plugin.again = Some(Instant::now() + plugin.pause);
                plugin.pause = (plugin.pause * 2).min(RETRY_MAX);
                return false;
            }
        };
        let (name, period) = match taken {
            Taken::Storage(name, met) => {
                let period = met.period;
                self.storage.come(&watcher.volumes, name.clone(), met);
                (Name::Storage(name), period)
            }
            Taken::Devices(name, driver) => {
                watcher.dra.claims.come(path, name.clone(), driver);
                (Name::Devices(name), Some(STILL_THERE))
            }
        };
        plugin.again = period.map(|period| Instant::now() + period);
        plugin.pause = RETRY_FIRST;
        let is_new = plugin.name.is_none();
        if is_new {
            tracing::info!(driver = %name, "a driver has come");
        }
        plugin.name = Some(name);
        is_new
    }
}

/// Finds drivers and tells the cluster of them, until `shutdown`.
pub(crate) async fn follow(watcher: Arc<PluginWatcher>, shutdown: CancellationToken) {
    let directory = watcher.context.config.data.join("plugins_registry");
    let mut plugins = Plugins::default();
    let mut asked: JoinSet<Answer> = JoinSet::new();
    let mut slices = dra::Slices::open(&watcher.context.config.data);
    loop {
        for (path, seen) in plugins.look(&watcher, &sockets(&directory)) {
            let watcher = watcher.clone();
            let is_told = plugins
                .plugins
                .get(&path)
                .is_some_and(|it| it.name.is_some());
            asked.spawn(async move {
                let answer = match is_told {
                    true => take(&watcher, &path).await,
                    false => register(&watcher, &path).await,
                };
                (path, seen, answer)
            });
        }
        plugins
            .storage
            .publish(&watcher.volumes, asked.is_empty())
            .await;
        slices.tidy(&watcher.dra).await;
        tokio::select! {
            Some(answer) = asked.join_next() => match answer {
                Ok(answer) => {
                    if plugins.learn(&watcher, answer) {
                        wake_pods(&watcher).await;
                    }
                }
                Err(error) => tracing::error!(%error, "a driver's registration failed"),
            },
            () = tokio::time::sleep(LOOK) => {}
            () = shutdown.cancelled() => return csi::expand::end(&watcher.volumes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn sockets_are_found_where_drivers_put_them() {
        let root = tempfile::tempdir().unwrap();
        let below = root.path().join("driver");
        std::fs::create_dir(&below).unwrap();
        std::fs::write(root.path().join("file"), "").unwrap();
        let path = below.join("reg.sock");
        let _listener = UnixListener::bind(&path).unwrap();
        let _hidden = UnixListener::bind(below.join(".reg.sock")).unwrap();
        assert_eq!(sockets(root.path()).keys().collect::<Vec<_>>(), [&path]);
        std::fs::remove_file(&path).unwrap();
        assert!(sockets(root.path()).is_empty());
    }
}
