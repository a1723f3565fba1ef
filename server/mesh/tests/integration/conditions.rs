//! Tests of mesh configuration analysis. They check the problems that are reported for objects with unresolved
//! references, conflicts or no effect. They also check that status updates stop once the status is up to date.

use jiff::Timestamp;
use serde_json::json;
use trireme_mesh::conditions::{findings, pending_updates, plan};
use trireme_reconcile::Action;

use crate::support::{apply, documents, mesh};

const BASE: &str = include_str!("../golden/base.yaml");

fn finding_messages(yaml: &str) -> Vec<String> {
    let all = findings(&mesh(&format!("{BASE}\n---\n{yaml}")));
    all.iter().map(ToString::to_string).collect()
}

#[track_caller]
fn assert_findings(yaml: &str, expected: &[&str]) {
    let messages = finding_messages(yaml);
    for text in expected {
        assert!(
            messages.iter().any(|it| it.contains(text)),
            "expected {text:?} in {messages:#?}"
        );
    }
    assert_eq!(messages.len(), expected.len(), "{messages:#?}");
}

#[test]
fn valid_objects_have_no_findings() {
    let yaml = "
kind: VirtualService
metadata: {name: a}
spec: {hosts: [reviews], http: [{match: [{uri: {prefix: /a}}], route: [{destination: {host: reviews, subset: v1}}]}, {route: [{destination: {host: ratings}}]}]}
---
kind: DestinationRule
metadata: {name: a}
spec: {host: reviews, subsets: [{name: v1, labels: {version: v1}}]}
---
kind: Sidecar
metadata: {name: a}
spec: {egress: [{hosts: ['./*', 'istio-system/*']}]}";
    assert_findings(yaml, &[]);
}

#[test]
fn reports_unresolved_references() {
    let yaml = "
kind: VirtualService
metadata: {name: a}
spec:
  hosts: [reviews]
  gateways: [nowhere, mesh]
  http:
  - {match: [{uri: {prefix: /1}}], route: [{destination: {host: absent}}]}
  - {match: [{uri: {prefix: /2}}], route: [{destination: {host: reviews, subset: v9}}]}
  - {match: [{uri: {prefix: /3}}], route: [{destination: {host: reviews, port: {number: 1}}}]}
  - {match: [{uri: {prefix: /4}}], route: [{destination: {host: plain.other.svc.cluster.local}}]}
  - {match: [{uri: {prefix: /5}}], delegate: {name: gone}}
---
kind: VirtualService
metadata: {name: b}
spec: {hosts: [ghost], http: [{route: [{destination: {host: ratings}}]}]}";
    assert_findings(
        yaml,
        &[
            "[IST0101] Referenced gateway not found: \"default/nowhere\"",
            "[IST0101] Referenced host not found: \"absent.default.svc.cluster.local\"",
            "[IST0101] Referenced host+subset in destinationrule not found: \"reviews.default.svc.cluster.local+v9\"",
            "[IST0101] Referenced host:port not found: \"reviews.default.svc.cluster.local:1\"",
            "[IST0112] Destination \"plain.other.svc.cluster.local\" has multiple ports (8000, 9000, 3306)",
            "[IST0101] Referenced VirtualService not found: \"default/gone\"",
            "VirtualService default/b: [IST0101] Referenced host not found: \"ghost.default.svc.cluster.local\"",
        ],
    );
}

#[test]
fn reports_selectors_and_hosts_that_match_nothing() {
    let yaml = "
kind: DestinationRule
metadata: {name: a}
spec: {host: absent, subsets: []}
---
kind: DestinationRule
metadata: {name: b}
spec: {host: reviews, subsets: [{name: v9, labels: {version: v9}}], trafficPolicy: {tls: {mode: ISTIO_MUTUAL}}}
---
kind: Gateway
metadata: {name: g}
spec: {selector: {app: absent}, servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: [a.example.com]}]}
---
kind: VirtualService
metadata: {name: v}
spec: {hosts: [b.example.com], gateways: [g], http: [{route: [{destination: {host: reviews}}]}]}
---
kind: Sidecar
metadata: {name: s}
spec: {workloadSelector: {labels: {app: absent}}, egress: [{hosts: [other/missing.example.com]}]}";
    assert_findings(
        yaml,
        &[
            "[IST0174] Host absent.default.svc.cluster.local does not match any service in the mesh",
            "[IST0173] Subset v9 selects no pods",
            "Traffic to reviews.default.svc.cluster.local is plaintext because TLS mode ISTIO_MUTUAL",
            "Gateway default/g: [IST0127] No pod has the labels app=absent",
            "[IST0132] Gateway default/g does not declare the hosts b.example.com",
            "Sidecar default/s: [IST0127] No pod has the labels app=absent",
            "[IST0101] Referenced host in Sidecar not found: \"other/missing.example.com\"",
        ],
    );
}

