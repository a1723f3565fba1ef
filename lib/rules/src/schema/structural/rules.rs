//! Evaluation of a CRD's CEL validation rules (`x-kubernetes-validations`).

use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value};
use trireme_cel::{CompileError, EvalError, Meter, Program, Shape, Type, Value as Found};
use trireme_model::status::{FieldError, FieldErrorKind, MAX_CAUSES};

use super::{Structural, flag, join, shape, text};

/// Maximum CEL runtime cost of one validation rule. This cost corresponds to about 0.1 seconds of evaluation.
pub(crate) const MAX_RULE_COST: u64 = 1_000_000;
/// Maximum total CEL runtime cost of all validation rules for one object. This cost corresponds to about one second of
/// evaluation.
const MAX_OBJECT_COST: u64 = 10_000_000;
/// Maximum total number of evaluation steps (see [`Meter`]) of all rules for one object.
const MAX_OBJECT_STEPS: u64 = 50_000_000;
/// Maximum length of the result of a `messageExpression`.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;

/// One validation rule, as written in the CRD.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub rule: String,
    message: String,
    pub message_expression: String,
    reason: FieldErrorKind,
    pub field_path: String,
    /// `optionalOldSelf`: if true, a transition rule is evaluated even when there is no old value.
    pub optional_old: bool,
}

/// A compiled rule and its message expression.
#[derive(Debug)]
pub(crate) struct Compiled {
    pub program: Result<Program, CompileError>,
    pub message: Option<Result<Program, CompileError>>,
}

#[derive(Debug)]
pub(super) struct Rules {
    rules: Vec<Rule>,
    /// The CEL type of the value and the compiled rules. They are built when the first object is validated.
    compiled: OnceLock<Option<(Arc<Shape>, Vec<Compiled>)>>,
}

impl Rule {
    pub fn read(rule: &Value) -> Rule {
        let empty = Map::new();
        let map = rule.as_object().unwrap_or(&empty);
        Rule {
            rule: text(map, "rule").trim().to_owned(),
            message: text(map, "message").trim().to_owned(),
            message_expression: text(map, "messageExpression").trim().to_owned(),
            reason: match text(map, "reason") {
                "FieldValueForbidden" => FieldErrorKind::Forbidden,
                "FieldValueRequired" => FieldErrorKind::Required,
                "FieldValueDuplicate" => FieldErrorKind::Duplicate,
                _ => FieldErrorKind::Invalid,
            },
            field_path: text(map, "fieldPath").trim().to_owned(),
            optional_old: flag(map, "optionalOldSelf"),
        }
    }

    /// Compiles the CEL rule and its message expression. `shape` describes the type of `self` and `oldSelf`.
    pub fn compile(&self, shape: &Arc<Shape>) -> Compiled {
        let value_type = shape.type_of();
        let old = if self.optional_old {
            Type::optional(value_type.clone())
        } else {
            value_type.clone()
        };
        let variables = [("self", value_type), ("oldSelf", old)];
        let compile = |text: &str| Program::compile(text, shape, &variables);
        let message = self.message_expression.as_str();
        Compiled {
            program: compile(&self.rule),
            message: (!message.is_empty()).then(|| compile(message)),
        }
    }

    /// Returns the text that identifies the rule in errors: its message, or else its expression.
    fn name(&self) -> &str {
        if self.message.is_empty() {
            &self.rule
        } else {
            &self.message
        }
    }
}

impl Rules {
    pub fn read(map: &Map<String, Value>) -> Option<Box<Rules>> {
        let rules = map.get("x-kubernetes-validations")?.as_array()?;
        let rules: Vec<Rule> = rules.iter().map(Rule::read).collect();
        (!rules.is_empty()).then(|| {
            Box::new(Rules {
                rules,
                compiled: OnceLock::new(),
            })
        })
    }
}

/// The state of a value before an update. CEL transition rules and validation ratcheting both need it.
#[derive(Clone, Copy)]
struct OldValue<'a> {
    /// The value before the update, which CEL transition rules read as `oldSelf`.
    old: Option<&'a Value>,
    /// True if the update did not change the value. If the value cannot be matched to an old version, this flag is
    /// inherited from the nearest ancestor that can be matched.
    unchanged: bool,
}

