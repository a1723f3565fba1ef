//! The standby process, which runs the data plane from the moment that the agent exits until the next agent takes over.
//!
//! It has no connection to the API server, so its Services become stale. It therefore soon offers this node only as the
//! last resort for load balancer addresses.

use super::handover::Handover;
use super::{DataPlane, Inputs, mailbox};
use crate::error::AgentError;
use crate::host::drift::{self, Outcome, POLL_INTERVAL, Repair};
use crate::network::checkpoint::Checkpoints;
use rustix::fs::inotify::WatchFlags;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use trireme_node_lifecycle::l2_election::RANKS;

/// How long the announcements stay unchanged, so that a restart of the agent moves no connection to another node. The pods of
/// a node whose agent stays away longer are replaced.
const DEMOTION_DELAY: Duration = Duration::from_secs(15);
/// The number of repairs that are kept for the next agent to report. All of them are in the log.
const MAX_REPAIRS: usize = 100;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs `trireme standby LOG_FILE`. Its standard input is the socket in which the agent keeps its latest handover.
pub fn standby_main() -> Result<(), AgentError> {
    let _ = rustix::thread::set_name(c"trireme-standby");
    let handover = wait_for_handover()
        .map_err(|error| AgentError::io("reading the agent's handover", error))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| AgentError::io("starting the runtime", error))?;
    let result = runtime.block_on(run(handover));
    runtime.shutdown_background();
    result
}

/// Blocks until the agent has exited, and returns its last handover.
fn wait_for_handover() -> io::Result<Handover> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    trireme_container::release_code_pages();
    mailbox::wait_until_closed(&socket)?;

    // The log is opened only now, because it may have been deleted while the agent ran. DNS must not depend on it.
    if let Some(log) = std::env::args_os().nth(2) {
        let _ = redirect_stderr(Path::new(&log));
    }
    mailbox::read_last(&socket)
}

fn redirect_stderr(log: &Path) -> io::Result<()> {
    let file = File::options().create(true).append(true).open(log)?;
    Ok(nix::unistd::dup2_stderr(file)?)
}

async fn run(mut handover: Handover) -> Result<(), AgentError> {
    tracing::info!("the agent has exited; taking over the data plane");
    let data = handover.state.settings.data.clone();

    let (sender, mut outcomes) = drift::outcome_channel();
    let mut repairs = Vec::new();
    loop {
        let (mut data_plane, _notices) = DataPlane::open(handover, sender.clone()).await?;
        let inputs = data_plane.inputs.clone();
        let listener = data_plane.directory.listener.subscribe();
        let next_agent = async {
            tokio::select! {
                next_agent = accept_next_agent(listener) => next_agent,
                never = exit_when_node_is_removed(&data) => match never {},
                never = demote(&inputs) => match never {},
                never = collect_repairs(&mut outcomes, &mut repairs) => match never {},
            }
        };
        let (next_agent, draining) = data_plane.serve(drop, next_agent).await?;

        let mut offered = data_plane.handover();
        offered.state.repairs.clone_from(&repairs);
        match offered.send(&next_agent) {
            Ok(()) => {
                tracing::info!("handed the data plane over to the next agent");
                let _ = draining.await;
                return Ok(());
            }
            Err(error) => tracing::warn!(%error, "failed to hand the data plane over; continuing"),
        }
        handover = data_plane.handover();
    }
}

/// Returns the connection of the next agent. The listener is replaced if its socket is deleted.
async fn accept_next_agent(mut listener: watch::Receiver<Arc<UnixListener>>) -> UnixStream {
    loop {
        let current = listener.borrow_and_update().clone();
        tokio::select! {
            accepted = accept(&current) => match accepted {
                Ok(stream) => return stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept the next agent");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Ok(()) = listener.changed() => {}
        }
    }
}

async fn accept(listener: &UnixListener) -> io::Result<UnixStream> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener.try_clone()?)?;
    let (stream, _) = listener.accept().await?;
    stream.into_std()
}

/// Exits when the node's keys are deleted, because no agent will take over then.
async fn exit_when_node_is_removed(data: &Path) -> ! {
    wait_until_deleted(&data.join("tls")).await;
    tracing::info!("the node's data directory has been removed; exiting");
    Checkpoints::open(data).discard();
    // An orderly shutdown would write the checkpoints again.
    std::process::exit(0)
}

async fn wait_until_deleted(directory: &Path) {
    let watched = [(directory.to_owned(), WatchFlags::DELETE_SELF)];
    let trigger = Notify::new();
    let watch = async {
        let error = drift::watch_directories(&watched, &trigger).await;
        tracing::warn!(directory = %directory.display(), %error, "failed to watch a directory; polling it");
        std::future::pending::<!>().await
    };
    let deleted = async {
        while directory.exists() {
            let _ = tokio::time::timeout(POLL_INTERVAL, trigger.notified()).await;
        }
    };
    tokio::select! {
        // The watch starts before the first check, so that no deletion is missed.
        biased;
        never = watch => match never {},
        () = deleted => {}
    }
}

/// After a delay, keeps this node's addresses and routes only for the case that no other node announces them.
async fn demote(inputs: &Inputs) -> ! {
    tokio::time::sleep(DEMOTION_DELAY).await;
    inputs.assignments.send_modify(|assignments| {
        for assignment in Arc::make_mut(assignments).values_mut() {
            assignment.rank = assignment.rank % RANKS + RANKS;
        }
    });
    inputs.routes.send_modify(|routes| {
        for attributes in routes.values_mut().flat_map(|routes| routes.values_mut()) {
            attributes.is_last_resort = true;
        }
    });
    std::future::pending().await
}

async fn collect_repairs(outcomes: &mut mpsc::Receiver<Outcome>, repairs: &mut Vec<Repair>) -> ! {
    while let Some(outcome) = outcomes.recv().await {
        repairs.extend(outcome.repairs);
        repairs.truncate(MAX_REPAIRS);
    }
    std::future::pending().await
}
