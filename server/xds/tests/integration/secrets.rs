//! Tests that a private key is sent only to the gateway pod that serves the corresponding certificate, or to a client
//! that is allowed to read the Secret.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use tonic::Extensions;
use trireme_mesh::{Change, ObjectKey};
use trireme_model::kinds;
use trireme_proxy_xds::Kind;
use trireme_proxy_xds::node::NodeMetadata;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_server_xds::mesh::Principal;
use trireme_server_xds::{MeshSource, Source, SourceError, Workload};

const SERVER_KEY: &str = "kubernetes://server";
const CLIENT_KEY: &str = "kubernetes://client";
const INGRESS_KEY: &str = "kubernetes-gateway://bank/ingress";

/// Request extension that indicates whether the token is bound to a pod.
#[derive(Clone)]
struct Bound(bool);

struct Fixture {
    source: MeshSource,
    may_read: Arc<AtomicBool>,
}

impl Fixture {
    fn new() -> Fixture {
        let source = MeshSource::new();
        let may_read = Arc::new(AtomicBool::new(false));
        let rbac = may_read.clone();
        source.set_identifier(Box::new(move |extensions| {
            let rbac = rbac.clone();
            Some(Principal {
                service_account: Some("default".to_owned()),
                is_pod: extensions.get::<Bound>()?.0,
                may_read: Box::new(move |_| rbac.load(Ordering::SeqCst)),
            })
        }));
        source.set_issuer(Box::new(|order| {
            Some((order.identity.clone().into(), Vec::new()))
        }));
        source.complete();

        let fixture = Fixture { source, may_read };
        let key = json!({"tls.crt": "QQ==", "tls.key": "Qg=="});
        for name in [
            "istio-system/server",
            "istio-system/client",
            "shop/server",
            "bank/ingress",
        ] {
            fixture.put(kinds::SECRET, name, json!({"data": key}));
        }

        let authority = json!({"data": {"ca-cert.pem": "QQ==", "ca-key.pem": "Qg=="}});
        fixture.put(kinds::SECRET, "istio-system/istio-ca-secret", authority);
        let server = json!({"port": {"number": 443, "name": "https", "protocol": "HTTPS"}, "hosts": ["a.test"],
            "tls": {"mode": "SIMPLE", "credentialName": "server"}});
        let spec = json!({"selector": {"app": "gate"}, "servers": [server]});
        fixture.put(kinds::GATEWAY, "istio-system/gate", json!({"spec": spec}));

        let spec = json!({"clusterIP": "10.43.0.9", "selector": {"app": "gate"}, "ports": [{"port": 443}]});
        fixture.put(
            kinds::SERVICE,
            "istio-system/istio-ingressgateway",
            json!({"spec": spec}),
        );

        let spec = json!({"tls": [{"hosts": ["b.test"], "secretName": "ingress"}]});
        fixture.put(kinds::INGRESS, "bank/web", json!({"spec": spec}));
        let spec = json!({"host": "istio-ingressgateway", "workloadSelector": {"matchLabels": {"app": "gate"}},
            "trafficPolicy": {"tls": {"mode": "MUTUAL", "credentialName": "client"}}});
        fixture.put(
            kinds::DESTINATION_RULE,
            "istio-system/mutual",
            json!({"spec": spec}),
        );
        fixture
    }

    fn put(&self, kind: &'static kinds::Kind, key: &str, mut object: Value) {
        let (namespace, name) = key.split_once('/').unwrap();
        object["apiVersion"] = kind.api_version().into();
        object["kind"] = kind.kind().into();
        object["metadata"]["namespace"] = namespace.into();
        object["metadata"]["name"] = name.into();
        self.source.apply([(kind, Change::Upsert(object))]);
    }

    fn pod(&self, key: &str, app: &str, containers: &[&str]) {
        let containers: Vec<Value> = containers.iter().map(|it| json!({"name": it})).collect();
        let pod = json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": containers}});
        self.put(kinds::POD, key, pod);
    }

    /// Connects to the xDS source as the pod `key` (`namespace/name`), with the proxy role `role`. The client reports
    /// the label `app=gate`, which the test's Gateway selects. `is_bound` is whether its token is bound to the pod.
    fn connect(
        &self,
        role: &str,
        key: &str,
        is_bound: bool,
    ) -> Result<Arc<dyn Workload>, SourceError> {
        let (namespace, name) = key.split_once('/').unwrap();
        let metadata = NodeMetadata {
            labels: [("app".to_owned(), "gate".to_owned())].into(),
            ..NodeMetadata::default()
        };
        let node = Node {
            id: format!("{role}~10.42.0.9~{name}.{namespace}~{namespace}.svc.cluster.local"),
            metadata: Some(metadata.to_struct()),
            ..Node::default()
        };
        let mut extensions = Extensions::new();
        extensions.insert(Bound(is_bound));
        self.source.workload_for(&node, &extensions)
    }