/// Evaluates all the rules of a schema against one object.
struct RuleEvaluator<'e> {
    errors: &'e mut Vec<FieldError>,
    warnings: Vec<String>,
    /// The CEL runtime cost that the remaining rules may still use for this object.
    budget: u64,
    steps: u64,
    /// True once a cost limit has stopped evaluation.
    stopped: bool,
}

impl Structural {
    pub(crate) fn has_rules(&self) -> bool {
        self.rules.is_some()
            || self.properties.values().any(Structural::has_rules)
            || self
                .additional
                .as_deref()
                .is_some_and(Structural::has_rules)
            || self.items.as_deref().is_some_and(Structural::has_rules)
    }

    /// Evaluates the schema's CEL validation rules against an object. A failure for a value that is unchanged from
    /// `old` is returned as a warning instead of being added to `errors`.
    pub(super) fn evaluate_rules(
        &self,
        new: &Value,
        old: Option<&Value>,
        errors: &mut Vec<FieldError>,
    ) -> Vec<String> {
        let mut evaluator = RuleEvaluator {
            errors,
            warnings: Vec::new(),
            budget: MAX_OBJECT_COST,
            steps: 0,
            stopped: false,
        };
        let unchanged = old.is_some_and(|old| self.is_unchanged(new, old));
        evaluator.evaluate_value(self, new, OldValue { old, unchanged }, "");
        evaluator.warnings
    }
}

