//! Tests of the schema check of built-in kinds and custom resources.

use serde_json::{Value, json};
use trireme_model::kinds::custom::ParsedCrd;
use trireme_model::kinds::{self, DEPLOYMENT};

use super::{FieldValidation, KindSchema, check, check_type};

fn rejection(kind: &kinds::Kind, mut object: serde_json::Value) -> String {
    let status = check(kind, &mut object, FieldValidation::Strict).unwrap_err();
    assert_eq!((status.code, status.reason.as_str()), (400, "BadRequest"));
    let prefix = format!(
        "{0} in version \"v1\" cannot be handled as a {0}: ",
        kind.kind()
    );
    status
        .message
        .strip_prefix(&prefix)
        .expect("the message has the standard prefix")
        .to_owned()
}

#[test]
fn unknown_fields_are_reported_with_their_path() {
    let object = json!({"spec": {"foo": 1, "template": {"spec": {"containers": [{"name": "a", "imagee": "x"}]}}}});
    assert_eq!(
        rejection(kinds::DEPLOYMENT, object.clone()),
        "strict decoding error: unknown field \"spec.foo\", unknown field \"spec.template.spec.containers[0].imagee\""
    );
    let mut pruned = object;
    let warnings = check(kinds::DEPLOYMENT, &mut pruned, FieldValidation::Warn).unwrap();
    assert_eq!(warnings[0], "unknown field \"spec.foo\"");
    assert_eq!(
        pruned,
        json!({"spec": {"template": {"spec": {"containers": [{"name": "a"}]}}}})
    );
}

#[test]
fn wrong_types_are_rejected_with_go_decoder_messages() {
    for (object, message) in [
        (
            json!({"spec": {"replicas": "three"}}),
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32",
        ),
        (
            json!({"spec": {"replicas": 1.5}}),
            "json: cannot unmarshal number 1.5 into Go struct field DeploymentSpec.spec.replicas of type int32",
        ),
        (
            json!({"spec": {"template": {"spec": {"containers": {"name": "a"}}}}}),
            "json: cannot unmarshal object into Go struct field PodSpec.spec.template.spec.containers of type []v1.Container",
        ),
        (
            json!({"spec": {"template": {"spec": {"containers": [{"image": 3}]}}}}),
            "json: cannot unmarshal number into Go struct field Container.spec.template.spec.containers.image of type string",
        ),
        (
            json!({"metadata": {"labels": {"a": 1}}}),
            "json: cannot unmarshal number into Go struct field ObjectMeta.metadata.labels of type string",
        ),
        (
            json!({"spec": []}),
            "json: cannot unmarshal array into Go struct field Deployment.spec of type v1.DeploymentSpec",
        ),
        (
            json!([]),
            "json: cannot unmarshal array into Go value of type v1.Deployment",
        ),
    ] {
        assert_eq!(rejection(kinds::DEPLOYMENT, object), message);
    }

    assert_eq!(
        rejection(kinds::SECRET, json!({"data": {"a": "###"}})),
        "data.a: illegal base64 data at input byte 0"
    );
}

#[test]
fn values_are_canonicalized() {
    let mut pod = json!({"metadata": {"creationTimestamp": null, "labels": {"a": null}}, "spec": {"containers": [
            {"name": "a", "resources": {"requests": {"cpu": 1, "memory": "0.5Gi"}, "limits": {"cpu": "1500m"}}}, null]}});
    check(kinds::POD, &mut pod, FieldValidation::Strict).unwrap();
    assert_eq!(
        pod,
        json!({"metadata": {"labels": {"a": ""}}, "spec": {"containers": [
                {"name": "a", "resources": {"requests": {"cpu": "1", "memory": "512Mi"}, "limits": {"cpu": "1500m"}}}, {}]}})
    );
    let mut eviction = json!({"deleteOptions": {"apiVersion": "v1", "kind": "DeleteOptions"}});
    let definition = "io.k8s.api.policy.v1.Eviction";
    check_type(
        definition,
        "v1",
        &mut eviction,
        Vec::new(),
        FieldValidation::Strict,
    )
    .unwrap();
    assert_eq!(eviction["deleteOptions"]["kind"], "DeleteOptions");
    let mut lease =
        json!({"spec": {"renewTime": "2026-01-02T03:04:05Z", "leaseDurationSeconds": 40}});
    check(kinds::LEASE, &mut lease, FieldValidation::Strict).unwrap();
    assert_eq!(lease["spec"]["renewTime"], "2026-01-02T03:04:05.000000Z");
    let mut service = json!({"spec": {"ports": [{"port": 80, "targetPort": "http"}, {"port": 81, "targetPort": 8081}]}});
    check(kinds::SERVICE, &mut service, FieldValidation::Strict).unwrap();
}

#[test]
fn stored_object_gets_current_schema() {
    let schema = |fields: Value| {
        let spec = json!({"type": "object", "properties": fields});
        json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}})
    };
    let definition = json!({"metadata": {"name": "tabs.example.com", "generation": 2}, "spec": {
    "group": "example.com", "scope": "Cluster", "names": {"plural": "tabs", "kind": "Tab"},
    "versions": [
        {"name": "v1", "served": true, "storage": true, "schema": schema(json!({
            "size": {"type": "integer", "default": 1}, "old": {"type": "string"}}))},
        {"name": "v2", "served": true, "storage": false, "schema": schema(json!({"size": {"type": "integer"}}))},
    ]}});
    let kinds = ParsedCrd::read(&definition).unwrap().kinds();
    let newest = &kinds[0];
    assert!(!newest.serves_stored_form() && newest.conversion_webhook().is_none());
    assert_eq!(newest.version(), "v2");
    let mut object = json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": "a"},
            "spec": {"old": "x", "gone": true}});
    let own = newest.in_version("example.com/v1").unwrap();
    own.apply_schema(&mut object);
    assert_eq!(object["spec"], json!({"old": "x", "size": 1}));
    newest.convert_from_other_version(&mut object);
    assert_eq!(object["apiVersion"], "example.com/v2");
    assert_eq!(object["spec"], json!({"size": 1}));
    assert!(DEPLOYMENT.in_version("apps/v1").is_none() && DEPLOYMENT.serves_stored_form());
}