    fn keys(&self, role: &str, key: &str, is_bound: bool) -> Vec<&'static str> {
        keys(&*self.connect(role, key, is_bound).unwrap())
    }
}

fn has(workload: &dyn Workload, name: &str) -> bool {
    let mut found = false;
    workload.with_view(&mut |view| found = view.get(Kind::Secret, name).is_some());
    found
}

fn keys(workload: &dyn Workload) -> Vec<&'static str> {
    let all = [SERVER_KEY, CLIENT_KEY, INGRESS_KEY].into_iter();
    all.filter(|it| has(workload, it)).collect()
}

#[test]
fn a_gateway_pod_gets_the_keys_that_it_serves() {
    let fixture = Fixture::new();
    fixture.pod("istio-system/gate", "gate", &["istio-proxy"]);
    fixture.pod("istio-system/envoy", "gate", &["envoy"]);
    for pod in ["istio-system/gate", "istio-system/envoy"] {
        assert_eq!(fixture.keys("router", pod, true), [SERVER_KEY, INGRESS_KEY]);
    }
}

#[test]
fn claimed_labels_and_roles_get_no_key() {
    let fixture = Fixture::new();
    fixture.pod("istio-system/gate", "gate", &["istio-proxy"]);
    fixture.pod("istio-system/other", "other", &["istio-proxy"]);
    fixture.pod("istio-system/app", "gate", &["app", "istio-proxy"]);
    fixture.pod("shop/app", "gate", &["app"]);
    for (pod, is_bound) in [
        ("istio-system/no-pod", false),
        ("istio-system/gate", false),
        ("istio-system/other", true),
        ("istio-system/app", true),
        ("shop/app", true),
    ] {
        for role in ["router", "sidecar"] {
            assert_eq!(fixture.keys(role, pod, is_bound), [""; 0], "{role} {pod}");
        }
    }
    let unknown = fixture.connect("router", "istio-system/unknown", true);
    assert!(matches!(unknown, Err(SourceError::NotReady(_))));
}

#[test]
fn rbac_grants_and_revokes_keys_on_an_open_stream() {
    let fixture = Fixture::new();
    fixture.pod("istio-system/app", "gate", &["app", "istio-proxy"]);
    let sidecar = fixture
        .connect("sidecar", "istio-system/app", true)
        .unwrap();
    let external = fixture
        .connect("router", "istio-system/no-pod", false)
        .unwrap();
    let generation = || {
        let mut generation = 0;
        external.with_view(&mut |view| generation = view.generation(Kind::Secret));
        generation
    };
    for may_read in [true, false] {
        let before = generation();
        fixture.may_read.store(may_read, Ordering::SeqCst);
        fixture.source.reauthorize();
        assert!(
            generation() > before,
            "reauthorizing should make the stream compare its secrets again"
        );
        assert_eq!(has(&*sidecar, CLIENT_KEY), may_read);
        assert_eq!(has(&*external, SERVER_KEY), may_read);
    }
}

#[test]
fn a_relabelled_or_deleted_pod_loses_its_keys() {
    let fixture = Fixture::new();
    fixture.pod("istio-system/gate", "gate", &["istio-proxy"]);
    let stream = fixture
        .connect("router", "istio-system/gate", true)
        .unwrap();
    fixture.pod("istio-system/gate", "other", &["istio-proxy"]);
    assert_eq!(keys(&*stream), [""; 0]);
    fixture.pod("istio-system/gate", "gate", &["istio-proxy"]);
    assert!(has(&*stream, SERVER_KEY));
    let deleted = Change::Delete(ObjectKey::new("istio-system", "gate"));
    fixture.source.apply([(kinds::POD, deleted)]);
    assert_eq!(keys(&*stream), [""; 0]);
}

#[test]
fn a_name_claimed_in_advance_does_not_get_a_later_pods_identity() {
    let fixture = Fixture::new();
    let stream = fixture.connect("sidecar", "shop/db-0", false).unwrap();
    let pod = |account: &str| json!({"spec": {"serviceAccountName": account, "containers": []}});
    fixture.put(kinds::POD, "shop/db-0", pod("database"));
    assert!(!has(&*stream, trireme_mesh::mtls::WORKLOAD_CERT_SECRET));
    fixture.put(kinds::POD, "shop/db-0", pod("default"));
    assert!(has(&*stream, trireme_mesh::mtls::WORKLOAD_CERT_SECRET));
}
