//! Audit log backend: writes the log file and reloads the audit policy.
//!
//! A dedicated thread writes the lines, so requests never wait for the disk. If the disk is too slow or full, lines are
//! dropped. The loss is logged once, and the dropped lines are counted in `/metrics`.

mod rotation;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_api::{Audit, AuditLog};
use trireme_rules::audit::Policy;

use crate::storage::store_space::StoreSpace;
use rotation::RotatingFile;
pub use rotation::Rotation;

/// Maximum size of the queued lines: about ten seconds of a busy server's output.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// Queued lines are combined into one write until the write reaches this size.
const BATCH_BYTES: usize = 64 << 10;
/// Interval between checks of the policy file for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// A busy server writes a few MiB between two checks of the free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server waits at shutdown for queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub struct AuditOptions {
    /// Path of the log file; `-` means standard output.
    pub log: PathBuf,
    /// Path of the policy file; `None` for the default policy.
    pub policy: Option<PathBuf>,
    pub rotation: Rotation,
}

/// State shared between the writer thread and the request handlers.
#[derive(Default)]
struct Shared {
    queued_bytes: AtomicUsize,
    lost: AtomicU64,
    /// True while audit log lines are being dropped and an error about that has already been logged. It is reset by the
    /// next successful write.
    loss_logged: AtomicBool,
}

impl Shared {
    fn record_loss(&self, lines: u64, reason: &str) {
        self.lost.fetch_add(lines, Ordering::Relaxed);
        if !self.loss_logged.swap(true, Ordering::Relaxed) {
            tracing::error!(reason, "dropping audit log lines");
        }
    }

    fn record_success(&self) {
        if self.loss_logged.swap(false, Ordering::Relaxed) {
            let lost = self.lost.load(Ordering::Relaxed);
            tracing::info!(lost, "resumed writing the audit log");
        }
    }
}

struct Queue {
    lines: Sender<Vec<u8>>,
    shared: Arc<Shared>,
}

impl AuditLog for Queue {
    fn write(&self, line: Vec<u8>) {
        let bytes = line.len();
        let queued = &self.shared.queued_bytes;
        if queued.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_QUEUED_BYTES {
            queued.fetch_sub(bytes, Ordering::Relaxed);
            self.shared
                .record_loss(1, "the queue is full because the disk is too slow");
        } else if self.lines.send(line).is_err() {
            queued.fetch_sub(bytes, Ordering::Relaxed);
            self.shared.record_loss(1, "the writer thread has exited");
        }
    }

    fn lost(&self) -> u64 {
        self.shared.lost.load(Ordering::Relaxed)
    }
}

/// Writes lines until all senders are dropped.
fn write(mut file: RotatingFile, space: &StoreSpace, lines: &Receiver<Vec<u8>>, shared: &Shared) {
    let mut next_space_check = Instant::now();
    let mut shortage = None;
    while let Ok(mut batch) = lines.recv() {
        let mut count = 1;
        while batch.len() < BATCH_BYTES
            && let Ok(next) = lines.try_recv()
        {
            batch.extend_from_slice(&next);
            count += 1;
        }
        if next_space_check <= Instant::now() {
            shortage = space.check(file.path()).err();
            next_space_check = Instant::now() + SPACE_CHECK_INTERVAL;
        }

        match &shortage {
            Some(error) => shared.record_loss(count, &error.to_string()),
            None => match file.write(&batch) {
                Ok(()) => shared.record_success(),
                Err(error) => shared.record_loss(count, &error.to_string()),
            },
        }
        shared
            .queued_bytes
            .fetch_sub(batch.len(), Ordering::Relaxed);
    }
}

/// A running audit log.
pub struct AuditBackend {
    pub audit: Arc<Audit>,
    shared: Arc<Shared>,
    /// The task that reloads the policy file. It is aborted when the backend is dropped.
    _policy_reload: Option<AbortOnDropHandle<()>>,
}

impl AuditBackend {
    /// Loads the policy, opens the log file and starts the writer thread.
    ///
    /// # Errors
    /// Returns an error if the policy is invalid or the file cannot be opened.
    pub fn start(
        options: &AuditOptions,
        space: StoreSpace,
        shutdown: CancellationToken,
    ) -> Result<AuditBackend> {
        let mut text = String::new();
        let policy = match &options.policy {
            None => Policy::standard(),
            Some(path) => {
                let read = std::fs::read_to_string(path);
                let read = read.with_context(|| {
                    format!("failed to read the audit policy {}", path.display())
                })?;
                let policy = parse(&read).with_context(|| path.display().to_string())?;
                text = read;
                policy
            }
        };

        let file = RotatingFile::open(&options.log, options.rotation);
        let file = file
            .with_context(|| format!("failed to open the audit log {}", options.log.display()))?;
        let shared = Arc::new(Shared::default());
        let (sender, receiver) = channel();
        let writing = shared.clone();
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write(file, &space, &receiver, &writing))
            .context("failed to start the audit log thread")?;