#[test]
fn reports_conflicts_and_unreachable_routes() {
    let yaml = "
kind: VirtualService
metadata: {name: a}
spec:
  hosts: [reviews]
  http:
  - {match: [{uri: {prefix: /a}}], route: [{destination: {host: reviews}}]}
  - {match: [{uri: {prefix: /a}}], route: [{destination: {host: ratings}}]}
  - {route: [{destination: {host: reviews}}]}
  - {name: late, match: [{uri: {prefix: /b}}], route: [{destination: {host: ratings}}]}
---
kind: VirtualService
metadata: {name: b}
spec: {hosts: [reviews], http: [{route: [{destination: {host: ratings}}]}]}
---
kind: DestinationRule
metadata: {name: a}
spec: {host: reviews, trafficPolicy: {loadBalancer: {simple: RANDOM}}, subsets: [{name: v1, labels: {version: v1}}]}
---
kind: DestinationRule
metadata: {name: b}
spec: {host: reviews, trafficPolicy: {loadBalancer: {simple: RANDOM}}, subsets: [{name: v1, labels: {version: v2}}]}
---
kind: Sidecar
metadata: {name: a}
spec: {egress: [{hosts: ['*/*']}]}
---
kind: Sidecar
metadata: {name: b}
spec: {egress: [{hosts: ['*/*']}]}";
    assert_findings(
        yaml,
        &[
            "VirtualService default/a: [IST0109] VirtualServices default/a, default/b define the same host",
            "VirtualService default/b: [IST0109] VirtualServices default/a, default/b define the same host",
            "VirtualService default/b: Host reviews.default.svc.cluster.local is routed by the older VirtualService default/a",
            "[IST0131] Match #0 of route #1 is never used: route #0 has an identical match",
            "[IST0130] Route #3 (late) is unreachable: the earlier route #2 matches all requests",
            "DestinationRule default/b: Subset v1 of host reviews.default.svc.cluster.local is already defined by \
             the older DestinationRule default/a",
            "DestinationRule default/b: Host reviews.default.svc.cluster.local uses the traffic policy of the \
             older DestinationRule default/a",
            "Sidecar default/a: [IST0111]",
            "Sidecar default/b: [IST0111]",
        ],
    );
}

#[test]
fn gateways_on_one_port_conflict_by_protocol_and_host() {
    let yaml = "
kind: Pods
metadata: {name: gate, namespace: istio-system}
labels: {istio: ingressgateway}
addresses: [10.42.8.1]
---
kind: Gateway
metadata: {name: a}
spec: {selector: {istio: ingressgateway}, servers: [{port: {number: 443, name: https, protocol: HTTPS}, hosts: [a.example.com], tls: {mode: SIMPLE, credentialName: lost}}]}
---
kind: Gateway
metadata: {name: b}
spec: {selector: {istio: ingressgateway}, servers: [{port: {number: 443, name: https, protocol: HTTPS}, hosts: [a.example.com], tls: {mode: PASSTHROUGH}}, {port: {number: 443, name: http, protocol: HTTP}, hosts: ['*']}]}";
    assert_findings(
        yaml,
        &[
            "Gateway default/b: [IST0145] Hosts a.example.com on port 443 are already claimed by the older Gateway \
             default/a",
            "Gateway default/b: [IST0145] Port 443 is already used for HTTPS by the older Gateway default/a",
            "Gateway default/a: [IST0101] Referenced credentialName not found: \"istio-system/lost\"",
        ],
    );
}

