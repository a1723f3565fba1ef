//! Rules in CEL: whether they can be read, and what they can cost.

use std::sync::Arc;

use serde_json::Value;
use trireme_cel::{CompileError, Program, Type};

use crate::schema::{Rule, Structural, field_path, shape};
use crate::status::FieldError;
use crate::validate::{Errors, items, text};

/// The most that one rule may cost, as often as it can apply.
const COST_MAX: u64 = 10_000_000;
/// The most that all rules of a schema may cost together.
const TOTAL_MAX: u64 = 100_000_000;
/// Of rules that cost too much together, so many are named.
const NAMED_MAX: usize = 4;

const REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// What is wrong with the rules of one schema before they are read.
pub fn words(schema: &Value, path: &str, errors: &mut Errors) {
    for (index, rule) in items(&schema["x-kubernetes-validations"])
        .iter()
        .enumerate()
    {
        let at = |field: &str| format!("{path}.x-kubernetes-validations[{index}].{field}");
        let lines = |text: &str| text.contains(['\n', '\r']);
        let (written, message) = (text(rule, "rule").trim(), text(rule, "message"));
        if written.is_empty() {
            errors.push(FieldError::required(at("rule"), "rule is not specified"));
        } else if !message.is_empty() && message.trim().is_empty() {
            let why = "must be non-empty if specified";
            errors.push(FieldError::invalid(at("message"), message, why));
        } else if lines(message.trim()) {
            let why = "must not contain line breaks";
            errors.push(FieldError::invalid(at("message"), message, why));
        } else if lines(written) && message.is_empty() {
            let why = "message must be specified if rule contains line breaks";
            errors.push(FieldError::required(at("message"), why));
        }
        let expression = text(rule, "messageExpression");
        if !expression.is_empty() && expression.trim().is_empty() {
            let why = "messageExpression must be non-empty if specified";
            errors.push(FieldError::required(at("messageExpression"), why));
        }
        if let Some(reason) = rule["reason"].as_str().filter(|it| !REASONS.contains(it)) {
            errors.push(FieldError::not_supported(at("reason"), reason, &REASONS));
        }
        let field = text(rule, "fieldPath");
        let why = if field.is_empty() {
            continue;
        } else if field.trim().is_empty() {
            "must be non-empty if specified"
        } else if lines(field) {
            "must not contain line breaks"
        } else if field_path(field.trim(), &Structural::part(schema)).is_err() {
            "must be a valid path"
        } else {
            continue;
        };
        errors.push(FieldError::invalid(at("fieldPath"), field, why));
    }
}

/// Reads all rules of a schema whose structure is sound.
pub fn check(schema: &Value, path: &str, errors: &mut Errors) {
    let mut costs = Costs::default();
    let root = Structural::read(schema);
    let place = Place {
        path: path.to_owned(),
        repeated: Some(1),
        apart: None,
    };
    costs.schema(schema, &root, place, errors);
    if costs.total > TOTAL_MAX {
        costs.each.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
        for (_, rule) in costs.each.into_iter().take(NAMED_MAX) {
            let why = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            errors.push(FieldError::forbidden(rule, why));
        }
        let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        let why = exceeds(what, costs.total, TOTAL_MAX);
        errors.push(FieldError::forbidden(path, why));
    }
}

/// Where a schema stands.
#[derive(Clone)]
struct Place {
    path: String,
    /// How often its values can be there; none where nothing limits it.
    repeated: Option<u64>,
    /// The list around it whose items cannot be told from those before a change.
    apart: Option<String>,
}

#[derive(Default)]
struct Costs {
    total: u64,
    each: Vec<(u64, String)>,
}

impl Costs {
    fn schema(&mut self, schema: &Value, own: &Structural, place: Place, errors: &mut Errors) {
        self.rules(schema, own, &place, errors);
        let within = |field: &str, repeated: Option<u64>, apart: Option<&String>| Place {
            path: format!("{}.{field}", place.path),
            repeated: place
                .repeated
                .zip(repeated)
                .map(|(outer, inner)| outer.saturating_mul(inner)),
            apart: place.apart.clone().or(apart.cloned()),
        };
        for (name, property) in &own.properties {
            let place = within(&format!("properties[{name}]"), Some(1), None);
            self.schema(&schema["properties"][name], property, place, errors);
        }
        if let Some(values) = &own.additional {
            let most = schema["maxProperties"].as_u64();
            let place = within("additionalProperties", most, None);
            self.schema(&schema["additionalProperties"], values, place, errors);
        }
        if let Some(items) = &own.items {
            let most = schema["maxItems"].as_u64();
            let map = text(schema, "x-kubernetes-list-type") == "map";
            let place = within("items", most, (!map).then_some(&place.path));
            self.schema(&schema["items"], items, place, errors);
        }
    }

    fn rules(&mut self, schema: &Value, own: &Structural, place: &Place, errors: &mut Errors) {
        let rules = items(&schema["x-kubernetes-validations"]);
        if rules.is_empty() {
            return;
        }
        let Some(shape) = shape(own).map(Arc::new) else {
            let path = format!("{}.x-kubernetes-validations", place.path);
            let why = "rules cannot look at values of this schema";
            return errors.push(FieldError::forbidden(path, why));
        };
        let repeated = place.repeated.unwrap_or_else(|| shape.repeated_max());
        for (index, written) in rules.iter().enumerate() {
            let at =
                |field: &str| format!("{}.x-kubernetes-validations[{index}].{field}", place.path);
            let rule = Rule::read(written);
            let compiled = rule.compile(&shape);
            let mut judge = |read: &Result<Program, CompileError>, wanted: Type, what: &str| {
                let (field, name) = match what {
                    "" => ("rule", "cel expression must evaluate to a bool"),
                    _ => (
                        "messageExpression",
                        "messageExpression must evaluate to a string",
                    ),
                };
                let why = match read {
                    Ok(program) if *program.result() == wanted => return Some(program.cost_max()),
                    Ok(_) => name.to_owned(),
                    Err(why) => format!("{what}compilation failed: {why}"),
                };
                errors.push(FieldError::invalid(at(field), written.clone(), why));
                None
            };
            let cost = judge(&compiled.program, Type::Bool, "");
            let message = compiled.message.as_ref();
            let message = message.and_then(|it| judge(it, Type::Text, "messageExpression "));
            for (cost, field, what) in [
                (
                    cost.map(|cost| cost.saturating_mul(repeated)),
                    "rule",
                    "estimated rule cost",
                ),
                (
                    message,
                    "messageExpression",
                    "estimated messageExpression cost",
                ),
            ] {
                let Some(cost) = cost else {
                    continue;
                };
                if cost > COST_MAX {
                    let why = exceeds(what, cost, COST_MAX);
                    errors.push(FieldError::forbidden(at(field), why));
                }
                self.total = self.total.saturating_add(cost);
                self.each.push((cost, at(field)));
            }
            let transition = matches!(&compiled.program, Ok(it) if it.mentions("oldSelf"));
            if let (true, Some(apart)) = (transition, &place.apart) {
                let why = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {apart}"
                );
                errors.push(FieldError::invalid(at("rule"), rule.rule.as_str(), why));
            }
            if !transition && !written["optionalOldSelf"].is_null() {
                let why = "may not be set if oldSelf is not used in rule";
                let given = written["optionalOldSelf"].clone();
                errors.push(FieldError::invalid(at("optionalOldSelf"), given, why));
            }
        }
    }
}

fn exceeds(what: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and \
         maxLength where arrays, maps, and strings are declared)"
    )
}
