//! Tests that every kind of authorization check consults a configured webhook.

use serde_json::{Value, json};
use trireme_api::{Identity, Permission};
use trireme_model::kinds::POD;
use trireme_proto::v1;
use trireme_proto::v1::resources_client::ResourcesClient;

use crate::audit::enable_audit;
use crate::authentication::{grant, request as certificate_request};
use crate::authorization_webhook_server::{MockWebhook, Reply, builtin, config};
use crate::cluster::{CONFIG_MAPS, Cluster, PODS, TEST_TIMEOUT, config_map};
use crate::transport::{resource, serve_cluster};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";

fn eve() -> Identity {
    Identity::new("eve", ["red"])
}

/// Starts a cluster in which a webhook without an opinion precedes RBAC, and RBAC gives eve `verbs` on everything.
async fn start(verbs: &[&str]) -> (Cluster, MockWebhook) {
    let cluster = Cluster::start().await;
    let rules = json!([
        {"apiGroups": ["*"], "resources": ["*"], "verbs": verbs},
        {"nonResourceURLs": ["*"], "verbs": verbs},
    ]);
    grant(&cluster, "eve", rules).await;
    let webhook = MockWebhook::start(|_| Reply::NoOpinion).await;
    let file = config(&[
        builtin("Node"),
        webhook.authorizer(json!({})),
        builtin("RBAC"),
    ]);
    cluster.api.set_authorization_config(&file).unwrap();
    (cluster, webhook)
}

/// Makes the webhook send `reply` for one verb, and have no opinion on the others.
fn reply_to_verb(webhook: &MockWebhook, verb: &'static str, reply: fn() -> Reply) {
    webhook.respond_with(
        move |spec| match spec["resourceAttributes"]["verb"] == verb {
            true => reply(),
            false => Reply::NoOpinion,
        },
    );
}

#[tokio::test]
async fn denial_overrides_rbac_on_rest_paths() {
    let (cluster, webhook) = start(&["*"]).await;
    cluster.as_user(&eve(), "GET", PODS, Value::Null).await.ok();
    webhook.respond_with(|_| Reply::Deny);
    for (method, suffix) in [
        ("GET", ""),
        ("GET", "?watch=1"),
        ("POST", ""),
        ("DELETE", ""),
        ("GET", "/a"),
        ("PUT", "/a"),
        ("PATCH", "/a"),
        ("DELETE", "/a"),
        ("GET", "/a/log"),
        ("POST", "/a/exec"),
        ("GET", "/a/proxy/"),
        ("POST", "/a/eviction"),
    ] {
        let path = format!("{PODS}{suffix}");
        let response = cluster.as_user(&eve(), method, &path, Value::Null).await;
        response.assert_error(403, "Forbidden", ": not today");
    }
    let metrics = cluster
        .as_user(&eve(), "GET", "/metrics", Value::Null)
        .await;
    metrics.assert_error(403, "Forbidden", ": not today");
}

#[tokio::test]
async fn denial_applies_to_grpc() {
    let (cluster, webhook) = start(&["*"]).await;
    let server = serve_cluster(cluster).await;
    let certificate = server.ca.issue("eve", "red");
    let mut client = ResourcesClient::new(server.channel(Some(&certificate)).await);
    let request = v1::ListRequest {
        resource: resource("pods"),
        ..Default::default()
    };
    client.list(request.clone()).await.unwrap();
    webhook.respond_with(|_| Reply::Deny);
    let error = client.list(request).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
}

#[tokio::test]
async fn denial_applies_to_the_dashboard_and_to_administration() {
    let (cluster, webhook) = start(&["*"]).await;
    let api = &cluster.api;
    let user = eve();
    for is_allowed in [true, false] {
        let results = [
            api.permits(&user, "list", POD, "", "default").await,
            api.permits_path(&user, "/metrics").await,
            Permission::Backup.check(api, &user).await,
        ];
        assert_eq!(results.map(|result| result.is_ok()), [is_allowed; 3]);
        webhook.respond_with(|_| Reply::Deny);
    }
}

#[tokio::test]
async fn stream_gets_a_secret_only_after_the_webhook_has_responded() {
    let (cluster, webhook) = start(&["*"]).await;
    let mut changes = cluster.api.subscribe_authorization();
    let access = cluster.api.secret_access(eve());
    assert!(!access.may_get("default", "tls"));
    for expected in [true, false] {
        // The responses for `get` and for `list` are announced separately.
        loop {
            let changed = tokio::time::timeout(TEST_TIMEOUT, changes.changed()).await;
            changed.unwrap().unwrap();
            if access.may_get("default", "tls") == expected {
                break;
            }
        }
        webhook.respond_with(|_| Reply::Deny);
    }
}

#[tokio::test]
async fn access_reviews_report_the_webhook() {
    let (cluster, webhook) = start(&["*"]).await;
    reply_to_verb(&webhook, "list", || Reply::Deny);
    let review = json!({"spec": {
        "user": "eve", "uid": "7", "extra": {"a": ["b"]},
        "resourceAttributes": {"verb": "list", "resource": "pods", "labelSelector": {"rawSelector": "app"}},
    }});
    let path = format!("{REVIEWS}/subjectaccessreviews");
    let status = &cluster.call("POST", &path, review).await.ok()["status"];
    assert_eq!(
        *status,
        json!({"allowed": false, "denied": true, "reason": "not today"})
    );
    let expected = json!({
        "user": "eve", "uid": "7", "extra": {"a": ["b"]},
        "resourceAttributes": {
            "verb": "list", "version": "*", "resource": "pods",
            "labelSelector": {"requirements": [{"key": "app", "operator": "Exists"}]},
        },
    });
    assert_eq!(webhook.take()[0].review["spec"], expected);

    let path = format!("{REVIEWS}/selfsubjectrulesreviews");
    let review = json!({"spec": {"namespace": "default"}});
    let status = &cluster.as_user(&eve(), "POST", &path, review).await.ok()["status"];
    assert_eq!(status["incomplete"], true);
    assert_ne!(status["resourceRules"], json!([]));
}

