//! Tests for the AuthorizationConfiguration: validation, reloading, and the behaviour of the webhook client.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use trireme_api::{Identity, NODES};

use crate::authorization_webhook_server::{MockWebhook, Reply, builtin, config, new_ca};
use crate::cluster::{CONFIG_MAPS, Cluster, PODS, TestResponse, config_map};

fn eve() -> Identity {
    Identity::new("eve", ["red"])
}

async fn list_pods(cluster: &Cluster) -> TestResponse {
    cluster.as_user(&eve(), "GET", PODS, Value::Null).await
}

async fn cluster_with(authorizers: &[Value]) -> Cluster {
    let cluster = Cluster::start().await;
    configure(&cluster, authorizers);
    cluster
}

fn configure(cluster: &Cluster, authorizers: &[Value]) {
    let file = config(authorizers);
    cluster.api.set_authorization_config(&file).unwrap();
}

async fn assert_metric(cluster: &Cluster, sample: &str) {
    let metrics = cluster.get("/metrics").await.ok();
    let lines = metrics.as_str().unwrap().lines();
    let lines: Vec<_> = lines
        .filter_map(|line| line.strip_prefix("apiserver_authorization_"))
        .collect();
    assert!(lines.contains(&sample), "no {sample} in {lines:#?}");
}

#[tokio::test]
async fn invalid_configurations_name_the_field() {
    let cluster = Cluster::start().await;
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    let with = |overrides| vec![webhook.authorizer(overrides)];
    let condition = |text: &str| with(json!({"matchConditions": [{"expression": text}]}));
    let file = |path: &str| {
        with(json!({"connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": path}}))
    };
    for (authorizers, message) in [
        (vec![], "authorizers: Required value: at least one"),
        (vec![builtin("ABAC")], "[0].type: Unsupported value"),
        (vec![builtin("RBAC"); 2], "[1].type: Duplicate value"),
        (
            vec![json!({"type": "RBAC", "name": "a"})],
            "expected name rbac",
        ),
        (vec![builtin("Webhook")], "required when type=Webhook"),
        (
            vec![webhook.authorizer(json!({})); 2],
            "[1].name: Duplicate",
        ),
        (
            with(json!({"timeout": null})),
            "[0].timeout: Required value",
        ),
        (with(json!({"timeout": "31s"})), "must be > 0s and <= 30s"),
        (with(json!({"authorizedTTL": "-1s"})), "must be > 0s"),
        (
            with(json!({"unauthorizedTTL": "soon"})),
            "must be a duration",
        ),
        (
            with(json!({"failurePolicy": "Allow"})),
            "\"NoOpinion\", \"Deny\"",
        ),
        (with(json!({"matchCondition": []})), "unknown field"),
        (
            condition(" "),
            "matchConditions[0].expression: Required value",
        ),
        (
            condition("request.user"),
            "must evaluate to bool but got string",
        ),
        (condition("request.name == ''"), "compilation failed"),
        (file("kubeconfig"), "must be an absolute path"),
        (file("/"), "must be a regular file"),
    ] {
        let result = cluster.api.set_authorization_config(&config(&authorizers));
        let error = result.unwrap_err().to_string();
        assert!(error.contains(message), "{error:?} lacks {message:?}");
    }
    assert_eq!(list_pods(&cluster).await.code, 403);
}

#[tokio::test]
async fn unusable_kubeconfigs_are_rejected() {
    let cluster = Cluster::start().await;
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    let valid = std::fs::read_to_string(&webhook.kubeconfig).unwrap();
    let file = config(&[webhook.authorizer(json!({}))]);
    for (from, to, message) in [
        ("https://", "http://", "server: must be https://"),
        ("ca.pem", "missing.pem", "failed to read"),
        ("\"token\"", "\"exec\"", "exec is not supported"),
        ("client-key-data", "other", "client-key: required"),
        ("current-context", "other", "cluster \"\" is not defined"),
        ("\"sesame\"", "[\"sesame\"", "not valid YAML"),
    ] {
        std::fs::write(&webhook.kubeconfig, valid.replace(from, to)).unwrap();
        let error = cluster.api.set_authorization_config(&file).unwrap_err();
        let error = error.to_string();
        assert!(error.contains(message), "{error:?} lacks {message:?}");
        assert!(!error.contains("sesame"), "{error}");
    }

    std::fs::write(&webhook.kubeconfig, format!("\u{feff}{valid}\r\n")).unwrap();
    let file = format!("\u{feff}{file}\r\n").replace("k8s.io/v1", "k8s.io/v1beta1");
    cluster.api.set_authorization_config(&file).unwrap();
    list_pods(&cluster).await.ok();
}

