//! The background work for CNI networks: the node's readiness, CHECK, GC and the retries of DEL.

use super::record::Record;
use crate::context::pod_index::PodIndex;
use crate::network::NodeNetwork;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trireme_node_lifecycle::EventRecord;

/// The directories are polled, because a plugin's installer may not have created them yet.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Running pods need no configuration, but are evicted from a NotReady node within seconds. A plugin's upgrade therefore
/// gets the time that Kubernetes' default toleration would give it.
const CONFIG_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// Gives the agent time to adopt its pods.
const START_DELAY: Duration = Duration::from_secs(5);
const DELETION_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// GC only finds what a failed DEL has left, and delays the network's pods while it runs.
const GC_INTERVAL: Duration = Duration::from_secs(600);

impl NodeNetwork {
    /// Keeps the node from being ready while it has no usable primary network. `last_usable` is when it last had one.
    /// Returns the new value of that time.
    fn check_primary_network(&self, last_usable: Option<Instant>) -> Option<Instant> {
        let problem = self.primary_network().err().map(|error| error.to_string());
        let last_usable = problem.is_none().then(Instant::now).or(last_usable);
        let is_tolerated = last_usable.is_some_and(|time| time.elapsed() < CONFIG_GRACE_PERIOD);
        self.set_network_problem("NetworkPluginNotReady", problem.filter(|_| !is_tolerated));
        last_usable
    }
}

/// Checks the external primary network at once, and returns a task that keeps doing so.
pub(crate) fn follow_configuration(network: Arc<NodeNetwork>) -> impl Future<Output = ()> {
    let has_pods = !network.attachments.select(Record::has_primary).is_empty();
    let mut last_usable = network.check_primary_network(has_pods.then(Instant::now));
    async move {
        loop {
            sleep(CONFIG_POLL_INTERVAL).await;
            last_usable = network.check_primary_network(last_usable);
        }
    }
}

/// Never returns.
pub(crate) async fn run(network: Arc<NodeNetwork>, pods: Arc<PodIndex>) {
    let retry_deletions = async {
        loop {
            sleep(DELETION_RETRY_INTERVAL).await;
            for error in network.attachments.retry_deletions().await {
                tracing::warn!(%error, "failed to remove a pod from a network");
            }
        }
    };
    let check_and_collect = async {
        sleep(START_DELAY).await;
        check_pods(&network, &pods).await;
        loop {
            collect_garbage(&network).await;
            sleep(GC_INTERVAL).await;
        }
    };
    tokio::join!(retry_deletions, check_and_collect);
}

/// A failed check does not restart the pod, because pods such as KubeVirt's reconfigure their interfaces on purpose.
async fn check_pods(network: &NodeNetwork, pods: &PodIndex) {
    for record in network.attachments.select(|_| true) {
        if let Err(error) = network.attachments.check(&record.id).await
            && let Some(handle) = pods.get(&record.pod_uid)
        {
            let event = EventRecord::warning("NetworkCheckFailed", error.to_string(), None);
            network
                .context
                .events
                .pod(&handle.snapshot.borrow().pod, event);
        }
    }
}

async fn collect_garbage(network: &NodeNetwork) {
    let records = network.attachments.select(|_| true);
    let used = records
        .iter()
        .flat_map(|record| &record.attachments)
        .map(|attachment| &attachment.network);
    let by_name: BTreeMap<_, _> = used.map(|used| (&used.name, used)).collect();
    for used in by_name.into_values() {
        network
            .attachments
            .collect_garbage(used, network.plugins())
            .await;
    }
}
