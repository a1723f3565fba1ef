//! `e2e_import` covers real snapshots. These tests use the fuzzer's seed, a database with pages of 512 bytes.

use std::io::Cursor;

use serde_json::json;

use super::*;

const SNAPSHOT: &[u8] = include_bytes!("../../../tests/fuzz/corpus/etcd_snapshot/history");

#[test]
fn only_the_latest_revision_of_each_existing_key_is_read() {
    let state = read_snapshot(Cursor::new(SNAPSHOT)).unwrap();
    assert_eq!(
        Vec::from_iter(state),
        [("/registry/a".into(), b"new".into())]
    );
}

#[test]
fn damage_is_reported_with_its_cause() {
    let error = |bytes: &[u8]| read_snapshot(Cursor::new(bytes)).unwrap_err().to_string();
    for length in 24..SNAPSHOT.len() {
        assert!(error(&SNAPSHOT[..length]).contains("truncated"), "{length}");
    }
    assert!(error(&[SNAPSHOT, &[0; 32]].concat()).contains("checksum does not match"));
    assert!(error(b"SQLite format 3").contains("--kubeconfig"));
    assert!(error(b"").contains("not an etcd snapshot"));
    // Make the branch page its own first child.
    let mut cyclic = SNAPSHOT.to_vec();
    cyclic[3 * 512 + 24] = 3;
    assert!(error(&cyclic).contains("cycle"));
}

#[test]
fn an_add_on_is_skipped_and_a_namesake_is_not() {
    for (version, kind, namespace, name, is_skipped) in [
        ("apps/v1", "Deployment", "kube-system", "coredns", true),
        ("apps/v1", "Deployment", "shop", "coredns", false),
        (
            "rbac.authorization.k8s.io/v1",
            "ClusterRole",
            "",
            "system:coredns",
            true,
        ),
        ("v1", "PersistentVolume", "", "local-path-data", false),
        ("v1", "Namespace", "", "k3s-apps", false),
        (
            "metallb.io/v1beta1",
            "IPAddressPool",
            "metallb-system",
            "main",
            false,
        ),
        ("longhorn.io/v1beta2", "Node", "longhorn-system", "a", false),
        ("v1", "Node", "", "a", true),
    ] {
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": namespace, "name": name}});
        assert_eq!(skip_reason(&object).is_some(), is_skipped, "{object}");
    }
}

#[test]
fn only_the_rejected_allocation_of_a_service_is_released() {
    let ports = json!([{"nodePort": 30000}, {"nodePort": 30001}]);
    let mut service = json!({"apiVersion": "v1", "kind": "Service", "spec": {"clusterIP": "10.0.0.1", "ports": ports}});
    let mut release = |field: &str| release_allocations(&mut service, &[field.to_owned()]);

    assert_eq!(release("spec.selector"), None);
    assert_eq!(release("spec.ports[1].nodePort"), Some(Change::NewNodePort));
    assert_eq!(release("spec.clusterIPs[0]"), Some(Change::NewClusterIp));
    // Nothing is left to release, so the import does not try again.
    assert_eq!(release("spec.ipFamilyPolicy"), None);
    assert_eq!(service["spec"], json!({"ports": [{"nodePort": 30000}, {}]}));
}
