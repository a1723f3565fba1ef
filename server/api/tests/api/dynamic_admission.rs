//! Tests for dynamic admission control: admission webhooks and policies.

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

/// Builds the AdmissionReview response to `review`.
fn respond(review: &Value, mut response: Value) -> Option<Value> {
    response["uid"] = review["request"]["uid"].clone();
    Some(
        json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response}),
    )
}

fn patched(review: &Value, steps: Value) -> Option<Value> {
    let patch = STANDARD.encode(steps.to_string());
    let response = json!({"allowed": true, "patchType": "JSONPatch", "patch": patch});
    respond(review, response)
}

/// Builds a webhook entry for a webhook configuration. The entry matches ConfigMaps and points to `server`. `change`
/// can modify the entry before it is returned.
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

const MUTATING: &str = "MutatingWebhookConfiguration";
const VALIDATING: &str = "ValidatingWebhookConfiguration";

#[tokio::test]
async fn mutating_webhook_patches_the_object() {
    let cluster = Cluster::start().await;
    let requests: Arc<Mutex<Vec<Value>>> = Arc::default();
    let seen = requests.clone();
    let server = Server::start(move |review| {
        seen.lock().unwrap().push(review["request"].clone());
        match review["request"]["operation"].as_str() {
            Some("DELETE") => respond(&review, json!({"allowed": true})),
            _ => patched(
                &review,
                json!([{"op": "add", "path": "/data/seen", "value": "yes"}]),
            ),
        }
    })
    .await;
    register(&cluster, MUTATING, vec![webhook(&server, |_| {})]).await;

    let created = cluster.call("POST", MAPS, map("a")).await.ok();
    assert_eq!(created["data"], json!({"a": "b", "seen": "yes"}));
    let path = format!("{MAPS}/a");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    let requests = requests.lock().unwrap();
    let operations: Vec<&Value> = requests.iter().map(|it| &it["operation"]).collect();
    assert_eq!(operations, ["CREATE", "DELETE"]);

    let first = &requests[0];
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
    assert_eq!(requests[1]["oldObject"]["data"]["seen"], "yes");
    assert_eq!(requests[1]["object"], Value::Null);
}

#[tokio::test]
async fn webhook_is_reinvoked_if_needed() {
    let cluster = Cluster::start().await;
    let counts = Server::start(|review| {
        let data = &review["request"]["object"]["data"];
        let count = data.as_object().unwrap().len().to_string();
        patched(
            &review,
            json!([{"op": "add", "path": "/data/count", "value": count}]),
        )
    })
    .await;
    let adds = Server::start(|review| {
        patched(
            &review,
            json!([{"op": "add", "path": "/data/more", "value": "x"}]),
        )
    })
    .await;
    let first = webhook(&counts, |it| it["reinvocationPolicy"] = json!("IfNeeded"));
    let second = webhook(&adds, |it| it["name"] = json!("more.example.com"));
    register(&cluster, MUTATING, vec![first, second]).await;
    let created = cluster.call("POST", MAPS, map("a")).await.ok();
    assert_eq!(
        created["data"],
        json!({"a": "b", "count": "3", "more": "x"})
    );
}

#[tokio::test]
async fn webhook_rejections_and_warnings_are_returned() {
    let cluster = Cluster::start().await;
    let server = Server::start(|review| {
        let allowed = review["request"]["name"] != "bad";
        let status = json!({"message": "no bad ones"});
        respond(
            &review,
            json!({"allowed": allowed, "status": status, "warnings": ["look out"]}),
        )
    })
    .await;
    register(&cluster, VALIDATING, vec![webhook(&server, |_| {})]).await;
    let rejected = cluster.call("POST", MAPS, map("bad")).await;
    let message = "admission webhook \"maps.example.com\" denied the request: no bad ones";
    assert_eq!(rejected.headers["warning"], "299 - \"look out\"");
    rejected.assert_error(400, "", message);
    let created = cluster.call("POST", MAPS, map("good")).await;
    assert_eq!(created.headers["warning"], "299 - \"look out\"");
    // Admission webhooks are not called for webhook configurations, so a broken configuration can always be deleted.
    let path = format!("{GROUP}/validatingwebhookconfigurations/test");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    cluster.call("POST", MAPS, map("bad")).await.ok();
}

