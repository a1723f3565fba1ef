//! Supervises the node proxy process: starts it for the first enrolled pod, reconnects to it after an agent restart,
//! and restarts it when it dies. The proxy exits by itself when no pod is enrolled.

use super::Ambient;
use super::error::EnrollmentError;
use crate::images::builtin;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use trireme_backoff::Backoff;
use trireme_container::Cgroup;

/// Initial delay before restarting the proxy. It doubles while the proxy keeps exiting early.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The backoff resets once the proxy has run this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(10);
/// How often to try connecting to the socket of a newly started proxy. The attempts stop after `START_TIMEOUT`.
const SOCKET_POLL_INTERVAL: Duration = Duration::from_millis(5);
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The only environment variables that the proxy inherits from the agent. The list is restricted because custom tags in
/// a Telemetry resource can expose the proxy's environment variables.
const INHERITED_ENV: [&str; 2] = ["PROXY_LOG", "LD_LIBRARY_PATH"];
/// The node proxy's OOM score adjustment. It equals the low value of a container shim, because many pods depend on the
/// proxy.
const OOM_SCORE: &str = "-998";

/// The latest status that the proxy reported.
#[derive(Debug, Default)]
pub(super) struct ProxyStatus {
    /// The status of each pod in the ambient mesh, keyed by the name of its proxy configuration directory. The value is
    /// `true` if the proxy serves the pod, and otherwise a string with the cause.
    pods: BTreeMap<String, Value>,
    /// The reason why the proxy is not running.
    failure: Option<String>,
}

impl ProxyStatus {
    /// Returns `Ok` if the node proxy serves the pod whose configuration directory is `name`. Otherwise returns the
    /// reason why it does not.
    pub fn check_serving(&self, name: &str) -> Result<(), EnrollmentError> {
        match self.pods.get(name) {
            Some(Value::Bool(true)) => Ok(()),
            Some(Value::String(problem)) => Err(EnrollmentError::RejectedByProxy(problem.clone())),
            _ => match &self.failure {
                Some(failure) => Err(EnrollmentError::ProxyStopped(failure.clone())),
                None => Err(EnrollmentError::ProxyNotResponding),
            },
        }
    }
}

/// Keeps the proxy running while any pod is enrolled. Never returns.
pub(super) async fn supervise(ambient: &Ambient) {
    let mut configs = ambient.configs.subscribe();
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        // Wait until at least one pod has a proxy configuration. The wait cannot fail, because `ambient` owns the
        // sender.
        let _ = configs.wait_for(|names| !names.is_empty()).await;
        let started = Instant::now();
        let result = connect_or_start(ambient).await;
        let is_needed = !configs.borrow().is_empty();
        let failure = is_needed.then(|| {
            let log = ambient.directory.join("proxy.log");
            let cause = result.map_or_else(
                |error| error.to_string(),
                |()| "the proxy exited".to_owned(),
            );
            tracing::warn!(cause, log = %log.display(), "restarting the node proxy");
            format!("{cause}; see {} on the node", log.display())
        });
        ambient.proxy_status.send_replace(ProxyStatus {
            pods: BTreeMap::new(),
            failure,
        });
        if !is_needed || started.elapsed() >= BACKOFF_RESET_AFTER {
            backoff.reset();
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Connects to the running proxy, or starts one, and communicates with it until it exits.
async fn connect_or_start(ambient: &Ambient) -> io::Result<()> {
    // Address the socket through the directory's file descriptor, because the real path may exceed the length limit of
    // a Unix socket address.
    let directory = File::open(&ambient.directory)?;
    let address = format!("/proc/self/fd/{}/proxy.sock", directory.as_raw_fd());
    if let Ok(stream) = UnixStream::connect(&address).await {
        return run_session(ambient, stream).await;
    }
    // Dropping the child leaves it running, and tokio reaps it when it exits.
    let mut child = start(ambient)?;
    let started = Instant::now();
    loop {
        sleep(SOCKET_POLL_INTERVAL).await;
        if let Ok(stream) = UnixStream::connect(&address).await {
            return run_session(ambient, stream).await;
        }
        if let Some(status) = child.try_wait()? {
            return Err(io::Error::other(format!("the proxy exited with {status}")));
        }
        if started.elapsed() > START_TIMEOUT {
            child.kill().await?;
            return Err(io::Error::other(
                "timed out waiting for the node proxy to start listening",
            ));
        }
    }
}

async fn run_session(ambient: &Ambient, mut stream: UnixStream) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader).lines();
    let mut configs = ambient.configs.subscribe();
    configs.mark_changed();
    loop {
        tokio::select! {
            line = lines.next_line() => {
                let Some(line) = line? else { return Ok(()) };
                let pods = serde_json::from_str(&line)?;
                ambient.proxy_status.send_replace(ProxyStatus { pods, failure: None });
            }
            _ = configs.changed() => writer.write_all(b"\n").await?,
        }
    }
}

/// Starts the proxy in its own process group, and in its own cgroup below the node's cgroup. The proxy survives an
/// agent restart, but is stopped when the whole node is stopped.
fn start(ambient: &Ambient) -> io::Result<Child> {
    let directory = &ambient.directory;
    let cgroup = Cgroup::new(format!(
        "{}/proxy",
        ambient.context.config.cgroup_root.trim_end_matches('/')
    ));
    cgroup.create().map_err(io::Error::other)?;

    let log = File::options()
        .append(true)
        .create(true)
        .open(directory.join("proxy.log"))?;
    let binary = builtin::proxy_binary(&std::env::current_exe()?);
    let inherited = INHERITED_ENV.map(|name| Some((name, std::env::var_os(name)?)));
    let mut child = Command::new(&binary)
        .args(["proxy", "node"])
        .arg(directory)
        .env_clear()
        .envs(inherited.into_iter().flatten())
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .map_err(|error| {
            io::Error::other(format!("failed to start {}: {error}", binary.display()))
        })?;
    if let Some(pid) = child.id() {
        if let Err(error) = cgroup.join(pid) {
            child.start_kill()?;
            return Err(io::Error::other(error));
        }
        // Best effort: lowering the OOM score requires a capability that the agent may lack if it runs in a container.
        let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), OOM_SCORE);
    }
    Ok(child)
}
