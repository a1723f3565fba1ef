//! Generates Istio objects from their schemas, and checks each field's state in `mesh_fields.txt`.
//!
//! Every field of each object in `generated/seeds.yaml` is set in turn to plausible and to extreme values. Whatever
//! admission accepts must invalidate what it changes, yield xDS that the proxy and Envoy accept, and leave a bystander's
//! traffic alone. An implemented field must change the xDS. A field is left once it has shown an effect, unless the
//! test is the exhaustive one.

mod judge;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use trireme_model::schema::tree::{Container, Field, Shape, Type, tree};
use trireme_rules::mesh_fields::{self, State};
use trireme_rules::validate;

use super::{admit, file};
use crate::support;
use judge::Judge;
use values::Values;

/// Implemented fields that cannot change the xDS in this test, by the reason.
const WITHOUT_XDS: [(&str, &[&str]); 9] = [
    // Admission applies these to new pods. The tests of `ProxySettings` cover them.
    (
        "networking.ProxyConfigSpec",
        &["concurrency", "environmentVariables", "image", "selector"],
    ),
    // The control plane fetches keys with this timeout. `OPTIONAL` is the only presence.
    ("security.JWTRule", &["presence", "timeout"]),
    // These name the only place in which a patch can apply.
    ("networking.EnvoyFilterFilterChainMatch", &["filter"]),
    (
        "networking.EnvoyFilterFilterMatch",
        &[
            "name=envoy.filters.network.http_connection_manager",
            "name=envoy.http_connection_manager",
            "subFilter",
        ],
    ),
    (
        "networking.EnvoyFilterSubFilterMatch",
        &["name=envoy.filters.http.router", "name=envoy.router"],
    ),
    ("networking.EnvoyFilterRouteMatch", &["action"]),
    // The other operation requires a value, so no two objects differ only in it. `telemetry.rs` covers both.
    ("telemetry.TagOverride", &["operation"]),
    // Admission checks these together with the field that identifies the object. `targets.script` covers the kinds.
    ("security.PolicyTargetReference", &["group", "kind"]),
    // A name is for the reader.
    ("networking.SidecarPort", &["name"]),
];

struct Generator {
    judge: Judge,
    values: Values,
    is_exhaustive: bool,
    /// The fields, by type and name, that behaved as their state says.
    confirmed: BTreeSet<(&'static str, String)>,
    /// Admitted objects that differ from a seed in one field.
    admitted: Vec<Value>,
    generated: usize,
}

fn short_name(of: &Type) -> &'static str {
    of.name.trim_start_matches("io.istio.")
}

/// Returns `object` with `field` of the message at `pointer` set to `value`, and without the fields that it excludes.
fn with_field(
    object: &Value,
    pointer: &str,
    of: &Type,
    field: &Field,
    value: Option<&Value>,
) -> Value {
    let mut object = object.clone();
    let message = object
        .pointer_mut(pointer)
        .and_then(Value::as_object_mut)
        .expect(pointer);
    message.remove(field.name);
    if let Some(value) = value {
        for other in of
            .fields
            .iter()
            .filter(|other| !other.one_of.is_empty() && other.one_of == field.one_of)
        {
            message.remove(other.name);
        }
        message.insert(field.name.to_owned(), value.clone());
    }
    object
}

impl Generator {
    /// Varies each field of the message at `pointer`. Returns true if one of them has an effect, or if `has_effect`
    /// says that the message's presence has one.
    fn vary_message(
        &mut self,
        object: &Value,
        pointer: &str,
        of: &'static Type,
        mut has_effect: bool,
    ) -> bool {
        for field in &of.fields {
            let key = (short_name(of), field.name.to_owned());
            let is_message = matches!(field.shape, Shape::Struct(_));
            let is_done = has_effect && !is_message && self.confirmed.contains(&key);
            if (self.is_exhaustive || !is_done) && self.vary_field(object, pointer, of, field) {
                has_effect = true;
                self.confirmed.insert(key);
            }
        }
        has_effect
    }

    /// Returns true if an implemented field has an effect.
    fn vary_field(
        &mut self,
        object: &Value,
        pointer: &str,
        of: &'static Type,
        field: &'static Field,
    ) -> bool {
        let current = object.pointer(&format!("{pointer}/{}", field.name));
        let mut values = self.values.of(of, field, current);
        if !self.is_exhaustive
            && matches!(field.shape, Shape::Struct(_))
            && self
                .confirmed
                .contains(&(short_name(of), field.name.to_owned()))
        {
            values.truncate(1);
        }
        let mut outcomes = BTreeSet::new();
        for value in values.iter().map(Some).chain([None]) {
            let variant = with_field(object, pointer, of, field, value);
            let label = format!(
                "{} {pointer}/{}={}",
                object["kind"],
                field.name,
                json!(value)
            );
            self.generated += 1;
            if let Some(value) = value {
                self.confirm_unsupported(&variant, of, field, value);
            }
            if let Ok(stored) = admit(variant) {
                outcomes.insert(self.judge.apply(&stored, &label));
                self.admitted.push(stored);
            }
        }

        let is_implemented =
            mesh_fields::state(short_name(of), field.name, None) == Some(State::Implemented);
        let mut has_effect = outcomes.len() > 1;
        if let (Shape::Struct(index), Some(value), true) =
            (field.shape, values.first(), is_implemented)
        {
            let step = match field.container {
                Container::One => String::new(),
                Container::List => "/0".to_owned(),
                Container::Map => format!(
                    "/{}",
                    value
                        .as_object()
                        .and_then(|map| map.keys().next())
                        .expect(field.name)
                ),
            };
            let object = with_field(object, pointer, of, field, Some(value));
            let has_effect_before = has_effect
                || self
                    .confirmed
                    .contains(&(short_name(of), field.name.to_owned()));
            has_effect = self.vary_message(
                &object,
                &format!("{pointer}/{}{step}", field.name),
                &tree().types[index],
                has_effect_before,
            );
        }
        is_implemented && has_effect
    }

