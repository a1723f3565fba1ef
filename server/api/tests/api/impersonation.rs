//! Tests for constrained impersonation (KEP-5284).

use serde_json::{Value, json};
use trireme_api::Identity;
use trireme_proto::v1;
use trireme_proto::v1::resources_client::ResourcesClient;

use crate::audit::enable_audit;
use crate::authentication::{grant, whoami};
use crate::cluster::{CONFIG_MAPS, Cluster, PODS, admin};
use crate::transport::{resource, serve_cluster};

const AS_EVE: (&str, &str) = ("impersonate-user", "eve");

fn boss() -> Option<Identity> {
    Some(Identity::new("boss", [""; 0]))
}

/// Returns the rule for impersonating identities in a mode. No `names` means all names.
fn identity_rule(mode: &str, resource: &str, names: &[&str]) -> Value {
    json!({
        "apiGroups": ["authentication.k8s.io"], "resources": [resource], "resourceNames": names,
        "verbs": [format!("impersonate:{mode}")],
    })
}

fn action_rule(mode: &str, verb: &str, resource: &str) -> Value {
    json!({"apiGroups": ["*"], "resources": [resource], "verbs": [format!("impersonate-on:{mode}:{verb}")]})
}

/// Starts a cluster in which eve may do everything, and boss may list pods as eve or as joe.
async fn start() -> Cluster {
    let cluster = Cluster::start().await;
    let everything = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]);
    grant(&cluster, "eve", everything).await;
    let rules = json!([
        identity_rule("user-info", "users", &["eve", "joe"]),
        action_rule("user-info", "list", "pods"),
    ]);
    grant(&cluster, "boss", rules).await;
    cluster
}

#[tokio::test]
async fn caller_needs_permission_for_the_identity_and_for_the_action() {
    let cluster = start().await;
    cluster.send(boss(), "GET", PODS, &[AS_EVE], "").await.ok();
    for (user, method, path, message) in [
        (
            "eve",
            "GET",
            CONFIG_MAPS,
            "cannot impersonate-on:user-info:list resource \"configmaps\"",
        ),
        (
            "eve",
            "DELETE",
            PODS,
            "cannot impersonate-on:user-info:deletecollection",
        ),
        (
            "eve",
            "GET",
            "/api/v1/pods?watch=1",
            "cannot impersonate-on:user-info:watch",
        ),
        (
            "eve",
            "GET",
            "/metrics",
            "cannot impersonate-on:user-info:get path",
        ),
        (
            "ann",
            "GET",
            PODS,
            "cannot impersonate:user-info resource \"users\"",
        ),
        ("joe", "GET", PODS, "User \"joe\" cannot list"),
        (
            "system:node:n1",
            "GET",
            PODS,
            "cannot impersonate-on:arbitrary-node:list",
        ),
    ] {
        let headers = [("impersonate-user", user)];
        let response = cluster.send(boss(), method, path, &headers, "").await;
        response.assert_error(403, "Forbidden", message);
    }
}

#[tokio::test]
async fn constrained_permissions_do_not_apply_to_grpc() {
    let server = serve_cluster(start().await).await;
    for (group, is_allowed) in [("red", false), ("system:masters", true)] {
        let certificate = server.ca.issue("boss", group);
        let mut client = ResourcesClient::new(server.channel(Some(&certificate)).await);
        let mut request = tonic::Request::new(v1::ListRequest {
            resource: resource("configmaps"),
            ..Default::default()
        });
        request
            .metadata_mut()
            .insert(AS_EVE.0, AS_EVE.1.parse().unwrap());
        assert_eq!(client.list(request).await.is_ok(), is_allowed);
    }
}

