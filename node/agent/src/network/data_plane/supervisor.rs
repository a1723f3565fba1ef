//! The agent's side of the data plane: takes it over from the standby process, runs it, and keeps a new standby ready.
//!
//! The standby is a second process of the agent's executable. It sleeps until the agent drops its [`Mailbox`] or exits.

use super::handover::{self, Handover, Settings, State};
use super::mailbox::Mailbox;
use super::{DataPlane, Inputs, Notices};
use crate::config::AgentConfig;
use crate::error::AgentError;
use crate::host::drift::Outcome;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;
use trireme_backoff::exponential;
use trireme_container::Cgroup;
use trireme_network::dns::{self, Sockets};

/// How long the agent waits for the standby process to hand over, before it kills that process.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the DNS port may stay in use after the standby process has been killed.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
const BIND_INTERVAL: Duration = Duration::from_millis(20);
const RESPAWN_DELAY: Duration = Duration::from_secs(1);
/// The log of the standby process is emptied when it exceeds this size.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// Like a shim, the standby process is among the last that the kernel kills for memory.
const OOM_SCORE: &str = "-998";

/// Selects whether a standby process runs the data plane after the agent stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Succession {
    Standby,
    /// The machine is shutting down, so routers and other nodes must stop relying on it at once.
    None,
}

/// The running data plane. If the handle is dropped, the standby process takes over.
pub(crate) struct Supervisor {
    pub inputs: Inputs,
    stop: oneshot::Sender<Succession>,
    task: AbortOnDropHandle<()>,
}

impl Supervisor {
    pub async fn start(
        config: &AgentConfig,
        outcomes: mpsc::Sender<Outcome>,
    ) -> Result<(Supervisor, Notices), AgentError> {
        let settings = Settings::of(config);
        let cgroup = Cgroup::new(format!(
            "{}/standby",
            config.cgroup_root.trim_end_matches('/')
        ));
        // The new standby waits before the old one hands over, so that there is one whenever this process is killed. A failure
        // to start it is reported when it is retried.
        let mut mailbox =
            Mailbox::new().map_err(|error| AgentError::io("creating a socket pair", error))?;
        let standby = config
            .has_standby
            .then(|| spawn_standby(&settings.data, &mailbox.reader))
            .and_then(Result::ok);

        let of_standby = cgroup.clone();
        let take = move || {
            take_over(settings, &of_standby, &mut mailbox).map(|handover| (handover, mailbox))
        };
        let (mut handover, mailbox) = tokio::task::spawn_blocking(take)
            .await
            .map_err(|error| AgentError::io("taking over the data plane", error.into()))??;
        let _ = outcomes.try_send(Outcome {
            check: "the network while the agent was not running",
            repairs: std::mem::take(&mut handover.state.repairs),
            failure: None,
        });

        let (data_plane, notices) = DataPlane::open(handover, outcomes).await?;
        let inputs = data_plane.inputs.clone();
        let (stop, stopped) = oneshot::channel();
        let cgroup = config.has_standby.then_some(cgroup);
        let task = tokio::spawn(async move {
            if let Err(error) = run(data_plane, mailbox, standby, cgroup, stopped).await {
                tracing::error!(%error, "the data plane failed");
            }
        });
        let task = AbortOnDropHandle::new(task);
        Ok((Supervisor { inputs, stop, task }, notices))
    }

    pub async fn stop(self, succession: Succession) {
        let _ = self.stop.send(succession);
        let _ = self.task.await;
    }
}

/// Returns the state and the sockets of the standby process, or new ones if it has none to give. Blocks.
fn take_over(
    settings: Settings,
    standby: &Cgroup,
    mailbox: &mut Mailbox,
) -> Result<Handover, AgentError> {
    dns::claim_address(settings.dns_address.ip())?;
    let inherited = request_handover(&settings.data, mailbox).inspect_err(|error| {
        if !matches!(
            error.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
        ) {
            tracing::warn!(%error, "the standby process did not hand over the data plane");
        }
    });
    if let Ok(mut handover) = inherited
        && handover.state.settings.dns_address == settings.dns_address
    {
        tracing::info!("took over the data plane from the standby process");
        handover.state.settings = settings;
        return Ok(handover);
    }

    standby.kill();
    mailbox.clear();
    let listener = handover::listen(&settings.data)
        .map_err(|error| AgentError::io("creating the socket of the standby process", error))?;
    Ok(Handover {
        dns: Arc::new(bind_dns(&settings)?),
        listener,
        connections: Default::default(),
        state: State {
            settings,
            assignments: Default::default(),
            held: Default::default(),
            routes: Vec::new(),
            repairs: Vec::new(),
        },
    })
}

