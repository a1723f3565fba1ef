//! The node agent's side of the container runtime. It starts one shim process per container and reports container
//! exits. After an agent restart, it adopts the shims that are still running.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, try_join_all};
use jiff::Timestamp;
use tokio::process::Command;
use tokio::sync::watch;
use trireme_sync::lock;

use crate::attach::{self, AttachHandle};
use crate::cgroup::{Cgroup, Stats};
use crate::control::{self, ControlSocket, HelperReply, ShimReply};
use crate::error::ContainerError;
use crate::exec::{self, ExecHandle, ExecOutput, ExecSpec};
use crate::pipes::Pipes;
use crate::process::{self, ProcessIdentity};
use crate::spec::{ContainerSpec, validate_id};
use crate::state::{
    ContainerState, ContainerStatus, EXIT_FILE, Exit, RunningState, SHIM_FILE, SHIM_LOG, SPEC_FILE,
    STATE_FILE, read_json, write_json,
};
use crate::watch::{ShimProcess, lost_exit, read_exit, shim_was_started};

/// Configures the runtime's state directory and how it starts shims.
#[derive(Debug, Clone)]
pub struct RuntimeConfig {
    /// State directory. It must be on a regular file system, because it holds the containers' writable layers.
    pub state_dir: PathBuf,
    /// Absolute path of the node's root cgroup: `/trireme`, or for example `/trireme/node-1` if several nodes share a
    /// host.
    pub cgroup_root: String,
    /// The binary that calls [`crate::shim_main`].
    pub shim_binary: PathBuf,
    /// Arguments passed to `shim_binary` before the shim subcommand.
    pub shim_args: Vec<String>,
}

/// A container whose entrypoint has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Started {
    /// PID of the container's init process in the host's PID namespace.
    pub pid: u32,
    pub started_at: Timestamp,
}

/// Timeout for starting a container. A slower start indicates a hung mount or disk.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for starting an additional process (exec) in a running container.
const EXEC_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a killed container to be reaped. It is only exceeded if processes are stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const CONTAINERS_DIR: &str = "containers";

/// Handle to the container runtime. It is cheap to clone and must be used within a tokio runtime.
#[derive(Clone)]
pub struct Runtime {
    inner: Arc<Inner>,
}

struct Inner {
    config: RuntimeConfig,
    /// For each container that has not been deleted, a channel that receives its exit status. The key is the container
    /// ID.
    watchers: Mutex<BTreeMap<String, watch::Receiver<Option<Exit>>>>,
    /// Time at which the background task that warms up cgroup migrations (moves of a process between cgroups) stops.
    /// `None` if that task is not running.
    warmup_deadline: Mutex<Option<Instant>>,
}

