//! Webhooks and policies that users register.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use trireme_api::{Identity, MASTERS, NODES};

use crate::cluster::Cluster;
use crate::webhook_server::Server;

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": "b"}})
}

/// An AdmissionReview that answers `question`.
fn answer(question: &Value, mut response: Value) -> Option<Value> {
    response["uid"] = question["request"]["uid"].clone();
    Some(
        json!({"apiVersion": question["apiVersion"], "kind": "AdmissionReview", "response": response}),
    )
}

fn patched(question: &Value, steps: Value) -> Option<Value> {
    let patch = STANDARD.encode(steps.to_string());
    let response = json!({"allowed": true, "patchType": "JSONPatch", "patch": patch});
    answer(question, response)
}

/// A webhook for ConfigMaps that `change` makes particular.
fn webhook(server: &Server, change: impl FnOnce(&mut Value)) -> Value {
    let mut webhook = json!({"name": "maps.example.com", "clientConfig": server.config, "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"],
        "resources": ["configmaps"]}]});
    change(&mut webhook);
    webhook
}

async fn register(cluster: &Cluster, kind: &str, webhooks: Vec<Value>) {
    let body = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": "test"},
        "webhooks": webhooks});
    let path = format!("{GROUP}/{}s", kind.to_lowercase());
    cluster.call("POST", &path, body).await.ok();
}

const CHANGING: &str = "MutatingWebhookConfiguration";
const CHECKING: &str = "ValidatingWebhookConfiguration";

#[tokio::test]
async fn a_webhook_changes_what_is_written() {
    let cluster = Cluster::start().await;
    let asked: Arc<Mutex<Vec<Value>>> = Arc::default();
    let seen = asked.clone();
    let server = Server::start(move |question| {
        seen.lock().unwrap().push(question["request"].clone());
        match question["request"]["operation"].as_str() {
            Some("DELETE") => answer(&question, json!({"allowed": true})),
            _ => patched(
                &question,
                json!([{"op": "add", "path": "/data/seen", "value": "yes"}]),
            ),
        }
    })
    .await;
    register(&cluster, CHANGING, vec![webhook(&server, |_| {})]).await;
    let made = cluster.call("POST", MAPS, map("a")).await.ok();
    assert_eq!(made["data"], json!({"a": "b", "seen": "yes"}));
    let path = format!("{MAPS}/a");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    let asked = asked.lock().unwrap();
    let operations: Vec<&Value> = asked.iter().map(|it| &it["operation"]).collect();
    assert_eq!(operations, ["CREATE", "DELETE"]);
    let first = &asked[0];
    assert_eq!(
        first["kind"],
        json!({"group": "", "version": "v1", "kind": "ConfigMap"})
    );
    assert_eq!(first["object"]["metadata"]["name"], "a");
    assert_eq!(
        (&first["oldObject"], &first["dryRun"]),
        (&Value::Null, &json!(false))
    );
    assert_eq!(first["options"]["kind"], "CreateOptions");
    assert_eq!(first["userInfo"]["username"], "admin");
    assert_eq!(asked[1]["oldObject"]["data"]["seen"], "yes");
    assert_eq!(asked[1]["object"], Value::Null);
}

#[tokio::test]
async fn who_wants_to_sees_what_others_have_changed_after_him() {
    let cluster = Cluster::start().await;
    let counts = Server::start(|question| {
        let data = &question["request"]["object"]["data"];
        let count = data.as_object().unwrap().len().to_string();
        patched(
            &question,
            json!([{"op": "add", "path": "/data/count", "value": count}]),
        )
    })
    .await;
    let adds = Server::start(|question| {
        patched(
            &question,
            json!([{"op": "add", "path": "/data/more", "value": "x"}]),
        )
    })
    .await;
    let first = webhook(&counts, |it| it["reinvocationPolicy"] = json!("IfNeeded"));
    let second = webhook(&adds, |it| it["name"] = json!("more.example.com"));
    register(&cluster, CHANGING, vec![first, second]).await;
    let made = cluster.call("POST", MAPS, map("a")).await.ok();
    assert_eq!(made["data"], json!({"a": "b", "count": "3", "more": "x"}));
}

#[tokio::test]
async fn a_webhook_refuses_and_warns_in_its_name() {
    let cluster = Cluster::start().await;
    let server = Server::start(|question| {
        let allowed = question["request"]["name"] != "bad";
        let status = json!({"message": "no bad ones"});
        answer(
            &question,
            json!({"allowed": allowed, "status": status, "warnings": ["look out"]}),
        )
    })
    .await;
    register(&cluster, CHECKING, vec![webhook(&server, |_| {})]).await;
    let refused = cluster.call("POST", MAPS, map("bad")).await;
    let told = "admission webhook \"maps.example.com\" denied the request: no bad ones";
    assert_eq!(refused.headers["warning"], "299 - \"look out\"");
    refused.refused(400, "", told);
    let made = cluster.call("POST", MAPS, map("good")).await;
    assert_eq!(made.headers["warning"], "299 - \"look out\"");
    // Who is registered wrongly can be put right: nobody is asked about that.
    let path = format!("{GROUP}/validatingwebhookconfigurations/test");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    cluster.call("POST", MAPS, map("bad")).await.ok();
}

