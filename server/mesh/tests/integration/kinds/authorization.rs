//! Tests for AuthorizationPolicy, evaluated with the proxy's RBAC engine.

use std::net::{IpAddr, SocketAddr};

use crate::support::{mesh, workload};
use trireme_mesh::{Kind, Subscription};
use trireme_proxy_core::config::{Filter, FilterChain, HttpFilter, NetworkAuthzFilter};
use trireme_proxy_core::exchange::PeerCertificate;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::rbac::{RbacContext, denial_details};
use trireme_proxy_xds::parse::{self, Parsed};

const BASE: &str = include_str!("../../golden/base.yaml");

/// Applies the YAML `policies` to the base test cluster, and returns the inbound filter chains of a sidecar with the
/// label `app=reviews` in namespace `default`.
fn chains(policies: &str) -> Vec<FilterChain> {
    let mesh = mesh(&format!("{BASE}\n---\n{policies}"));
    let server = workload("sidecar default app=reviews");
    let all = mesh.generate(&server, Kind::Listener, &Subscription::All);
    let inbound = all.iter().find(|it| it.name == "virtualInbound");
    match parse::resource(&inbound.expect("virtualInbound should exist").body)
        .expect("the proxy should accept the listener")
    {
        Parsed::Listener(listener) => {
            let rest = listener.default_filter_chain.clone();
            listener.filter_chains.iter().cloned().chain(rest).collect()
        }
        other => panic!("{other:?}"),
    }
}

struct Client {
    identity: &'static str,
    address: &'static str,
}

const WEB: Client = Client {
    identity: "spiffe://cluster.local/ns/default/sa/web",
    address: "10.1.0.1",
};
const OTHER: Client = Client {
    identity: "spiffe://cluster.local/ns/shop/sa/web",
    address: "10.2.0.1",
};

/// Returns true if the RBAC filters in `chains` allow a request from `client`. `request` is `METHOD PATH` for an HTTP
/// request, or empty for a TCP connection.
fn is_allowed(chains: &[FilterChain], client: &Client, request: &str) -> bool {
    let certificate = PeerCertificate::with_identity(client.identity);
    let head = request.split_once(' ').map(|(method, path)| {
        let mut head = RequestHead::get("reviews", path).expect("valid request");
        head.method = method.parse().expect("valid method");
        head
    });
    let address: IpAddr = client.address.parse().unwrap();
    let rbac_request = RbacContext {
        head: head.as_ref(),
        peer: address,
        client: address,
        destination: SocketAddr::from(([10, 0, 0, 9], 9080)),
        server_name: None,
        tls: true,
        certificate: Some(&certificate),
        metadata: &Default::default(),
    };

    let verdicts: Vec<bool> = chains
        .iter()
        .filter_map(|chain| match (&chain.filter, &rbac_request.head) {
            (Filter::Http(manager), Some(_)) => {
                let mut rules = manager.filters.iter().filter_map(|filter| match filter {
                    HttpFilter::Rbac { rules, .. } => Some(rules),
                    _ => None,
                });
                Some(rules.all(|rules| denial_details(rules, &rbac_request).is_none()))
            }
            (Filter::Tcp(proxy), None) if &*proxy.cluster != "BlackHoleCluster" => {
                let mut rules = chain.access.iter().filter_map(|guard| match guard {
                    NetworkAuthzFilter::Rules(rules) => Some(rules),
                    _ => None,
                });
                Some(rules.all(|rules| denial_details(rules, &rbac_request).is_none()))
            }
            _ => None,
        })
        .collect();
    assert!(!verdicts.is_empty(), "{request}");

    // Every filter chain that the client could use must give the same verdict.
    assert!(
        verdicts.iter().all(|it| *it == verdicts[0]),
        "{request}: {verdicts:?}"
    );
    verdicts[0]
}

