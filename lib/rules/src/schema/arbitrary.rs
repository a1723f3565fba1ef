//! Property tests on pseudo-random objects of every kind, generated from a seed.

use serde_json::{Map, Value, json};
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::patch;
use trireme_model::schema::FieldValidation;
use trireme_model::schema::tree::{Alternative, Container, Shape, tree};

use super::check;
use crate::protobuf;

const SEEDS: u64 = 12;
/// Maximum number of fields in a generated test object. The schema of the CRD kind is recursive, so the generator would
/// not terminate without a limit.
const MAX_FIELDS: u32 = 300;

struct Generator {
    state: u64,
    remaining_fields: u32,
}

impl Generator {
    /// Returns a pseudo-random number below `end`, using SplitMix64.
    fn next_below(&mut self, end: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    fn text(&mut self) -> String {
        format!("t{}", self.next_below(1000))
    }

    /// Generates a pseudo-random value of the given type. The value is never zero or empty, because protobuf does not
    /// distinguish such values from absent ones.
    fn value(&mut self, shape: Shape) -> Value {
        match shape {
            Shape::String => self.text().into(),
            Shape::Bool => true.into(),
            Shape::Int32 | Shape::Int64 => (self.next_below(1000) + 1).into(),
            Shape::Double => (self.next_below(1000) as f64 + 0.5).into(),
            Shape::Bytes => ["YQ==", "AP8=", "YWJj"][self.next_below(3) as usize].into(),
            Shape::Quantity => ["500m", "1Gi", "3"][self.next_below(3) as usize].into(),
            Shape::IntOrString => match self.next_below(2) {
                0 => self.text().into(),
                _ => (self.next_below(1000) + 1).into(),
            },
            Shape::Time => format!("2026-01-02T03:04:{}Z", self.next_below(50) + 10).into(),
            Shape::MicroTime => {
                format!("2026-01-02T03:04:05.{}Z", self.next_below(900) + 100_000).into()
            }
            Shape::Raw => json!({self.text(): [1, {"a": null}, "b"]}),
            Shape::Fields => json!({"f:spec": {self.text(): {}}}),
            Shape::Strings => json!([self.text(), "b"]),
            Shape::Struct(index) => self.message(index).into(),
            Shape::Or(index, alternative) => match (self.next_below(2), alternative) {
                (0, _) => self.message(index).into(),
                (_, Alternative::Bool) => true.into(),
                (_, Alternative::List) => vec![Value::Object(self.message(index))].into(),
                (_, Alternative::Strings) => json!([self.text()]),
            },
        }
    }

    fn message(&mut self, index: usize) -> Map<String, Value> {
        let mut map = Map::new();
        for field in &tree().types[index].fields {
            if let (true, Shape::Struct(inner)) = (field.inline, field.shape) {
                map.extend(self.message(inner));
                continue;
            }
            // Skip fields that are newer than the upstream protobuf definitions, because they have no field number.
            if field.number == 0 || self.remaining_fields == 0 || self.next_below(3) == 0 {
                continue;
            }
            self.remaining_fields -= 1;
            let count = match field.container {
                Container::One => 1,
                _ => self.next_below(2) + 1,
            };
            let mut values = Vec::new();
            for _ in 0..count {
                values.push((self.text(), self.value(field.shape)));
            }
            let value = match field.container {
                Container::One => values.remove(0).1,
                Container::List => values.into_iter().map(|(_, value)| value).collect(),
                Container::Map => values.into_iter().collect(),
            };
            map.insert(field.name.to_owned(), value);
        }
        map
    }
}

fn object(kind: &Kind, seed: u64) -> Value {
    let root = tree()
        .index(&kind.openapi_name())
        .expect("the kind has a schema");
    let mut generator = Generator {
        state: seed,
        remaining_fields: MAX_FIELDS,
    };
    let mut object = Value::Object(generator.message(root));
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind().into();
    object
}

/// Returns the JSON merge patch that turns `from` into `to`.
fn difference(from: &Value, to: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (from, to) else {
        return to.clone();
    };
    let mut patch = Map::new();
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        patch.insert(key.clone(), Value::Null);
    }
    for (key, value) in new
        .iter()
        .filter(|(key, value)| old.get(*key) != Some(*value))
    {
        let before = old.get(key).unwrap_or(&Value::Null);
        patch.insert(key.clone(), difference(before, value));
    }
    Value::Object(patch)
}

fn for_each_kind_and_seed(property: impl Fn(&Kind, u64)) {
    let kinds = Kinds::built_in();
    for kind in kinds.all().iter().filter(|kind| !kind.is_custom()) {
        (0..SEEDS).for_each(|seed| property(kind, seed));
    }
}

#[test]
fn objects_pass_the_schema_check_and_round_trip_through_protobuf() {
    for_each_kind_and_seed(|kind, seed| {
        let generated = object(kind, seed);
        let mut checked = generated.clone();
        let warnings = check(kind, &mut checked, FieldValidation::Strict);
        assert_eq!(warnings, Ok(Vec::new()), "{kind:?}, seed {seed}");
        assert_eq!(checked, generated, "{kind:?}, seed {seed}");
        let bytes = protobuf::encode(&generated).expect("the object encodes as protobuf");
        let decoded = protobuf::decode(&bytes);
        assert_eq!(decoded, Ok(generated), "{kind:?}, seed {seed}");
    });
}

#[test]
fn merge_patch_of_a_diff_yields_the_target() {
    for_each_kind_and_seed(|kind, seed| {
        // Remove nulls, because a merge patch treats them as deletions.
        let [from, to] = [seed, seed + SEEDS].map(|seed| without_nulls(object(kind, seed)));
        let patched = patch::merge(&from, &difference(&from, &to));
        assert_eq!(patched, Ok(to), "{kind:?}, seed {seed}");
    });
}

fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(map) => {
            let entries = map.into_iter().filter(|(_, value)| !value.is_null());
            entries
                .map(|(key, value)| (key, without_nulls(value)))
                .collect()
        }
        other => other,
    }
}
