//! The proxy of a node: one process that is, to each pod without a sidecar, what a sidecar would be.
//!
//! The node's agent says which pods by the directory that this is started with:
//!
//! ```text
//! pods/NAME/order.json   a pod to serve, see `seat`; a NAME is never used twice
//! pods/NAME/root/        all files that its configuration can name
//! proxy.sock             any byte from the agent means "look again"; each line to it is a JSON object of all NAMEs,
//!                        with `true` for a pod that is served and otherwise the reason
//! proxy.pid, proxy.log
//! ```
//!
//! It goes on while the agent is away, and ends when no pod is left.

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

/// How often the directory and the log are looked at when nobody asks.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The log begins anew at this size, and one older file is kept: as with a container's.
const MAX_LOG_BYTES: u64 = 10 * 1024 * 1024;
const LOG: &str = "proxy.log";

/// What the agent is told of each pod.
type States = watch::Sender<BTreeMap<String, Value>>;

/// The pods that have a thread.
struct PodWorkers {
    serving: BTreeMap<String, (CancellationToken, JoinHandle<()>)>,
    /// Threads that send their last reports.
    stopping: Vec<JoinHandle<()>>,
    states: States,
}

/// Serves the pods of `directory` until there is none.
pub(crate) async fn run(directory: &Path) -> anyhow::Result<()> {
    let within = |name: &str| directory.join(name);
    let _lock = lock_pid_file(&within("proxy.pid")).with_context(|| {
        format!(
            "failed to acquire the node proxy lock in {}",
            directory.display()
        )
    })?;
    raise_fd_limit();
    let listener = listen(directory)
        .with_context(|| format!("failed to listen on {}", within("proxy.sock").display()))?;
    let mut workers = PodWorkers {
        serving: BTreeMap::new(),
        stopping: Vec::new(),
        states: States::default(),
    };
    let (rescan_sender, mut rescan_requests) = watch::channel(());
    let mut _agent = None;
    loop {
        if let Err(error) = workers.reconcile(&within("pods")) {
            tracing::warn!(%error, "failed to list enrolled pods; continuing with the known ones");
        } else if workers.serving.is_empty() {
            break;
        }
        if let Err(error) = rotate(&within(LOG)) {
            tracing::debug!(%error, "failed to rotate the log");
        }
        tokio::select! {
            Ok((stream, _)) = listener.accept() => {
                // A node has one agent: the newest.
                let connection = serve_agent(stream, rescan_sender.clone(), workers.states.subscribe());
                _agent = Some(AbortOnDropHandle::new(tokio::task::spawn_local(connection)));
            }
            _ = rescan_requests.changed() => {}
            () = tokio::time::sleep(RESCAN_INTERVAL) => {}
        }
    }
    for thread in workers.stopping {
        // A panic has been printed.
        let _ = thread.join();
    }
    Ok(())
}

impl PodWorkers {
    /// Begins and ends threads, so that each order has one.
    fn reconcile(&mut self, pods: &Path) -> io::Result<()> {
        let enrolled = enrolled_pods(pods)?;
        self.stopping.retain(|thread| !thread.is_finished());
        // One that has failed is begun again.
        let finished = self.serving.extract_if(.., |name, (_, thread)| {
            !enrolled.contains(name) || thread.is_finished()
        });
        for (_, (stop, thread)) in finished {
            stop.cancel();
            self.stopping.push(thread);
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
            let stop = CancellationToken::new();
            let worker = PodWorker {
                directory: pods.join(&name),
                name: name.clone(),
                states: self.states.clone(),
                stop: stop.clone(),
            };
            self.serving.insert(name, (stop, worker.start()?));
        }
        Ok(())
    }
}

/// The names of all pods that have an order.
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

/// Until the agent goes.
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

/// Locks the file for as long as the answer lives, and writes our number into it.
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

/// By way of the open directory: its path may be longer than a socket's address holds.
fn listen(directory: &Path) -> io::Result<UnixListener> {
    let directory = File::open(directory)?;
    let address = format!("/proc/self/fd/{}/proxy.sock", directory.as_raw_fd());
    // That of a proxy before us, if there was one.
    let _ = std::fs::remove_file(&address);
    UnixListener::bind(address)
}

/// The connections of all pods count against one limit.
fn raise_fd_limit() {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: both calls get a struct of ours that outlives them.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}

/// Begins the file anew that both outputs lead to, if it is full.
fn rotate(log: &Path) -> io::Result<()> {
    if std::fs::metadata(log)?.len() < MAX_LOG_BYTES {
        return Ok(());
    }
    std::fs::rename(log, log.with_extension("log.1"))?;
    let fresh = File::options().append(true).create(true).open(log)?;
    for output in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: both descriptors are open, and the second stays so.
        if unsafe { libc::dup2(fresh.as_raw_fd(), output) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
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
        let told = states.wait_for(|it| !it.is_empty()).await.unwrap().clone();
        let reason = told["broken"].as_str().unwrap();
        assert!(reason.contains("/nowhere/netns"), "{reason}");

        std::fs::remove_file(enrollment).unwrap();
        workers.reconcile(pods.path()).unwrap();
        assert!(workers.serving.is_empty() && states.borrow().is_empty());
    }
}
