//! Regression tests for rules that `tests/apiserver-parity` compares with kube-apiserver.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::status::FieldError;
use trireme_rules::{defaults, strategy, validate};

/// Returns the object as a create request would store it.
fn created(kind: &Kind, mut object: Value) -> Value {
    object["metadata"] = json!({"name": "web", "namespace": "default"});
    defaults::apply(kind, &mut object);
    strategy::prepare_create(kind, &mut object, "uid", jiff::Timestamp::UNIX_EPOCH);
    object["metadata"]["resourceVersion"] = json!("1");
    object
}

fn fields(errors: Vec<FieldError>) -> Vec<String> {
    errors.into_iter().map(|error| error.field).collect()
}

fn warned_fields(kind: &Kind, new: &Value, old: Option<&Value>) -> Vec<String> {
    let (_, warnings) = validate::with_warnings(kind, new, old);
    let fields = warnings
        .iter()
        .filter_map(|warning| warning.split(':').next());
    fields.map(str::to_owned).collect()
}

fn stateful_set() -> Value {
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let spec = json!({
        "selector": {"matchLabels": {"app": "web"}},
        "template": {
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "main", "image": "web"}]},
        },
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
    });
    created(kinds::STATEFUL_SET, json!({"spec": spec}))
}

#[test]
fn likely_mistakes_in_a_pod_cause_warnings() {
    let terms = json!([{"topologyKey": "a", "labelSelector": {}}, {"topologyKey": "b"}]);
    let spec = json!({
        "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}},
        "topologySpreadConstraints": terms,
        "imagePullSecrets": [{"name": "a"}, {}],
        "containers": [{
            "resources": {"requests": {"cpu": "100m", "memory": "100m", "ephemeral-storage": "1Gi"}},
            "env": [{"name": "A"}, {"name": "A", "value": "$(A):b"}, {"name": "A", "value": "c"}],
        }],
    });
    let pod = created(kinds::POD, json!({"spec": spec}));
    assert_eq!(
        warned_fields(kinds::POD, &pod, None),
        [
            "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[1].labelSelector",
            "spec.topologySpreadConstraints[1].labelSelector",
            "spec.imagePullSecrets[1].name",
            "spec.containers[0].resources.requests[memory]",
            "spec.containers[0].env[2]",
        ]
    );
}

#[test]
fn template_causes_warnings_only_when_it_changes() {
    let old = stateful_set();
    let mut new = old.clone();
    new["spec"]["template"]["spec"]["imagePullSecrets"] = json!([{}]);
    assert_eq!(
        warned_fields(kinds::STATEFUL_SET, &new, Some(&old)),
        ["spec.template.spec.imagePullSecrets[0].name"]
    );
    assert!(warned_fields(kinds::STATEFUL_SET, &new, Some(&new)).is_empty());
}

#[test]
fn gated_pod_is_created_with_a_condition() {
    let pod = created(
        kinds::POD,
        json!({"spec": {"schedulingGates": [{"name": "a"}]}}),
    );
    assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");
}

#[test]
fn stateful_set_ignores_the_hostname_and_subdomain_of_its_template() {
    let mut set = stateful_set();
    set["spec"]["template"]["spec"]["hostname"] = json!("a.example.com");
    set["spec"]["template"]["spec"]["subdomain"] = json!("example.com");
    assert!(validate::create(kinds::STATEFUL_SET, &set).is_empty());
}

#[test]
fn only_the_type_of_a_claim_template_can_change() {
    let old = stateful_set();
    let mut new = old.clone();
    new["spec"]["volumeClaimTemplates"][0]["apiVersion"] = json!("core/v1");
    assert!(validate::update(kinds::STATEFUL_SET, &new, &old).is_empty());
    new["spec"]["volumeClaimTemplates"][0]["metadata"]["name"] = json!("other");
    assert_eq!(
        fields(validate::update(kinds::STATEFUL_SET, &new, &old)),
        ["spec"]
    );
}

#[test]
fn service_account_keeps_only_the_names_of_its_secrets() {
    let secrets = json!([{"name": "a", "namespace": "other"}]);
    let account = created(kinds::SERVICE_ACCOUNT, json!({"secrets": secrets}));
    assert_eq!(account["secrets"], json!([{"name": "a"}]));
}

#[test]
fn external_id_of_a_node_is_immutable() {
    let old = created(kinds::NODE, json!({"spec": {}}));
    let new = created(kinds::NODE, json!({"spec": {"externalID": "a"}}));
    assert_eq!(
        fields(validate::update(kinds::NODE, &new, &old)),
        ["spec.externalID"]
    );
}

#[test]
fn attributes_class_requires_a_csi_volume() {
    let invalid_fields = |mut spec: Value| {
        spec["accessModes"] = json!(["ReadWriteOnce"]);
        spec["capacity"] = json!({"storage": "1Gi"});
        spec["volumeAttributesClassName"] = json!("fast");
        let volume = created(kinds::PERSISTENT_VOLUME, json!({"spec": spec}));
        fields(validate::create(kinds::PERSISTENT_VOLUME, &volume))
    };
    assert_eq!(
        invalid_fields(json!({"hostPath": {"path": "/a"}})),
        ["spec.csi"]
    );
    assert!(invalid_fields(json!({"csi": {"driver": "a", "volumeHandle": "b"}})).is_empty());
}

#[test]
fn generation_of_a_csi_driver_counts_spec_changes() {
    let old = created(kinds::CSI_DRIVER, json!({}));
    let mut new = old.clone();
    strategy::prepare_update(kinds::CSI_DRIVER, &mut new, &old);
    assert_eq!(new["metadata"]["generation"], Value::Null);
    new["spec"]["requiresRepublish"] = json!(true);
    strategy::prepare_update(kinds::CSI_DRIVER, &mut new, &old);
    assert_eq!(new["metadata"]["generation"], 1);
}

#[test]
fn daemon_set_updates_at_most_all_nodes() {
    let invalid_fields = |amount: &str| {
        let workload = &stateful_set()["spec"];
        let spec = json!({
            "selector": workload["selector"],
            "template": workload["template"],
            "updateStrategy": {"rollingUpdate": {"maxUnavailable": amount}},
        });
        let set = created(kinds::DAEMON_SET, json!({"spec": spec}));
        fields(validate::create(kinds::DAEMON_SET, &set))
    };
    assert!(invalid_fields("100%").is_empty());
    assert_eq!(
        invalid_fields("101%"),
        ["spec.updateStrategy.rollingUpdate.maxUnavailable"]
    );
}

#[test]
fn autoscaler_target_needs_an_api_group() {
    let kind = kinds::HORIZONTAL_POD_AUTOSCALER;
    let target = json!({"apiVersion": "/v1", "kind": "Deployment", "name": "web"});
    let autoscaler = created(
        kind,
        json!({"spec": {"maxReplicas": 1, "scaleTargetRef": target}}),
    );
    assert_eq!(
        fields(validate::create(kind, &autoscaler)),
        ["spec.scaleTargetRef.apiVersion"]
    );
}
