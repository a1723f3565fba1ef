//! The audit log's file and its policy.
//!
//! A thread of its own writes the lines. No request waits for it: what a slow or full disk does not take in time is lost, which
//! is said once, and counted for `/metrics`.

mod file;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tokio_util::sync::CancellationToken;
use trireme_api::{Audit, AuditLog};
use trireme_model::audit::Policy;

use file::Lines;
pub use file::Rotation;

/// Bytes of lines that wait for the disk: some ten seconds of a busy server's.
const WAITING_MAX_BYTES: usize = 32 << 20;
/// Written at once, where so much waits.
const BATCH_BYTES: usize = 64 << 10;
/// Between looks at whether the policy's file has changed.
const LOOK: Duration = Duration::from_secs(5);
/// A server that ends waits so long for its last lines.
const END: Duration = Duration::from_secs(2);
const END_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub struct AuditOptions {
    /// `-` is standard output.
    pub log: PathBuf,
    /// The standard one where there is none.
    pub policy: Option<PathBuf>,
    pub rotation: Rotation,
}

/// What the writer and those who write to it know of each other.
#[derive(Default)]
struct Shared {
    waiting_bytes: AtomicUsize,
    lost: AtomicU64,
    /// That lines are lost has been said.
    said: AtomicBool,
}

impl Shared {
    fn lose(&self, lines: u64, why: &str) {
        self.lost.fetch_add(lines, Ordering::Relaxed);
        if !self.said.swap(true, Ordering::Relaxed) {
            tracing::error!(why, "lines of the audit log are lost");
        }
    }

    fn written(&self) {
        if self.said.swap(false, Ordering::Relaxed) {
            let lost = self.lost.load(Ordering::Relaxed);
            tracing::info!(lost, "the audit log is written again");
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
        let waiting = &self.shared.waiting_bytes;
        if waiting.fetch_add(bytes, Ordering::Relaxed) + bytes > WAITING_MAX_BYTES {
            waiting.fetch_sub(bytes, Ordering::Relaxed);
            self.shared.lose(1, "the disk is too slow for them");
        } else if self.lines.send(line).is_err() {
            waiting.fetch_sub(bytes, Ordering::Relaxed);
            self.shared.lose(1, "their writer has ended");
        }
    }

    fn lost(&self) -> u64 {
        self.shared.lost.load(Ordering::Relaxed)
    }
}

/// Writes until nobody can send any more.
fn write(mut file: Lines, lines: &Receiver<Vec<u8>>, shared: &Shared) {
    while let Ok(mut batch) = lines.recv() {
        let mut count = 1;
        while batch.len() < BATCH_BYTES
            && let Ok(next) = lines.try_recv()
        {
            batch.extend_from_slice(&next);
            count += 1;
        }
        match file.write(&batch) {
            Ok(()) => shared.written(),
            Err(error) => shared.lose(count, &error.to_string()),
        }
        shared
            .waiting_bytes
            .fetch_sub(batch.len(), Ordering::Relaxed);
    }
}

/// An audit log that is written.
pub struct Auditing {
    pub audit: Arc<Audit>,
    shared: Arc<Shared>,
}

impl Auditing {
    /// # Errors
    /// Where the policy is wrong, by field, or the file cannot be written.
    pub fn start(options: &AuditOptions, ended: CancellationToken) -> Result<Auditing> {
        let mut text = String::new();
        let policy = match &options.policy {
            None => Policy::standard(),
            Some(path) => {
                let read = std::fs::read_to_string(path);
                let read = read.with_context(|| format!("reading {}", path.display()))?;
                let policy = parse(&read).with_context(|| path.display().to_string())?;
                text = read;
                policy
            }
        };
        let file = Lines::open(&options.log, options.rotation);
        let file = file.with_context(|| format!("opening {}", options.log.display()))?;
        let shared = Arc::new(Shared::default());
        let (sender, receiver) = channel();
        let writing = shared.clone();
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write(file, &receiver, &writing))
            .context("starting the audit log's thread")?;
        let queue = Queue {
            lines: sender,
            shared: shared.clone(),
        };
        let audit = Audit::new(policy, queue);
        if let Some(path) = options.policy.clone() {
            tokio::spawn(follow(audit.clone(), path, text, ended));
        }
        Ok(Auditing { audit, shared })
    }