#[tokio::test]
async fn hung_webhook_blocks_only_matching_requests() {
    let cluster = Cluster::start().await;
    let server = Server::start(|_| None).await;
    let hanging = webhook(&server, |it| {
        it["timeoutSeconds"] = json!(1);
        it["objectSelector"] = json!({"matchLabels": {"ask": "yes"}});
    });
    register(&cluster, VALIDATING, vec![hanging]).await;

    let user = Identity::new("jane", [""; 0]);
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane", "apiGroup": "rbac.authorization.k8s.io"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin", "apiGroup": "rbac.authorization.k8s.io"}});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    cluster.call("POST", bindings, role).await.ok();

    let mut labelled_map = map("asked");
    labelled_map["metadata"]["labels"] = json!({"ask": "yes"});
    let waits = cluster.as_user(&user, "POST", MAPS, labelled_map);
    let started = tokio::time::Instant::now();
    let passes = async {
        let passed = cluster.as_user(&user, "POST", MAPS, map("other")).await;
        (passed, started.elapsed())
    };
    let waits = async { (waits.await, started.elapsed()) };
    let ((waited, long), (passed, short)) = tokio::join!(waits, passes);
    passed.ok();
    assert!(
        short < long,
        "the unaffected request took {short:?}, the blocked one {long:?}"
    );

    let message = "failed calling webhook \"maps.example.com\": failed to call webhook: Post \"https://127.0.0.1:";
    assert!(
        waited.body["message"]
            .as_str()
            .unwrap()
            .ends_with("context deadline exceeded")
    );
    waited.assert_error(500, "InternalError", message);
}

#[tokio::test]
async fn node_heartbeats_bypass_unresponsive_webhook() {
    let cluster = Cluster::start().await;
    let server = Server::start(|_| None).await;
    let all = webhook(&server, |it| {
        it["timeoutSeconds"] = json!(30);
        it["rules"][0]["apiGroups"] = json!(["*"]);
        it["rules"][0]["resources"] = json!(["*/*"]);
    });
    register(&cluster, MUTATING, vec![all]).await;
    let node = Identity::new("system:node:n1", [NODES]);
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "n1"}});
    let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let started = tokio::time::Instant::now();
    cluster.as_user(&node, "POST", path, lease).await.ok();
    assert!(started.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn namespace_cleanup_bypasses_unresponsive_webhook() {
    let cluster = Cluster::start().await;
    let server = Server::start(|_| None).await;
    let namespace = "/api/v1/namespaces/old";
    let body = json!({"metadata": {"name": "old"}});
    cluster.call("POST", "/api/v1/namespaces", body).await.ok();
    let maps = format!("{namespace}/configmaps");
    cluster.call("POST", &maps, map("a")).await.ok();
    let deletions = webhook(&server, |it| {
        it["rules"][0]["operations"] = json!(["DELETE"])
    });
    register(&cluster, VALIDATING, vec![deletions]).await;
    cluster.call("DELETE", namespace, Value::Null).await.ok();
    let system_identity = Identity::new("system:apiserver", [MASTERS]);
    let map = format!("{maps}/a");
    cluster
        .as_user(&system_identity, "DELETE", &map, Value::Null)
        .await
        .ok();
}

#[tokio::test]
async fn dry_run_reaches_side_effect_free_webhooks() {
    let cluster = Cluster::start().await;
    let server = Server::start(|review| {
        let dry = review["request"]["dryRun"] == true;
        respond(&review, json!({"allowed": dry}))
    })
    .await;
    register(&cluster, VALIDATING, vec![webhook(&server, |_| {})]).await;
    let dry = format!("{MAPS}?dryRun=All");
    cluster.call("POST", &dry, map("a")).await.ok();
    cluster
        .call("POST", MAPS, map("a"))
        .await
        .assert_error(400, "", "without explanation");
}

#[tokio::test]
async fn webhook_receives_the_version_in_its_rules() {
    let cluster = Cluster::start().await;
    let server = Server::start(|review| {
        let request = &review["request"];
        let is_expected = request["object"]["apiVersion"] == "autoscaling/v2"
            && request["requestKind"]["version"] == "v1"
            && request["resource"]["version"] == "v2";
        let path = "/spec/maxReplicas";
        match is_expected {
            true => patched(
                &review,
                json!([{"op": "replace", "path": path, "value": 7}]),
            ),
            false => respond(&review, json!({"allowed": false})),
        }
    })
    .await;
    let scalers = webhook(&server, |it| {
        it["rules"] = json!([{"operations": ["CREATE"], "apiGroups": ["autoscaling"], "apiVersions": ["v2"],
            "resources": ["horizontalpodautoscalers"]}]);
    });
    register(&cluster, MUTATING, vec![scalers]).await;
    let scaler = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
        "spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}}});
    let path = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    let created = cluster.call("POST", path, scaler).await.ok();
    assert_eq!(created["spec"]["maxReplicas"], 7);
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
async fn validating_policy_uses_its_params() {
    let cluster = Cluster::start().await;
    let mut params = map("most");
    params["data"] = json!({"fields": "1"});
    let namespaces = "/api/v1/namespaces";
    cluster
        .call(
            "POST",
            namespaces,
            json!({"metadata": {"name": "settings"}}),
        )
        .await
        .ok();
    cluster
        .call("POST", &format!("{namespaces}/settings/configmaps"), params)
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
    let message = "configmaps \"many\" is forbidden: ValidatingAdmissionPolicy 'test' with binding 'test' denied request: too \
                many fields";
    cluster
        .call("POST", MAPS, many.clone())
        .await
        .assert_error(422, "Invalid", message);

    // When the policy binding's action is `Warn`, an object that fails the ValidatingAdmissionPolicy is admitted with a
    // warning.
    let path = format!("{GROUP}/validatingadmissionpolicybindings/test");
    let warns = json!({"spec": {"validationActions": ["Warn"]}});
    cluster.patch(&path, "merge-patch+json", warns).await.ok();

    let created = cluster.call("POST", MAPS, many).await;
    let warning = created.headers["warning"].to_str().unwrap();
    assert!(
        warning.contains("with binding 'test': too many fields"),
        "{warning}"
    );
}

#[tokio::test]
async fn mutating_policy_patches_the_object() {
    let cluster = Cluster::start().await;
    let expression = "Object{metadata: Object.metadata{labels: {'by': request.userInfo.username}}}";
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}});
    let spec = json!({"reinvocationPolicy": "Never", "mutations": [mutation]});
    let binding = json!({"policyName": "test"});
    policy(&cluster, "MutatingAdmissionPolicy", spec, binding).await;
    let created = cluster.call("POST", MAPS, map("a")).await.ok();
    assert_eq!(created["metadata"]["labels"], json!({"by": "admin"}));
    // The policy is also served as v1beta1.
    let old = "/apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicies/test";
    let served = cluster.get(old).await.ok();
    assert_eq!(served["apiVersion"], "admissionregistration.k8s.io/v1beta1");
}