#[tokio::test]
async fn reload_changes_only_webhooks() {
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    let cluster = cluster_with(&[builtin("RBAC")]).await;
    assert_eq!(list_pods(&cluster).await.code, 403);
    configure(&cluster, &[builtin("RBAC"), webhook.authorizer(json!({}))]);
    list_pods(&cluster).await.ok();

    for rejected in [config(&[builtin("AlwaysDeny")]), "{".to_owned()] {
        assert!(cluster.api.set_authorization_config(&rejected).is_err());
        list_pods(&cluster).await.ok();
    }
}

#[tokio::test]
async fn always_allow_excludes_anonymous_requests() {
    let cluster = cluster_with(&[builtin("AlwaysDeny"), builtin("AlwaysAllow")]).await;
    list_pods(&cluster).await.ok();
    let anonymous = cluster.send(None, "GET", "/api/v1/namespaces/default", &[], "");
    assert_eq!(anonymous.await.code, 401);

    let cluster = cluster_with(&[builtin("AlwaysDeny")]).await;
    let denied = list_pods(&cluster).await;
    denied.assert_error(403, "Forbidden", ": Everything is forbidden.");
}

#[tokio::test]
async fn review_describes_the_user_and_the_request() {
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    let cluster = cluster_with(&[webhook.authorizer(json!({}))]).await;
    let mut user = eve();
    user.uid = "7".to_owned();
    user.extra.insert("a.io/b".to_owned(), vec!["c".to_owned()]);
    let path = format!("{PODS}?fieldSelector=spec.nodeName!%3Dn&labelSelector=app%3Dweb");
    cluster.as_user(&user, "GET", &path, Value::Null).await.ok();
    let received = webhook.take().pop().unwrap();
    assert_eq!(received.uri, "/authorize?timeout=15s");
    assert_eq!(received.authorization, "Bearer sesame");
    assert_eq!(received.review["apiVersion"], "authorization.k8s.io/v1");
    let expected = json!({
        "user": "eve", "uid": "7", "groups": ["red", "system:authenticated"], "extra": {"a.io/b": ["c"]},
        "resourceAttributes": {
            "namespace": "default", "verb": "list", "version": "v1", "resource": "pods",
            "fieldSelector": {"requirements": [{"key": "spec.nodeName", "operator": "NotIn", "values": ["n"]}]},
            "labelSelector": {"requirements": [{"key": "app", "operator": "In", "values": ["web"]}]},
        },
    });
    assert_eq!(received.review["spec"], expected);

    let beta = webhook.authorizer(json!({"subjectAccessReviewVersion": "v1beta1"}));
    configure(&cluster, &[beta]);
    cluster
        .as_user(&eve(), "GET", "/apis", Value::Null)
        .await
        .ok();
    let review = webhook.take().pop().unwrap().review;
    assert_eq!(review["apiVersion"], "authorization.k8s.io/v1beta1");
    let expected = json!({
        "user": "eve", "group": ["red", "system:authenticated"],
        "nonResourceAttributes": {"path": "/apis", "verb": "get"},
    });
    assert_eq!(review["spec"], expected);
}

#[tokio::test]
async fn each_request_is_one_call_on_a_reused_connection() {
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    let cluster = cluster_with(&[webhook.authorizer(json!({}))]).await;
    for name in ["a", "b", "c"] {
        let object = config_map(name, "1");
        cluster
            .as_user(&eve(), "POST", CONFIG_MAPS, object)
            .await
            .ok();
    }
    assert_eq!(webhook.take().len(), 3);
    assert_eq!(webhook.connections(), 1);
    let decisions = r#"decisions_total{decision="allowed",name="policy",type="Webhook"} 3"#;
    assert_metric(&cluster, decisions).await;
}

#[tokio::test]
async fn allowed_and_denied_responses_are_cached_separately() {
    let webhook = MockWebhook::start(|spec| match spec["user"].as_str() {
        Some("eve") => Reply::Allow,
        _ => Reply::Deny,
    })
    .await;
    let cluster = Cluster::start().await;
    let joe = Identity::new("joe", ["red"]);
    for (field, expected) in [
        ("cacheAuthorizedRequests", ["eve", "joe", "joe"]),
        ("cacheUnauthorizedRequests", ["eve", "joe", "eve"]),
    ] {
        configure(&cluster, &[webhook.authorizer(json!({field: null}))]);
        for _ in 0..2 {
            list_pods(&cluster).await.ok();
            assert_eq!(
                cluster.as_user(&joe, "GET", PODS, Value::Null).await.code,
                403
            );
        }
        let received = webhook.take();
        let users = received.iter().map(|call| &call.review["spec"]["user"]);
        assert!(users.eq(&expected), "{field}");
    }
}

