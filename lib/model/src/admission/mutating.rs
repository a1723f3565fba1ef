//! What a MutatingAdmissionPolicy makes of an object.

use serde_json::Value;
use trireme_cel::Fault;

use super::condition::{Conditions, Match};
use super::evaluate::{Data, Evaluator, POLICY_MAX};
use super::expression::{Expression, Known, Scope, Variable, Wanted};
use crate::kinds::Kind;
use crate::schema::{self, FieldValidation};
use crate::validate::{items, text};
use crate::{apply, defaults, meta, patch};

#[derive(Debug)]
pub struct Mutating {
    /// Whether it wants to see what others have changed after it.
    pub again: bool,
    conditions: Conditions,
    variables: Vec<Variable>,
    mutations: Vec<Mutation>,
}

#[derive(Debug)]
enum Mutation {
    /// Results in a part of the object, which is merged into it as by server-side apply.
    Apply(Expression),
    /// Results in the steps of a JSON patch.
    Patch(Expression),
}

/// A mutation of a MutatingAdmissionPolicy failed to evaluate, or produced an invalid object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MutationError(String);

impl Mutating {
    /// Reads the `spec` of a policy.
    pub fn read(spec: &Value) -> Mutating {
        let mut scope = Scope::new(Known {
            params: !spec["paramKind"].is_null(),
            authorizer: true,
            makes: true,
        });
        let variables = scope.add(items(&spec["variables"]));
        let mutations = items(&spec["mutations"]).iter().map(|mutation| {
            let read =
                |field: &str, wanted| scope.read(text(&mutation[field], "expression"), wanted);
            match text(mutation, "patchType") {
                "JSONPatch" => Mutation::Patch(read("jsonPatch", Wanted::Patch)),
                _ => Mutation::Apply(read("applyConfiguration", Wanted::Object)),
            }
        });
        Mutating {
            again: spec["reinvocationPolicy"] == "IfNeeded",
            conditions: Conditions::read(&spec["matchConditions"], &scope),
            mutations: mutations.collect(),
            variables,
        }
    }

    pub fn matches(&self, data: &Data<'_>) -> Match {
        self.conditions.ask_with(data, &self.variables)
    }

    /// The object of `data` after all mutations, each of which sees what those before it have made. `kind` is the one in
    /// whose form it is.
    pub fn mutate(&self, kind: &Kind, data: &Data<'_>) -> Result<Value, MutationError> {
        let mut object = data.object.clone();
        for mutation in &self.mutations {
            let data = Data {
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
        data: &Data<'a>,
        variables: &'a [Variable],
    ) -> Result<Value, String> {
        let mut evaluator = Evaluator::new(data, variables, POLICY_MAX);
        let (Mutation::Apply(expression) | Mutation::Patch(expression)) = self;
        let found = evaluator.run(expression)?.to_json().map_err(|fault| {
            let why = match fault {
                Fault::Error(why) => why,
                Fault::Costly => "actual cost limit exceeded".to_owned(),
            };
            format!("expression '{}' resulted in error: {why}", expression.text)
        })?;
        let mut object = match self {
            Mutation::Apply(_) => apply::merged(kind, data.object, &found)
                .map_err(|why| format!("error applying patch: {why}"))?,
            Mutation::Patch(_) => match patched(data.object, &found)? {
                Some(object) => object,
                None => return Ok(data.object.clone()),
            },
        };
        // It stays the object that it is.
        for (what, was, is) in [
            (
                "apiVersion",
                meta::api_version(data.object),
                meta::api_version(&object),
            ),
            ("kind", meta::kind(data.object), meta::kind(&object)),
        ] {
            if was != is {
                return Err(format!("may not change {what} from {was:?} to {is:?}"));
            }
        }
        schema::check(kind, &mut object, FieldValidation::Strict)
            .map_err(|status| status.message)?;
        defaults::apply(kind, &mut object);
        Ok(object)
    }
}

/// The object after the steps of a patch; none where a step that only tests says that the patch is not for this object.
fn patched(object: &Value, steps: &Value) -> Result<Option<Value>, String> {
    let mut patched = object.clone();
    for step in items(steps) {
        let one = Value::Array(vec![step.clone()]);
        match patch::json(&patched, &one) {
            Ok(next) => patched = next,
            Err(_) if step["op"] == "test" => return Ok(None),
            Err(status) => {
                let details = status.details.as_ref();
                let cause = details.and_then(|it| it["causes"][0]["message"].as_str());
                let cause = cause.unwrap_or(&status.message);
                return Err(format!("JSON Patch: {cause}"));
            }
        }
    }
    Ok(Some(patched))
}
