//! Scripted tests for two features: host ownership (which namespace may route a hostname), and the refusal to serve
//! certain Ingresses. In the scripts, the namespace `default` owns the hosts, and the namespace `away` tries to use
//! them.

use trireme_model::ingress::is_access_control;

use super::{file, scripts};

/// Abbreviations for the `.script` test files. Each `$NAME` is replaced with its YAML text before a case is
/// parsed.
const MACROS: [(&str, &str); 10] = [
    (
        "$ENFORCED",
        "$SETTINGS{mesh.trireme.io/host-ownership: Enforce}}",
    ),
    (
        "$SETTINGS",
        "kind: Namespace\nmetadata: {name: kube-system, annotations: ",
    ),
    ("$SHOP", "{service: {name: shop, port: {number: 80}}}"),
    ("$WEB", "{service: {name: web, port: {number: 80}}}"),
    ("$FAR", "{service: {name: far, port: {number: 80}}}"),
    (
        "$TO_SHOP",
        "route: [{destination: {host: shop.default.svc.cluster.local, port: {number: 80}}}]",
    ),
    (
        "$TO_FAR",
        "route: [{destination: {host: far.away.svc.cluster.local, port: {number: 80}}}]",
    ),
    ("$GATE", "selector: {istio: ingressgateway}"),
    ("$P80", "port: {number: 80, name: http, protocol: HTTP}"),
    (
        "$PASSTHROUGH",
        "port: {number: 443, name: tls, protocol: TLS}, tls: {mode: PASSTHROUGH}",
    ),
];

fn run_script(name: &str) {
    let mut text = file(name);
    for (name, value) in MACROS {
        text = text.replace(name, value);
    }
    let mut all_failures = Vec::new();
    for case in text.split("=== ").skip(1) {
        let (title, rest) = case.split_once('\n').unwrap();
        let failures = scripts::run_case(rest).into_iter();
        all_failures.extend(failures.map(|it| format!("=== {title}\n{it}")));
    }
    assert!(all_failures.is_empty(), "{}", all_failures.join("\n"));
}

#[test]
fn protected_and_orphaned_ingresses_are_not_served() {
    run_script("unserved-ingress.script");
}

#[test]
fn hosts_in_the_mesh_belong_to_their_namespace() {
    run_script("mesh-ownership.script");
}

#[test]
fn hosts_on_a_gateway_belong_to_the_first_claim() {
    run_script("gateway-ownership.script");
}

#[test]
fn access_control_annotations_are_recognised() {
    let is_restricting = |text: &str| {
        let (name, value) = text.split_once('=').unwrap_or((text, "x"));
        is_access_control(name, value)
    };
    for restricting in [
        "nginx.ingress.kubernetes.io/auth-url",
        "nginx.ingress.kubernetes.io/auth-tls-secret",
        "nginx.ingress.kubernetes.io/whitelist-source-range=10.0.0.0/8",
        "nginx.ingress.kubernetes.io/denylist-source-range=0.0.0.0/0",
        "nginx.ingress.kubernetes.io/configuration-snippet",
        "nginx.ingress.kubernetes.io/enable-modsecurity=true",
        "nginx.ingress.kubernetes.io/enable-owasp-core-rules=true",
        "nginx.ingress.kubernetes.io/ssl-passthrough=true",
        "ingress.kubernetes.io/auth-type",
        "nginx.org/basic-auth-secret",
        "nginx.org/server-snippets",
        "nginx.com/jwt-key",
        "appprotect.f5.com/app-protect-enable=True",
        "traefik.ingress.kubernetes.io/router.middlewares",
        "traefik.ingress.kubernetes.io/router.tls.options",
        "traefik.ingress.kubernetes.io/router.entrypoints=internal",
        "haproxy.org/allow-list",
        "haproxy.org/client-ca",
        "haproxy-ingress.github.io/oauth",
        "haproxy-ingress.github.io/config-backend",
        "haproxy.router.openshift.io/ip_whitelist",
        "konghq.com/plugins",
        "k8s.apisix.apache.org/blocklist-source-range",
        "alb.ingress.kubernetes.io/scheme=internal",
        "alb.ingress.kubernetes.io/inbound-cidrs=10.0.0.0/8",
        "alb.ingress.kubernetes.io/mutual-authentication",
        "appgw.ingress.kubernetes.io/waf-policy-for-path",
        "zalando.org/skipper-filter",
    ] {
        assert!(is_restricting(restricting), "{restricting}");
    }

    for harmless in [
        "kubernetes.io/ingress.class",
        "cert-manager.io/cluster-issuer",
        "helm.sh/resource-policy",
        "example.com/auth",
        "nginx.ingress.kubernetes.io/proxy-body-size",
        "nginx.ingress.kubernetes.io/cors-allow-origin",
        "nginx.ingress.kubernetes.io/limit-whitelist",
        "nginx.ingress.kubernetes.io/enable-global-auth=false",
        "nginx.ingress.kubernetes.io/whitelist-source-range=0.0.0.0/0,::/0",
        "traefik.ingress.kubernetes.io/router.entrypoints=web,websecure",
        "traefik.ingress.kubernetes.io/router.tls=true",
        "alb.ingress.kubernetes.io/scheme=internet-facing",
        "alb.ingress.kubernetes.io/ssl-policy",
    ] {
        assert!(!is_restricting(harmless), "{harmless}");
    }
}
