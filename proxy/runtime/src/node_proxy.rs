//! The node proxy (ambient mode): one process that acts as the sidecar of every pod on the node that has no sidecar
//! container.
//!
//! The node agent tells the proxy which pods to serve through a directory whose path is passed on the command line:
//!
//! ```text
//! pods/NAME/order.json   settings of one pod to serve, see `pod_worker`; a NAME is never reused
//! pods/NAME/root/        the only files that the pod's proxy configuration can refer to
//! proxy.sock             any byte from the agent triggers a rescan of pods/; the proxy sends back JSON lines
//!                        that map every NAME to `true` if the pod is served, or else to an error message
//! proxy.pid, proxy.log   the proxy's process ID and log
//! ```
//!
//! The process keeps running while the agent is down, and exits when no pod is left.

mod pod_worker;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use pod_worker::PodWorker;

/// Interval at which the node proxy rescans its directory for added and removed pods, and checks whether its log needs
/// rotating. The node agent can also trigger a rescan at any time.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Size at which the log is rotated. One older file is kept, as for container logs.
const MAX_LOG_BYTES: u64 = 10 * 1024 * 1024;
const LOG: &str = "proxy.log";

/// The status of each pod, as reported to the node agent: `true` if the proxy serves the pod, or else a message that
/// explains why it does not.
type States = watch::Sender<BTreeMap<String, Value>>;

/// The worker thread of one pod.
struct WorkerThread {
    terminating: CancellationToken,
    stop: CancellationToken,
    thread: JoinHandle<()>,
}

/// The worker threads of all enrolled pods.
struct PodWorkers {
    serving: BTreeMap<String, WorkerThread>,
    /// Worker threads of removed pods that have been told to stop and may still be sending their final telemetry.
    stopping: Vec<JoinHandle<()>>,
    states: States,
}

/// Runs the node proxy for the pods that the node agent has registered under `directory`. Returns when no pod is left.
pub(crate) async fn run(directory: &Path) -> anyhow::Result<()> {
    let path_of = |name: &str| directory.join(name);
    let _lock = lock_pid_file(&path_of("proxy.pid")).with_context(|| {
        format!(
            "failed to acquire the node proxy lock in {}",
            directory.display()
        )
    })?;

    let listener = listen(directory)
        .with_context(|| format!("failed to listen on {}", path_of("proxy.sock").display()))?;
    let mut workers = PodWorkers {
        serving: BTreeMap::new(),
        stopping: Vec::new(),
        states: States::default(),
    };
    let (rescan_sender, mut rescan_requests) = watch::channel(());
    let mut _agent = None;
    loop {
        if let Err(error) = workers.reconcile(&path_of("pods")) {
            tracing::warn!(%error, "failed to list the pods enrolled in the mesh; continuing to serve the previously listed pods");
        } else if workers.serving.is_empty() {
            break;
        }
        if let Err(error) = rotate(&path_of(LOG)) {
            tracing::debug!(%error, "failed to rotate the log");
        }
        tokio::select! {
            Ok((stream, _)) = listener.accept() => {
                // A node has only one agent, so a new agent connection replaces the previous connection.
                let connection = serve_agent(stream, rescan_sender.clone(), workers.states.subscribe());
                _agent = Some(AbortOnDropHandle::new(tokio::task::spawn_local(connection)));
            }
            _ = rescan_requests.changed() => {}
            () = tokio::time::sleep(RESCAN_INTERVAL) => {}
        }
    }
    for thread in workers.stopping {
        // Ignore a panic of the joined thread, because the panic hook has already printed it.
        let _ = thread.join();
    }
    Ok(())
}

impl PodWorkers {
    /// Starts and stops threads so that each enrolled pod has exactly one thread.
    fn reconcile(&mut self, pods: &Path) -> io::Result<()> {
        let enrolled = enrolled_pods(pods)?;
        self.stopping.retain(|thread| !thread.is_finished());
        // Remove the worker threads of pods that are gone, and threads that have exited. If an exited thread's pod is
        // still enrolled, the code below starts a new thread for it.
        let finished = self.serving.extract_if(.., |name, worker| {
            !enrolled.contains(name) || worker.thread.is_finished()
        });
        for (_, worker) in finished {
            worker.stop.cancel();
            self.stopping.push(worker.thread);
        }

        self.states.send_if_modified(|states| {
            let before = states.len();
            states.retain(|name, _| enrolled.contains(name));
            states.len() != before
        });
        for name in enrolled {
            if self.serving.contains_key(&name) {
                continue;
            }
            let terminating = CancellationToken::new();
            let stop = CancellationToken::new();
            let worker = PodWorker {
                directory: pods.join(&name),
                name: name.clone(),
                states: self.states.clone(),
                terminating: terminating.clone(),
                stop: stop.clone(),
            };
            let thread = worker.start()?;
            self.serving.insert(
                name,
                WorkerThread {
                    terminating,
                    stop,
                    thread,
                },
            );
        }

        for (name, worker) in &self.serving {
            if pods.join(name).join(pod_worker::TERMINATING_FILE).exists() {
                worker.terminating.cancel();
            }
        }
        Ok(())
    }
}

