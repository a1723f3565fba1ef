//! Holds a write against the policies that are in force for it.

use serde_json::{Value, json};
use trireme_model::admission::{Data, Judgement, Match, Mutating, Validating};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;

use super::admission_request::{Subject, called, wanted};
use super::cel_authorizer::Permissions;
use super::configuration::{Binding, Bound, Policy};
use super::{exemptions, parameters};
use crate::admission::review::Review;

/// Failures that the audit is told of in one note.
const MAX_NOTED: usize = 50;
const FAILURES: &str = "validation.policy.admission.k8s.io/validation_failure";

/// One policy in one place with one parameter, about this write.
struct Case<'a> {
    binding: &'a Binding,
    params: Value,
}

/// What there is to ask a policy about a write.
struct Cases<'a> {
    /// As what the policy wants to see it; none where it is not about it.
    kind: Option<Kind>,
    all: Vec<Case<'a>>,
    /// Faults of the configuration.
    objections: Vec<Objection>,
}

/// Why a policy speaks against a write.
struct Objection {
    /// Without one it is the policy itself that is wrong.
    binding: Option<String>,
    message: String,
    reason: String,
}

async fn cases<'a, Rules>(
    review: &Review<'_>,
    bound: &'a Bound<Rules>,
    kinds: &[Kind],
    namespace: Option<&Value>,
) -> Cases<'a> {
    let policy = &bound.policy;
    let mut cases = Cases {
        kind: None,
        all: Vec::new(),
        objections: Vec::new(),
    };
    match wanted(&policy.constraints, review, kinds, namespace) {
        Ok(Some(kind)) => cases.kind = Some(kind.clone()),
        Ok(None) => return cases,
        Err(why) => {
            cases.objections.push(misconfigured(None, &why));
            return cases;
        }
    }
    for binding in &bound.bindings {
        match wanted(&binding.constraints, review, kinds, namespace) {
            Ok(Some(_)) => {}
            Ok(None) => continue,
            Err(why) => {
                cases.objections.push(misconfigured(Some(binding), &why));
                continue;
            }
        }
        match parameters::of(review, &policy.param_kind, binding).await {
            Ok(params) => {
                let all = params.into_iter().map(|params| Case { binding, params });
                cases.all.extend(all);
            }
            Err(why) => cases.objections.push(misconfigured(Some(binding), &why)),
        }
    }
    cases
}

fn misconfigured(binding: Option<&Binding>, why: &str) -> Objection {
    let what = if binding.is_some() {
        "binding"
    } else {
        "policy"
    };
    Objection {
        binding: binding.map(|binding| binding.name.clone()),
        message: format!("failed to configure {what}: {why}"),
        reason: "Invalid".to_owned(),
    }
}

