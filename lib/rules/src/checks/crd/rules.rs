//! Validation of a CRD's CEL rules: compilation and estimated cost.

use std::sync::Arc;

use serde_json::Value;
use trireme_cel::{CompileError, Program, Type};
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};

use crate::schema::{Rule, Structural, field_path, shape};

/// Maximum estimated CEL cost of one CRD validation rule. The estimate is the cost of one evaluation, multiplied by the
/// number of values that the rule can apply to.
const MAX_ESTIMATED_COST: u64 = 10_000_000;
/// Maximum estimated total cost of all the rules of a schema.
const MAX_ESTIMATED_TOTAL_COST: u64 = 100_000_000;
/// Number of CEL rules to report, most expensive first, when the total estimated cost of a CRD schema's rules is too
/// high.
const MAX_REPORTED_RULES: usize = 4;

const REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// Validates the fields of each `x-kubernetes-validations` entry of one schema node. The CEL expressions are not
/// compiled here.
pub fn check_rule_fields(schema: &Value, path: &str, errors: &mut Errors) {
    for (index, rule) in items(&schema["x-kubernetes-validations"])
        .iter()
        .enumerate()
    {
        let rule_field = |field: &str| format!("{path}.x-kubernetes-validations[{index}].{field}");
        let has_line_breaks = |text: &str| text.contains(['\n', '\r']);
        let source = text(rule, "rule").trim();
        let message = text(rule, "message");
        if source.is_empty() {
            errors.push(FieldError::required(
                rule_field("rule"),
                "rule is not specified",
            ));
        } else if !message.is_empty() && message.trim().is_empty() {
            let detail = "must be non-empty if specified";
            errors.push(FieldError::invalid(rule_field("message"), message, detail));
        } else if has_line_breaks(message.trim()) {
            let detail = "must not contain line breaks";
            errors.push(FieldError::invalid(rule_field("message"), message, detail));
        } else if has_line_breaks(source) && message.is_empty() {
            let detail = "message must be specified if rule contains line breaks";
            errors.push(FieldError::required(rule_field("message"), detail));
        }
        let expression = text(rule, "messageExpression");
        if !expression.is_empty() && expression.trim().is_empty() {
            let detail = "messageExpression must be non-empty if specified";
            errors.push(FieldError::required(
                rule_field("messageExpression"),
                detail,
            ));
        }
        if let Some(reason) = rule["reason"]
            .as_str()
            .filter(|reason| !REASONS.contains(reason))
        {
            errors.push(FieldError::not_supported(
                rule_field("reason"),
                reason,
                &REASONS,
            ));
        }
        let field = text(rule, "fieldPath");
        let detail = if field.is_empty() {
            continue;
        } else if field.trim().is_empty() {
            "must be non-empty if specified"
        } else if has_line_breaks(field) {
            "must not contain line breaks"
        } else if field_path(field.trim(), &Structural::read_subschema(schema)).is_err() {
            "must be a valid path"
        } else {
            continue;
        };
        errors.push(FieldError::invalid(rule_field("fieldPath"), field, detail));
    }
}

/// Compiles all the rules of a valid structural schema and checks their cost.
pub fn check(schema: &Value, path: &str, errors: &mut Errors) {
    let mut costs = Costs::default();
    let root = Structural::read(schema);
    let position = SchemaPosition {
        path: path.to_owned(),
        cardinality: Some(1),
        uncorrelatable: None,
    };
    costs.schema(schema, &root, position, errors);
    if costs.total > MAX_ESTIMATED_TOTAL_COST {
        costs
            .rule_costs
            .sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
        for (_, rule) in costs.rule_costs.into_iter().take(MAX_REPORTED_RULES) {
            let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            errors.push(FieldError::forbidden(rule, detail));
        }
        let subject =
            "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        let detail = budget_exceeded_message(subject, costs.total, MAX_ESTIMATED_TOTAL_COST);
        errors.push(FieldError::forbidden(path, detail));
    }
}

/// The location of a node in a CRD schema, with the facts about its ancestors that are needed to check the node's CEL
/// rules.
#[derive(Clone)]
struct SchemaPosition {
    path: String,
    /// Maximum number of values that this node can describe in one object, or `None` if the number is unbounded.
    cardinality: Option<u64>,
    /// Path of an enclosing list whose items cannot be matched to their old versions during an update, if there is one.
    /// CEL rules inside such a list cannot use `oldSelf`.
    uncorrelatable: Option<String>,
}

#[derive(Default)]
struct Costs {
    total: u64,
    rule_costs: Vec<(u64, String)>,
}

