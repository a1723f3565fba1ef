//! Robustness test: replaces each field of the objects in `tests/golden` with a range of unexpected values. Checks that
//! processing such an object for a write never panics, whether or not the schema check runs first.

use serde_json::json;
use trireme_model::schema::FieldValidation;
use trireme_model::{Value, kinds, meta, scale};
use trireme_rules::kinds::KindRules;
use trireme_rules::{defaults, openapi, protobuf, schema, strategy, validate};

fn manifests() -> Vec<Value> {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");
    let mut manifests = Vec::new();
    for entry in std::fs::read_dir(dir).expect("read the golden directory") {
        let text = std::fs::read_to_string(entry.expect("read a directory entry").path())
            .expect("read the golden file");
        for block in text
            .split("\n--- ")
            .filter_map(|block| block.strip_prefix("stored\n"))
        {
            let block = block.split("\n=== ").next().unwrap_or(block);
            let (object, _) = schema::parse_yaml(block.as_bytes()).expect("a stored object");
            let version = meta::api_version(&object);
            let kind = meta::kind(&object);
            // Skip custom resources, whose kinds are not built in.
            if kinds::Kinds::built_in().find_kind(version, kind).is_some() {
                manifests.push(object);
            }
        }
    }
    manifests
}

/// Collects a JSON pointer to every node of the value.
fn pointers(value: &Value, pointer: &str, found: &mut Vec<String>) {
    found.push(pointer.to_owned());
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                let key = key.replace('~', "~0").replace('/', "~1");
                pointers(value, &format!("{pointer}/{key}"), found);
            }
        }
        Value::Array(list) => {
            for (index, value) in list.iter().enumerate() {
                pointers(value, &format!("{pointer}/{index}"), found);
            }
        }
        _ => {}
    }
}

fn write(kind: &kinds::Kind, object: &Value, old: &Value) {
    let now = "2026-01-02T03:04:05Z".parse().expect("a time");
    let mut created = object.clone();
    defaults::apply(kind, &mut created);
    strategy::prepare_create(kind, &mut created, "u", now);
    let _ = validate::create(kind, &created);
    for (new, old) in [(object, old), (old, object)] {
        let mut updated = new.clone();
        defaults::apply(kind, &mut updated);
        strategy::prepare_update(kind, &mut updated, old);
        let _ = validate::update(kind, &updated, old);
        let mut updated = new.clone();
        strategy::prepare_status_update(kind, &mut updated, old);
        let _ = validate::status_update(kind, &updated, old);
        let mut updated = new.clone();
        strategy::prepare_finalize(&mut updated, old);
        let _ = validate::ephemeral_containers_update(new, old);
    }

    let _ = validate::scale(object);
    let _ = validate::binding(object);
    let _ = validate::token_request(object);
    let mut scaled = object.clone();
    scale::merge_scale(kind, &mut scaled, &scale::scale_of(kind, object));

    let _ = protobuf::encode(object);
    let mut view = object.clone();
    kinds::EVENTS_EVENT.to_served(&mut view);
    kinds::EVENTS_EVENT.to_stored(&mut view);
    let _ = (
        meta::name(object),
        meta::labels(object),
        meta::controller_of(object),
    );
}

#[test]
fn unexpected_values_do_not_panic() {
    let unexpected = [
        json!(null),
        json!(true),
        json!(-3),
        json!(1.5e300),
        json!(u64::MAX),
        json!(""),
        json!("\u{0}é\n/../%"),
        json!([]),
        json!([null, 3, "x", {}]),
        json!({}),
        json!({"": {"x": null}, "type": 3}),
    ];

    let manifests = manifests();
    assert!(
        manifests.len() > 15,
        "found only {} manifests in the golden files",
        manifests.len()
    );
    for old in &manifests {
        let kind = kinds::Kinds::built_in()
            .find_kind(meta::api_version(old), meta::kind(old))
            .cloned()
            .expect("a kind");
        let mut found = Vec::new();
        pointers(old, "", &mut found);
        for pointer in &found {
            for value in &unexpected {
                let mut object = old.clone();
                *object
                    .pointer_mut(pointer)
                    .expect("the pointer exists in the object") = value.clone();
                write(&kind, &object, old);
                for mode in [
                    FieldValidation::Ignore,
                    FieldValidation::Warn,
                    FieldValidation::Strict,
                ] {
                    let mut checked = object.clone();
                    if schema::check(&kind, &mut checked, mode).is_ok() {
                        write(&kind, &checked, old);
                    }
                }
            }
        }
    }
}

#[test]
fn stored_objects_survive_protobuf() {
    for object in manifests() {
        let kind = kinds::Kinds::built_in()
            .find_kind(meta::api_version(&object), meta::kind(&object))
            .cloned()
            .expect("a kind");
        if kind.is_custom() {
            // Custom resources have no protobuf encoding.
            assert!(protobuf::encode(&object).is_err());
            continue;
        }
        let bytes = protobuf::encode(&object).expect("encodes");
        let mut decoded = protobuf::decode(&bytes).expect("decodes");
        // Protobuf omits empty strings. Apply the defaults to restore the fields whose default is the empty string.
        defaults::apply(&kind, &mut decoded);
        assert_eq!(decoded, object);
    }
}

#[test]
fn openapi_documents_are_deterministic() {
    let kinds = kinds::Kinds::built_in();
    let first = openapi::v2(&kinds);
    assert_eq!(first.hash, openapi::v2(&kinds).hash);
    assert!(!openapi::v2_protobuf(&kinds).is_empty());
    assert!(
        first.bytes.len() < 3 << 20,
        "the OpenAPI v2 document is too large for the server to cache"
    );
}
