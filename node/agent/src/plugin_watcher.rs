//! Plugin watcher: discovers CSI and DRA drivers by their sockets in `plugins_registry`.

use crate::context::NodeContext;
use crate::context::mailbox::PodMessage;
use crate::context::pod_index::PodIndex;
use crate::devices::dra::{self, DraManager};
use crate::host::kubelet_dir;
use crate::plugin_client::{self, PluginError};
use crate::volumes::{VolumeManager, csi};
use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trireme_backoff::Backoff;
use trireme_node_lifecycle::Report;

/// Subdirectories of the kubelet directory that driver pods expect.
pub(crate) const DIRECTORIES: [&str; 3] = ["plugins", "plugins_registry", "pods"];
/// Poll interval for the registration directory. It is short compared with the time that a driver pod takes to start.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking that a DRA driver is alive. The existence of its socket is not enough, because a killed driver
/// leaves the socket behind.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of driver sockets that are tracked in `plugins_registry`. The limit is far above the number of
/// drivers on a real node.
const MAX_SOCKETS: usize = 100;
/// Initial delay before retrying a failed registration. It doubles each time.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The reason that a plugin could not be registered.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(transparent)]
    Plugin(#[from] PluginError),
    #[error(transparent)]
    Csi(#[from] csi::CsiError),
    #[error(transparent)]
    Dra(#[from] dra::DriverError),
    #[error("no handler registered for plugin type: {plugin_type} at socket {}", socket.display())]
    UnknownType {
        plugin_type: String,
        socket: PathBuf,
    },
}

/// The subsystems that the plugin watcher registers CSI and DRA drivers with.
pub(crate) struct PluginWatcher {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub volumes: Arc<VolumeManager>,
    pub dra: Arc<DraManager>,
}

/// Identifies a driver's socket file by inode and change time. If the socket at a path gets a new identity, it belongs
/// to a different or restarted driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SocketId {
    inode: u64,
    changed: (i64, i64),
}

struct Plugin {
    socket_id: SocketId,
    /// The driver's name, once it is registered.
    name: Option<DriverName>,
    in_flight: bool,
    /// The time at which the plugin's socket is queried next, if a query is scheduled.
    next_query: Option<Instant>,
    backoff: Backoff,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum DriverName {
    Csi(String),
    Dra(String),
}

impl std::fmt::Display for DriverName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DriverName::Csi(name) => write!(f, "{name} (CSI)"),
            DriverName::Dra(name) => write!(f, "{name} (DRA)"),
        }
    }
}

/// A registered driver and its name.
enum RegisteredDriver {
    Csi(String, csi::registration::ConnectedDriver),
    Dra(String, dra::Driver),
}

type QueryResult = (
    PathBuf,
    SocketId,
    Result<RegisteredDriver, RegistrationError>,
);

/// Returns all sockets in a directory tree. An entry whose name starts with a dot is skipped, because it is considered
/// not ready for use.
fn sockets(directory: &Path) -> BTreeMap<PathBuf, SocketId> {
    let mut found = BTreeMap::new();
    let mut left = vec![directory.to_owned()];
    while let Some(directory) = left.pop() {
        let entries = std::fs::read_dir(&directory)
            .into_iter()
            .flatten()
            .flatten();
        for entry in entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
        {
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if metadata.is_dir() && left.len() < MAX_SOCKETS {
                left.push(entry.path());
            } else if metadata.file_type().is_socket() && found.len() < MAX_SOCKETS {
                let socket_id = SocketId {
                    inode: metadata.ino(),
                    changed: (metadata.ctime(), metadata.ctime_nsec()),
                };
                found.insert(entry.path(), socket_id);
            }
        }
    }
    found
}

/// Registers the driver that listens on `socket`, and notifies the driver of the result.
async fn register(
    watcher: &PluginWatcher,
    socket: &Path,
) -> Result<RegisteredDriver, RegistrationError> {
    let registered = query_driver(watcher, socket).await;
    let failure = registered.as_ref().err().map(ToString::to_string);
    // The driver stays registered even if the notification fails.
    if let Err(error) = plugin_client::notify_registration_status(socket, failure).await {
        tracing::debug!(socket = %socket.display(), error = error.to_string(), "failed to notify a driver of its registration status");
    }
    registered
}

async fn query_driver(
    watcher: &PluginWatcher,
    socket: &Path,
) -> Result<RegisteredDriver, RegistrationError> {
    let plugin = plugin_client::get_info(socket).await?;
    let name = plugin.name;
    let versions = plugin.supported_versions;
    let endpoint = match plugin.endpoint.as_str() {
        "" => socket.to_owned(),
        path => kubelet_dir::host_path(&watcher.context.config.data, path),
    };
    match plugin.r#type.as_str() {
        "CSIPlugin" => {
            let info =
                csi::registration::connect(&watcher.volumes, &name, &versions, &endpoint).await?;
            Ok(RegisteredDriver::Csi(name, info))
        }
        "DRAPlugin" => {
            let driver = dra::Driver::at(&endpoint, &versions)?;
            Ok(RegisteredDriver::Dra(name, driver))
        }
        other => Err(RegistrationError::UnknownType {
            plugin_type: other.to_owned(),
            socket: socket.to_owned(),
        }),
    }
}

/// Wakes the pod workers, so that pods waiting for a driver retry immediately.
async fn wake_pods(watcher: &PluginWatcher) {
    for handle in watcher.pods.all() {
        // Sending fails only if the pod worker has exited.
        let _ = handle
            .mailbox
            .send(PodMessage::report(Report::TryAgain))
            .await;
    }
}

