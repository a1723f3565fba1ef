//! Tests for audit logging.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use trireme_api::{Audit, AuditLog, Identity};
use trireme_rules::audit::Policy;

use crate::cluster::{CONFIG_MAPS, Cluster, admin, config_map};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

#[derive(Clone, Default)]
pub struct Lines(Arc<Mutex<Vec<Value>>>);

impl AuditLog for Lines {
    fn write(&self, line: Vec<u8>) {
        assert_eq!(
            line.iter().position(|byte| *byte == b'\n'),
            Some(line.len() - 1)
        );
        let line = serde_json::from_slice(&line).unwrap();
        self.0.lock().unwrap().push(line);
    }

    fn lost(&self) -> u64 {
        3
    }
}

impl Lines {
    /// Returns and clears the events recorded so far.
    pub fn take(&self) -> Vec<Value> {
        std::mem::take(&mut *self.0.lock().unwrap())
    }
}

async fn cluster_with_audit(rules: &str) -> (Cluster, Lines, Arc<Audit>) {
    let cluster = Cluster::start().await;
    let (lines, audit) = enable_audit(&cluster, rules);
    (cluster, lines, audit)
}

pub fn enable_audit(cluster: &Cluster, rules: &str) -> (Lines, Arc<Audit>) {
    let lines = Lines::default();
    let audit = Audit::new(policy(rules), lines.clone());
    cluster.api.enable_audit(audit.clone());
    (lines, audit)
}

fn policy(rules: &str) -> Policy {
    let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitManagedFields: true\nrules:\n";
    Policy::parse(&format!("{head}{rules}")).unwrap()
}

/// Formats each event as its verb, stage and response code.
fn summarize(lines: &[Value]) -> Vec<String> {
    let shown = |line: &Value| {
        let text = |field: &str| line[field].as_str().unwrap_or_default().to_owned();
        let code = &line["responseStatus"]["code"];
        format!("{} {} {code}", text("verb"), text("stage"))
    };
    lines.iter().map(shown).collect()
}

#[tokio::test]
async fn event_records_user_action_and_decision() {
    let (cluster, lines, audit) = cluster_with_audit("- level: Metadata\n").await;
    let secret = json!({"metadata": {"name": "a"}, "stringData": {"password": "hidden"}});
    let headers = [
        ("user-agent", "tester"),
        ("x-forwarded-for", "192.0.2.7, x"),
    ];
    let response = cluster
        .send(Some(admin()), "POST", SECRETS, &headers, secret.to_string())
        .await;
    let id = response.headers["audit-id"].to_str().unwrap().to_owned();
    response.ok();
    let events = lines.take();
    assert_eq!(
        summarize(&events),
        ["create RequestReceived null", "create ResponseComplete 201"]
    );
    let line = &events[1];
    assert_eq!(line["auditID"], id);
    assert_eq!(line["level"], "Metadata");
    assert_eq!(line["requestURI"], SECRETS);
    assert_eq!(line["user"]["username"], "admin");
    assert_eq!(line["userAgent"], "tester");
    assert_eq!(line["sourceIPs"], json!(["192.0.2.7"]));
    let object =
        json!({"resource": "secrets", "namespace": "default", "name": "a", "apiVersion": "v1"});
    assert_eq!(line["objectRef"], object);
    let decision = &line["annotations"]["authorization.k8s.io/decision"];
    assert_eq!(decision, "allow");
    assert!(!line.to_string().contains("hidden"), "{line}");

    // Send a request that RBAC denies, with an audit ID chosen by the client. The response and the audit event must
    // both carry that ID.
    let eve = Identity::new("eve", [""; 0]);
    let path = format!("{SECRETS}/a");
    let headers = [("audit-id", "mine")];
    let response = cluster.send(Some(eve), "GET", &path, &headers, "").await;
    assert_eq!(response.headers["audit-id"], "mine");
    response.assert_error(403, "Forbidden", "cannot get resource");
    let denied = lines.take().pop().unwrap();
    assert_eq!(denied["auditID"], "mine");
    assert_eq!(denied["responseStatus"]["reason"], "Forbidden");
    let decision = &denied["annotations"]["authorization.k8s.io/decision"];
    assert_eq!(decision, "forbid");

    // Check the audit events of an anonymous request and of a request that uses impersonation.
    cluster.send(None, "GET", &path, &[], "").await;
    assert_eq!(lines.take().pop().unwrap()["responseStatus"]["code"], 401);
    let headers = [("impersonate-user", "eve")];
    cluster
        .send(Some(admin()), "GET", &path, &headers, "")
        .await
        .assert_error(403, "Forbidden", "User \"eve\"");
    let denied = lines.take().pop().unwrap();
    assert_eq!(denied["user"]["username"], "admin");
    assert_eq!(denied["impersonatedUser"]["username"], "eve");

    let metrics = cluster.get("/metrics").await.ok();
    let metrics = metrics.as_str().unwrap();
    assert!(metrics.contains("apiserver_audit_error_total{plugin=\"log\"} 3"));
    // A new policy takes effect immediately.
    audit.set_policy(policy("- level: None\n"));
    lines.take();
    cluster.get(CONFIG_MAPS).await.ok();
    assert_eq!(lines.take(), Vec::<Value>::new());
}