impl Runtime {
    /// Opens the state directory and adopts every container in it. Running containers are watched, and exited ones are
    /// reported by `list`.
    pub fn open(config: RuntimeConfig) -> BoxFuture<'static, Result<Self, ContainerError>> {
        Box::pin(async move {
            let containers = config.state_dir.join(CONTAINERS_DIR);
            fs::create_dir_all(&containers)
                .map_err(|e| ContainerError::io("create", &containers, e))?;
            let runtime = Runtime {
                inner: Arc::new(Inner {
                    config,
                    watchers: Mutex::new(BTreeMap::new()),
                    warmup_deadline: Mutex::default(),
                }),
            };
            let ids = runtime.ids()?;
            try_join_all(ids.iter().map(|id| runtime.adopt(id))).await?;
            Ok(runtime)
        })
    }

    pub fn config(&self) -> &RuntimeConfig {
        &self.inner.config
    }

    pub(crate) fn warmup_deadline(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.inner.warmup_deadline)
    }

    pub(crate) fn directory(&self, id: &str) -> PathBuf {
        self.inner.config.state_dir.join(CONTAINERS_DIR).join(id)
    }

    fn ids(&self) -> Result<Vec<String>, ContainerError> {
        let root = self.inner.config.state_dir.join(CONTAINERS_DIR);
        let entries = fs::read_dir(&root).map_err(|e| ContainerError::io("list", &root, e))?;
        let mut ids: Vec<String> = entries
            .flatten()
            .filter_map(|e| e.file_name().into_string().ok())
            .filter(|id| validate_id(id).is_ok())
            .collect();
        ids.sort();
        Ok(ids)
    }

    async fn adopt(&self, id: &str) -> Result<(), ContainerError> {
        let directory = self.directory(id);
        let spec = read_json::<ContainerSpec>(&directory.join(SPEC_FILE))?;
        let has_shim = spec.is_some() && shim_was_started(&directory, START_TIMEOUT).await;
        let Some(spec) = spec.filter(|_| has_shim) else {
            // The container's creation was interrupted before its shim was started, so remove the leftover directory.
            return fs::remove_dir_all(&directory)
                .map_err(|e| ContainerError::io("remove", &directory, e));
        };
        if let Some(exit) = read_json::<Exit>(&directory.join(EXIT_FILE))? {
            let (_, receiver) = watch::channel(Some(exit));
            lock(&self.inner.watchers).insert(id.to_string(), receiver);
            return Ok(());
        }
        let shim = read_json::<ProcessIdentity>(&directory.join(SHIM_FILE))?;
        let pidfd = shim.and_then(|s| s.open());
        let has_lost_shim = pidfd.is_none();
        let sender = self.register_exit_watcher(id);
        self.watch(spec, ShimProcess::Adopted(pidfd), sender);
        if has_lost_shim {
            // After a reboot, the agent must not see the container as running.
            self.wait(id).await?;
        }
        Ok(())
    }

    /// Registers the container so that `wait` can wait for its exit.
    fn register_exit_watcher(&self, id: &str) -> watch::Sender<Option<Exit>> {
        let (sender, receiver) = watch::channel(None);
        lock(&self.inner.watchers).insert(id.to_string(), receiver);
        sender
    }

    fn watch(&self, spec: ContainerSpec, shim: ShimProcess, sender: watch::Sender<Option<Exit>>) {
        let directory = self.directory(&spec.id);
        tokio::spawn(async move {
            shim.exited().await;
            let id = spec.id.clone();
            let exit = tokio::task::spawn_blocking(move || read_exit(&directory, &spec))
                .await
                .unwrap_or_else(|e| lost_exit(&id, &e.to_string(), None));
            // Ignore send errors. They only mean that there is no receiver, and the container's exit is also recorded
            // on disk.
            let _ = sender.send(Some(exit));
        });
    }

    fn shim_command(&self, arguments: &[&str], control: OwnedFd, log: Stdio) -> Command {
        let mut command = Command::new(&self.inner.config.shim_binary);
        command
            .args(&self.inner.config.shim_args)
            .args(arguments)
            .env_clear()
            .stdin(Stdio::from(control))
            .stdout(Stdio::null())
            .stderr(log);
        command
    }

    /// Creates the container and starts its entrypoint. On error, everything except the container's log file is
    /// removed. If the future is cancelled, the container still starts: it appears in `list`, and its exit is reported
    /// as usual.
    pub fn create_and_start<'a>(
        &'a self,
        spec: &'a ContainerSpec,
    ) -> BoxFuture<'a, Result<Started, ContainerError>> {
        Box::pin(async move {
            let runtime = self.clone();
            let spec = spec.clone();
            let id = spec.id.clone();
            tokio::spawn(async move { runtime.create(&spec).await })
                .await
                .unwrap_or_else(|e| Err(ContainerError::shim(id, "starting the container", e)))
        })
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<Started, ContainerError> {
        spec.validate()?;
        let directory = self.directory(&spec.id);
        match fs::create_dir(&directory) {
            Ok(()) => {}
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {
                return Err(ContainerError::Exists {
                    id: spec.id.clone(),
                });
            }
            Err(e) => return Err(ContainerError::io("create", &directory, e)),
        }
        match self.start_shim(spec, &directory).await {
            Ok(started) => Ok(started),
            Err(error) => {
                self.clean_up(spec).await?;
                Err(error)
            }
        }
    }

    async fn start_shim(
        &self,
        spec: &ContainerSpec,
        directory: &Path,
    ) -> Result<Started, ContainerError> {
        let failed =
            |e: std::io::Error| ContainerError::shim(&spec.id, "starting the container", e);
        self.warm_cgroup_migration();
        write_json(&directory.join(SPEC_FILE), spec, false)?;
        let (near, far) = control::pair().map_err(failed)?;
        let log_path = directory.join(SHIM_LOG);
        let log =
            fs::File::create(&log_path).map_err(|e| ContainerError::io("create", &log_path, e))?;

        // The shim inherits this lock on its log file. A restarted agent can test the lock to detect a running shim,
        // even if the shim has not written `shim.json` yet.
        log.lock()
            .map_err(|e| ContainerError::io("lock", &log_path, e))?;
        let path = directory.display().to_string();

        // Register the exit watcher before spawning the shim. The shim writes its state file before it replies, so
        // another task may see the container and call `wait` or `kill` before this function returns.
        let sender = self.register_exit_watcher(&spec.id);
        let child = self
            .shim_command(
                &["run", &path, &self.inner.config.cgroup_root],
                far,
                Stdio::from(log),
            )
            .spawn()
            .map_err(failed)?;
        let mut shim = ShimProcess::Child(child);
        let control = ControlSocket::new(near).map_err(failed)?;
        let reply = tokio::time::timeout(START_TIMEOUT, control.receive::<ShimReply>()).await;
        match reply {
            Ok(Ok(Some((ShimReply::Started(state), _)))) => {
                self.watch(spec.clone(), shim, sender);
                Ok(Started {
                    pid: state.init.pid,
                    started_at: state.started_at,
                })
            }
            Ok(Ok(Some((ShimReply::Failed(error), _)))) => {
                shim.exited().await;
                Err(error)
            }
            Ok(Ok(None)) => {
                shim.exited().await;
                let log_text = fs::read_to_string(&log_path).unwrap_or_default();
                let cause = log_text
                    .lines()
                    .last()
                    .unwrap_or("the shim exited without replying");
                Err(ContainerError::shim(
                    &spec.id,
                    "starting the container",
                    cause,
                ))
            }
            Ok(Err(e)) => {
                shim.kill().await;
                Err(failed(e))
            }
            Err(_) => {
                shim.kill().await;
                Err(ContainerError::Timeout {
                    operation: format!("starting container {}", spec.id),
                    timeout_ms: START_TIMEOUT.as_millis() as u64,
                })
            }
        }
    }

    pub(crate) fn spec(&self, id: &str) -> Result<ContainerSpec, ContainerError> {
        validate_id(id)?;
        read_json(&self.directory(id).join(SPEC_FILE))?
            .ok_or_else(|| ContainerError::NotFound { id: id.to_string() })
    }

    pub(crate) fn running(&self, id: &str) -> Result<RunningState, ContainerError> {
        self.spec(id)?;
        let directory = self.directory(id);
        let state = read_json::<RunningState>(&directory.join(STATE_FILE))?;
        match state {
            Some(state) if !directory.join(EXIT_FILE).exists() => Ok(state),
            _ => Err(ContainerError::NotRunning { id: id.to_string() }),
        }
    }

    /// Returns the status of every container that has a state directory, sorted by ID.
    pub fn list(&self) -> Result<Vec<ContainerStatus>, ContainerError> {
        let mut list = Vec::new();
        for id in self.ids()? {
            if let Some(status) = self.status(&id)? {
                list.push(status);
            }
        }
        Ok(list)
    }

    /// Returns the status of a container, or `None` if it does not exist.
    pub fn status(&self, id: &str) -> Result<Option<ContainerStatus>, ContainerError> {
        let directory = self.directory(id);
        let Some(spec) = read_json::<ContainerSpec>(&directory.join(SPEC_FILE))? else {
            return Ok(None);
        };
        // With a full disk, only the watcher has the exit of a container whose shim is gone.
        let watched_exit = || lock(&self.inner.watchers).get(id)?.borrow().clone();
        let exit = read_json::<Exit>(&directory.join(EXIT_FILE))?.or_else(watched_exit);
        let state = if let Some(exit) = exit {
            ContainerState::Exited(exit)
        } else if let Some(state) = read_json::<RunningState>(&directory.join(STATE_FILE))? {
            ContainerState::Running {
                pid: state.init.pid,
                started_at: state.started_at,
            }
        } else {
            ContainerState::Creating
        };
        Ok(Some(ContainerStatus {
            id: id.to_string(),
            spec,
            state,
        }))
    }

    /// Returns the OverlayFS upper directory, which holds the container's changes to its rootfs. It exists until
    /// `delete` is called.
    pub fn upper_dir(&self, id: &str) -> PathBuf {
        self.directory(id).join("upper")
    }

    /// Waits for the container to exit, returning immediately if it already has. Cancel-safe.
    pub fn wait<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Exit, ContainerError>> {
        Box::pin(async move {
            let receiver = lock(&self.inner.watchers).get(id).cloned();
            let Some(mut receiver) = receiver else {
                return Err(ContainerError::NotFound { id: id.to_string() });
            };
            let result = match receiver.wait_for(Option::is_some).await {
                Ok(exit) => exit.clone(),
                Err(_) => None,
            };
            match result {
                Some(exit) => Ok(exit),
                None => read_json(&self.directory(id).join(EXIT_FILE))?
                    .ok_or_else(|| ContainerError::NotFound { id: id.to_string() }),
            }
        })
    }

    /// Sends a signal to the container's init process. Returns `NotRunning` if it has already exited.
    pub fn signal(&self, id: &str, signal: i32) -> Result<(), ContainerError> {
        let state = self.running(id)?;
        let not_running = || ContainerError::NotRunning { id: id.to_string() };
        let pidfd = state.init.open().ok_or_else(not_running)?;
        match process::pidfd_send_signal(&pidfd, signal) {
            Ok(()) => Ok(()),
            Err(e) if e.raw_os_error() == Some(libc::ESRCH) => Err(not_running()),
            Err(e) => Err(ContainerError::shim(
                id,
                format!("sending signal {signal}"),
                e,
            )),
        }
    }

    /// Sends SIGKILL to the init process and all other processes in the container's cgroup, and returns the exit
    /// status.
    pub fn kill<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<Exit, ContainerError>> {
        Box::pin(async move {
            let spec = self.spec(id)?;
            match self.signal(id, libc::SIGKILL) {
                Ok(()) | Err(ContainerError::NotRunning { .. }) => {}
                Err(e) => return Err(e),
            }
            let cgroup = Cgroup::new(spec.cgroup_path());
            let _ = tokio::task::spawn_blocking(move || cgroup.kill()).await;
            tokio::time::timeout(KILL_TIMEOUT, self.wait(id))
                .await
                .unwrap_or_else(|_| {
                    Err(ContainerError::Timeout {
                        operation: format!("killing container {id}"),
                        timeout_ms: KILL_TIMEOUT.as_millis() as u64,
                    })
                })
        })
    }

    /// Kills the container if it is running and removes everything except its log. Succeeds if the container does not
    /// exist.
    pub fn delete<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), ContainerError>> {
        Box::pin(async move {
            let spec = match self.spec(id) {
                Ok(spec) => spec,
                Err(ContainerError::NotFound { .. }) => return Ok(()),
                Err(e) => return Err(e),
            };
            let exited = lock(&self.inner.watchers)
                .get(id)
                .is_some_and(|receiver| receiver.borrow().is_some());
            if !exited {
                match self.kill(id).await {
                    Ok(_) | Err(ContainerError::NotFound { .. }) => {}
                    Err(e) => return Err(e),
                }
            }
            self.clean_up(&spec).await
        })
    }

    /// Removes the container's cgroup and state directory. The shim must have exited.
    async fn clean_up(&self, spec: &ContainerSpec) -> Result<(), ContainerError> {
        let directory = self.directory(&spec.id);
        let cgroup = Cgroup::new(spec.cgroup_path());
        lock(&self.inner.watchers).remove(&spec.id);
        tokio::task::spawn_blocking(move || {
            cgroup.kill();
            cgroup.remove()?;
            match fs::remove_dir_all(&directory) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    Err(ContainerError::io("remove", &directory, e))
                }
                _ => Ok(()),
            }
        })
        .await
        .unwrap_or_else(|e| Err(ContainerError::shim(&spec.id, "deleting the container", e)))
    }

    /// Returns the container's current resource usage.
    pub fn stats(&self, id: &str) -> Result<Stats, ContainerError> {
        let spec = self.spec(id)?;
        Cgroup::new(spec.cgroup_path()).stats()
    }

    /// Attaches to the container's standard streams. Several clients can be attached at once.
    pub fn attach<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<AttachHandle, ContainerError>> {
        Box::pin(async move {
            let spec = self.spec(id)?;
            self.running(id)?;
            attach::attach(&self.directory(id), &spec).await
        })
    }

    /// Starts an additional process in a running container.
    pub fn exec<'a>(
        &'a self,
        id: &'a str,
        exec: &'a ExecSpec,
    ) -> BoxFuture<'a, Result<ExecHandle, ContainerError>> {
        Box::pin(async move {
            if exec.args.first().is_none_or(|a| a.is_empty()) {
                return Err(ContainerError::InvalidSpec {
                    field: "command".to_string(),
                    message: "no command specified".to_string(),
                });
            }
            self.running(id)?;
            let failed = |e: std::io::Error| ContainerError::shim(id, "starting an exec", e);
            let directory = self.directory(id);
            let request_path = directory.join(format!("exec-{}.json", unique_suffix()));
            write_json(&request_path, exec, false)?;
            let (near, far) = control::pair().map_err(failed)?;
            let log_path = directory.join("exec.log");
            let log = fs::File::create(&log_path)
                .map_err(|e| ContainerError::io("create", &log_path, e))?;
            let mut helper = self
                .shim_command(
                    &[
                        "exec",
                        &directory.display().to_string(),
                        &request_path.display().to_string(),
                    ],
                    far,
                    Stdio::from(log),
                )
                .spawn()
                .map_err(failed)?;
            let control = ControlSocket::new(near).map_err(failed)?;
            let pipes = Pipes::send(&control, exec).map_err(failed)?;
            let reply =
                tokio::time::timeout(EXEC_START_TIMEOUT, control.receive::<HelperReply>()).await;
            // The exec helper process has read the request file by now, or has exited, so the file can be removed.
            let _ = fs::remove_file(&request_path);
            match reply {
                Ok(Ok(Some((HelperReply::Started { pid }, mut descriptors)))) => {
                    match (exec.tty, descriptors.pop()) {
                        (true, Some(master)) => ExecHandle::from_pty(
                            master,
                            pid,
                            exec.stdin,
                            control,
                            helper,
                            id.into(),
                        ),
                        (true, None) => Err(ContainerError::shim(
                            id,
                            "starting an exec",
                            "the exec helper did not return a terminal",
                        )),
                        (false, _) => pipes.into_handle(pid, control, helper, id).map_err(failed),
                    }
                }
                Ok(Ok(Some((HelperReply::Failed(error), _)))) => {
                    let _ = helper.wait().await;
                    Err(error)
                }
                Ok(Ok(_)) => {
                    let _ = helper.wait().await;
                    let log_text = fs::read_to_string(&log_path).unwrap_or_default();
                    let cause = log_text
                        .lines()
                        .last()
                        .unwrap_or("the exec helper exited without replying");
                    Err(ContainerError::shim(id, "starting an exec", cause))
                }
                Ok(Err(e)) => Err(failed(e)),
                Err(_) => {
                    // Kill the exec helper process after the timeout. Returning also closes the helper's control
                    // socket, which makes it abort.
                    let _ = helper.start_kill();
                    Err(ContainerError::Timeout {
                        operation: "starting a command".to_string(),
                        timeout_ms: EXEC_START_TIMEOUT.as_millis() as u64,
                    })
                }
            }
        })
    }

    /// Runs a command to completion, for exec probes and lifecycle hooks. Keeps at most `output_limit_bytes` of output.
    /// If `timeout` expires, kills the command and returns `Timeout`.
    pub fn exec_collect<'a>(
        &'a self,
        id: &'a str,
        args: &'a [String],
        timeout: Duration,
        output_limit_bytes: usize,
    ) -> BoxFuture<'a, Result<ExecOutput, ContainerError>> {
        Box::pin(async move {
            let started = tokio::time::Instant::now();
            let spec = ExecSpec {
                args: args.to_vec(),
                ..ExecSpec::default()
            };
            let timed_out = || ContainerError::Timeout {
                operation: "command".to_string(),
                timeout_ms: timeout.as_millis() as u64,
            };
            let handle = tokio::time::timeout(timeout, self.exec(id, &spec))
                .await
                .map_err(|_| timed_out())??;
            let remaining = timeout.saturating_sub(started.elapsed());
            exec::collect(handle, remaining, output_limit_bytes)
                .await
                .map_err(|e| match e {
                    ContainerError::Timeout { .. } => timed_out(),
                    other => other,
                })
        })
    }
}

/// Returns a file name suffix that is unique within this process and across agent restarts.
fn unique_suffix() -> String {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!(
        "{}-{}",
        std::process::id(),
        NEXT.fetch_add(1, Ordering::Relaxed)
    )
}
