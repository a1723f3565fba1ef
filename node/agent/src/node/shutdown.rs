//! Graceful node shutdown (KEP-2000): terminates the pods before the machine powers off or reboots.

use crate::context::mailbox::PodMessage;
use crate::context::pod_index::{PodHandle, PodIndex, is_terminal};
use crate::network::NodeNetwork;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use trireme_node_lifecycle::{Report, eviction};

/// The priority of `system-cluster-critical`. Such pods stop last, and get at least a third of the grace period.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the pod workers to write their final status.
const STATUS_DELAY: Duration = Duration::from_millis(500);

pub(crate) async fn is_machine_stopping() -> bool {
    if !std::path::Path::new("/run/systemd/system").exists() {
        return false;
    }
    let query = tokio::process::Command::new("systemctl")
        .arg("is-system-running")
        .kill_on_drop(true)
        .output();
    matches!(timeout(SYSTEMD_TIMEOUT, query).await, Ok(Ok(output)) if output.stdout.starts_with(b"stopping"))
}

async fn terminate(mut pod: PodHandle) {
    let outcome = eviction::node_shutdown();
    let _ = pod
        .mailbox
        .send(PodMessage::report(Report::Evicted(outcome)))
        .await;
    let _ = pod
        .snapshot
        .wait_for(|snapshot| is_terminal(Some(&snapshot.status)) && !snapshot.runtime.any_alive())
        .await;
}

/// Terminates the pods, because the machine is shutting down.
pub(crate) async fn terminate_pods(pods: &PodIndex, network: &NodeNetwork, grace_period: Duration) {
    if grace_period.is_zero() {
        return;
    }
    tracing::info!("the machine is shutting down; terminating the pods");
    network.set_network_problem("shutdown", Some("node is shutting down".to_owned()));

    terminate_by_priority(pods, grace_period).await;
    tokio::time::sleep(STATUS_DELAY).await;
}

/// Terminates the regular pods and then the critical pods, and returns after `grace_period` at the latest.
async fn terminate_by_priority(pods: &PodIndex, grace_period: Duration) {
    let start = Instant::now();
    for (critical, limit) in [(false, grace_period * 2 / 3), (true, grace_period)] {
        let mut group = pods.all();
        group.retain(|handle| {
            let snapshot = handle.snapshot.borrow();
            // Nothing would replace a failed static pod.
            let is_static = snapshot
                .pod
                .metadata
                .annotations
                .iter()
                .any(|annotations| annotations.contains_key(trireme_model::mirror_pod::HASH));
            let is_critical = snapshot.pod.spec.as_ref().and_then(|spec| spec.priority)
                >= Some(CRITICAL_PRIORITY);
            is_critical == critical && !is_static && !is_terminal(Some(&snapshot.status))
        });
        if timeout_at(start + limit, join_all(group.into_iter().map(terminate)))
            .await
            .is_err()
        {
            tracing::warn!(
                critical,
                "some pods did not stop within --shutdown-grace-seconds"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::pod_index::{PodIndexWriter, PodSnapshot};
    use k8s_openapi::api::core::v1::Pod;
    use std::sync::Arc;
    use tokio::sync::{mpsc, watch};

    /// The worker's side of a pod that never stops.
    struct StuckPod {
        mailbox: mpsc::Receiver<PodMessage>,
        _snapshot: watch::Sender<PodSnapshot>,
    }

    fn add_pod(index: &PodIndexWriter, uid: &str, priority: i32) -> StuckPod {
        let mut pod = Pod::default();
        pod.spec.get_or_insert_default().priority = Some(priority);
        let pod = Arc::new(pod);
        let (mailbox, receiver) = mpsc::channel(1);
        let (publisher, snapshot) = watch::channel(PodSnapshot {
            allocated: pod.clone(),
            pod,
            runtime: Arc::default(),
            status: Arc::default(),
        });
        index.insert(uid, PodHandle { mailbox, snapshot });
        StuckPod {
            mailbox: receiver,
            _snapshot: publisher,
        }
    }

    #[tokio::test]
    async fn critical_pods_stop_after_the_time_limit_of_regular_pods() {
        let writer = PodIndexWriter::default();
        let mut critical = add_pod(&writer, "critical", CRITICAL_PRIORITY);
        let mut regular = add_pod(&writer, "regular", 0);
        let index = writer.index();

        let start = Instant::now();
        let observe = async {
            assert!(critical.mailbox.recv().await.is_some());
            assert!(start.elapsed() >= Duration::from_millis(60));
            assert!(regular.mailbox.try_recv().is_ok());
        };
        let shutdown = terminate_by_priority(&index, Duration::from_millis(90));
        let both = futures_util::future::join(shutdown, observe);
        timeout(Duration::from_secs(30), both)
            .await
            .expect("the shutdown must not wait for stuck pods");
    }
}