#[tokio::test]
async fn a_webhook_that_hangs_holds_back_its_own_requests_alone() {
    let cluster = Cluster::start().await;
    let server = Server::start(|_| None).await;
    let hanging = webhook(&server, |it| {
        it["timeoutSeconds"] = json!(1);
        it["objectSelector"] = json!({"matchLabels": {"ask": "yes"}});
    });
    register(&cluster, CHECKING, vec![hanging]).await;
    let user = Identity::new("jane", [""; 0]);
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane", "apiGroup": "rbac.authorization.k8s.io"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin", "apiGroup": "rbac.authorization.k8s.io"}});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    cluster.call("POST", bindings, role).await.ok();
    let mut asked = map("asked");
    asked["metadata"]["labels"] = json!({"ask": "yes"});
    let waits = cluster.as_user(&user, "POST", MAPS, asked);
    let began = tokio::time::Instant::now();
    let passes = async {
        let passed = cluster.as_user(&user, "POST", MAPS, map("other")).await;
        (passed, began.elapsed())
    };
    let waits = async { (waits.await, began.elapsed()) };
    let ((waited, long), (passed, short)) = tokio::join!(waits, passes);
    passed.ok();
    assert!(short < long, "{short:?} beside {long:?}");
    let told = "failed calling webhook \"maps.example.com\": failed to call webhook: Post \"https://127.0.0.1:";
    assert!(
        waited.body["message"]
            .as_str()
            .unwrap()
            .ends_with("context deadline exceeded")
    );
    waited.refused(500, "InternalError", told);
}

#[tokio::test]
async fn nodes_live_on_where_a_webhook_does_not_answer() {
    let cluster = Cluster::start().await;
    let server = Server::start(|_| None).await;
    let all = webhook(&server, |it| {
        it["timeoutSeconds"] = json!(30);
        it["rules"][0]["apiGroups"] = json!(["*"]);
        it["rules"][0]["resources"] = json!(["*/*"]);
    });
    register(&cluster, CHANGING, vec![all]).await;
    let node = Identity::new("system:node:n1", [NODES]);
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "n1"}});
    let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let began = tokio::time::Instant::now();
    cluster.as_user(&node, "POST", path, lease).await.ok();
    assert!(began.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn a_namespace_is_emptied_where_a_webhook_does_not_answer() {
    let cluster = Cluster::start().await;
    let server = Server::start(|_| None).await;
    let space = "/api/v1/namespaces/old";
    let body = json!({"metadata": {"name": "old"}});
    cluster.call("POST", "/api/v1/namespaces", body).await.ok();
    let maps = format!("{space}/configmaps");
    cluster.call("POST", &maps, map("a")).await.ok();
    let deletions = webhook(&server, |it| {
        it["rules"][0]["operations"] = json!(["DELETE"])
    });
    register(&cluster, CHECKING, vec![deletions]).await;
    cluster.call("DELETE", space, Value::Null).await.ok();
    let own = Identity::new("system:apiserver", [MASTERS]);
    let map = format!("{maps}/a");
    cluster
        .as_user(&own, "DELETE", &map, Value::Null)
        .await
        .ok();
}

#[tokio::test]
async fn a_dry_run_is_for_those_without_side_effects() {
    let cluster = Cluster::start().await;
    let server = Server::start(|question| {
        let dry = question["request"]["dryRun"] == true;
        answer(&question, json!({"allowed": dry}))
    })
    .await;
    register(&cluster, CHECKING, vec![webhook(&server, |_| {})]).await;
    let dry = format!("{MAPS}?dryRun=All");
    cluster.call("POST", &dry, map("a")).await.ok();
    cluster
        .call("POST", MAPS, map("a"))
        .await
        .refused(400, "", "without explanation");
}

#[tokio::test]
async fn a_webhook_sees_the_version_that_it_knows() {
    let cluster = Cluster::start().await;
    let server = Server::start(|question| {
        let request = &question["request"];
        let known = request["object"]["apiVersion"] == "autoscaling/v2"
            && request["requestKind"]["version"] == "v1"
            && request["resource"]["version"] == "v2";
        let path = "/spec/maxReplicas";
        match known {
            true => patched(
                &question,
                json!([{"op": "replace", "path": path, "value": 7}]),
            ),
            false => answer(&question, json!({"allowed": false})),
        }
    })
    .await;
    let scalers = webhook(&server, |it| {
        it["rules"] = json!([{"operations": ["CREATE"], "apiGroups": ["autoscaling"], "apiVersions": ["v2"],
            "resources": ["horizontalpodautoscalers"]}]);
    });
    register(&cluster, CHANGING, vec![scalers]).await;
    let scaler = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
        "spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}}});
    let path = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    let made = cluster.call("POST", path, scaler).await.ok();
    assert_eq!(made["spec"]["maxReplicas"], 7);
}

async fn policy(cluster: &Cluster, kind: &str, mut spec: Value, binding: Value) {
    spec["matchConstraints"] = json!({"resourceRules": [{"operations": ["CREATE", "UPDATE"], "apiGroups": [""],
        "apiVersions": ["v1"], "resources": ["configmaps"]}]});
    let version = "admissionregistration.k8s.io/v1";
    let stem = format!("{GROUP}/{}", kind.to_lowercase().trim_end_matches('y'));
    for (path, kind, spec) in [
        (format!("{stem}ies"), kind.to_owned(), spec),
        (
            format!("{stem}ybindings"),
            format!("{kind}Binding"),
            binding,
        ),
    ] {
        let body = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "test"}, "spec": spec});
        cluster.call("POST", &path, body).await.ok();
    }
}