impl RuleEvaluator<'_> {
    /// Evaluates the rules of a value and of its descendants.
    fn evaluate_value<'a>(
        &mut self,
        schema: &'a Structural,
        new: &'a Value,
        before: OldValue<'a>,
        path: &str,
    ) {
        if self.stopped || new.is_null() {
            return;
        }
        if let Some(rules) = &schema.rules {
            self.evaluate_all(rules, schema, new, before, path);
        }

        let child_state = |value_type: &Structural, new: &Value, old: Option<&'a Value>| {
            let correlated = old.map(|old| value_type.is_unchanged(new, old));
            let unchanged = correlated.unwrap_or(before.unchanged);
            OldValue { old, unchanged }
        };
        match new {
            Value::Object(map) => {
                for (name, value) in map {
                    let Some(child) = schema.child(name) else {
                        continue;
                    };
                    let old = before.old.and_then(|old| old.get(name));
                    let mut before = child_state(child, value, old);
                    // Do not apply validation ratcheting to `apiVersion` and `kind`, because the API version of the
                    // stored object may differ from the API version in which the object was written.
                    before.unchanged &=
                        !(path.is_empty() && matches!(name.as_str(), "apiVersion" | "kind"));
                    let path = if schema.properties.contains_key(name) {
                        join(path, name)
                    } else {
                        format!("{path}[{name}]")
                    };
                    self.evaluate_value(child, value, before, &path);
                }
            }
            Value::Array(list) => {
                let Some(items) = schema.items.as_deref() else {
                    return;
                };
                let old_items = schema.old_items(before.old);
                for (index, item) in list.iter().enumerate() {
                    let before = child_state(items, item, old_items.get(item));
                    self.evaluate_value(items, item, before, &format!("{path}[{index}]"));
                }
            }
            _ => {}
        }
    }

    fn evaluate_all<'a>(
        &mut self,
        rules: &'a Rules,
        schema: &'a Structural,
        new: &'a Value,
        before: OldValue<'a>,
        path: &str,
    ) {
        let compiled = rules.compiled.get_or_init(|| {
            let shape = Arc::new(shape(schema)?);
            let compiled = rules.rules.iter().map(|rule| rule.compile(&shape));
            Some((shape.clone(), compiled.collect()))
        });
        let Some((shape, compiled)) = compiled else {
            let reason = "rule compiler initialization error: failed to convert to declType for CEL validation rules";
            return self.invalid(path, schema, reason.to_owned());
        };
        for (rule, compiled) in rules.rules.iter().zip(compiled) {
            if self.stopped || self.errors.len() > MAX_CAUSES {
                return;
            }
            if rule.rule.is_empty() {
                continue;
            }
            match &compiled.program {
                Ok(program) => {
                    let message = compiled
                        .message
                        .as_ref()
                        .and_then(|compiled| compiled.as_ref().ok());
                    let context = RuleContext {
                        rule,
                        message,
                        schema,
                        shape,
                    };
                    self.evaluate_rule(program, &context, new, before, path);
                }
                Err(error) => {
                    let reason = format!("rule compile error: compilation failed: {error}");
                    self.invalid(path, schema, reason);
                }
            }
        }
    }

    /// Records a failure to compile or evaluate a rule. The error shows the schema type instead of the value.
    fn invalid(&mut self, path: &str, schema: &Structural, reason: String) {
        let path = if path.is_empty() { "<nil>" } else { path };
        self.errors
            .push(FieldError::invalid(path, schema.schema_type.name(), reason));
    }

    fn evaluate_rule<'a>(
        &mut self,
        program: &'a Program,
        context: &RuleContext<'a>,
        new: &'a Value,
        before: OldValue<'a>,
        path: &str,
    ) {
        let rule = context.rule;
        let schema = context.schema;
        let transition = program.mentions("oldSelf");
        if transition && before.old.is_none() && !rule.optional_old {
            return;
        }

        let variables = || {
            let mut all = vec![("self", Found::from_json(new, context.shape)?)];
            let old = before
                .old
                .map(|old| Found::from_json(old, context.shape))
                .transpose()?;
            match old {
                _ if !transition => {}
                Some(old) if rule.optional_old => all.push(("oldSelf", Found::some(old))),
                Some(old) => all.push(("oldSelf", old)),
                None => all.push(("oldSelf", Found::Optional(None))),
            }
            Ok::<_, EvalError>(all)
        };

        let meter = Meter::new(MAX_RULE_COST);
        let result = variables().and_then(|variables| program.evaluate(variables, &meter));
        if !self.spend(&meter) {
            let reason = "validation failed due to running out of cost budget, no further validation rules will be run";
            return self.invalid(path, schema, reason.to_owned());
        }

        let name = rule.name();
        match result {
            Ok(Found::Bool(true)) => return,
            Ok(_) => {}
            Err(EvalError::CostLimitExceeded) => {
                self.stopped = true;
                let reason = format!(
                    "'operation cancelled: actual cost limit exceeded': no further validation rules will be run due to call \
                     cost exceeds limit for rule: {name}"
                );
                return self.invalid(path, schema, reason);
            }
            Err(EvalError::NoSuchOverload(error)) => {
                let reason = format!(
                    "'{error}': call arguments did not match a supported operator, function or macro signature for rule: {name}"
                );
                return self.invalid(path, schema, reason);
            }
            Err(EvalError::Error(error)) => {
                return self.invalid(path, schema, format!("{error} evaluating rule: {name}"));
            }
        }

        let rendered = context.message.and_then(|program| {
            let meter = Meter::new(MAX_RULE_COST);
            let rendered = variables().and_then(|variables| program.evaluate(variables, &meter));
            // The cost of a message expression counts against the budget even if its evaluation fails.
            let within_budget = self.spend(&meter);
            let text = match rendered {
                Ok(Found::String(text)) if within_budget => text.trim().to_owned(),
                _ => return None,
            };
            let is_valid =
                !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n');
            is_valid.then_some(text)
        });

        let detail = match rendered {
            Some(rendered) => rendered,
            None if rule.message.is_empty() => format!("failed rule: {}", rule.rule),
            None => rule.message.clone(),
        };
        let error = context.error(new, path, detail);
        if !transition && before.unchanged {
            if self.warnings.len() < MAX_CAUSES {
                self.warnings.push(error.to_string());
            }
        } else {
            self.errors.push(error);
        }
    }

    /// Deducts the cost of one CEL evaluation from the object's budget. Returns false, and stops further evaluation,
    /// once the cost budget or the step limit is exceeded.
    fn spend(&mut self, meter: &Meter) -> bool {
        match self.budget.checked_sub(meter.cost()) {
            Some(remaining) => self.budget = remaining,
            None => self.stopped = true,
        }
        self.steps = self.steps.saturating_add(meter.steps().max(1));
        self.stopped |= self.steps > MAX_OBJECT_STEPS;
        !self.stopped
    }
}