#[test]
fn condition_is_written_once_and_cleared_when_fixed() {
    let now: Timestamp = "2026-02-01T00:00:00Z".parse().expect("valid timestamp");
    let later: Timestamp = "2026-02-02T00:00:00Z".parse().expect("valid timestamp");
    let mut mesh = mesh(BASE);
    let mut object = documents("kind: VirtualService\nmetadata: {name: a, uid: u1, resourceVersion: '7'}\nspec: {hosts: [reviews], http: [{route: [{destination: {host: ghost}}]}]}").remove(0);
    apply(&mut mesh, &object);
    let first = pending_updates(&mesh, now);
    assert_eq!(first.len(), 1);
    assert_eq!(
        (
            first[0].kind.kind(),
            first[0].key.name.as_str(),
            first[0].uid.as_str()
        ),
        ("VirtualService", "a", "u1")
    );
    assert_eq!(first[0].resource_version, "7");
    assert_eq!(first[0].warnings.len(), 1);
    let condition = &first[0].status["conditions"][0];
    assert_eq!(condition["type"], "ResolvedRefs");
    assert_eq!(condition["status"], "False");
    assert_eq!(condition["reason"], "ReferencedResourceNotFound");
    assert_eq!(condition["lastTransitionTime"], "2026-02-01T00:00:00Z");
    assert_eq!(
        first[0].status["validationMessages"][0]["type"]["code"],
        "IST0101"
    );

    object["status"] = first[0].status.clone();
    let mut written = object.clone();
    written["apiVersion"] = json!("networking.istio.io/v1");
    let strict = trireme_model::schema::FieldValidation::Strict;
    assert_eq!(
        trireme_rules::schema::check(first[0].kind, &mut written, strict),
        Ok(Vec::new()),
        "the status should conform to the API schema"
    );
    assert!(
        apply(&mut mesh, &object).is_empty(),
        "a status update should not invalidate configuration"
    );
    assert_eq!(
        pending_updates(&mesh, later),
        [],
        "no further status update should be needed"
    );

    let ghost = documents("kind: Service\nmetadata: {name: ghost}\nspec: {clusterIP: 10.96.9.9, selector: {app: ghost}, ports: [{name: http, port: 9080}]}").remove(0);
    apply(&mut mesh, &ghost);
    let resolved = pending_updates(&mesh, later);
    assert_eq!(resolved.len(), 1);
    assert_eq!(resolved[0].warnings, []);
    assert_eq!(resolved[0].status["conditions"][0]["status"], "True");
    assert_eq!(
        resolved[0].status["conditions"][0]["lastTransitionTime"],
        "2026-02-02T00:00:00Z"
    );
    object["status"] = resolved[0].status.clone();
    apply(&mut mesh, &object);
    assert_eq!(pending_updates(&mesh, later), []);
    assert!(
        resolved[0]
            .status
            .get("validationMessages")
            .is_none_or(|it| *it == json!([]))
    );
}

#[test]
fn ingress_status_reports_gateway_addresses() {
    let now: Timestamp = "2026-02-01T00:00:00Z".parse().expect("valid timestamp");
    let mut mesh = mesh(BASE);
    let mut ingress = documents("kind: Ingress\nmetadata: {name: a, uid: u1, resourceVersion: '7'}\nspec: {defaultBackend: {service: {name: reviews, port: {number: 9080}}}}").remove(0);
    apply(&mut mesh, &ingress);
    assert!(
        plan(&mesh, now).is_empty(),
        "no update is expected before the gateway has an address"
    );

    let mut service = documents(BASE)
        .into_iter()
        .find(|it| it["metadata"]["name"] == "istio-ingressgateway")
        .expect("the ingress gateway Service should exist");
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "10.0.0.1", "ipMode": "VIP"}]}});
    assert!(apply(&mut mesh, &service).conditions);
    let mut intents = plan(&mesh, now).intents;
    let Some(Action::Patch { kind, patch, .. }) = intents.pop().map(|it| it.action) else {
        panic!("expected a patch");
    };
    let status = json!({"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}});
    let expected = json!({"metadata": {"uid": "u1", "resourceVersion": "7"}, "status": status});
    assert_eq!((kind.kind(), patch), ("Ingress", expected));
    assert_eq!(intents.len(), 0);

    ingress["status"] = status;
    assert!(apply(&mut mesh, &ingress).is_empty());
    assert!(plan(&mesh, now).is_empty());
    let other_class = documents(
        "kind: IngressClass\nmetadata: {name: theirs}\nspec: {controller: example.com/a}",
    )
    .remove(0);
    apply(&mut mesh, &other_class);
    ingress["spec"]["ingressClassName"] = "theirs".into();
    ingress["status"] = json!({});
    apply(&mut mesh, &ingress);
    assert!(
        plan(&mesh, now).is_empty(),
        "the status of another controller's Ingress should not be updated"
    );
}

#[test]
fn strict_policy_reports_missing_identities() {
    let strict = "
kind: PeerAuthentication
metadata: {name: strict}
spec: {selector: {matchLabels: {app: absent}}, mtls: {mode: STRICT}}";
    let found = trireme_mesh::conditions::findings(&mesh(strict));
    let reasons: Vec<&str> = found.iter().map(|it| it.reason).collect();
    assert_eq!(reasons, ["NoMatchingWorkloadsFound", "IdentitiesNotIssued"]);
}
