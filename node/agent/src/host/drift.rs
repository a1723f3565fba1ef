//! Drift repair: restores what Trireme owns on the host after another program has removed or altered it.
//!
//! A [`Check`] compares one kind of resource with its desired state. It runs when the kernel reports a change, and
//! periodically for resources whose changes the kernel does not report. Each check has its own task, so that a slow one
//! delays no other.

use super::inotify::Inotify;
use rustix::fs::inotify::WatchFlags;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};
use trireme_backoff::exponential;

/// The interval for resources without notifications. It leaves time to restore them within 30 s.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(25);
/// The default delay between a notification and its check. One check then covers a burst, such as the start of a pod.
const SETTLE_DELAY: Duration = Duration::from_millis(200);
/// The first delay before a failed check is repeated. It doubles up to [`POLL_INTERVAL`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// A check pauses for this multiple of its own duration, so that constant changes use at most a fifth of a core.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The number of outcomes that can wait for their report. A check waits while the queue is full.
const OUTCOME_QUEUE_CAPACITY: usize = 64;
/// The events that show that a directory has lost an entry, or has a new one that may need a watch too.
pub(crate) const ENTRY_CHANGES: WatchFlags = WatchFlags::DELETE
    .union(WatchFlags::MOVED_FROM)
    .union(WatchFlags::CREATE);

/// A kind of resource on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Resource {
    Table,
    FirewallRule,
    Route,
    RoutingRule,
    Address,
    Link,
    Neighbour,
    Sysctl,
    Cgroup,
    Mount,
    Directory,
}

impl Resource {
    /// Each resource with its value of the metric label `resource`.
    pub const LABELS: [(Resource, &str); 11] = [
        (Resource::Table, "table"),
        (Resource::FirewallRule, "firewall_rule"),
        (Resource::Route, "route"),
        (Resource::RoutingRule, "routing_rule"),
        (Resource::Address, "address"),
        (Resource::Link, "link"),
        (Resource::Neighbour, "neighbour"),
        (Resource::Sysctl, "sysctl"),
        (Resource::Cgroup, "cgroup"),
        (Resource::Mount, "mount"),
        (Resource::Directory, "directory"),
    ];
}

/// A resource that has been restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repair {
    pub resource: Resource,
    /// Names the resource, as in `the route to 10.42.1.0/24`.
    pub subject: String,
}

impl Repair {
    pub fn new(resource: Resource, subject: String) -> Repair {
        Repair { resource, subject }
    }
}

/// The result of a check that has restored something, has failed, or has succeeded after a failure.
pub(crate) struct Outcome {
    /// The name of the checked resources, as in `the routes`.
    pub check: &'static str,
    pub repairs: Vec<Repair>,
    pub failure: Option<String>,
}

pub(crate) fn outcome_channel() -> (mpsc::Sender<Outcome>, mpsc::Receiver<Outcome>) {
    mpsc::channel(OUTCOME_QUEUE_CAPACITY)
}

/// Names the first few of the restored resources.
pub(crate) fn summary(repairs: &[Repair]) -> String {
    const MAX_NAMED: usize = 5;

    let named = repairs.iter().take(MAX_NAMED);
    let mut subjects: Vec<String> = named.map(|repair| repair.subject.clone()).collect();
    if repairs.len() > MAX_NAMED {
        subjects.push(format!("and {} more", repairs.len() - MAX_NAMED));
    }
    subjects.join(", ")
}

pub(crate) type CheckError = Box<dyn std::error::Error + Send + Sync>;
type Restore = dyn Fn(&mut Vec<Repair>) -> Result<(), CheckError> + Send + Sync;

pub(crate) struct Check {
    name: &'static str,
    restore: Arc<Restore>,
    trigger: Arc<Notify>,
    interval: Duration,
    settle_delay: Duration,
}

impl Check {
    /// Creates a check that runs only when it is triggered. `restore` may block, and adds what it restores to its argument.
    pub fn new(
        name: &'static str,
        restore: impl Fn(&mut Vec<Repair>) -> Result<(), CheckError> + Send + Sync + 'static,
    ) -> Check {
        Check {
            name,
            restore: Arc::new(restore),
            trigger: Arc::default(),
            interval: Duration::MAX,
            settle_delay: SETTLE_DELAY,
        }
    }