/// The context needed to report a rule's failure.
struct RuleContext<'a> {
    rule: &'a Rule,
    message: Option<&'a Program>,
    schema: &'a Structural,
    shape: &'a Arc<Shape>,
}

impl RuleContext<'_> {
    fn error(&self, value: &Value, path: &str, detail: String) -> FieldError {
        let relative_path = field_path(&self.rule.field_path, self.schema).unwrap_or_default();
        let path = match (path, relative_path.as_str()) {
            ("", "") => "<nil>".to_owned(),
            (path, "") => path.to_owned(),
            (path, relative_path) => join(path, relative_path),
        };
        let omitted = matches!(value, Value::Object(_) | Value::Array(_));
        let reported_value = if omitted { Value::Null } else { value.clone() };
        let mut error = FieldError::invalid(path, reported_value, detail);
        error.kind = self.rule.reason;
        if self.rule.reason == FieldErrorKind::Duplicate {
            error.detail.clear();
        }
        error.value_omitted = omitted;
        error
    }
}

/// The reason that a `fieldPath` is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FieldPathError {
    #[error("expected [ or . but got: {0}")]
    MissingSeparator(String),
    #[error("expected single quoted string but got {0}")]
    MissingQuote(String),
    #[error("expected ] but got {0}")]
    MissingBracket(String),
    #[error("invalid string literal")]
    InvalidEscape,
    #[error("unexpected end of JSON path")]
    UnexpectedEnd,
    #[error("does not refer to a valid field")]
    UnknownField,
}

/// Converts a rule's `fieldPath` (`.spec.host` or `['a.b']`) to the path syntax of field errors. Fails if the path is
/// malformed or not in the schema.
pub(crate) fn field_path(path: &str, schema: &Structural) -> Result<String, FieldPathError> {
    let mut converted = String::new();
    let mut schema = schema;
    let mut rest = path;
    while !rest.is_empty() {
        let (name, after) = if let Some(after) = rest.strip_prefix('.') {
            let end = after.find(['.', '[']).unwrap_or(after.len());
            let (name, after) = after.split_at(end);
            (name.to_owned(), after)
        } else if let Some(after) = rest.strip_prefix('[') {
            parse_quoted(after)?
        } else {
            return Err(FieldPathError::MissingSeparator(rest.to_owned()));
        };
        if name.is_empty() {
            return Err(FieldPathError::UnexpectedEnd);
        }
        let has_properties = !schema.properties.is_empty();
        converted = match has_properties {
            true if converted.is_empty() => name.clone(),
            true => format!("{converted}.{name}"),
            false => format!("{converted}[{name}]"),
        };
        schema = match schema.child(&name) {
            Some(child) => child,
            None => return Err(FieldPathError::UnknownField),
        };
        rest = after;
    }
    Ok(converted)
}

/// Parses the remainder of a bracketed `fieldPath` segment after its `[`, such as `'name']`. Returns the name and the
/// rest of the input.
fn parse_quoted(text: &str) -> Result<(String, &str), FieldPathError> {
    let inner = text
        .strip_prefix('\'')
        .ok_or_else(|| FieldPathError::MissingQuote(text.to_owned()))?;
    let mut name = String::new();
    let mut characters = inner.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '\'' => {
                let after = inner[at + 1..].strip_prefix(']');
                return match after {
                    Some(after) => Ok((name, after)),
                    None => Err(FieldPathError::MissingBracket(inner[at + 1..].to_owned())),
                };
            }
            '\\' => match characters.next() {
                Some((_, escaped @ ('\'' | '\\'))) => name.push(escaped),
                _ => return Err(FieldPathError::InvalidEscape),
            },
            _ => name.push(character),
        }
    }
    Err(FieldPathError::UnexpectedEnd)
}