#[tokio::test]
async fn escalate_and_bind_are_decided_by_the_webhook() {
    let role = json!({"metadata": {"name": "reader"}, "rules": [
        {"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]},
    ]});
    let binding = json!({"metadata": {"name": "reader"}, "roleRef": {
        "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin",
    }});
    let (cluster, webhook) = start(&["create", "escalate", "bind"]).await;
    for (verb, plural, object) in [
        ("escalate", "clusterroles", role),
        ("bind", "clusterrolebindings", binding),
    ] {
        let path = format!("{RBAC}/{plural}");
        reply_to_verb(&webhook, verb, || Reply::Deny);
        let denied = cluster.as_user(&eve(), "POST", &path, object.clone()).await;
        denied.assert_error(403, "Forbidden", "not currently held");
        assert_eq!(webhook.take().len(), 2);

        reply_to_verb(&webhook, verb, || Reply::NoOpinion);
        cluster.as_user(&eve(), "POST", &path, object).await.ok();
        assert_eq!(webhook.take().len(), 2);
    }
}

#[tokio::test]
async fn certificate_approval_is_decided_by_the_webhook() {
    let (cluster, webhook) = start(&["update"]).await;
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let request = certificate_request("joe", "red");
    let mut request = cluster.call("POST", requests, request).await.ok();
    request["status"] = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    let path = format!("{requests}/joe/approval");
    let denied = cluster.as_user(&eve(), "PUT", &path, request.clone()).await;
    denied.assert_error(403, "Forbidden", "not permitted to approve");

    webhook.respond_with(|spec| match spec["resourceAttributes"]["name"].as_str() {
        Some("kubernetes.io/*") => Reply::Allow,
        _ => Reply::NoOpinion,
    });
    cluster.as_user(&eve(), "PUT", &path, request).await.ok();
}

#[tokio::test]
async fn cel_authorizer_consults_the_webhook() {
    let (cluster, webhook) = start(&["*"]).await;
    reply_to_verb(&webhook, "second", || Reply::Deny);
    let check = |verb| format!("authorizer.group('').resource('pods').check('{verb}').allowed()");
    let policy = json!({"metadata": {"name": "p"}, "spec": {
        "matchConstraints": {"resourceRules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]},
        ]},
        "validations": [{"expression": format!("{} && {}", check("first"), check("second"))}],
    }});
    let policies = format!("{ADMISSION}/validatingadmissionpolicies");
    cluster.call("POST", &policies, policy).await.ok();
    let binding = json!({"metadata": {"name": "p"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
    let bindings = format!("{ADMISSION}/validatingadmissionpolicybindings");
    cluster.call("POST", &bindings, binding).await.ok();

    let path = format!("{CONFIG_MAPS}?dryRun=All");
    let user = eve();
    let create = || cluster.as_user(&user, "POST", &path, config_map("a", "1"));
    let rejected = async { while create().await.code != 422 {} };
    tokio::time::timeout(TEST_TIMEOUT, rejected).await.unwrap();
    webhook.respond_with(|_| Reply::NoOpinion);
    webhook.take();
    create().await.ok();
    let received = webhook.take();
    let verbs = received
        .iter()
        .map(|call| &call.review["spec"]["resourceAttributes"]["verb"]);
    assert!(verbs.eq(&["create", "first", "second"]));
}

#[tokio::test]
async fn impersonation_is_decided_by_the_webhook() {
    let (cluster, webhook) = start(&["impersonate"]).await;
    let headers = [
        ("impersonate-user", "joe"),
        ("impersonate-group", "system:masters"),
    ];
    cluster
        .send(Some(eve()), "GET", PODS, &headers, "")
        .await
        .ok();
    reply_to_verb(&webhook, "impersonate", || Reply::Deny);
    let denied = cluster.send(Some(eve()), "GET", PODS, &headers, "").await;
    denied.assert_error(403, "Forbidden", "at the cluster scope: not today");
}

#[tokio::test]
async fn audit_event_has_the_decision_of_the_webhook() {
    let (cluster, webhook) = start(&["*"]).await;
    let (lines, _) = enable_audit(&cluster, "- level: Metadata");
    let replies: [(fn(&Value) -> Reply, Value, &str); 3] = [
        (|_| Reply::Allow, json!("allow"), "on the list"),
        (|_| Reply::Deny, json!("forbid"), "not today"),
        (|_| Reply::Raw(503, ""), Value::Null, "internal error"),
    ];
    for (respond, decision, reason) in replies {
        webhook.respond_with(respond);
        cluster.as_user(&eve(), "GET", PODS, Value::Null).await;
        let annotations = &lines.take().pop().unwrap()["annotations"];
        assert_eq!(annotations["authorization.k8s.io/decision"], decision);
        assert_eq!(annotations["authorization.k8s.io/reason"], reason);
        assert_eq!(webhook.take().len(), 1);
    }
}