#[tokio::test]
async fn a_policy_refuses_by_what_its_parameter_says() {
    let cluster = Cluster::start().await;
    let mut most = map("most");
    most["data"] = json!({"fields": "1"});
    let spaces = "/api/v1/namespaces";
    cluster
        .call("POST", spaces, json!({"metadata": {"name": "settings"}}))
        .await
        .ok();
    cluster
        .call("POST", &format!("{spaces}/settings/configmaps"), most)
        .await
        .ok();
    let spec = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "validations": [
        {"expression": "size(object.data) <= int(params.data.fields)", "message": "too many fields"}]});
    let reference =
        json!({"name": "most", "namespace": "settings", "parameterNotFoundAction": "Deny"});
    let binding =
        json!({"policyName": "test", "paramRef": reference, "validationActions": ["Deny"]});
    policy(&cluster, "ValidatingAdmissionPolicy", spec, binding).await;
    cluster.call("POST", MAPS, map("few")).await.ok();
    let mut many = map("many");
    many["data"]["c"] = json!("d");
    let told = "configmaps \"many\" is forbidden: ValidatingAdmissionPolicy 'test' with binding 'test' denied request: too \
                many fields";
    cluster
        .call("POST", MAPS, many.clone())
        .await
        .refused(422, "Invalid", told);
    // The same where it only warns.
    let path = format!("{GROUP}/validatingadmissionpolicybindings/test");
    let warns = json!({"spec": {"validationActions": ["Warn"]}});
    cluster.patch(&path, "merge-patch+json", warns).await.ok();
    let made = cluster.call("POST", MAPS, many).await;
    let warning = made.headers["warning"].to_str().unwrap();
    assert!(
        warning.contains("with binding 'test': too many fields"),
        "{warning}"
    );
}

#[tokio::test]
async fn a_policy_changes_what_is_written() {
    let cluster = Cluster::start().await;
    let expression = "Object{metadata: Object.metadata{labels: {'by': request.userInfo.username}}}";
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}});
    let spec = json!({"reinvocationPolicy": "Never", "mutations": [mutation]});
    let binding = json!({"policyName": "test"});
    policy(&cluster, "MutatingAdmissionPolicy", spec, binding).await;
    let made = cluster.call("POST", MAPS, map("a")).await.ok();
    assert_eq!(made["metadata"]["labels"], json!({"by": "admin"}));
    // The same policy under its older name.
    let old = "/apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicies/test";
    let shown = cluster.get(old).await.ok();
    assert_eq!(shown["apiVersion"], "admissionregistration.k8s.io/v1beta1");
}

#[tokio::test]
async fn a_policy_is_told_where_its_types_are_wrong() {
    let cluster = Cluster::start().await;
    let spec =
        json!({"validations": [{"expression": "object.data.size() > 1 && object.dta == 1"}]});
    let binding = json!({"policyName": "test", "validationActions": ["Audit"]});
    policy(&cluster, "ValidatingAdmissionPolicy", spec, binding).await;
    let path = format!("{GROUP}/validatingadmissionpolicies/test");
    let status = cluster.get(&path).await.ok()["status"].take();
    let warning = &status["typeChecking"]["expressionWarnings"][0];
    assert_eq!(warning["fieldRef"], "spec.validations[0].expression");
    assert!(
        warning["warning"]
            .as_str()
            .unwrap()
            .contains("undefined field 'dta'")
    );
    assert_eq!(status["observedGeneration"], 1);
}

#[tokio::test]
async fn who_reaches_into_an_object_is_asked_about() {
    let cluster = Cluster::start().await;
    let server = Server::start(|question| {
        let request = &question["request"];
        let known = request["operation"] == "CONNECT" && request["kind"]["kind"] == "ServiceProxyOptions";
        answer(&question, json!({"allowed": false, "status": {"message": if known { "no entry" } else { "what?" }}}))
    })
    .await;
    let entry = webhook(&server, |it| {
        it["rules"][0]["operations"] = json!(["CONNECT"]);
        it["rules"][0]["resources"] = json!(["services/proxy"]);
    });
    register(&cluster, CHECKING, vec![entry]).await;
    let admin = Identity::new("admin", [MASTERS]);
    let path = "/api/v1/namespaces/default/services/kubernetes/proxy/";
    let refused = cluster.as_user(&admin, "GET", path, Value::Null).await;
    refused.refused(400, "", "denied the request: no entry");
}