    /// Also runs the check periodically.
    pub fn every(self, interval: Duration) -> Check {
        Check { interval, ..self }
    }

    /// Runs the check as soon as it is triggered.
    pub fn without_delay(self) -> Check {
        Check {
            settle_delay: Duration::ZERO,
            ..self
        }
    }

    pub fn triggered_by(self, trigger: Arc<Notify>) -> Check {
        Check { trigger, ..self }
    }

    /// Returns the handle whose `notify_one` runs the check.
    pub fn trigger(&self) -> Arc<Notify> {
        self.trigger.clone()
    }

    /// Runs the check whenever it is due, and sends its outcomes. Never returns.
    pub async fn run(self, outcomes: mpsc::Sender<Outcome>) {
        let mut backoff: Option<Duration> = None;
        let mut last_failure = None;
        loop {
            let _ = timeout(backoff.unwrap_or(self.interval), self.trigger.notified()).await;
            sleep(self.settle_delay).await;

            let started = Instant::now();
            let outcome = self.run_once().await;
            let pause = (started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
            backoff = outcome.failure.as_ref().map(|_| {
                backoff.map_or(INITIAL_BACKOFF, |backoff| {
                    exponential(backoff, POLL_INTERVAL, 1)
                })
            });

            if !outcome.repairs.is_empty() || outcome.failure != last_failure {
                last_failure.clone_from(&outcome.failure);
                outcome.log();
                // A stopping agent no longer reports, but still restores.
                let _ = outcomes.send(outcome).await;
            }
            sleep(pause).await;
        }
    }

    async fn run_once(&self) -> Outcome {
        let restore = self.restore.clone();
        let checked = tokio::task::spawn_blocking(move || {
            let mut repairs = Vec::new();
            let result = restore(&mut repairs);
            (repairs, result)
        });
        let (repairs, result) = checked
            .await
            .unwrap_or_else(|error| (Vec::new(), Err(error.into())));
        Outcome {
            check: self.name,
            repairs,
            failure: result.err().map(|error| error.to_string()),
        }
    }
}

impl Outcome {
    fn log(&self) {
        if !self.repairs.is_empty() {
            let restored = summary(&self.repairs);
            tracing::warn!(
                restored,
                "restored host state that another program had removed or altered"
            );
        }
        if let Some(error) = &self.failure {
            tracing::error!(error, "failed to restore {}; retrying", self.check);
        }
    }
}

/// Triggers a check whenever one of the directories has one of its events. A missing directory is watched from the next event
/// on. Returns only if it fails.
pub(crate) async fn watch_directories(
    watched: &[(PathBuf, WatchFlags)],
    trigger: &Notify,
) -> io::Error {
    let watch = async {
        let inotify = Inotify::new()?;
        loop {
            for (directory, flags) in watched {
                let _ = inotify.add_watch(directory, *flags);
            }
            inotify.changed().await?;
            trigger.notify_one();
        }
    };
    let Err::<!, io::Error>(error) = watch.await;
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test(start_paused = true)]
    async fn a_failure_is_retried_and_reported_once_until_it_ends() {
        let attempts = AtomicUsize::new(0);
        let check = Check::new("the test", move |repairs| {
            if attempts.fetch_add(1, Ordering::Relaxed) < 10 {
                return Err("busy".into());
            }
            repairs.push(Repair::new(Resource::Link, "a link".to_owned()));
            Ok(())
        });
        check.trigger().notify_one();
        let (sender, mut outcomes) = outcome_channel();
        tokio::spawn(check.run(sender));

        let failed = outcomes.recv().await.unwrap();
        assert_eq!(failed.failure.as_deref(), Some("busy"));
        let restored = outcomes.recv().await.unwrap();
        assert_eq!(
            (summary(&restored.repairs).as_str(), restored.failure),
            ("a link", None)
        );
        assert!(timeout(POLL_INTERVAL * 10, outcomes.recv()).await.is_err());
    }
}