#[tokio::test]
async fn bodies_are_recorded_according_to_policy_level() {
    let rules = "- {level: RequestResponse, verbs: [create, get], omitStages: [RequestReceived]}\n- {level: Request, omitStages: [RequestReceived]}\n";
    let (cluster, lines, _) = cluster_with_audit(rules).await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    let line = lines.take().pop().unwrap();
    assert_eq!(line["requestObject"]["data"]["key"], "1");
    assert_eq!(line["responseObject"]["data"]["key"], "1");
    assert!(line["responseObject"]["metadata"]["uid"].is_string());
    assert!(line["responseObject"]["metadata"]["managedFields"].is_null());
    let path = format!("{CONFIG_MAPS}/a");
    let patch = json!({"data": {"key": "2"}});
    let response = cluster.patch(&path, "merge-patch+json", patch.clone());
    response.await.ok();
    let line = lines.take().pop().unwrap();
    assert_eq!(line["requestObject"], patch);
    assert!(line["responseObject"].is_null());
    // The `responseObject` in the audit event matches the response that the client received.
    let response = cluster.get(&path).await.ok();
    let line = lines.take().pop().unwrap();
    assert_eq!(line["responseObject"]["data"], response["data"]);
}

#[tokio::test]
async fn cancelled_request_is_audited() {
    let (cluster, lines, _) =
        cluster_with_audit("- {level: Metadata, omitStages: [RequestReceived]}\n").await;
    let call = cluster.call("POST", CONFIG_MAPS, config_map("a", "1"));
    // Poll the request once, so that it starts and waits for its commit, and then drop it as a disconnecting client
    // would.
    assert!(futures_util::FutureExt::now_or_never(call).is_none());
    let line = lines.take().pop().unwrap();
    assert_eq!(line["verb"], "create");
    assert_eq!(line["responseStatus"]["message"], "Connection closed early");
}

#[tokio::test]
async fn watch_is_audited_at_start_and_end() {
    let (cluster, lines, _) = cluster_with_audit("- {level: Metadata, verbs: [watch]}\n").await;
    let mut watch = cluster.watch(&format!("{CONFIG_MAPS}?watch=true")).await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    while watch.next_summary().await != "ADDED a" {}
    assert_eq!(
        summarize(&lines.take()),
        ["watch RequestReceived null", "watch ResponseStarted 200"]
    );
    drop(watch);
    assert_eq!(summarize(&lines.take()), ["watch ResponseComplete 200"]);
}

#[tokio::test]
async fn policy_annotations_and_unknown_paths_are_audited() {
    let (cluster, lines, _) = cluster_with_audit("- level: Metadata\n").await;
    let policies = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let policy = json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "object.data.key == 'good'"}],
        "auditAnnotations": [{"key": "seen", "valueExpression": "'%s %d'.format([string(object.data.key), 1])"}]}});
    cluster.call("POST", policies, policy).await.ok();

    let binding = json!({"metadata": {"name": "p"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
    cluster
        .call(
            "POST",
            &policies.replace("policies", "policybindings"),
            binding,
        )
        .await
        .ok();
    for (value, code) in [("good", 201), ("bad", 422)] {
        assert_eq!(
            cluster
                .call("POST", CONFIG_MAPS, config_map(value, value))
                .await
                .code,
            code
        );
        assert_eq!(
            lines.take().pop().unwrap()["annotations"]["p/seen"],
            format!("{value} 1")
        );
    }

    cluster.get("/apis/example.com/v1/tabs").await;
    assert_eq!(
        summarize(&lines.take()).pop().unwrap(),
        "list ResponseComplete 404"
    );
}
