//! Tests of the validation and warnings that belong to Kubernetes' default feature gates.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::schema::FieldValidation;
use trireme_model::status::FieldError;
use trireme_rules::{defaults, schema, strategy, validate};

/// Returns a defaulted object of a namespaced kind.
fn object(kind: &Kind, spec: Value) -> Value {
    let metadata = json!({"name": "web", "namespace": "default", "resourceVersion": "1"});
    let mut object = json!({"metadata": metadata, "spec": spec});
    defaults::apply(kind, &mut object);
    object
}

fn pod(mut spec: Value) -> Value {
    if spec["containers"].is_null() {
        spec["containers"] = json!([{"name": "main", "image": "web"}]);
    }
    object(kinds::POD, spec)
}

fn fields(errors: Vec<FieldError>) -> Vec<String> {
    errors.into_iter().map(|error| error.field).collect()
}

fn invalid_pod_fields(spec: Value) -> Vec<String> {
    fields(validate::create(kinds::POD, &pod(spec)))
}

fn network_policy(cidrs: &[&str]) -> Value {
    let peers: Vec<Value> = cidrs
        .iter()
        .map(|cidr| json!({"ipBlock": {"cidr": cidr}}))
        .collect();
    let spec = json!({"podSelector": {}, "ingress": [{"from": peers}]});
    object(kinds::NETWORK_POLICY, spec)
}

#[test]
fn ambiguous_ip_block_is_rejected() {
    for cidr in ["10.0.0.1/8", "::ffff:10.0.0.0/104"] {
        let errors = validate::create(kinds::NETWORK_POLICY, &network_policy(&[cidr]));
        assert_eq!(fields(errors), ["spec.ingress[0].from[0].ipBlock.cidr"]);
    }
}

#[test]
fn stored_ambiguous_ip_block_can_move() {
    let old = network_policy(&["10.0.0.1/8"]);
    let new = network_policy(&["192.0.2.0/24", "10.0.0.1/8", "10.0.0.2/8"]);
    let errors = validate::update(kinds::NETWORK_POLICY, &new, &old);
    assert_eq!(fields(errors), ["spec.ingress[0].from[2].ipBlock.cidr"]);
}

#[test]
fn ingress_status_rejects_only_new_mapped_addresses() {
    let old = object(kinds::INGRESS, json!({}));
    let mut new = old.clone();
    new["status"] = json!({"loadBalancer": {"ingress": [{"ip": "::ffff:192.0.2.1"}]}});
    let errors = validate::status_update(kinds::INGRESS, &new, &old);
    assert_eq!(fields(errors), ["status.loadBalancer.ingress[0].ip"]);
    assert!(validate::status_update(kinds::INGRESS, &new, &new).is_empty());
}

#[test]
fn pod_level_request_covers_init_containers() {
    let init = json!({"name": "init", "image": "web", "resources": {"requests": {"cpu": "2"}}});
    let spec =
        |cpu: &str| json!({"initContainers": [init], "resources": {"requests": {"cpu": cpu}}});
    assert_eq!(invalid_pod_fields(spec("2")), [""; 0]);
    assert_eq!(
        invalid_pod_fields(spec("1")),
        ["spec.resources.requests[cpu]"]
    );

    let stored = pod(spec("1"));
    assert!(validate::update(kinds::POD, &stored, &stored).is_empty());
}

#[test]
fn hostname_override_is_validated() {
    let longest = json!({"hostnameOverride": format!("{}.b", "a".repeat(62))});
    assert_eq!(invalid_pod_fields(longest), [""; 0]);
    for spec in [
        json!({"hostnameOverride": format!("{}.b", "a".repeat(63))}),
        json!({"hostnameOverride": "web", "hostNetwork": true}),
        json!({"hostnameOverride": "web", "setHostnameAsFQDN": true}),
    ] {
        assert_eq!(invalid_pod_fields(spec), ["spec.hostnameOverride"]);
    }
}

#[test]
fn sleep_action_accepts_zero() {
    for (seconds, is_valid) in [(0, true), (-1, false)] {
        let lifecycle = json!({"preStop": {"sleep": {"seconds": seconds}}});
        let spec =
            json!({"containers": [{"name": "main", "image": "web", "lifecycle": lifecycle}]});
        assert_eq!(invalid_pod_fields(spec).is_empty(), is_valid);
    }
}

#[test]
fn only_an_unbound_pod_can_be_nominated() {
    let nominate = |old: Value| {
        let mut new = old.clone();
        new["status"] = json!({"nominatedNodeName": "b"});
        fields(validate::status_update(kinds::POD, &new, &old))
    };
    assert_eq!(nominate(pod(json!({}))), [""; 0]);
    assert_eq!(
        nominate(pod(json!({"nodeName": "a"}))),
        ["status.nominatedNodeName"]
    );
}