/// Returns the names of the pods that the node proxy should serve: the subdirectories of `pods` in which the node agent
/// has written an enrollment file (`order.json`).
fn enrolled_pods(pods: &Path) -> io::Result<BTreeSet<String>> {
    let entries = match std::fs::read_dir(pods) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?,
    };
    let mut names = BTreeSet::new();
    for entry in entries {
        let entry = entry?;
        if entry
            .path()
            .join(pod_worker::ENROLLMENT_FILE)
            .try_exists()?
        {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

/// Serves the node agent's connection until the agent disconnects.
async fn serve_agent(
    mut stream: UnixStream,
    rescan_sender: watch::Sender<()>,
    mut states: watch::Receiver<BTreeMap<String, Value>>,
) -> io::Result<()> {
    states.mark_changed();
    let mut bytes = [0; 64];
    loop {
        tokio::select! {
            read = stream.read(&mut bytes) => match read? {
                0 => return Ok(()),
                _ => rescan_sender.send_replace(()),
            },
            Ok(()) = states.changed() => {
                let line = serde_json::to_string(&*states.borrow_and_update())? + "\n";
                stream.write_all(line.as_bytes()).await?;
            }
        }
    }
}

/// Locks the PID file and writes the process ID to it. The lock is held until the returned file is dropped.
fn lock_pid_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.try_lock()?;
    file.set_len(0)?;
    writeln!(file, "{}", std::process::id())?;
    Ok(file)
}

/// Binds `proxy.sock` through `/proc/self/fd`, because the directory's path may be too long for a socket address.
fn listen(directory: &Path) -> io::Result<UnixListener> {
    let directory = File::open(directory)?;
    let address = format!("/proc/self/fd/{}/proxy.sock", directory.as_raw_fd());
    // Remove a stale socket left by a previous process.
    let _ = std::fs::remove_file(&address);
    UnixListener::bind(address)
}

/// Rotates the file that stdout and stderr write to, if it has reached the size limit.
fn rotate(log: &Path) -> io::Result<()> {
    if std::fs::metadata(log)?.len() < MAX_LOG_BYTES {
        return Ok(());
    }
    std::fs::rename(log, log.with_extension("log.1"))?;
    let fresh = File::options().append(true).create(true).open(log)?;
    nix::unistd::dup2_stdout(&fresh)?;
    nix::unistd::dup2_stderr(&fresh)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_lock_is_exclusive() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("proxy.pid");
        let _first = lock_pid_file(&file).unwrap();
        assert!(lock_pid_file(&file).is_err());
        let written = std::fs::read_to_string(&file).unwrap();
        assert_eq!(written.trim(), std::process::id().to_string());
    }

    #[tokio::test]
    async fn pod_error_is_reported_until_enrollment_is_removed() {
        let pods = tempfile::tempdir().unwrap();
        for name in ["broken", "half-written"] {
            std::fs::create_dir(pods.path().join(name)).unwrap();
        }
        let enrollment = pods.path().join("broken").join(pod_worker::ENROLLMENT_FILE);
        std::fs::write(&enrollment, r#"{"network": "/nowhere/netns", "mark": 1}"#).unwrap();
        let mut workers = PodWorkers {
            serving: BTreeMap::new(),
            stopping: Vec::new(),
            states: States::default(),
        };
        workers.reconcile(pods.path()).unwrap();
        assert_eq!(Vec::from_iter(workers.serving.keys()), ["broken"]);
        let mut states = workers.states.subscribe();
        let reported = states
            .wait_for(|states| !states.is_empty())
            .await
            .unwrap()
            .clone();
        let reason = reported["broken"].as_str().unwrap();
        assert!(reason.contains("/nowhere/netns"), "{reason}");

        std::fs::remove_file(enrollment).unwrap();
        workers.reconcile(pods.path()).unwrap();
        assert!(workers.serving.is_empty() && states.borrow().is_empty());
    }
}