    /// Waits for the lines that were noted before, for a while.
    pub async fn settle(&self) {
        let waiting = || self.shared.waiting_bytes.load(Ordering::Relaxed);
        let written = async {
            while waiting() > 0 {
                tokio::time::sleep(END_PAUSE).await;
            }
        };
        // What is left by then is lost with the disk that does not take it.
        let _ = tokio::time::timeout(END, written).await;
    }
}

fn parse(text: &str) -> Result<Policy> {
    Policy::read(text).map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        anyhow!("{}", errors.join("; "))
    })
}

/// Takes over what changes in the policy's file. One that is wrong is told of once, and the last that was good goes on.
async fn follow(audit: Arc<Audit>, path: PathBuf, mut text: String, ended: CancellationToken) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            () = ended.cancelled() => return,
        }
        // Away for a moment while an editor replaces it.
        let Ok(now) = std::fs::read_to_string(&path) else {
            continue;
        };
        if now == text {
            continue;
        }
        match parse(&now) {
            Ok(policy) => {
                audit.follow(policy);
                tracing::info!(file = %path.display(), "another audit policy holds");
            }
            Err(error) => {
                let (file, error) = (path.display(), format!("{error:#}"));
                tracing::error!(%file, error, "the audit policy is wrong; the last one goes on");
            }
        }
        text = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(log: PathBuf) -> AuditOptions {
        AuditOptions {
            log,
            policy: None,
            rotation: Rotation::default(),
        }
    }

    #[tokio::test]
    async fn a_wrong_policy_is_refused_by_field() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("policy.yaml");
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: All}]\n";
        std::fs::write(&path, text).unwrap();
        let options = AuditOptions {
            policy: Some(path),
            ..options(folder.path().join("audit.log"))
        };
        let refused = Auditing::start(&options, CancellationToken::new());
        let refused = format!("{:#}", refused.err().unwrap());
        assert!(refused.contains("rules[0].level: Unsupported value: \"All\""));
    }

    #[tokio::test]
    async fn lines_are_written_in_their_order() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("logs/audit.log");
        let file = Lines::open(&path, Rotation::default()).unwrap();
        let shared = Arc::new(Shared::default());
        let (lines, receiver) = channel();
        let queue = Queue {
            lines,
            shared: shared.clone(),
        };
        for n in 0..1000 {
            queue.write(format!("{n}\n").into_bytes());
        }
        assert!(shared.waiting_bytes.load(Ordering::Relaxed) > 0);
        drop(queue);
        write(file, &receiver, &shared);
        assert_eq!(shared.waiting_bytes.load(Ordering::Relaxed), 0);
        let expected: String = (0..1000).map(|n| format!("{n}\n")).collect();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
    }

    #[test]
    fn what_there_is_no_room_for_is_lost_and_counted() {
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
    fn a_full_disk_loses_lines_and_nothing_else() {
        // Writes there fail as on a full disk.
        let file = Lines::open("/dev/full".as_ref(), Rotation::default()).unwrap();
        let (lines, receiver) = channel();
        let shared = Arc::new(Shared::default());
        let queue = Queue {
            lines,
            shared: shared.clone(),
        };
        queue.write(b"one\n".to_vec());
        queue.write(b"two\n".to_vec());
        drop(queue);
        write(file, &receiver, &shared);
        assert_eq!(shared.lost.load(Ordering::Relaxed), 2);
        assert_eq!(shared.waiting_bytes.load(Ordering::Relaxed), 0);
    }
}