#[derive(Default)]
struct Plugins {
    plugins: BTreeMap<PathBuf, Plugin>,
    storage: csi::registration::DriverRegistry,
}

impl Plugins {
    /// Updates the known drivers from the sockets `found` in the registration directory. Deregisters each driver whose
    /// socket was removed or replaced. Returns the sockets that are due for a registration attempt or a liveness check.
    fn scan(
        &mut self,
        watcher: &PluginWatcher,
        found: &BTreeMap<PathBuf, SocketId>,
    ) -> Vec<(PathBuf, SocketId)> {
        let (remaining, removed): (BTreeMap<_, _>, BTreeMap<_, _>) =
            std::mem::take(&mut self.plugins)
                .into_iter()
                .partition(|(path, plugin)| found.get(path) == Some(&plugin.socket_id));
        self.plugins = remaining;
        for (path, plugin) in removed {
            let Some(name) = &plugin.name else { continue };
            tracing::info!(driver = %name, "driver deregistered");
            match name {
                DriverName::Csi(_)
                    if self.plugins.values().any(|other| other.name == plugin.name) => {}
                DriverName::Csi(name) => self.storage.deregister(&watcher.volumes, name),
                DriverName::Dra(_) => watcher.dra.claims.deregister_driver(&path),
            }
        }

        let now = Instant::now();
        let mut due = Vec::new();
        for (path, socket_id) in found {
            let plugin = self.plugins.entry(path.clone()).or_insert(Plugin {
                socket_id: *socket_id,
                name: None,
                in_flight: false,
                next_query: Some(now),
                backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            });
            if !plugin.in_flight && plugin.next_query.is_some_and(|at| at <= now) {
                plugin.in_flight = true;
                due.push((path.clone(), *socket_id));
            }
        }
        due
    }

    /// Records the result of a registration attempt or liveness check on a driver's socket. Returns true if a new
    /// driver was registered.
    fn apply_result(
        &mut self,
        watcher: &PluginWatcher,
        (path, socket_id, result): QueryResult,
    ) -> bool {
        let plugin = self.plugins.get_mut(&path);
        let Some(plugin) = plugin.filter(|plugin| plugin.socket_id == socket_id) else {
            return false;
        };
        plugin.in_flight = false;

        let registered = match result {
            Ok(registered) => registered,
            Err(error) => {
                tracing::warn!(socket = %path.display(), error = error.to_string(), "failed to register a driver");
                if plugin
                    .name
                    .take_if(|name| matches!(name, DriverName::Dra(_)))
                    .is_some()
                {
                    watcher.dra.claims.deregister_driver(&path);
                }
                plugin.next_query = Some(Instant::now() + plugin.backoff.next_delay());
                return false;
            }
        };

        let (name, period) = match registered {
            RegisteredDriver::Csi(name, info) => {
                let period = info.period;
                self.storage.register(&watcher.volumes, name.clone(), info);
                (DriverName::Csi(name), period)
            }
            RegisteredDriver::Dra(name, driver) => {
                watcher
                    .dra
                    .claims
                    .register_driver(path, name.clone(), driver);
                (DriverName::Dra(name), Some(LIVENESS_INTERVAL))
            }
        };
        plugin.next_query = period.map(|period| Instant::now() + period);
        plugin.backoff.reset();

        let is_new = plugin.name.is_none();
        if is_new {
            tracing::info!(driver = %name, "driver registered");
        }
        plugin.name = Some(name);
        is_new
    }
}

/// Discovers drivers and reports them to the API server, until `shutdown`.
pub(crate) async fn run(watcher: Arc<PluginWatcher>, shutdown: CancellationToken) {
    let directory = watcher.context.config.data.join("plugins_registry");
    let mut plugins = Plugins::default();
    let mut queries: JoinSet<QueryResult> = JoinSet::new();
    let mut slices = dra::Slices::open(&watcher.context.config.data);
    loop {
        for (path, socket_id) in plugins.scan(&watcher, &sockets(&directory)) {
            let watcher = watcher.clone();
            let is_registered = plugins
                .plugins
                .get(&path)
                .is_some_and(|plugin| plugin.name.is_some());
            queries.spawn(async move {
                let result = match is_registered {
                    true => query_driver(&watcher, &path).await,
                    false => register(&watcher, &path).await,
                };
                (path, socket_id, result)
            });
        }

        plugins
            .storage
            .publish(&watcher.volumes, queries.is_empty())
            .await;
        slices.clean_up(&watcher.dra).await;
        tokio::select! {
            Some(result) = queries.join_next() => match result {
                Ok(result) => {
                    if plugins.apply_result(&watcher, result) {
                        wake_pods(&watcher).await;
                    }
                }
                Err(error) => tracing::error!(%error, "a driver registration task failed"),
            },
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = shutdown.cancelled() => return csi::expand::stop_all(&watcher.volumes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn finds_sockets_in_subdirectories() {
        let root = tempfile::tempdir().unwrap();
        let subdirectory = root.path().join("driver");
        std::fs::create_dir(&subdirectory).unwrap();
        std::fs::write(root.path().join("file"), "").unwrap();
        let path = subdirectory.join("reg.sock");
        let _listener = UnixListener::bind(&path).unwrap();
        let _hidden = UnixListener::bind(subdirectory.join(".reg.sock")).unwrap();
        assert_eq!(sockets(root.path()).keys().collect::<Vec<_>>(), [&path]);
        std::fs::remove_file(&path).unwrap();
        assert!(sockets(root.path()).is_empty());
    }
}
