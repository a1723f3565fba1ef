//! The node's proxy as a process: started with the first order, found again by the next agent, started anew when it
//! dies. It ends by itself when no order is left.

use super::Ambient;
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
use trireme_container::Cgroup;

/// Pauses before a proxy that has ended is started again; they double while it does not last.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// One that has lasted so long starts them over.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(10);
/// How often a new proxy's socket is tried, and for how long.
const SOCKET_POLL_INTERVAL: Duration = Duration::from_millis(5);
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// All that it gets of the agent's environment, which a Telemetry's tags could read.
const INHERITED_ENV: [&str; 2] = ["PROXY_LOG", "LD_LIBRARY_PATH"];
/// A shim's: many pods depend on it.
const OOM_SCORE: &str = "-998";

/// The proxy's last word.
#[derive(Debug, Default)]
pub(super) struct ProxyStatus {
    /// By the order's name: `true`, or why it is not served.
    pods: BTreeMap<String, Value>,
    /// Why there is no proxy.
    failure: Option<String>,
}

impl ProxyStatus {
    /// Whether it serves the order of that name.
    pub fn check_serving(&self, name: &str) -> Result<(), String> {
        match self.pods.get(name) {
            Some(Value::Bool(true)) => Ok(()),
            Some(Value::String(problem)) => Err(problem.clone()),
            _ => Err(self
                .failure
                .clone()
                .unwrap_or_else(|| "the proxy is not responding".to_owned())),
        }
    }
}

/// For ever.
pub(super) async fn supervise(ambient: &Ambient) {
    let mut configs = ambient.configs.subscribe();
    let mut backoff = INITIAL_BACKOFF;
    loop {
        // The sender is the agent's own.
        let _ = configs.wait_for(|it| !it.is_empty()).await;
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
            backoff = INITIAL_BACKOFF;
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

/// Speaks with the proxy that there is, or a new one, until it ends.
async fn connect_or_start(ambient: &Ambient) -> io::Result<()> {
    // By way of the open directory: its path may be longer than a socket's address holds.
    let directory = File::open(&ambient.directory)?;
    let address = format!("/proc/self/fd/{}/proxy.sock", directory.as_raw_fd());
    if let Ok(stream) = UnixStream::connect(&address).await {
        return run_session(ambient, stream).await;
    }
    // Dropped, it goes on, and the runtime collects its end.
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
                "timed out waiting for the proxy to listen",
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

/// In a process group and a cgroup of its own, below the node's: the agent's end is not its end, the node's is.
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
        // Takes a capability that an agent in a container may lack.
        let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), OOM_SCORE);
    }
    Ok(child)
}