#[tokio::test]
async fn user_info_mode_rejects_privileged_and_malformed_values() {
    let cluster = Cluster::start().await;
    let rules = json!([
        identity_rule("user-info", "*", &[]),
        action_rule("user-info", "create", "selfsubjectreviews"),
    ]);
    grant(&cluster, "boss", rules).await;
    let valid = [
        AS_EVE,
        ("impersonate-group", "a"),
        ("impersonate-extra-a.io%2fb", "c"),
    ];
    let review = whoami(&cluster, &valid, boss()).await.ok();
    assert_eq!(
        review["status"]["userInfo"]["extra"],
        json!({"a.io/b": ["c"]})
    );
    for (header, message) in [
        (
            ("impersonate-group", "system:masters"),
            "the system:masters group is not allowed",
        ),
        (
            ("impersonate-group", ""),
            "the empty string group is not allowed",
        ),
        (
            ("impersonate-extra-team", "red"),
            "an invalid key in extra is not allowed",
        ),
        (
            ("impersonate-extra-a.io%2fb", ""),
            "the empty string value in extra",
        ),
    ] {
        let response = whoami(&cluster, &[AS_EVE, header], boss()).await;
        response.assert_error(403, "Forbidden", message);
    }
}

#[tokio::test]
async fn service_account_mode_allows_only_the_user_name() {
    let cluster = Cluster::start().await;
    let rules = json!([
        identity_rule("serviceaccount", "serviceaccounts", &["robot"]),
        action_rule("serviceaccount", "create", "selfsubjectreviews"),
    ]);
    grant(&cluster, "boss", rules).await;
    let robot = ("impersonate-user", "system:serviceaccount:a:robot");
    let review = whoami(&cluster, &[robot], boss()).await.ok();
    assert_eq!(
        review["status"]["userInfo"]["groups"][1],
        "system:serviceaccounts:a"
    );
    let with_group = whoami(&cluster, &[robot, ("impersonate-group", "b")], boss()).await;
    with_group.assert_error(
        403,
        "Forbidden",
        "cannot impersonate resource \"serviceaccounts\"",
    );
}

#[tokio::test]
async fn associated_node_mode_allows_only_the_node_of_the_token() {
    let cluster = Cluster::start().await;
    let mut agent = Identity::of_service_account("a", "agent", "1");
    let key = "authentication.kubernetes.io/node-name".to_owned();
    agent.extra.insert(key, vec!["n1".to_owned()]);
    let rules = json!([
        identity_rule("associated-node", "nodes", &[]),
        action_rule("associated-node", "create", "selfsubjectreviews"),
    ]);
    grant(&cluster, &agent.user, rules).await;
    let own = [("impersonate-user", "system:node:n1")];
    let review = whoami(&cluster, &own, Some(agent.clone())).await.ok();
    let groups = json!(["system:nodes", "system:authenticated"]);
    assert_eq!(review["status"]["userInfo"]["groups"], groups);
    let other = [("impersonate-user", "system:node:n2")];
    let response = whoami(&cluster, &other, Some(agent)).await;
    response.assert_error(
        403,
        "Forbidden",
        "cannot impersonate-on:arbitrary-node:create",
    );
}

#[tokio::test]
async fn audit_event_names_the_constraint() {
    let cluster = start().await;
    let (lines, _) = enable_audit(&cluster, "- level: Metadata");
    cluster.send(boss(), "GET", PODS, &[AS_EVE], "").await.ok();
    let event = lines.take().pop().unwrap();
    assert_eq!(event["impersonatedUser"]["username"], "eve");
    let expected = json!({"impersonationConstraint": "impersonate:user-info"});
    assert_eq!(event["authenticationMetadata"], expected);

    // Only the legacy mode allows this group.
    let headers = [AS_EVE, ("impersonate-group", "system:masters")];
    cluster
        .send(Some(admin()), "GET", PODS, &headers, "")
        .await
        .ok();
    assert!(lines.take().pop().unwrap()["authenticationMetadata"].is_null());
}

#[tokio::test]
async fn permission_to_watch_does_not_open_streams() {
    let cluster = start().await;
    let rules = json!([
        identity_rule("user-info", "users", &["eve"]),
        action_rule("user-info", "watch", "*"),
    ]);
    grant(&cluster, "watcher", rules).await;
    for path in [
        "/api/v1/namespaces/default/pods/a/exec?watch=1",
        "/api/v1/watch/namespaces/default/pods/a/log",
    ] {
        let watcher = Some(Identity::new("watcher", [""; 0]));
        let response = cluster.send(watcher, "GET", path, &[AS_EVE], "").await;
        response.assert_error(403, "Forbidden", "cannot impersonate-on:user-info:get");
    }
}
