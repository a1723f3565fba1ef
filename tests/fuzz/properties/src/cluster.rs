//! Fuzz properties for input that the API server parses from clients.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::schema::FieldValidation;
use trireme_model::selector::{FieldSelector, LabelSelector};
use trireme_model::{manifest, meta};
use trireme_rules::{defaults, patch, protobuf, schema, strategy, validate};

/// Fuzzes the Kubernetes protobuf codec. If `bytes` decodes to an object that can be encoded, then decoding and
/// encoding that result again must produce the same bytes.
pub fn protobuf(bytes: &[u8]) {
    let Ok(object) = protobuf::decode(bytes) else {
        return;
    };
    let Ok(again) = protobuf::encode(&object) else {
        return;
    };
    let object_again = protobuf::decode(&again).expect("encoded output must decode");
    let twice = protobuf::encode(&object_again).expect("decoded output must encode again");
    assert_eq!(twice, again);
}

fn kind_of(object: &Value) -> Option<Kind> {
    let version = meta::api_version(object);
    let name = meta::kind(object);
    Kinds::built_in().find_kind(version, name).cloned()
}

/// Returns the object as a server would store it on create, or `None` if it is rejected.
fn created(kind: &Kind, mut object: Value) -> Option<Value> {
    schema::check(kind, &mut object, FieldValidation::Warn).ok()?;
    defaults::apply(kind, &mut object);
    let now = "2026-01-02T03:04:05Z".parse().expect("valid timestamp");
    strategy::prepare_create(kind, &mut object, "u", now);
    validate::create(kind, &object).is_empty().then_some(object)
}

/// Parses the input as a JSON or YAML object of any kind. If the object is accepted and can be encoded as protobuf, the
/// encoded object must decode successfully.
pub fn objects(bytes: &[u8]) {
    let Ok(object) = manifest::parse_body(bytes).map(|document| document.value) else {
        return;
    };
    let stored = kind_of(&object).and_then(|kind| created(&kind, object));
    if let Some(message) = stored.and_then(|it| protobuf::encode(&it).ok()) {
        protobuf::decode(&message).expect("encoded output must decode");
    }
}

/// Fuzzes JSON Patch, strategic merge patch and JSON merge patch. The input consists of two JSON documents: an object
/// and a patch. No patch type may panic, and applying a merge patch twice must give the same result as applying it
/// once.
pub fn patches(bytes: &[u8]) {
    let mut both = serde_json::Deserializer::from_slice(bytes).into_iter::<Value>();
    let (Some(Ok(object)), Some(Ok(change))) = (both.next(), both.next()) else {
        return;
    };
    let _ = patch::json(&object, &change);
    if let Some(kind) = kind_of(&object) {
        let _ = patch::strategic(&kind, &object, &change);
    }
    if let Ok(merged) = patch::merge(&object, &change) {
        assert_eq!(patch::merge(&merged, &change).ok(), Some(merged));
    }
}

/// Fuzzes the label selector and field selector parsers. If the input parses as a selector, evaluating it against a pod
/// must not panic. An empty selector must match the pod.
pub fn selectors(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let pod = json!({"metadata": {"name": "a", "labels": {"app": "web", "n": "3"}}});
    if let Ok(labels) = LabelSelector::parse(&text) {
        assert!(labels.matches_object(&pod) || !labels.is_everything());
    }
    if let Ok(fields) = FieldSelector::parse(kinds::POD, &text) {
        assert!(fields.matches(kinds::POD, &pod) || !fields.is_everything());
    }
}

/// Parses the input as a CEL validation rule of a schema field, checks the rule's types and cost, and evaluates the
/// rule against the field's default value.
pub fn expressions(bytes: &[u8]) {
    let text = json!({"type": "string", "maxLength": 64});
    let spec = json!({"type": "object",
        "properties": {"n": {"type": "integer"}, "text": text, "list": {"type": "array", "maxItems": 8, "items": text}},
        "default": {"n": 3, "text": "10.0.0.1/8", "list": ["1Gi", "https://a/b?c=d", "1.2.3"]},
        "x-kubernetes-validations": [{"rule": String::from_utf8_lossy(bytes)}]});
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "things.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"kind": "Thing", "plural": "things"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}]}});
    let accepted = created(kinds::CUSTOM_RESOURCE_DEFINITION, crd).is_some();
    assert!(accepted || bytes != b"true");
    assert!(!accepted || bytes != b"false");
}
