//! Tests for mTLS: PeerAuthentication modes and the proxy configuration generated from them.

use std::collections::BTreeMap;

use trireme_mesh::mtls::{Mode, mode};
use trireme_mesh::{Kind, Mesh, Subscription};
use trireme_proxy_core::config::{Filter, FilterChain};
use trireme_proxy_xds::parse::{self, Parsed};

use crate::support::{self, KINDS, apply, documents, mesh, workload};

const BASE: &str = include_str!("../golden/base.yaml");
/// A mesh CA Secret with dummy content. These tests never parse the certificate or key.
const CA_SECRET: &str = "
kind: Secret
metadata: {name: istio-ca-secret, namespace: istio-system, annotations: {mesh.trireme.io/in-use: 'true'}}
data: {ca-cert.pem: YQ==, ca-key.pem: Yg==}";

fn labels(text: &str) -> BTreeMap<String, String> {
    workload(&format!("sidecar default {text}")).labels
}

#[test]
fn most_specific_peer_authentication_wins() {
    let policies = "
kind: PeerAuthentication
metadata: {name: default, namespace: istio-system}
spec: {mtls: {mode: STRICT}}
---
kind: PeerAuthentication
metadata: {name: open, namespace: shop}
spec: {mtls: {mode: PERMISSIVE}}
---
kind: PeerAuthentication
metadata: {name: later, namespace: shop}
spec: {mtls: {mode: DISABLE}}
---
kind: PeerAuthentication
metadata: {name: db, namespace: shop}
spec: {selector: {matchLabels: {app: db}}, mtls: {mode: DISABLE}, portLevelMtls: {5432: {mode: STRICT}, 80: {mode: UNSET}}}";

    let plain = mesh(&format!("{BASE}\n---\n{policies}"));
    let mode_of = |mesh: &Mesh, namespace: &str, app: &str, port: u32| {
        mode(mesh.view(), namespace, &labels(app), port)
    };
    assert_eq!(
        mode_of(&plain, "bank", "app=a", 80),
        Mode::Plain,
        "mTLS should be disabled without a CA"
    );

    let mut secured = plain;
    for object in documents(CA_SECRET) {
        assert!(!apply(&mut secured, &object).is_empty());
    }
    for (namespace, app, port, expected) in [
        ("bank", "app=a", 80, Mode::Strict),
        ("shop", "app=a", 80, Mode::Permissive),
        ("shop", "app=db", 1, Mode::Plain),
        ("shop", "app=db", 80, Mode::Plain),
        ("shop", "app=db", 5432, Mode::Strict),
    ] {
        assert_eq!(
            mode_of(&secured, namespace, app, port),
            expected,
            "{namespace} {app} {port}"
        );
    }
}

/// Returns the filter chains of the `virtualInbound` listener of the `reviews` sidecar. The boolean is true if the
/// listener also has a default filter chain.
fn inbound(mesh: &Mesh) -> (Vec<FilterChain>, bool) {
    let all = mesh.generate(
        &workload("sidecar default app=reviews"),
        Kind::Listener,
        &Subscription::All,
    );
    let listener_resource = all
        .iter()
        .find(|it| it.name == "virtualInbound")
        .expect("virtualInbound should exist");
    match parse::resource(&listener_resource.body).expect("the proxy should accept the listener") {
        Parsed::Listener(listener) => (
            listener.filter_chains.clone(),
            listener.default_filter_chain.is_some(),
        ),
        other => panic!("{other:?}"),
    }
}

#[test]
fn strict_mode_has_no_plaintext_chain() {
    let strict = "
kind: PeerAuthentication
metadata: {name: strict}
spec: {mtls: {mode: STRICT}}";
    let reaches_app = |chain: &FilterChain| match &chain.filter {
        Filter::Tcp(proxy) => &*proxy.cluster != "BlackHoleCluster",
        Filter::Http(_) => true,
        Filter::Close => false,
    };
    let plaintext_chains = |chains: &[FilterChain]| {
        let plain = chains
            .iter()
            .filter(|it| it.tls.is_none() && reaches_app(it));
        plain.count()
    };

    let mut mesh = mesh(&format!("{BASE}\n---\n{CA_SECRET}"));
    let (chains, rest) = inbound(&mesh);
    assert!(plaintext_chains(&chains) > 0 && rest);
    assert!(chains.iter().any(|it| it.tls.is_some()));
    for object in documents(strict) {
        apply(&mut mesh, &object);
    }

    let (chains, rest) = inbound(&mesh);
    assert_eq!((plaintext_chains(&chains), rest), (0, false), "{chains:#?}");
    let secured = chains.iter().filter_map(|it| it.tls.as_ref());
    for tls in secured {
        assert!(tls.require_client_certificate);
        let names = &tls
            .validation
            .as_ref()
            .expect("a validation context should be set")
            .subject_alt_names;
        assert_eq!(names.len(), 1);
    }
}

#[test]
fn proxy_accepts_all_mtls_resources() {
    let mesh = mesh(&format!("{BASE}\n---\n{CA_SECRET}"));
    for description in [
        "sidecar default app=reviews",
        "router istio-system istio=ingressgateway",
    ] {
        for kind in KINDS {
            for resource in mesh.generate(&workload(description), kind, &Subscription::All) {
                let read = parse::resource(&resource.body);
                assert!(
                    read.is_ok(),
                    "{description} {kind} {}: {read:?}",
                    resource.name
                );
            }
        }
    }
}