#[test]
fn selinux_mount_option_gets_a_warning() {
    for (policy, count) in [("MountOption", 1), ("Recursive", 0)] {
        let pod = pod(json!({"securityContext": {"seLinuxChangePolicy": policy}}));
        let (_, warnings) = validate::with_warnings(kinds::POD, &pod, None);
        assert_eq!(warnings.len(), count, "{policy}");
    }
}

#[test]
fn csi_driver_gets_warnings_about_selinux_and_tokens() {
    let tokens = json!([{"audience": "vault"}]);
    for (spec, count) in [
        (json!({"seLinuxMount": false}), 0),
        (json!({"seLinuxMount": true}), 1),
        (json!({"tokenRequests": tokens}), 1),
        (
            json!({"tokenRequests": tokens, "serviceAccountTokenInSecrets": false}),
            0,
        ),
    ] {
        let warnings = validate::warnings(kinds::CSI_DRIVER, &json!({"spec": spec}));
        assert_eq!(warnings.len(), count, "{spec}");
    }
}

#[test]
fn service_cidr_writes_ignore_the_status() {
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    let mut request = json!({"metadata": {"name": "extra"}, "status": status});
    let mut stored = request.clone();
    strategy::prepare_create(
        kinds::SERVICE_CIDR,
        &mut stored,
        "uid",
        jiff::Timestamp::UNIX_EPOCH,
    );
    assert!(stored["status"]["conditions"].is_null());

    strategy::prepare_update(kinds::SERVICE_CIDR, &mut request, &stored);
    assert!(request["status"]["conditions"].is_null());
}

#[test]
fn injected_sidecar_does_not_invalidate_pod_level_requests() {
    let resources = json!({"requests": {"cpu": "10m"}});
    let spec = json!({
        "resources": resources,
        "containers": [{"name": "main", "image": "web", "resources": resources}],
        "initContainers": [{"name": "istio-proxy", "image": "proxy", "restartPolicy": "Always", "resources": resources}],
    });
    assert_eq!(invalid_pod_fields(spec), [""; 0]);
}

#[test]
fn pod_level_request_that_omits_the_injected_sidecar_causes_a_warning() {
    let resources = json!({"requests": {"cpu": "10m"}});
    let warnings_for = |cpu: &str| {
        let injected = pod(json!({
            "resources": {"requests": {"cpu": cpu}},
            "containers": [{"name": "main", "image": "web", "resources": resources}],
            "initContainers": [{"name": "istio-proxy", "image": "proxy", "restartPolicy": "Always", "resources": resources}],
        }));
        validate::with_warnings(kinds::POD, &injected, None).1
    };
    assert_eq!(
        warnings_for("10m"),
        [
            "spec.resources.requests[cpu]: does not cover the istio-proxy sidecar; set it to at least 20m"
        ]
    );
    assert_eq!(warnings_for("20m"), [""; 0]);
}

#[test]
fn csi_volume_causes_a_warning_only_in_a_mirror_pod() {
    let volume = json!({"name": "data", "csi": {"driver": "example.com"}});
    let mut with_volume = pod(json!({"nodeName": "n1", "volumes": [volume]}));
    let (_, warnings) = validate::with_warnings(kinds::POD, &with_volume, None);
    assert_eq!(warnings, [""; 0]);

    with_volume["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});
    let (errors, warnings) = validate::with_warnings(kinds::POD, &with_volume, None);
    assert_eq!(fields(errors), [""; 0]);
    assert!(warnings[0].starts_with("spec.volumes[0].csi: "));
}

#[test]
fn claim_request_can_be_lowered_while_it_exceeds_the_capacity() {
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let claim = |storage: &str| {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": storage}}});
        let mut claim = object(kind, spec);
        claim["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
        claim
    };
    let lower_to = |storage: &str| fields(validate::update(kind, &claim(storage), &claim("9Gi")));
    assert_eq!(lower_to("2Gi"), [""; 0]);
    assert_eq!(lower_to("1Gi"), ["spec.resources.requests.storage"]);
}

#[test]
fn crd_schema_keeps_observed_generations() {
    let condition = json!({"type": "Established", "status": "True", "observedGeneration": 2});
    let mut crd = json!({"status": {"observedGeneration": 3, "conditions": [condition]}});
    schema::check(
        kinds::CUSTOM_RESOURCE_DEFINITION,
        &mut crd,
        FieldValidation::Strict,
    )
    .unwrap();
    assert_eq!(crd["status"]["observedGeneration"], 3);
    assert_eq!(crd["status"]["conditions"][0]["observedGeneration"], 2);
}
