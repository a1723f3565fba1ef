//! Graceful node shutdown (KEP-2000): terminates the pods before the machine powers off or reboots.

use crate::context::mailbox::PodMessage;
use crate::context::pod_index::{PodHandle, PodIndex, is_terminal};
use crate::network::NodeNetwork;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use trireme_node_lifecycle::{Outcome, Report};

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
    let outcome = Outcome {
        phase: "Failed".to_owned(),
        reason: "Terminated".to_owned(),
        message: "Pod was terminated in response to imminent node shutdown.".to_owned(),
    };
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
    tokio::time::sleep(STATUS_DELAY).await;
}
