//! Client workloads and their consistency checks. Each workload uses plain REST in its own namespace, so it runs
//! against any cluster. A workload's check depends only on the recorded history, so it can also run on a history that
//! is loaded from a file.

mod append;
mod counter;
pub(crate) mod etcd;
mod lease;
mod object;
mod pods;
mod register;
mod set;
mod statefulset;
mod watch;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::api::{Client, Server};
use crate::history::{Event, Process, Recorder};

/// Mean pause between a client's operations. With five clients, a workload runs about 100 operations per second, which
/// leaves CPU for the cluster on a small host.
const MEAN_PAUSE: Duration = Duration::from_millis(40);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history is consistent. Contains a summary of what was checked.
    Valid(String),
    /// The consistency check was inconclusive: the checker gave up, or the history contained nothing to check.
    Unknown(String),
    Invalid(String),
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Verdict::Valid(summary) => write!(formatter, "valid    {summary}"),
            Verdict::Unknown(reason) => write!(formatter, "unknown  {reason}"),
            Verdict::Invalid(reason) => write!(formatter, "INVALID  {reason}"),
        }
    }
}

/// The state of one client in a workload.
pub struct Worker {
    pub number: usize,
    pub client: Client,
    pub process: Process,
    pub random: ChaCha8Rng,
    /// All API servers, for clients that switch between them.
    pub servers: Arc<Vec<Server>>,
    pub namespace: String,
    /// Cancelled when the workload should stop.
    pub ended: CancellationToken,
    /// True if the cluster's pods run on this host.
    pub is_local: bool,
}

impl Worker {
    /// Pauses between operations. Returns false once the workload should stop.
    pub async fn pause_between_operations(&mut self) -> bool {
        let pause = self.random.random_range(0..2 * MEAN_PAUSE.as_millis());
        self.sleep_unless_stopped(Duration::from_millis(u64::try_from(pause).unwrap_or(0)))
            .await
    }

    pub async fn sleep_unless_stopped(&self, pause: Duration) -> bool {
        tokio::select! {
            () = tokio::time::sleep(pause) => true,
            () = self.ended.cancelled() => false,
        }
    }

    pub fn recorder(&self) -> &Recorder {
        self.process.recorder()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `pause_between_operations`")]
    pub async fn goes_on(&mut self) -> bool {
        self.pause_between_operations().await
    }

    #[deprecated(since = "0.2.0", note = "renamed to `sleep_unless_stopped`")]
    pub async fn waits(&self, pause: Duration) -> bool {
        self.sleep_unless_stopped(pause).await
    }
}

#[async_trait]
pub trait Workload: Send + Sync {
    fn name(&self) -> &'static str;

    /// Returns a one-line description for `jepsen list`.
    fn about(&self) -> &'static str;

    /// Returns true if the workload inspects pod processes, which requires the nodes to run on this host.
    fn is_local(&self) -> bool {
        false
    }

    /// Returns the number of concurrent clients. They are spread across the servers.
    fn clients(&self) -> usize {
        5
    }

    /// Creates the workload's objects before any client starts. The namespace already exists.
    async fn prepare(&self, _client: &mut Client, _namespace: &str) -> Result<()> {
        Ok(())
    }

    /// Runs one client until the workload is stopped.
    async fn work(&self, worker: Worker);

    /// Performs the workload's last reads, which record the final state of its objects. Called after all injected
    /// faults have been healed.
    async fn finish(&self, _worker: Worker) {}

    fn judge(&self, events: &[Event]) -> Verdict;
}

pub fn all() -> Vec<Arc<dyn Workload>> {
    vec![
        Arc::new(register::Register { swaps: false }),
        Arc::new(register::Register { swaps: true }),
        Arc::new(counter::Counter),
        Arc::new(append::Append),
        Arc::new(watch::Watch::default()),
        Arc::new(lease::Lease),
        Arc::new(pods::Pods),
        Arc::new(statefulset::StatefulSet),
        Arc::new(set::Set),
        Arc::new(etcd::Etcd::new(etcd_workloads::Workload::Txn)),
        Arc::new(etcd::Etcd::new(etcd_workloads::Workload::Watch)),
        Arc::new(etcd::Etcd::new(etcd_workloads::Workload::Lease)),
        Arc::new(etcd::Etcd::new(etcd_workloads::Workload::Lock)),
    ]
}

/// Creates the workload's namespace and prepares the workload.
pub async fn prepare(workload: &dyn Workload, client: &mut Client, namespace: &str) -> Result<()> {
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
    client.ensure("/api/v1/namespaces", &object).await?;
    workload.prepare(client, namespace).await
}

/// Returns the number of successful, failed and indeterminate operations, as text for the workload's verdict line.
fn summarize(events: &[Event]) -> String {
    use crate::history::Type;
    let count = |kind| events.iter().filter(|event| event.kind == kind).count();
    let succeeded = count(Type::Ok);
    let lost = events
        .iter()
        .filter(|event| event.process.is_some() && event.kind == Type::Info);
    format!(
        "{succeeded} succeeded, {} failed, {} indeterminate",
        count(Type::Fail),
        lost.count()
    )
}

#[deprecated(since = "0.2.0", note = "renamed to `Worker`")]
pub type Seat = Worker;
