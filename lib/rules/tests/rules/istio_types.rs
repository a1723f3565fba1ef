//! Tests that stored Istio objects round-trip through their typed structs without loss.

use serde::Serialize;
use trireme_model::istio::{
    self, DestinationRuleSpec, EnvoyFilterSpec, GatewaySpec, Object, ServiceEntrySpec, SidecarSpec,
    VirtualServiceSpec, WorkloadEntrySpec,
};
use trireme_model::typed::Typed;
use trireme_model::{Value, schema};

/// Returns the stored objects from the Istio golden files.
fn stored() -> Vec<Value> {
    let mut objects = Vec::new();
    for text in [
        include_str!("../golden/istio.txt"),
        include_str!("../golden/istio-slides.txt"),
    ] {
        for block in text
            .split("\n--- ")
            .filter_map(|block| block.strip_prefix("stored\n"))
        {
            let block = block.split("\n=== ").next().unwrap_or(block);
            objects.push(schema::parse_yaml(block.as_bytes()).expect("YAML").0);
        }
    }
    objects
}

fn assert_round_trip<S: Default + Serialize + PartialEq + std::fmt::Debug>(object: &Value)
where
    Object<S>: Typed,
{
    let decoded: Object<S> = Typed::read(object.clone()).expect("decode the stored object");
    let encoded = serde_json::to_value(&decoded).expect("encode the typed object");
    let second: Object<S> = Typed::read(encoded.clone()).expect("decode the encoded object");
    assert_eq!(second, decoded);
    assert_fields_kept(&object["spec"], &encoded["spec"], "spec");
}

/// Asserts that the round trip preserves every field, except fields that have their default value. Durations may be
/// formatted differently.
fn assert_fields_kept(before: &Value, after: &Value, path: &str) {
    match (before, after) {
        (Value::Object(before), Value::Object(after)) => {
            for (name, value) in before {
                let empty = match value {
                    Value::Null => true,
                    Value::Bool(flag) => !flag,
                    Value::Number(number) => number.as_f64() == Some(0.0),
                    Value::String(text) => {
                        // The round trip may drop an empty string or an enum's default value. The listed strings are
                        // the defaults, which are the first value of each enum.
                        text.is_empty()
                            || ["NONE", "V1", "DISABLE", "PASSTHROUGH", "MESH_EXTERNAL"]
                                .contains(&text.as_str())
                            || ["REGISTRY_ONLY", "ANY"].contains(&text.as_str())
                    }
                    Value::Array(items) => items.is_empty(),
                    Value::Object(map) => map.is_empty(),
                };
                match after.get(name) {
                    Some(other) => assert_fields_kept(value, other, &format!("{path}.{name}")),
                    None => assert!(empty, "{path}.{name} was lost in the round trip"),
                }
            }
        }
        (Value::Array(before), Value::Array(after)) => {
            assert_eq!(before.len(), after.len(), "{path}");
            for (index, (before, after)) in before.iter().zip(after).enumerate() {
                assert_fields_kept(before, after, &format!("{path}[{index}]"));
            }
        }
        (Value::String(before), Value::String(after)) if before != after => {
            let duration = |text: &str| text.parse::<istio::Duration>().expect("a duration");
            assert_eq!(duration(before), duration(after), "{path}");
        }
        (Value::Number(before), Value::Number(after)) => {
            assert_eq!(before.as_f64(), after.as_f64(), "{path}");
        }
        (before, after) => assert_eq!(before, after, "{path}"),
    }
}

#[test]
fn stored_objects_are_read_without_loss() {
    let mut seen = std::collections::BTreeSet::new();
    for object in stored() {
        let kind = object["kind"].as_str().expect("a kind").to_owned();
        match kind.as_str() {
            "VirtualService" => assert_round_trip::<VirtualServiceSpec>(&object),
            "DestinationRule" => assert_round_trip::<DestinationRuleSpec>(&object),
            "Gateway" => assert_round_trip::<GatewaySpec>(&object),
            "ServiceEntry" => assert_round_trip::<ServiceEntrySpec>(&object),
            "WorkloadEntry" => assert_round_trip::<WorkloadEntrySpec>(&object),
            "Sidecar" => assert_round_trip::<SidecarSpec>(&object),
            "EnvoyFilter" => assert_round_trip::<EnvoyFilterSpec>(&object),
            other => panic!("no type for {other}"),
        }
        seen.insert(kind);
    }
    assert_eq!(seen.len(), 7, "{seen:?}");
}