/// Starts a cluster with a policy that sets a field in the metadata of ConfigMaps.
async fn cluster_that_sets(field: &str, value: &str) -> Cluster {
    let cluster = Cluster::start().await;
    let expression =
        format!("[JSONPatch{{op: 'add', path: '/metadata/{field}', value: '{value}'}}]");
    let mutation = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}});
    let spec = json!({"reinvocationPolicy": "Never", "mutations": [mutation]});
    policy(
        &cluster,
        "MutatingAdmissionPolicy",
        spec,
        json!({"policyName": "test"}),
    )
    .await;
    cluster
}

#[tokio::test]
async fn mutating_admission_can_name_a_new_object() {
    let cluster = cluster_that_sets("name", "chosen").await;
    let unnamed = json!({"metadata": {"generateName": "a-"}});
    let created = cluster.call("POST", MAPS, unnamed.clone()).await.ok();
    assert_eq!(cluster.get(&format!("{MAPS}/chosen")).await.ok(), created);

    for object in [unnamed, map("other"), json!({})] {
        let response = cluster.call("POST", MAPS, object).await;
        response.assert_error(409, "AlreadyExists", "\"chosen\" already exists");
    }
    let applied = cluster
        .apply(&format!("{MAPS}/other"), "test", false, map("other"))
        .await;
    applied.assert_error(400, "BadRequest", "does not match the name on the URL");
}

#[tokio::test]
async fn mutating_admission_can_change_the_prefix_of_a_generated_name() {
    let cluster = cluster_that_sets("generateName", "chosen-").await;
    let unnamed = json!({"metadata": {"generateName": "a-"}});
    let created = cluster.call("POST", MAPS, unnamed).await.ok();
    let name = created["metadata"]["name"].as_str().unwrap();
    assert!(name.starts_with("chosen-"), "{name}");
    cluster.get(&format!("{MAPS}/{name}")).await.ok();
}

#[tokio::test]
async fn policy_status_reports_type_check_warnings() {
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
async fn connect_requests_pass_through_webhooks() {
    let cluster = Cluster::start().await;
    let server = Server::start(|review| {
        let request = &review["request"];
        let is_expected = request["operation"] == "CONNECT" && request["kind"]["kind"] == "ServiceProxyOptions";
        respond(&review, json!({"allowed": false, "status": {"message": if is_expected { "no entry" } else { "what?" }}}))
    })
    .await;
    let entry = webhook(&server, |it| {
        it["rules"][0]["operations"] = json!(["CONNECT"]);
        it["rules"][0]["resources"] = json!(["services/proxy"]);
    });
    register(&cluster, VALIDATING, vec![entry]).await;
    let admin = Identity::new("admin", [MASTERS]);
    let path = "/api/v1/namespaces/default/services/kubernetes/proxy/";
    let rejected = cluster.as_user(&admin, "GET", path, Value::Null).await;
    rejected.assert_error(400, "", "denied the request: no entry");
}

#[tokio::test]
async fn validating_webhook_can_reject_a_no_op_update() {
    let cluster = Cluster::start().await;
    let stored = cluster.call("POST", MAPS, map("a")).await.ok();
    let server = Server::start(|review| {
        respond(
            &review,
            json!({"allowed": false, "status": {"message": "frozen"}}),
        )
    })
    .await;
    register(&cluster, VALIDATING, vec![webhook(&server, |_| {})]).await;
    let rejected = cluster.call("PUT", &format!("{MAPS}/a"), stored).await;
    rejected.assert_error(400, "", "denied the request: frozen");
}