fn check(policies: &str, expected: &[(&Client, &str, bool)]) {
    let chains = chains(policies);
    for (client, request, expected) in expected {
        let identity = client.identity;
        assert_eq!(
            is_allowed(&chains, client, request),
            *expected,
            "{identity} {request:?}{policies}"
        );
    }
}

#[test]
fn allows_all_without_a_policy() {
    check(
        "kind: Namespace\nmetadata: {name: any}",
        &[(&WEB, "GET /", true), (&OTHER, "", true)],
    );
}

#[test]
fn allow_policy_denies_other_requests() {
    let policy = "
kind: AuthorizationPolicy
metadata: {name: readers}
spec:
  selector: {matchLabels: {app: reviews}}
  rules:
  - from: [{source: {principals: [cluster.local/ns/default/sa/web]}}]
    to: [{operation: {methods: [GET], paths: [/reviews*]}}]";
    check(
        policy,
        &[
            (&WEB, "GET /reviews/7?full=1", true),
            (&WEB, "POST /reviews/7", false),
            (&WEB, "GET /admin", false),
            (&OTHER, "GET /reviews/7", false),
            // An empty request stands for a TCP connection. It has no method or path, so the `ALLOW` rule cannot match
            // and the connection is denied.
            (&WEB, "", false),
        ],
    );
}

#[test]
fn allow_policy_without_rules_denies_all() {
    let policy = "
kind: AuthorizationPolicy
metadata: {name: nobody, namespace: istio-system}
spec: {}";
    check(policy, &[(&WEB, "GET /", false), (&WEB, "", false)]);
}

#[test]
fn deny_takes_precedence_over_allow() {
    let policies = "
kind: AuthorizationPolicy
metadata: {name: everybody}
spec: {rules: [{}]}
---
kind: AuthorizationPolicy
metadata: {name: not-shop}
spec: {action: DENY, rules: [{from: [{source: {namespaces: [shop]}}]}]}
---
kind: AuthorizationPolicy
metadata: {name: not-delete}
spec: {action: DENY, rules: [{to: [{operation: {methods: [DELETE]}}], when: [{key: source.ip, values: [10.1.0.0/16]}]}]}";
    check(
        policies,
        &[
            (&WEB, "GET /", true),
            (&OTHER, "GET /", false),
            (&OTHER, "", false),
            (&WEB, "DELETE /", false),
            // An empty request stands for a TCP connection. For TCP, a `DENY` rule ignores its HTTP-only fields and
            // matches on its other fields, so the connection is denied.
            (&WEB, "", false),
        ],
    );
}

#[test]
fn conditions_templates_and_exceptions() {
    let policy = "
kind: AuthorizationPolicy
metadata: {name: some}
spec:
  rules:
  - from: [{source: {serviceAccounts: [web, shop/web], notIpBlocks: [10.2.0.1]}}]
    to: [{operation: {paths: ['/users/{*}/orders/{**}'], notMethods: [DELETE], ports: ['9080']}}]
  - when: [{key: 'request.headers[x-key]', values: ['*']}]";
    check(
        policy,
        &[
            (&WEB, "GET /users/7/orders/1/2", true),
            (&WEB, "GET /users/7/8/orders/1", false),
            (&WEB, "DELETE /users/7/orders/1", false),
            (&OTHER, "GET /users/7/orders/1", false),
        ],
    );
}

#[test]
fn unrelated_dry_run_and_audit_policies_deny_nothing() {
    let policies = "
kind: AuthorizationPolicy
metadata: {name: elsewhere, namespace: shop}
spec: {}
---
kind: AuthorizationPolicy
metadata: {name: others}
spec: {selector: {matchLabels: {app: ratings}}}
---
kind: AuthorizationPolicy
metadata: {name: tried, annotations: {istio.io/dry-run: 'true'}}
spec: {}
---
kind: AuthorizationPolicy
metadata: {name: noted}
spec: {action: AUDIT, rules: [{}]}";
    check(policies, &[(&WEB, "GET /", true), (&WEB, "", true)]);
}