        let queue = Queue {
            lines: sender,
            shared: shared.clone(),
        };
        let audit = Audit::new(policy, queue);
        let policy_reload = options.policy.clone().map(|path| {
            let reloading = reload_policy(audit.clone(), path, text, shutdown);
            AbortOnDropHandle::new(tokio::spawn(reloading))
        });
        Ok(AuditBackend {
            audit,
            shared,
            _policy_reload: policy_reload,
        })
    }

    /// Waits, up to a timeout, for the queued lines to be written.
    pub async fn flush(&self) {
        let queued = || self.shared.queued_bytes.load(Ordering::Relaxed);
        let written = async {
            while queued() > 0 {
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
            }
        };
        // Lines that are still queued after the timeout are lost.
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, written).await;
    }
}

fn parse(text: &str) -> Result<Policy> {
    Policy::parse(text).map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        anyhow!("{}", errors.join("; "))
    })
}

/// Reloads the policy whenever its file changes. An invalid policy is logged once, and the last valid one stays in
/// effect.
async fn reload_policy(
    audit: Arc<Audit>,
    path: PathBuf,
    mut text: String,
    shutdown: CancellationToken,
) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(RELOAD_INTERVAL) => {}
            () = shutdown.cancelled() => return,
        }

        // If the audit policy file cannot be read, try again at the next interval. It may be missing briefly while an
        // editor replaces it.
        let Ok(latest) = std::fs::read_to_string(&path) else {
            continue;
        };
        if latest == text {
            continue;
        }

        match parse(&latest) {
            Ok(policy) => {
                audit.set_policy(policy);
                tracing::info!(file = %path.display(), "reloaded the audit policy");
            }
            Err(error) => {
                let file = path.display();
                let error = format!("{error:#}");
                tracing::error!(%file, error, "failed to reload the audit policy; keeping the previous one");
            }
        }
        text = latest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unlimited() -> StoreSpace {
        StoreSpace::of(PathBuf::new())
    }

    #[test]
    fn lines_are_dropped_before_they_take_the_space_of_the_store() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        let file = RotatingFile::open(&path, Rotation::default()).unwrap();
        let (sender, lines) = channel();
        sender.send(b"line\n".to_vec()).unwrap();
        drop(sender);

        let shared = Shared::default();
        write(
            file,
            &StoreSpace::exhausted(directory.path()),
            &lines,
            &shared,
        );
        assert_eq!(shared.lost.load(Ordering::Relaxed), 1);
        assert_eq!(std::fs::read(&path).unwrap(), b"");
    }

    fn options(log: PathBuf) -> AuditOptions {
        AuditOptions {
            log,
            policy: None,
            rotation: Rotation::default(),
        }
    }

    #[tokio::test]
    async fn invalid_policy_error_names_the_field() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("policy.yaml");
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: All}]\n";
        std::fs::write(&path, text).unwrap();
        let options = AuditOptions {
            policy: Some(path),
            ..options(directory.path().join("audit.log"))
        };
        let error = AuditBackend::start(&options, unlimited(), CancellationToken::new());
        let error = format!("{:#}", error.err().unwrap());
        assert!(error.contains("rules[0].level: Unsupported value: \"All\""));
    }

    #[tokio::test]
    async fn lines_are_written_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("logs/audit.log");
        let file = RotatingFile::open(&path, Rotation::default()).unwrap();
        let shared = Arc::new(Shared::default());
        let (lines, receiver) = channel();
        let queue = Queue {
            lines,
            shared: shared.clone(),
        };
        for n in 0..1000 {
            queue.write(format!("{n}\n").into_bytes());
        }
        assert!(shared.queued_bytes.load(Ordering::Relaxed) > 0);
        drop(queue);
        write(file, &unlimited(), &receiver, &shared);
        assert_eq!(shared.queued_bytes.load(Ordering::Relaxed), 0);
        let expected: String = (0..1000).map(|n| format!("{n}\n")).collect();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
    }

    #[test]
    fn lines_beyond_queue_capacity_are_dropped_and_counted() {
        let (lines, receiver) = channel();
        let shared = Arc::new(Shared::default());
        let queue = Queue { lines, shared };
        let line = vec![b'x'; 1 << 20];
        for _ in 0..40 {
            queue.write(line.clone());
        }
        assert_eq!(queue.lost(), 8);
        assert_eq!(receiver.try_iter().count(), 32);
    }

    #[test]
    fn full_disk_only_drops_lines() {
        // Writes to `/dev/full` fail as on a full disk.
        let file = RotatingFile::open("/dev/full".as_ref(), Rotation::default()).unwrap();
        let (lines, receiver) = channel();
        let shared = Arc::new(Shared::default());
        let queue = Queue {
            lines,
            shared: shared.clone(),
        };
        queue.write(b"one\n".to_vec());
        queue.write(b"two\n".to_vec());
        drop(queue);
        write(file, &unlimited(), &receiver, &shared);
        assert_eq!(shared.lost.load(Ordering::Relaxed), 2);
        assert_eq!(shared.queued_bytes.load(Ordering::Relaxed), 0);
    }
}