#[test]
fn plug_in_ca_is_trusted_before_it_signs() {
    let mut mesh = mesh(CA_SECRET);
    let plug_in = CA_SECRET
        .replace("istio-ca-secret", "cacerts")
        .replace("YQ==", "Yw==");
    apply(&mut mesh, &documents(&plug_in.replace("in-use", "new"))[0]);
    assert_eq!(mesh.view().trust_bundle(), b"c\na\n");
    assert_eq!(mesh.view().signing_ca().unwrap().certificate, b"a");
    apply(&mut mesh, &documents(&plug_in)[0]);
    assert_eq!(mesh.view().signing_ca().unwrap().certificate, b"c");
}

#[test]
fn deleted_pod_is_dropped_despite_stale_slice() {
    let mut mesh = mesh(&format!("{BASE}\n---{CA_SECRET}"));
    let has_endpoint = |mesh: &Mesh| {
        let all = mesh.generate(
            &workload("sidecar default"),
            Kind::Endpoint,
            &Subscription::All,
        );
        all.iter()
            .any(|it| String::from_utf8_lossy(&it.body.value).contains("10.42.1.11"))
    };
    assert!(has_endpoint(&mesh));
    support::delete(
        &mut mesh,
        &documents("kind: Pod\nmetadata: {name: reviews-v1-0}")[0],
    );
    assert!(!has_endpoint(&mesh));
}

#[test]
fn clients_use_mtls_only_while_ambient_pod_is_served() {
    let services = "
kind: Service
metadata: {name: web}
spec: {clusterIP: 10.96.0.7, selector: {app: web}, ports: [{name: http, port: 80}]}
---
kind: Service
metadata: {name: each}
spec: {clusterIP: None, selector: {app: web}, ports: [{name: http, port: 80}]}
---
kind: Pods
metadata: {name: web}
labels: {app: web, istio.io/dataplane-mode: ambient}
addresses: [10.42.1.1]";

    let mut mesh = mesh(&format!("{services}\n---\n{CA_SECRET}"));
    let client = workload("sidecar default app=client");
    let contains = |mesh: &Mesh, kind: Kind, service: &str, text: &str| {
        let name = format!("outbound|80||{service}.default.svc.cluster.local");
        let generated = mesh.generate(&client, kind, &Subscription::Names([name].into()));
        String::from_utf8_lossy(&generated[0].body.value).contains(text)
    };
    let uses_mtls = |mesh: &Mesh| {
        [
            contains(
                mesh,
                Kind::Endpoint,
                "web",
                "spiffe://cluster.local/ns/default/sa/default",
            ),
            contains(mesh, Kind::Cluster, "each", "ROOTCA"),
        ]
    };
    assert_eq!(
        uses_mtls(&mesh),
        [false; 2],
        "the ambient label alone should not enable mTLS"
    );

    let mut objects = documents(services).into_iter();
    let mut pod = objects.find(|it| it["kind"] == "Pod").unwrap();
    // Exclude port 80 from interception. A sidecar would honour this annotation, but the ambient proxy ignores it, so
    // it must not affect the use of mTLS.
    pod["metadata"]["annotations"]["traffic.sidecar.istio.io/excludeInboundPorts"] = "80".into();
    for (status, expected) in [("True", true), ("False", false)] {
        let condition = &mut pod["status"]["conditions"][0];
        condition["type"] = trireme_model::ambient::CONDITION.into();
        condition["status"] = status.into();
        apply(&mut mesh, &pod);
        assert_eq!(uses_mtls(&mesh), [expected; 2], "{status}");
    }
}

#[test]
fn sidecar_reaches_gateway_server_with_mtls_and_sni() {
    let objects = "
kind: Gateway
metadata: {name: out}
spec:
  selector: {istio: egressgateway}
  servers: [{port: {number: 443, name: https, protocol: HTTPS}, hosts: [news.test], tls: {mode: ISTIO_MUTUAL}}]
---
kind: DestinationRule
metadata: {name: out}
spec:
  host: istio-egressgateway.istio-system.svc.cluster.local
  trafficPolicy: {tls: {mode: ISTIO_MUTUAL, sni: news.test}}";

    let mesh = mesh(&format!("{BASE}\n---\n{CA_SECRET}\n---\n{objects}"));
    let read = |description: &str, kind| -> Vec<Parsed> {
        let all = mesh.generate(&workload(description), kind, &Subscription::All);
        all.iter()
            .map(|it| parse::resource(&it.body).expect("the proxy should accept the resource"))
            .collect()
    };
    let gateway = "router istio-system istio=egressgateway";
    let listeners = read(gateway, Kind::Listener);
    let [Parsed::Listener(listener)] = listeners.as_slice() else {
        panic!("{listeners:?}");
    };

    let chain = &listener.filter_chains[0];
    assert!(matches!(chain.filter, Filter::Http(_)), "{chain:?}");
    assert!(chain.tls.as_ref().expect("TLS").require_client_certificate);
    assert_eq!(read(gateway, Kind::Route).len(), 1);
    let clusters = read("sidecar default app=reviews", Kind::Cluster);
    let sni = clusters.iter().find_map(|it| match it {
        Parsed::Cluster(it) if it.name.contains("443||istio-egressgateway") => {
            it.tls.as_ref()?.sni.clone()
        }
        _ => None,
    });
    assert_eq!(
        chain.matches.server_names,
        [sni.expect("the cluster should set an SNI")]
    );
}