fn request_handover(data: &Path, mailbox: &mut Mailbox) -> io::Result<Handover> {
    let socket = handover::at_socket(data, |path| UnixStream::connect(path))?;
    socket.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
    let descriptors = handover::receive(&socket)?.unwrap_or_default();
    let borrowed: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
    mailbox.replace(|writer| handover::send(writer, &borrowed))?;
    Handover::decode(descriptors)
}

fn bind_dns(settings: &Settings) -> Result<Sockets, AgentError> {
    let started = std::time::Instant::now();
    loop {
        match Sockets::bind(settings.dns_address) {
            Err(_) if started.elapsed() < BIND_TIMEOUT => std::thread::sleep(BIND_INTERVAL),
            bound => {
                return bound.map_err(|error| {
                    AgentError::io("starting cluster DNS", io::Error::other(error))
                });
            }
        }
    }
}

/// Runs the data plane, with a standby process in `cgroup` if that is set.
async fn run(
    mut data_plane: DataPlane,
    mut mailbox: Mailbox,
    mut standby: Option<Child>,
    cgroup: Option<Cgroup>,
    stopped: oneshot::Receiver<Succession>,
) -> Result<(), AgentError> {
    let reader = mailbox.reader.clone();
    let data = data_plane.settings.data.clone();

    let publish = |handover: Handover| {
        if let Err(error) = mailbox.replace(|writer| handover.send(writer)) {
            tracing::warn!(%error, "failed to pass the data plane's state to the standby process");
        }
    };
    let stop = async {
        tokio::select! {
            succession = stopped => succession.unwrap_or(Succession::Standby),
            never = keep_standby(&mut standby, &data, cgroup.as_ref(), &reader) => match never {},
        }
    };
    let (succession, draining) = data_plane.serve(publish, stop).await?;

    if succession == Succession::None
        && let Some(standby) = &mut standby
    {
        let _ = standby.kill().await;
    }
    // The standby takes over while this process still answers the DNS queries that it has forwarded.
    drop(mailbox);
    let _ = draining.await;
    Ok(())
}

/// Starts another standby process whenever the current one exits.
async fn keep_standby(
    standby: &mut Option<Child>,
    data: &Path,
    cgroup: Option<&Cgroup>,
    mailbox: &UnixStream,
) -> ! {
    let Some(cgroup) = cgroup else {
        std::future::pending::<!>().await
    };
    let mut delay = RESPAWN_DELAY;
    loop {
        let waited = async {
            let waiting = standby
                .take()
                .map_or_else(|| spawn_standby(data, mailbox), Ok)?;
            let standby = standby.insert(waiting);
            protect(standby, cgroup).await;
            standby.wait().await
        };
        match waited.await {
            Ok(status) => {
                tracing::warn!(%status, "the standby process has exited; starting another")
            }
            Err(error) => {
                tracing::error!(%error, "failed to start the standby process; DNS will stop when the agent does");
                delay = exponential(delay, crate::host::drift::POLL_INTERVAL, 1);
            }
        }
        *standby = None;
        tokio::time::sleep(delay).await;
    }
}

fn spawn_standby(data: &Path, mailbox: &UnixStream) -> io::Result<Child> {
    let log = crate::network::checkpoint::directory(data)?.join("standby.log");
    if log
        .metadata()
        .is_ok_and(|metadata| metadata.len() > MAX_LOG_BYTES)
    {
        std::fs::remove_file(&log)?;
    }
    // This path is the agent's own release, even if a package has replaced or deleted the file.
    Command::new("/proc/self/exe")
        .arg0("trireme")
        .arg("standby")
        .arg(log)
        .env_clear()
        .envs(
            ["PATH", "LD_LIBRARY_PATH", "RUST_LOG"]
                .into_iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        )
        .current_dir("/")
        .process_group(0)
        .stdin(OwnedFd::from(mailbox.try_clone()?))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
}

/// Moves the standby process into the node's cgroup. It survives the agent's service there, and ends with the node.
async fn protect(process: &Child, cgroup: &Cgroup) {
    let Some(pid) = process.id() else {
        return;
    };
    let cgroup = cgroup.clone();
    let joined =
        tokio::task::spawn_blocking(move || cgroup.create().and_then(|()| cgroup.join(pid)));
    if let Ok(Err(error)) = joined.await {
        tracing::warn!(%error, "failed to move the standby process into its cgroup");
    }
    // Best effort: lowering the OOM score requires a capability that the agent may lack if it runs in a container.
    let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), OOM_SCORE);
}
