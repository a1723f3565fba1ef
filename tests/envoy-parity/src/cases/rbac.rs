//! RBAC filter: every kind of permission and principal, each with the ALLOW and DENY actions.

use serde_json::{Value, json};

use crate::case::Case;
use crate::client::Request;
use crate::config::{Resources, any_host, cluster, filter, http};
use crate::loopback::CaseScope;

const GROUP: &str = "access";
const NAME: &str = "envoy.filters.http.rbac";
const TYPE: &str = "envoy.extensions.filters.http.rbac.v3.RBAC";

fn configuration(rules: Value) -> impl Fn(&CaseScope) -> Resources + Send + Sync + 'static {
    move |scope| {
        let routes =
            json!([{ "match": { "prefix": "/" }, "route": { "cluster": scope.cluster("a") } }]);
        // Replace the placeholder `"PORT"` in the RBAC rules with the port of the listener under test.
        let port = scope.listener.port().to_string();
        let rules = rules.to_string().replace("\"PORT\"", &port);
        let rules: Value = serde_json::from_str(&rules).unwrap_or_default();
        Resources {
            listeners: vec![http(
                scope,
                any_host(routes),
                vec![filter(NAME, TYPE, rules)],
                json!({}),
            )],
            clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
            ..Resources::default()
        }
    }
}

fn requests() -> Vec<Request> {
    let get = Request::get;
    vec![
        get("/a?x=1"),
        get("/ab"),
        get("/A").method("POST").header("x-who", "jason"),
        get("/users/7/orders").header("x-who", "JASON"),
        get("/users/7/orders/8/9").header("x-forwarded-for", "10.1.2.3"),
        get("/a")
            .method("POST")
            .header("content-type", "application/grpc"),
    ]
}

fn header(name: &str, matcher: Value) -> Value {
    json!({ "header": { "name": name, "string_match": matcher } })
}

fn template(text: &str) -> Value {
    let kind =
        "type.googleapis.com/envoy.extensions.path.match.uri_template.v3.UriTemplateMatchConfig";
    json!({ "uri_template": { "name": "t", "typed_config": { "@type": kind, "path_template": text } } })
}

fn path(matcher: Value) -> Value {
    json!({ "url_path": { "path": matcher } })
}

pub fn cases() -> Vec<Case> {
    let range = |bits: u32| json!({ "address_prefix": "127.0.0.0", "prefix_len": bits });
    let permissions = [
        ("any", json!({ "any": true })),
        ("method", header(":method", json!({ "exact": "POST" }))),
        ("host", header(":authority", json!({ "suffix": "." }))),
        ("exact path", path(json!({ "exact": "/a" }))),
        (
            "case-insensitive path",
            path(json!({ "exact": "/a", "ignore_case": true })),
        ),
        ("path prefix", path(json!({ "prefix": "/a" }))),
        ("path suffix", path(json!({ "suffix": "orders" }))),
        (
            "path regex",
            path(json!({ "safe_regex": { "regex": "/a.?" } })),
        ),
        ("URI template", template("/users/*/orders")),
        (
            "URI template with a trailing wildcard",
            template("/users/*/orders/**"),
        ),
        ("matching port", json!({ "destination_port": "PORT" })),
        ("non-matching port", json!({ "destination_port": 9 })),
        (
            "ports",
            json!({ "destination_port_range": { "start": 1024, "end": 65536 } }),
        ),
        ("destination IP", json!({ "destination_ip": range(8) })),
        (
            "empty SNI",
            json!({ "requested_server_name": { "exact": "" } }),
        ),
        ("SNI", json!({ "requested_server_name": { "exact": "a" } })),
        (
            "negated path",
            json!({ "not_rule": path(json!({ "exact": "/a" })) }),
        ),
        (
            "and_rules",
            json!({ "and_rules": { "rules": [path(json!({ "prefix": "/users" })), header("x-who", json!({ "exact": "JASON" }))] } }),
        ),
        (
            "or_rules",
            json!({ "or_rules": { "rules": [path(json!({ "exact": "/ab" })), header(":method", json!({ "exact": "POST" }))] } }),
        ),
    ];

    let principals = [
        ("any", json!({ "any": true })),
        ("any authenticated client", json!({ "authenticated": {} })),
        (
            "principal name",
            json!({ "authenticated": { "principal_name": { "exact": "a" } } }),
        ),
        ("direct remote IP", json!({ "direct_remote_ip": range(8) })),
        (
            "negated direct remote IP",
            json!({ "not_id": { "direct_remote_ip": range(8) } }),
        ),
        (
            "remote IP",
            json!({ "remote_ip": { "address_prefix": "10.0.0.0", "prefix_len": 8 } }),
        ),
        ("header value", header("x-who", json!({ "exact": "jason" }))),
        (
            "header present",
            json!({ "header": { "name": "x-who", "present_match": true } }),
        ),
        (
            "header absent",
            json!({ "header": { "name": "x-who", "present_match": true, "invert_match": true } }),
        ),
        (
            "and_ids",
            json!({ "and_ids": { "ids": [{ "direct_remote_ip": range(8) }, header("x-who", json!({ "prefix": "j" }))] } }),
        ),
        (
            "or_ids",
            json!({ "or_ids": { "ids": [{ "authenticated": {} }, header("x-who", json!({ "contains": "AS" }))] } }),
        ),
    ];

    let any = json!([{ "any": true }]);
    let permission_cases =
        permissions.map(|(name, it)| (format!("permission: {name}"), json!([it]), any.clone()));
    let principal_cases =
        principals.map(|(name, it)| (format!("principal: {name}"), any.clone(), json!([it])));
    let mut cases = Vec::new();
    for (name, permissions, principals) in permission_cases.into_iter().chain(principal_cases) {
        for action in ["ALLOW", "DENY"] {
            let policy = json!({ "permissions": permissions, "principals": principals });
            let rules =
                json!({ "rules": { "action": action, "policies": { "a policy": policy } } });
            let name = format!("{name}, {action}");
            cases.push(Case::exchanges(
                GROUP,
                name,
                1,
                configuration(rules),
                requests(),
            ));
        }
    }

    for (name, rules) in [
        (
            "ALLOW without policies",
            json!({ "rules": { "action": "ALLOW" } }),
        ),
        (
            "DENY without policies",
            json!({ "rules": { "action": "DENY" } }),
        ),
        ("no rules", json!({})),
        (
            "LOG action",
            json!({ "rules": { "action": "LOG", "policies": { "a": { "permissions": any, "principals": any } } } }),
        ),
        (
            "shadow rules",
            json!({ "shadow_rules": { "action": "DENY", "policies": { "a": { "permissions": any, "principals": any } } } }),
        ),
        (
            "two matching policies",
            json!({ "rules": { "action": "DENY", "policies": {
                "b": { "permissions": any, "principals": any }, "a": { "permissions": any, "principals": any } } } }),
        ),
    ] {
        cases.push(Case::exchanges(
            GROUP,
            name,
            1,
            configuration(rules),
            requests(),
        ));
    }
    cases
}