#[tokio::test]
async fn failure_policy_applies_to_every_kind_of_failure() {
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    let cluster = Cluster::start().await;
    let failures: [(fn(&Value) -> Reply, &str); 4] = [
        (|_| Reply::Hang, "deadline exceeded"),
        (
            |_| Reply::Raw(403, r#"{"status": {"allowed": true}}"#),
            "403",
        ),
        (|_| Reply::Raw(200, "<html>"), "not a SubjectAccessReview"),
        (
            |_| Reply::Raw(200, r#"{"status": [true, false, ""]}"#),
            "not a SubjectAccessReview",
        ),
    ];
    for (respond, message) in failures {
        webhook.respond_with(respond);
        let timeout = if message == "deadline exceeded" {
            "50ms"
        } else {
            "15s"
        };
        let deny = webhook.authorizer(json!({"timeout": timeout}));
        configure(&cluster, &[deny, builtin("AlwaysAllow")]);
        let failed = list_pods(&cluster).await;
        failed.assert_error(500, "InternalError", message);

        let skip = webhook.authorizer(json!({"timeout": timeout, "failurePolicy": "NoOpinion"}));
        configure(&cluster, &[skip, builtin("AlwaysAllow")]);
        list_pods(&cluster).await.ok();
    }
    let fail_open = r#"webhook_evaluations_fail_open_total{name="policy",result="timeout"} 1"#;
    assert_metric(&cluster, fail_open).await;

    webhook.respond_with(|_| Reply::Raw(200, r#"{"status": {"allowed": true, "denied": true}}"#));
    let contradictory = list_pods(&cluster).await;
    contradictory.assert_error(500, "InternalError", "both allow and deny");
}

#[tokio::test]
async fn webhook_with_an_untrusted_certificate_receives_nothing() {
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    std::fs::write(webhook.kubeconfig.with_file_name("ca.pem"), new_ca().pem()).unwrap();
    let cluster = cluster_with(&[webhook.authorizer(json!({}))]).await;
    let failed = list_pods(&cluster).await;
    failed.assert_error(500, "InternalError", "certificate");
    assert!(webhook.take().is_empty());
}

#[tokio::test]
async fn server_errors_are_retried_up_to_the_limit() {
    let calls = AtomicUsize::new(0);
    let webhook = MockWebhook::start(move |_| match calls.fetch_add(1, Ordering::SeqCst) {
        1 => Reply::Allow,
        _ => Reply::Raw(500, ""),
    })
    .await;
    let cluster = cluster_with(&[webhook.authorizer(json!({}))]).await;
    list_pods(&cluster).await.ok();
    assert_eq!(webhook.take().len(), 2);
    assert_eq!(list_pods(&cluster).await.code, 500);
    assert_eq!(webhook.take().len(), 5);
}

#[tokio::test]
async fn match_conditions_select_the_requests() {
    let webhook = MockWebhook::start(|_| Reply::Deny).await;
    let conditions = json!({"matchConditions": [
        {"expression": "request.resourceAttributes.namespace == 'default'"},
        {"expression": "request.uid == '' && request.user != 'joe'"},
    ]});
    let cluster = cluster_with(&[webhook.authorizer(conditions), builtin("AlwaysAllow")]).await;
    let joe = Identity::new("joe", ["red"]);
    assert_eq!(list_pods(&cluster).await.code, 403);
    for (user, path, code) in [
        (&eve(), "/api/v1/nodes", 200),
        (&joe, PODS, 200),
        // The first condition fails for a non-resource request. A false second condition takes precedence.
        (&joe, "/apis", 200),
        (&eve(), "/apis", 500),
    ] {
        let response = cluster.as_user(user, "GET", path, Value::Null).await;
        assert_eq!(response.code, code, "{path}: {}", response.body);
    }
    assert_eq!(webhook.take().len(), 1);
    let exclusions = r#"match_condition_exclusions_total{name="policy",type="Webhook"} 3"#;
    assert_metric(&cluster, exclusions).await;
}

#[tokio::test]
async fn administrators_nodes_and_probes_work_while_the_webhook_is_down() {
    let webhook = MockWebhook::start(|_| Reply::Allow).await;
    let chain = [
        builtin("Node"),
        webhook.authorizer(json!({})),
        builtin("RBAC"),
    ];
    let cluster = cluster_with(&chain).await;
    list_pods(&cluster).await.ok();
    webhook.respond_with(|_| Reply::Raw(503, ""));

    assert_eq!(list_pods(&cluster).await.code, 500);
    cluster.get(PODS).await.ok();
    cluster.send(None, "GET", "/livez", &[], "").await.ok();
    let node = Identity::new("system:node:n1", [NODES]);
    let object = json!({"metadata": {"name": "n1"}});
    cluster
        .as_user(&node, "POST", "/api/v1/nodes", object)
        .await
        .ok();
    assert_eq!(webhook.take().len(), 2);
}
