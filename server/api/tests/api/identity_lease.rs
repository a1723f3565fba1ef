//! Tests for APIServerIdentity.

use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{Cluster, WatchEvents, version};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
const IDENTITY_LABEL: &str = "apiserver.kubernetes.io/identity";
/// The name of kube-apiserver's Lease on a host named `s1`.
const NAME: &str = "apiserver-2a7lobc6br72iyokqk7axnwzoi";

/// Starts the controller, and returns its task and the subsequent changes to Leases.
async fn start_controller(cluster: &Cluster) -> (AbortOnDropHandle<()>, WatchEvents) {
    let revision = version(&cluster.get(LEASES).await.ok());
    let path = format!("{LEASES}?watch=true&resourceVersion={revision}");
    let events = cluster.watch(&path).await;
    let controller = cluster.api.clone().run_identity_lease("s1".to_owned());
    (AbortOnDropHandle::new(tokio::spawn(controller)), events)
}

#[tokio::test]
async fn restarted_server_keeps_its_lease_with_a_new_holder() {
    let cluster = Cluster::start().await;
    let mut holders = Vec::new();
    for expected in ["ADDED", "MODIFIED"] {
        let (_controller, mut events) = start_controller(&cluster).await;
        let (event_type, lease) = events.next().await.unwrap();
        assert_eq!(event_type, expected);
        assert_eq!(lease["metadata"]["name"], NAME);
        let labels = json!({IDENTITY_LABEL: "kube-apiserver", "kubernetes.io/hostname": "s1"});
        assert_eq!(lease["metadata"]["labels"], labels);
        assert_eq!(lease["spec"]["leaseDurationSeconds"], 3600);
        holders.push(lease["spec"]["holderIdentity"].clone());
    }
    assert_ne!(holders[0], holders[1]);
}

#[tokio::test]
async fn only_expired_identity_leases_are_deleted() {
    let cluster = Cluster::start().await;
    // Leases are deleted in the order of their names, so a wrong deletion would precede the expected one.
    for (name, component, seconds) in [
        ("current", "kube-apiserver", i32::MAX),
        ("other", "metrics-server", 3600),
        ("stale", "kube-apiserver", 3600),
    ] {
        let lease = json!({
            "metadata": {"name": name, "labels": {IDENTITY_LABEL: component}},
            "spec": {"renewTime": "2020-01-01T00:00:00.000000Z", "leaseDurationSeconds": seconds},
        });
        cluster.call("POST", LEASES, lease).await.ok();
    }

    let (_controller, mut events) = start_controller(&cluster).await;
    assert_eq!(events.next_summary().await, format!("ADDED {NAME}"));
    assert_eq!(events.next_summary().await, "DELETED stale");
}
