//! Tests for Ingress admission: class assignment, warnings and host ownership.

use serde_json::{Value, json};

use crate::cluster::{Cluster, version};
use crate::unsupported_fields::warnings;

const CLASSES: &str = "/apis/networking.k8s.io/v1/ingressclasses";
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
const OLD: &str = "/apis/networking.k8s.io/v1beta1/namespaces/default/ingresses";

fn ingress(name: &str, class: Value, backend: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"ingressClassName": class, "defaultBackend": backend}})
}

fn service(name: &str) -> Value {
    json!({"service": {"name": name, "port": {"number": 80}}})
}

#[tokio::test]
async fn default_ingress_class_is_created_once() {
    let cluster = Cluster::with(|config| config.add_ons = true).await;
    let path = format!("{CLASSES}/trireme");
    let class = cluster.get(&path).await.ok();
    assert_eq!(class["spec"]["controller"], "trireme.dev/ingress");
    let created = cluster
        .call("POST", INGRESSES, ingress("a", Value::Null, service("web")))
        .await
        .ok();
    assert_eq!(created["spec"]["ingressClassName"], "trireme");
    assert_eq!(created["status"], json!({"loadBalancer": {}}));

    let plain = json!({"metadata": {"annotations": {"ingressclass.kubernetes.io/is-default-class": "false"}}});
    cluster.patch(&path, "merge-patch+json", plain).await.ok();
    cluster.api.ensure_bootstrap().await.unwrap();
    let old = json!({"metadata": {"name": "b"}, "spec": {"backend": {"serviceName": "web", "servicePort": 80}}});
    let created = cluster.call("POST", OLD, old).await.ok();
    assert_eq!(created["spec"]["ingressClassName"], Value::Null);
    cluster.call("DELETE", &path, Value::Null).await.ok();
    cluster.api.ensure_bootstrap().await.unwrap();
    cluster.get(&path).await.assert_error(404, "NotFound", "");
}

#[tokio::test]
async fn dangling_references_produce_warnings() {
    let cluster = Cluster::start().await;
    let manifest = json!({
        "metadata": {"name": "a", "annotations": {
            "nginx.ingress.kubernetes.io/use-regex": "true",
            "nginx.ingress.kubernetes.io/proxy-body-size": "8m",
        }},
        "spec": {
            "ingressClassName": "nginx",
            "tls": [{"secretName": "lost"}],
            "rules": [{"http": {"paths": [
                {"path": "/a(", "pathType": "ImplementationSpecific", "backend": {"resource": {"kind": "Bucket", "name": "b"}}},
                {"path": "/b", "pathType": "Prefix", "backend": {"service": {"name": "kubernetes", "port": {"name": "http"}}}},
                {"path": "/c", "pathType": "Prefix", "backend": {"service": {"name": "kubernetes", "port": {"number": 443}}}},
                {"path": "/d", "pathType": "Prefix", "backend": service("gone")},
            ]}}],
        },
    });

    let created = cluster.call("POST", INGRESSES, manifest.clone()).await;
    let actual = warnings(&created);
    created.ok();
    let expected = [
        "IngressClass 'nginx' not found: the built-in gateway serves this Ingress",
        "unsupported annotations have no effect: nginx.ingress.kubernetes.io/proxy-body-size\"",
        "spec.rules[0].http.paths[0].path: '/a(' matches no request: unclosed group",
        "spec.rules[0].http.paths[0].backend.resource: only Service backends are supported",
        "spec.rules[0].http.paths[1].backend.service: Service 'kubernetes' has no port 'http'",
        "spec.rules[0].http.paths[3].backend.service: Service 'gone' not found",
        "spec.tls[0].secretName: Secret 'lost' with the TLS certificate not found",
    ];
    assert_eq!(actual.len(), expected.len(), "{actual:#?}");
    for (actual, expected) in actual.iter().zip(expected) {
        assert!(
            actual.contains(expected),
            "{actual} does not contain {expected}"
        );
    }

    // An Ingress served by another controller gets no warnings.
    let class =
        json!({"metadata": {"name": "nginx"}, "spec": {"controller": "k8s.io/ingress-nginx"}});
    cluster.call("POST", CLASSES, class).await.ok();
    let mut manifest = manifest;
    manifest["metadata"]["name"] = "b".into();

    let created = cluster.call("POST", INGRESSES, manifest).await;
    assert_eq!(warnings(&created), [""; 0]);
    created.ok();
}

const SETTINGS: &str = "/api/v1/namespaces/kube-system";

async fn annotation(cluster: &Cluster, path: &str, name: &str) -> Value {
    let object = cluster.get(path).await.ok();
    let value = object["metadata"]["annotations"][name].as_str();
    value.map_or(Value::Null, |it| {
        serde_json::from_str(it).unwrap_or(it.into())
    })
}

fn for_hosts(name: &str, hosts: &[&str]) -> Value {
    let rules: Vec<Value> = hosts.iter().map(|it| json!({"host": it})).collect();
    json!({"metadata": {"name": name}, "spec": {"rules": rules}})
}

