//! MutatingAdmissionPolicy evaluation: applies a policy's mutations to an object.

use serde_json::Value;
use trireme_cel::EvalError;
use trireme_model::json::{items, text};
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::schema::FieldValidation;

use super::condition::{Conditions, Match};
use super::evaluate::{AdmissionInput, Evaluator, POLICY_COST_BUDGET};
use crate::policy_expression::{Declarations, ExpectedType, Expression, Scope, Variable};
use crate::{apply, defaults, patch, schema};

#[derive(Debug)]
pub struct Mutating {
    /// True if the policy runs again after later plugins have changed the object (`reinvocationPolicy: IfNeeded`).
    pub reinvoke: bool,
    conditions: Conditions,
    variables: Vec<Variable>,
    mutations: Vec<Mutation>,
}

#[derive(Debug)]
enum Mutation {
    /// An `ApplyConfiguration` mutation. Its expression returns a partial object, which is merged into the request's
    /// object as in server-side apply.
    Apply(Expression),
    /// Evaluates to a list of JSON Patch operations.
    Patch(Expression),
}

/// A mutation of a MutatingAdmissionPolicy failed to evaluate, or produced an invalid object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MutationError(String);

impl Mutating {
    /// Compiles the `spec` of a policy.
    pub fn compile(spec: &Value) -> Mutating {
        let mut scope = Scope::new(Declarations {
            params: !spec["paramKind"].is_null(),
            authorizer: true,
            patch_types: true,
        });
        let variables = scope.add(items(&spec["variables"]));
        let mutations = items(&spec["mutations"]).iter().map(|mutation| {
            let compile_field = |field: &str, expected_type| {
                scope.compile(text(&mutation[field], "expression"), expected_type)
            };
            match text(mutation, "patchType") {
                "JSONPatch" => Mutation::Patch(compile_field("jsonPatch", ExpectedType::Patch)),
                _ => Mutation::Apply(compile_field("applyConfiguration", ExpectedType::Object)),
            }
        });
        Mutating {
            reinvoke: spec["reinvocationPolicy"] == "IfNeeded",
            conditions: Conditions::compile(&spec["matchConditions"], &scope),
            mutations: mutations.collect(),
            variables,
        }
    }

    pub fn matches(&self, data: &AdmissionInput<'_>) -> Match {
        self.conditions.evaluate_with(data, &self.variables)
    }

    /// Applies the policy's mutations, in order, to `data.object` and returns the mutated object. `kind` is the kind
    /// and API version of `data.object`.
    pub fn mutate(&self, kind: &Kind, data: &AdmissionInput<'_>) -> Result<Value, MutationError> {
        let mut object = data.object.clone();
        for mutation in &self.mutations {
            let data = AdmissionInput {
                object: &object,
                ..*data
            };
            object = mutation
                .run(kind, &data, &self.variables)
                .map_err(MutationError)?;
        }
        Ok(object)
    }
}

impl Mutation {
    fn run<'a>(
        &'a self,
        kind: &Kind,
        data: &AdmissionInput<'a>,
        variables: &'a [Variable],
    ) -> Result<Value, String> {
        let mut evaluator = Evaluator::new(data, variables, POLICY_COST_BUDGET);
        let (Mutation::Apply(expression) | Mutation::Patch(expression)) = self;
        let result = evaluator.run(expression)?.to_json().map_err(|error| {
            let message = match error {
                EvalError::Error(message) | EvalError::NoSuchOverload(message) => message,
                EvalError::CostLimitExceeded => "actual cost limit exceeded".to_owned(),
            };
            format!(
                "expression '{}' resulted in error: {message}",
                expression.text
            )
        })?;

        let mut object = match self {
            Mutation::Apply(_) => apply::merge_untracked(kind, data.object, &result)
                .map_err(|message| format!("error applying patch: {message}"))?,
            Mutation::Patch(_) => match apply_json_patch(data.object, &result)? {
                Some(object) => object,
                None => return Ok(data.object.clone()),
            },
        };

        // A mutation must not change the object's `apiVersion` or `kind`.
        for (field, before, after) in [
            (
                "apiVersion",
                meta::api_version(data.object),
                meta::api_version(&object),
            ),
            ("kind", meta::kind(data.object), meta::kind(&object)),
        ] {
            if before != after {
                return Err(format!(
                    "may not change {field} from {before:?} to {after:?}"
                ));
            }
        }

        schema::check(kind, &mut object, FieldValidation::Strict)
            .map_err(|status| status.message)?;
        defaults::apply(kind, &mut object);
        Ok(object)
    }
}

/// Applies JSON Patch operations to the object. Returns `None` if a `test` operation fails, which means that the patch
/// does not apply to this object.
fn apply_json_patch(object: &Value, operations: &Value) -> Result<Option<Value>, String> {
    let mut patched = object.clone();
    for operation in items(operations) {
        let one = Value::Array(vec![operation.clone()]);
        match patch::json(&patched, &one) {
            Ok(next) => patched = next,
            Err(_) if operation["op"] == "test" => return Ok(None),
            Err(status) => {
                let details = status.details.as_ref();
                let cause = details.and_then(|details| details["causes"][0]["message"].as_str());
                let cause = cause.unwrap_or(&status.message);
                return Err(format!("JSON Patch: {cause}"));
            }
        }
    }
    Ok(Some(patched))
}