    /// Records a rejected or warned field as confirmed if admission reports it with the listed message.
    fn confirm_unsupported(&mut self, object: &Value, of: &Type, field: &Field, value: &Value) {
        let name = short_name(of);
        let kind = support::kind_of(object);
        let is_reported = match mesh_fields::state(name, field.name, value.as_str()) {
            Some(State::Rejected(reason)) => validate::create(kind, object)
                .iter()
                .any(|error| error.field.ends_with(field.name) && error.detail == reason),
            Some(State::Warned(reason)) => validate::warnings(kind, object)
                .iter()
                .any(|warning| warning.ends_with(&format!("{}: {reason}", field.name))),
            Some(State::Implemented) | None => false,
        };
        if is_reported {
            let of_value = format!("{}={}", field.name, value.as_str().unwrap_or_default());
            let has_own_state = mesh_fields::all()[name].contains_key(of_value.as_str());
            self.confirmed.insert((
                name,
                if has_own_state {
                    of_value
                } else {
                    field.name.to_owned()
                },
            ));
        }
    }

    /// Merges pairs of admitted objects, so that fields also meet each other.
    fn combine(&mut self, pairs: usize) {
        let admitted = std::mem::take(&mut self.admitted);
        // Multiples of two large primes spread the pairs over the list.
        for index in (0..pairs).filter(|_| !admitted.is_empty()) {
            let mut object = admitted[index * 7919 % admitted.len()].clone();
            merge(
                &mut object,
                &admitted[(index * 104_729 + 1) % admitted.len()],
            );
            self.generated += 1;
            if let Ok(stored) = admit(object) {
                self.judge.apply(&stored, &stored["spec"].to_string());
            }
        }
    }
}

/// Adds to `into` whatever only `from` has.
fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                merge(into.entry(name).or_insert_with(|| value.clone()), value);
            }
        }
        (Value::Array(into), Value::Array(from)) => into
            .iter_mut()
            .zip(from)
            .for_each(|(into, from)| merge(into, from)),
        _ => {}
    }
}

fn check_generated_objects(is_exhaustive: bool) {
    let directory = tempfile::tempdir().unwrap();
    let read = |name: &str| file(name).replace("$DIRECTORY", directory.path().to_str().unwrap());
    let mut generator = Generator {
        judge: Judge::new(&read("generated/context.yaml"), directory.path()),
        values: Values::parse(&read("generated/values.yaml")),
        is_exhaustive,
        confirmed: BTreeSet::new(),
        admitted: Vec::new(),
        generated: 0,
    };
    for mut seed in support::documents(&read("generated/seeds.yaml")) {
        let kind = support::kind_of(&seed);
        // Where two objects conflict, the older one wins.
        seed["metadata"]["creationTimestamp"] = "2026-02-01T00:00:00Z".into();
        seed["apiVersion"] = kind.api_version().into();
        admit(seed.clone()).unwrap_or_else(|error| panic!("{seed}: {error}"));
        let suffix = format!(".{}Spec", kind.kind());
        let mut types = tree().types.iter();
        let spec = types.find(|it| it.name.starts_with("io.istio.") && it.name.ends_with(&suffix));
        generator.vary_message(&seed, "/spec", spec.expect(&suffix), true);
        generator.combine(if is_exhaustive { 400 } else { 10 });
        generator.judge.delete(&seed);
    }

    let mut unconfirmed: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, fields) in mesh_fields::all()
        .iter()
        .filter(|(name, _)| name.contains('.'))
    {
        for field in fields.keys() {
            let is_exempt = WITHOUT_XDS
                .iter()
                .any(|(other, fields)| other == name && fields.contains(field));
            if !is_exempt && !generator.confirmed.contains(&(name, (*field).to_owned())) {
                unconfirmed.entry(name).or_default().push(field);
            }
        }
    }
    println!("{} objects generated", generator.generated);
    let failures = generator.judge.finish().into_iter();
    let mut failures: Vec<String> = failures
        .map(|(object, failure)| format!("{object}: {failure}"))
        .collect();
    failures.extend(
        unconfirmed
            .iter()
            .map(|(name, fields)| format!("{name} {fields:?} do not behave as their state says")),
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn every_field_is_implemented_rejected_or_warned_about() {
    check_generated_objects(false);
}

#[test]
#[ignore = "long: every field in every place"]
fn every_generated_object_yields_valid_configuration() {
    check_generated_objects(true);
}