impl Costs {
    fn schema(
        &mut self,
        schema: &Value,
        structural: &Structural,
        position: SchemaPosition,
        errors: &mut Errors,
    ) {
        self.rules(schema, structural, &position, errors);
        let child_position =
            |field: &str, cardinality: Option<u64>, uncorrelatable: Option<&String>| {
                SchemaPosition {
                    path: format!("{}.{field}", position.path),
                    cardinality: position
                        .cardinality
                        .zip(cardinality)
                        .map(|(outer, inner)| outer.saturating_mul(inner)),
                    uncorrelatable: position.uncorrelatable.clone().or(uncorrelatable.cloned()),
                }
            };
        for (name, property) in &structural.properties {
            let position = child_position(&format!("properties[{name}]"), Some(1), None);
            self.schema(&schema["properties"][name], property, position, errors);
        }

        if let Some(values) = &structural.additional {
            let max = schema["maxProperties"].as_u64();
            let position = child_position("additionalProperties", max, None);
            self.schema(&schema["additionalProperties"], values, position, errors);
        }

        if let Some(items) = &structural.items {
            let max = schema["maxItems"].as_u64();
            let map = text(schema, "x-kubernetes-list-type") == "map";
            let position = child_position("items", max, (!map).then_some(&position.path));
            self.schema(&schema["items"], items, position, errors);
        }
    }

    fn rules(
        &mut self,
        schema: &Value,
        structural: &Structural,
        position: &SchemaPosition,
        errors: &mut Errors,
    ) {
        let rules = items(&schema["x-kubernetes-validations"]);
        if rules.is_empty() {
            return;
        }
        let Some(shape) = shape(structural).map(Arc::new) else {
            let path = format!("{}.x-kubernetes-validations", position.path);
            let detail = "validation rules are not supported on a schema without a type that CEL can represent";
            return errors.push(FieldError::forbidden(path, detail));
        };

        let cardinality = position
            .cardinality
            .unwrap_or_else(|| shape.max_occurrences());
        for (index, source) in rules.iter().enumerate() {
            let rule_field = |field: &str| {
                format!(
                    "{}.x-kubernetes-validations[{index}].{field}",
                    position.path
                )
            };
            let rule = Rule::read(source);
            let compiled = rule.compile(&shape);
            let mut check_program =
                |compilation: &Result<Program, CompileError>, expected: Type, subject: &str| {
                    let (field, name) = match subject {
                        "" => ("rule", "cel expression must evaluate to a bool"),
                        _ => (
                            "messageExpression",
                            "messageExpression must evaluate to a string",
                        ),
                    };
                    let detail = match compilation {
                        Ok(program) if *program.result() == expected => {
                            return Some(program.max_cost());
                        }
                        Ok(_) => name.to_owned(),
                        Err(detail) => format!("{subject}compilation failed: {detail}"),
                    };
                    errors.push(FieldError::invalid(
                        rule_field(field),
                        source.clone(),
                        detail,
                    ));
                    None
                };

            let cost = check_program(&compiled.program, Type::Bool, "");
            let message = compiled.message.as_ref();
            let message = message
                .and_then(|message| check_program(message, Type::String, "messageExpression "));
            for (cost, field, subject) in [
                (
                    cost.map(|cost| cost.saturating_mul(cardinality)),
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
                if cost > MAX_ESTIMATED_COST {
                    let detail = budget_exceeded_message(subject, cost, MAX_ESTIMATED_COST);
                    errors.push(FieldError::forbidden(rule_field(field), detail));
                }
                self.total = self.total.saturating_add(cost);
                self.rule_costs.push((cost, rule_field(field)));
            }

            let transition = matches!(&compiled.program, Ok(it) if it.mentions("oldSelf"));
            if let (true, Some(uncorrelatable)) = (transition, &position.uncorrelatable) {
                let detail = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {uncorrelatable}"
                );
                errors.push(FieldError::invalid(
                    rule_field("rule"),
                    rule.rule.as_str(),
                    detail,
                ));
            }

            if !transition && !source["optionalOldSelf"].is_null() {
                let detail = "may not be set if oldSelf is not used in rule";
                let value = source["optionalOldSelf"].clone();
                errors.push(FieldError::invalid(
                    rule_field("optionalOldSelf"),
                    value,
                    detail,
                ));
            }
        }
    }
}

fn budget_exceeded_message(subject: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };
    format!(
        "{subject} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and \
         maxLength where arrays, maps, and strings are declared)"
    )
}