#[tokio::test]
async fn a_deleted_class_of_another_controller_is_recorded() {
    const FORMER: &str = "trireme.dev/former-ingress-classes";
    let cluster = Cluster::start().await;
    let class = |controller: &str| json!({"metadata": {"name": "nginx"}, "spec": {"controller": controller}});
    let path = format!("{CLASSES}/nginx");
    cluster
        .call("POST", CLASSES, class("k8s.io/ingress-nginx"))
        .await
        .ok();
    cluster.call("DELETE", CLASSES, Value::Null).await.ok();
    let former = annotation(&cluster, SETTINGS, FORMER).await;
    assert_eq!(
        former,
        json!({"nginx": {"controller": "k8s.io/ingress-nginx"}})
    );
    let created = cluster
        .call(
            "POST",
            INGRESSES,
            ingress("a", "nginx".into(), service("web")),
        )
        .await;
    let actual = warnings(&created).concat();
    assert!(
        actual.contains("controller k8s.io/ingress-nginx previously served it"),
        "{actual}"
    );

    cluster
        .call("POST", CLASSES, class("trireme.dev/ingress"))
        .await
        .ok();
    cluster.call("DELETE", &path, Value::Null).await.ok();
    assert_eq!(annotation(&cluster, SETTINGS, FORMER).await, json!({}));
}

#[tokio::test]
async fn a_deleted_gateway_class_is_not_created_again() {
    let cluster = Cluster::with(|config| config.add_ons = true).await;
    let path = "/apis/gateway.networking.k8s.io/v1/gatewayclasses/istio";
    cluster.call("DELETE", path, Value::Null).await.ok();
    cluster.api.ensure_bootstrap().await.unwrap();
    cluster.get(path).await.assert_error(404, "NotFound", "");
}

#[tokio::test]
async fn only_a_new_cluster_enforces_host_ownership() {
    const MODE: &str = "mesh.trireme.io/host-ownership";
    let cluster = Cluster::start().await;
    assert_eq!(annotation(&cluster, SETTINGS, MODE).await, "Enforce");
    let set = |name: &str, value: Value| {
        let patch = json!({"metadata": {"annotations": {name: value}}});
        cluster.patch(SETTINGS, "merge-patch+json", patch)
    };
    set(MODE, "on".into())
        .await
        .assert_error(422, "Invalid", "must be Enforce or Report");
    let owners = "mesh.trireme.io/host-owners";
    set(owners, "a.test".into())
        .await
        .assert_error(422, "Invalid", "expected HOST=NAMESPACE");
    set(owners, "a.test=shop,\r\n*.b.test=bank".into())
        .await
        .ok();
    // Remove the `MODE` annotation to simulate a cluster that an earlier release created. Running bootstrap again must
    // not add the annotation.
    set(MODE, Value::Null).await.ok();
    cluster.api.ensure_bootstrap().await.unwrap();
    assert_eq!(annotation(&cluster, SETTINGS, MODE).await, Value::Null);
}

#[tokio::test]
async fn admission_records_when_a_host_was_claimed() {
    const CLAIMS: &str = "mesh.trireme.io/host-claims";
    let cluster = Cluster::start().await;
    let a = format!("{INGRESSES}/a");
    let b = format!("{INGRESSES}/b");
    let forged = json!([{"host": "new.test", "revision": 1}]).to_string();
    let mut first = for_hosts("a", &["old.test"]);
    first["metadata"]["annotations"] = json!({CLAIMS: forged});
    let created = version(&cluster.call("POST", INGRESSES, first).await.ok());
    assert_eq!(annotation(&cluster, &a, CLAIMS).await, Value::Null);

    let mut edited = for_hosts("a", &["old.test", "new.test"]);
    edited["metadata"]["annotations"] = json!({CLAIMS: forged});
    let added = version(&cluster.call("PUT", &a, edited.clone()).await.ok());
    assert_eq!(
        annotation(&cluster, &a, CLAIMS).await,
        json!([{"host": "new.test"}])
    );
    let repeated = version(&cluster.call("PUT", &a, edited).await.ok());
    assert_eq!(
        repeated, added,
        "a no-op update must not change the resourceVersion"
    );

    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}});
    cluster
        .patch(&format!("{a}/status"), "merge-patch+json", status)
        .await
        .ok();
    let claims = annotation(&cluster, &a, CLAIMS).await;
    assert_eq!(claims, json!([{"host": "new.test", "revision": added}]));

    // A host claim records the revision at which a namespace first used a hostname in an Ingress. A new Ingress in the
    // same namespace inherits the existing claims for `old.test` and `new.test`.
    cluster
        .call("POST", INGRESSES, for_hosts("b", &["old.test", "new.test"]))
        .await
        .ok();
    let expected =
        json!([{"host": "new.test", "revision": added}, {"host": "old.test", "revision": created}]);
    assert_eq!(annotation(&cluster, &b, CLAIMS).await, expected);

    let hosts: Vec<String> = (0..=4096).map(|it| format!("h{it}.test")).collect();
    let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
    let rejected = cluster
        .call("POST", INGRESSES, for_hosts("c", &hosts))
        .await;
    rejected.assert_error(403, "Forbidden", "more than 4096");
}