/// What expressions are told, as long as `read` needs it: nothing of it may be kept while somebody waits.
fn told<Found>(
    review: &Review<'_>,
    subject: &Subject,
    namespace: Option<&Value>,
    params: &Value,
    read: impl FnOnce(&Data<'_>) -> Found,
) -> Found {
    let is_in = review.kind().is_namespaced();
    read(&Data {
        object: &subject.object,
        old_object: &subject.old_object,
        request: &subject.request,
        params,
        // A namespace is in none.
        namespace: namespace.filter(|_| is_in).unwrap_or(&Value::Null),
        authority: &Permissions {
            authorizer: &review.context().authorizer,
            identity: review.identity(),
        },
    })
}

/// Lets a policy change the object. False where it has nothing to do with it.
pub(super) async fn change(
    review: &mut Review<'_>,
    bound: &Bound<Mutating>,
    kinds: &[Kind],
    namespace: Option<&Value>,
) -> Result<bool, Status> {
    let policy = &bound.policy;
    let Cases {
        kind,
        all,
        mut objections,
    } = cases(review, bound, kinds, namespace).await;
    let mut asked = false;
    for Case { binding, params } in all {
        let Some(kind) = &kind else {
            break;
        };
        let subject = Subject::of(review, kind).await?;
        if subject.object.is_null() {
            break;
        }
        let made = told(review, &subject, namespace, &params, |data| {
            match policy.rules.matches(data) {
                Match::Yes if subject.has_own_type => {
                    let what = (subject.kind.plural(), review.subresource());
                    Err(format!("policies cannot change {}/{}", what.0, what.1))
                }
                Match::Yes => policy
                    .rules
                    .mutate(&subject.kind, data)
                    .map(Some)
                    .map_err(|error| error.to_string()),
                Match::No => Ok(None),
                Match::Fault(why) => Err(why),
            }
        });
        match made {
            Ok(None) => {}
            Ok(Some(object)) => {
                asked = true;
                if object != subject.object {
                    subject.put(review, object).await?;
                }
            }
            Err(message) => objections.push(Objection {
                binding: Some(binding.name.clone()),
                message,
                reason: "Invalid".to_owned(),
            }),
        }
    }
    let counts = policy.fails && !exemptions::is_report(review);
    let Some(first) = objections.first().filter(|_| counts) else {
        return Ok(asked);
    };
    let named = |objection: &Objection| {
        let (policy, why) = (&policy.name, &objection.message);
        match &objection.binding {
            Some(binding) => {
                format!("policy '{policy}' with binding '{binding}' denied request: {why}")
            }
            None => format!("policy '{policy}' denied request: {why}"),
        }
    };
    let mut status = Status::forbidden(&review.write.target.kind, called(review), "");
    status.message = named(first);
    status.reason.clone_from(&first.reason);
    let causes = objections.iter().map(|it| json!({"message": named(it)}));
    if let Some(details) = &mut status.details {
        details["causes"] = causes.collect();
    }
    Err(status)
}

/// What all policies together say of a write.
#[derive(Default)]
pub(super) struct Verdict {
    /// The first refusal counts.
    refused: Option<Status>,
    failures: Vec<Value>,
}

impl Verdict {
    /// Holds a write against one policy.
    pub async fn add(
        &mut self,
        review: &mut Review<'_>,
        bound: &Bound<Validating>,
        kinds: &[Kind],
        namespace: Option<&Value>,
    ) -> Result<(), Status> {
        let policy = &bound.policy;
        let Cases {
            kind,
            all,
            objections,
        } = cases(review, bound, kinds, namespace).await;
        let counts = policy.fails && !exemptions::is_report(review);
        for fault in objections {
            if counts {
                self.refuse(review, policy, &fault);
            }
        }
        let Some(kind) = kind.filter(|_| !all.is_empty()) else {
            return Ok(());
        };
        let subject = Subject::of(review, &kind).await?;
        for Case { binding, params } in all {
            let judgement = told(review, &subject, namespace, &params, |data| {
                policy.rules.judge(data)
            });
            self.take(review, policy, binding, judgement);
        }
        Ok(())
    }

    /// Does about a judgement what the binding says.
    fn take(
        &mut self,
        review: &mut Review<'_>,
        policy: &Policy<Validating>,
        binding: &Binding,
        judgement: Judgement,
    ) {
        let is_report = exemptions::is_report(review);
        for refusal in judgement.refusals {
            if refusal.unjudged && is_report {
                continue;
            }
            let objection = Objection {
                binding: Some(binding.name.clone()),
                message: refusal.message,
                reason: refusal.reason,
            };
            let message = &objection.message;
            for action in &binding.actions {
                match action.as_str() {
                    "Deny" => self.refuse(review, policy, &objection),
                    "Warn" => review.warn(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {message}",
                        policy.name, binding.name
                    )),
                    _ => self.failures.push(json!({
                        "message": message,
                        "policy": policy.name,
                        "binding": binding.name,
                        "expressionIndex": refusal.index,
                        "validationActions": binding.actions,
                    })),
                }
            }
        }
        for (key, note) in judgement.notes {
            review.note(format!("{}/{key}", policy.name), note);
        }
        for message in judgement.faults {
            let objection = Objection {
                binding: Some(binding.name.clone()),
                message,
                reason: "Invalid".to_owned(),
            };
            self.refuse(review, policy, &objection);
        }
    }

    fn refuse(&mut self, review: &Review<'_>, policy: &Policy<Validating>, objection: &Objection) {
        if self.refused.is_some() {
            return;
        }
        let (name, why) = (&policy.name, &objection.message);
        let message = match &objection.binding {
            Some(binding) => format!(
                "ValidatingAdmissionPolicy '{name}' with binding '{binding}' denied request: {why}"
            ),
            None => format!("ValidatingAdmissionPolicy '{name}' denied request: {why}"),
        };
        let target = &review.write.target.kind;
        let mut status = Status::forbidden(target, called(review), &message);
        status.code = match objection.reason.as_str() {
            "Unauthorized" => 401,
            "Forbidden" => 403,
            "RequestEntityTooLarge" => 413,
            _ => 422,
        };
        status.reason.clone_from(&objection.reason);
        if let Some(details) = &mut status.details {
            details["causes"] = json!([{"message": message}]);
        }
        self.refused = Some(status);
    }

    /// The answer to the request, as far as policies go.
    pub fn end(mut self, review: &mut Review<'_>) -> Result<(), Status> {
        if !self.failures.is_empty() {
            self.failures.truncate(MAX_NOTED);
            review.note(FAILURES, Value::Array(self.failures).to_string());
        }
        self.refused.map_or(Ok(()), Err)
    }
}
