//! Tests that certificates are sent only to the gateways that need them.

use trireme_mesh::{Kind, Mesh, Subscription, Types};
use trireme_proxy_xds::parse;

use crate::support::{apply, delete, documents, mesh, workload};

const OBJECTS: &str = "
kind: Gateway
metadata: {name: gate}
spec:
  selector: {istio: ingressgateway}
  servers:
  - {port: {number: 443, name: https, protocol: HTTPS}, hosts: [a.example.com], tls: {mode: MUTUAL, credentialName: a-cert}}
---
kind: Secret
metadata: {name: a-cert, namespace: istio-system}
type: kubernetes.io/tls
data: {tls.crt: QQ==, tls.key: Qg==, ca.crt: Qw==}
---
kind: Secret
metadata: {name: other, namespace: istio-system}
type: kubernetes.io/tls
data: {tls.crt: QQ==, tls.key: Qg==}
---
kind: Secret
metadata: {name: a-cert, namespace: default}
type: kubernetes.io/tls
data: {tls.crt: QQ==, tls.key: Qg==}";

fn names(description: &str, subscription: &Subscription) -> Vec<String> {
    let mesh = mesh(OBJECTS);
    let generated = mesh.generate(&workload(description), Kind::Secret, subscription);
    for one in &generated {
        assert!(parse::resource(&one.body).is_ok());
    }
    generated.into_iter().map(|it| it.name).collect()
}

#[test]
fn gateway_receives_secrets_its_servers_reference() {
    let all = names(
        "router istio-system istio=ingressgateway",
        &Subscription::All,
    );
    assert_eq!(all, ["kubernetes://a-cert", "kubernetes://a-cert-cacert"]);
}

#[test]
fn ingress_uses_certificate_from_its_namespace() {
    const NAME: &str = "kubernetes-gateway://default/a-cert";
    let objects = "
kind: Service
metadata: {name: istio-ingressgateway, namespace: istio-system}
spec: {selector: {istio: ingressgateway}, ports: [{port: 443, targetPort: 8443}]}
---
kind: Ingress
metadata: {name: a}
spec: {tls: [{secretName: a-cert}], defaultBackend: {service: {name: a, port: {number: 80}}}}";
    let gateway = workload("router istio-system istio=ingressgateway");
    let mut mesh = mesh(&format!("{OBJECTS}\n---\n{objects}"));
    let certificate = |mesh: &Mesh| {
        let generated = mesh.generate(&gateway, Kind::Secret, &Subscription::All);
        generated.into_iter().find(|it| it.name == NAME)
    };
    let first = certificate(&mesh).expect("the gateway should receive the certificate");
    let mut secret = documents(OBJECTS)
        .pop()
        .expect("the Secret in the Ingress's namespace should exist");
    secret["data"]["tls.crt"] = "Qw==".into();

    let renewed = apply(&mut mesh, &secret);
    assert_eq!(renewed.types, Types::SECRETS);
    assert_ne!(
        certificate(&mesh)
            .expect("the gateway should receive the new certificate")
            .version,
        first.version
    );

    // Deleting the Secret must also update the listener, because a listener that is waiting for a missing certificate
    // serves no traffic.
    let deleted = delete(&mut mesh, &secret);
    assert!(deleted.types.contains(Types::LISTENERS));
    assert_eq!(certificate(&mesh), None);
    let subscription = Subscription::Names([NAME.to_owned()].into());
    assert!(names("router istio-system istio=ingressgateway", &subscription).is_empty());
}

#[test]
fn unreferenced_secrets_are_not_served() {
    let subscribe =
        |names: &[&str]| Subscription::Names(names.iter().map(|it| (*it).to_owned()).collect());
    let other = subscribe(&["kubernetes://other", "kubernetes://istio-system/other"]);
    assert!(names("router istio-system istio=ingressgateway", &other).is_empty());
    assert!(
        names(
            "router istio-system istio=egressgateway",
            &subscribe(&["kubernetes://a-cert"])
        )
        .is_empty()
    );
    assert!(
        names(
            "sidecar default app=client",
            &subscribe(&["kubernetes://a-cert"])
        )
        .is_empty()
    );
    assert!(
        names(
            "sidecar istio-system istio=ingressgateway",
            &subscribe(&["kubernetes://a-cert"])
        )
        .is_empty()
    );
}
