//! The values that the generator gives to a field.

use serde_json::{Value, json};
use trireme_model::schema::tree::{Container, Field, Rule, Shape, Type};

/// Plausible values from `values.yaml`, by `Type.field`, `field` or the name of the field's type.
pub struct Values(Value);

impl Values {
    pub fn parse(yaml: &str) -> Values {
        Values(trireme_yaml::from_str(yaml).expect("YAML"))
    }

    fn listed(&self, key: &str) -> Option<Vec<Value>> {
        self.0[key].as_array().cloned()
    }

    /// Returns the values for a field, starting with its `current` one. The generator descends into the first.
    pub fn of(&self, of: &Type, field: &Field, current: Option<&Value>) -> Vec<Value> {
        let last_name = |name: &'static str| name.rsplit('.').next().unwrap_or(name);
        let listed = self.listed(&format!("{}.{}", last_name(of.name), field.name));
        // `notPaths` has the values of `paths`.
        let positive = field
            .name
            .strip_prefix("not")
            .map(|rest| rest[..1].to_lowercase() + &rest[1..]);
        let by_name = || self.listed(positive.as_deref().unwrap_or(field.name));
        let mut items = match field.shape {
            Shape::Struct(index) => {
                let name = trireme_model::schema::tree::tree().types[index].name;
                listed
                    .or_else(|| self.listed(last_name(name)))
                    .unwrap_or_else(|| vec![json!({})])
            }
            _ if field.rule != Rule::None && field.rule != Rule::Unsigned32 => {
                listed.unwrap_or_default()
            }
            _ => listed.or_else(by_name).unwrap_or_default(),
        };
        // Envoy reads the files that its configuration names, so they must exist.
        if !items
            .iter()
            .any(|item| item.as_str().is_some_and(|text| text.ends_with(".pem")))
        {
            items.extend(extremes(field));
        }

        let key = self.0["mapKeys"][field.name].as_str().unwrap_or("app");
        let mut values: Vec<Value> = current.into_iter().cloned().collect();
        values.extend(items.iter().map(|item| match field.container {
            Container::One => item.clone(),
            Container::List => json!([item]),
            Container::Map => json!({key: item}),
        }));
        match (field.container, items.first()) {
            (Container::List, Some(first)) => values.push(json!([first, first])),
            (Container::Map, Some(first)) => values.push(json!({"a b/%": first})),
            _ => {}
        }
        values
    }
}

fn extremes(field: &Field) -> Vec<Value> {
    let values = match (&field.rule, field.shape) {
        (Rule::OneOf(names), _) => json!(names),
        (Rule::Duration | Rule::DurationOrZero, _) => json!(["3s", "0s", "1ms", "876000h"]),
        (Rule::Unsigned32, _) => json!([0, 1, 101, u32::MAX]),
        (_, Shape::Int32 | Shape::Int64) => json!([0, 1, 101, -1, i32::MAX]),
        (_, Shape::Double) => json!([0, 0.001, 50, 101, -1]),
        (_, Shape::Bool) => json!([true, false]),
        (_, Shape::String) => json!(["x", "*", "", "a b/%(ü", "a\nb"]),
        (_, Shape::Bytes) => json!(["AP8="]),
        (_, Shape::Raw) => json!([{}]),
        _ => json!([]),
    };
    values.as_array().cloned().unwrap_or_default()
}
