//! Evaluates MutatingAdmissionPolicies and ValidatingAdmissionPolicies against a write.

use serde_json::{Value, json};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_rules::admission::{AdmissionInput, Match, Mutating, PolicyOutcome, Validating};

use super::admission_request::{AdmissionSubject, display_name, matching_kind};
use super::cel_authorizer::RequestAuthorizer;
use super::configuration::{Binding, BoundPolicy, Policy};
use super::{exemptions, parameters};
use crate::admission::review::Review;
use crate::auth::authorize::DeferredChecks;
use crate::request::offload;

/// Maximum number of validation failures in one audit annotation.
const MAX_AUDITED_FAILURES: usize = 50;
const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";

/// The inputs for evaluating an admission policy once: one of the policy's bindings, and one of the parameter objects
/// that the binding selects.
struct Evaluation<'a> {
    binding: &'a Binding,
    params: Value,
}

/// The evaluations of one admission policy that a write requires: one for each matching binding and parameter object.
struct Evaluations<'a> {
    /// The API version in which the policy receives the object. `None` if the policy does not match.
    kind: Option<Kind>,
    all: Vec<Evaluation<'a>>,
    /// Reasons to deny the write because the admission policy or one of its bindings is misconfigured.
    denials: Vec<Denial>,
}

/// A reason for a policy to deny a write.
struct Denial {
    /// The binding's name. `None` if the policy itself is misconfigured.
    binding: Option<String>,
    message: String,
    reason: String,
}

async fn plan_evaluations<'a, Rules>(
    review: &Review<'_>,
    bound: &'a BoundPolicy<Rules>,
    kinds: &[Kind],
    namespace: Option<&Value>,
) -> Evaluations<'a> {
    let policy = &bound.policy;
    let mut evaluations = Evaluations {
        kind: None,
        all: Vec::new(),
        denials: Vec::new(),
    };
    match matching_kind(&policy.constraints, review, kinds, namespace) {
        Ok(Some(kind)) => evaluations.kind = Some(kind.clone()),
        Ok(None) => return evaluations,
        Err(error) => {
            evaluations
                .denials
                .push(misconfigured(None, &error.to_string()));
            return evaluations;
        }
    }

    for binding in &bound.bindings {
        match matching_kind(&binding.constraints, review, kinds, namespace) {
            Ok(Some(_)) => {}
            Ok(None) => continue,
            Err(error) => {
                evaluations
                    .denials
                    .push(misconfigured(Some(binding), &error.to_string()));
                continue;
            }
        }

        // The cost of reading the parameters and evaluating CEL depends on user input. Essential writes stay on the
        // async runtime, so that they do not queue behind expensive requests.
        if !exemptions::is_essential_write(review) {
            offload::leave_runtime().await;
        }

        match parameters::resolve(review, &policy.param_kind, binding).await {
            Ok(params) => {
                let all = params
                    .into_iter()
                    .map(|params| Evaluation { binding, params });
                evaluations.all.extend(all);
            }
            Err(error) => evaluations
                .denials
                .push(misconfigured(Some(binding), &error.to_string())),
        }
    }
    evaluations
}

fn misconfigured(binding: Option<&Binding>, error: &str) -> Denial {
    let object_type = if binding.is_some() {
        "binding"
    } else {
        "policy"
    };
    Denial {
        binding: binding.map(|binding| binding.name.clone()),
        message: format!("failed to configure {object_type}: {error}"),
        reason: "Invalid".to_owned(),
    }
}

/// Builds the CEL variables of an admission policy, such as `object` and `params`, and passes them to the `read`
/// closure. The variables are confined to a closure because they must not be held across an await. The
/// closure runs again after each call to an authorization webhook that the `authorizer` variable needs.
async fn with_cel_variables<Found>(
    review: &Review<'_>,
    subject: &AdmissionSubject,
    namespace: Option<&Value>,
    params: &Value,
    read: impl Fn(&AdmissionInput<'_>) -> Found + Sync,
) -> Found {
    let is_namespaced = review.kind().is_namespaced();
    let evaluate = |checks: &DeferredChecks| {
        read(&AdmissionInput {
            object: &subject.object,
            old_object: &subject.old_object,
            request: &subject.request,
            params,
            // `namespaceObject` is null for cluster-scoped kinds, including Namespace.
            namespace: namespace.filter(|_| is_namespaced).unwrap_or(&Value::Null),
            authorizer: &RequestAuthorizer {
                authorizer: &review.context().authorizer,
                checks,
                identity: review.identity(),
            },
        })
    };
    DeferredChecks::run(evaluate).await
}

/// Applies a mutating policy to the object. Returns false if the policy does not match.
pub(super) async fn mutate(
    review: &mut Review<'_>,
    bound: &BoundPolicy<Mutating>,
    kinds: &[Kind],
    namespace: Option<&Value>,
) -> Result<bool, Status> {
    let policy = &bound.policy;
    let Evaluations {
        kind,
        all,
        mut denials,
    } = plan_evaluations(review, bound, kinds, namespace).await;
    let mut matched = false;
    for Evaluation { binding, params } in all {
        let Some(kind) = &kind else {
            break;
        };
        let subject = AdmissionSubject::of(review, kind).await?;
        if subject.object.is_null() {
            break;
        }

        let mutated = with_cel_variables(review, &subject, namespace, &params, |data| match policy
            .rules
            .matches(data)
        {
            Match::Yes if subject.has_own_type => {
                let resource_path = (subject.kind.plural(), review.subresource());
                Err(format!(
                    "admission policies cannot mutate {}/{}",
                    resource_path.0, resource_path.1
                ))
            }
            Match::Yes => policy
                .rules
                .mutate(&subject.kind, data)
                .map(Some)
                .map_err(|error| error.to_string()),
            Match::No => Ok(None),
            Match::Error(why) => Err(why),
        })
        .await;
        match mutated {
            Ok(None) => {}
            Ok(Some(object)) => {
                matched = true;
                if object != subject.object {
                    subject.write_back(review, object).await?;
                }
            }
            Err(message) => denials.push(Denial {
                binding: Some(binding.name.clone()),
                message,
                reason: "Invalid".to_owned(),
            }),
        }
    }

    let enforced = policy.fail_closed && !exemptions::is_essential_write(review);
    let Some(first) = denials.first().filter(|_| enforced) else {
        return Ok(matched);
    };
    let format_denial = |denial: &Denial| {
        let policy = &policy.name;
        let why = &denial.message;
        match &denial.binding {
            Some(binding) => {
                format!("policy '{policy}' with binding '{binding}' denied request: {why}")
            }
            None => format!("policy '{policy}' denied request: {why}"),
        }
    };

    let mut status = Status::forbidden(&review.write.target.kind, display_name(review), "");
    status.message = format_denial(first);
    status.reason.clone_from(&first.reason);
    let causes = denials
        .iter()
        .map(|denial| json!({"message": format_denial(denial)}));
    if let Some(details) = &mut status.details {
        details["causes"] = causes.collect();
    }
    Err(status)
}

/// The combined result of all validating policies for one write.
#[derive(Default)]
pub(super) struct Verdict {
    /// The first denial, which is returned to the client.
    denied: Option<Status>,
    failures: Vec<Value>,
}

impl Verdict {
    /// Evaluates one validating policy and records the result.
    pub async fn add(
        &mut self,
        review: &mut Review<'_>,
        bound: &BoundPolicy<Validating>,
        kinds: &[Kind],
        namespace: Option<&Value>,
    ) -> Result<(), Status> {
        let policy = &bound.policy;
        let Evaluations { kind, all, denials } =
            plan_evaluations(review, bound, kinds, namespace).await;
        let enforced = policy.fail_closed && !exemptions::is_essential_write(review);
        for denial in denials {
            if enforced {
                self.deny(review, policy, &denial);
            }
        }
        let Some(kind) = kind.filter(|_| !all.is_empty()) else {
            return Ok(());
        };
        let subject = AdmissionSubject::of(review, &kind).await?;
        for Evaluation { binding, params } in all {
            let outcome = with_cel_variables(review, &subject, namespace, &params, |data| {
                policy.rules.evaluate(data)
            })
            .await;
            self.apply_actions(review, policy, binding, outcome);
        }
        Ok(())
    }

    /// Applies the binding's `validationActions` to an evaluation result.
    fn apply_actions(
        &mut self,
        review: &mut Review<'_>,
        policy: &Policy<Validating>,
        binding: &Binding,
        outcome: PolicyOutcome,
    ) {
        let is_essential = exemptions::is_essential_write(review);
        for failure in outcome.failures {
            if failure.is_evaluation_error && is_essential {
                continue;
            }
            let denial = Denial {
                binding: Some(binding.name.clone()),
                message: failure.message,
                reason: failure.reason,
            };
            let message = &denial.message;
            for action in &binding.actions {
                match action.as_str() {
                    "Deny" => self.deny(review, policy, &denial),
                    "Warn" => review.warn(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {message}",
                        policy.name, binding.name
                    )),
                    _ => self.failures.push(json!({
                        "message": message,
                        "policy": policy.name,
                        "binding": binding.name,
                        "expressionIndex": failure.index,
                        "validationActions": binding.actions,
                    })),
                }
            }
        }

        for (key, annotation) in outcome.audit_annotations {
            review.add_audit_annotation(format!("{}/{key}", policy.name), annotation);
        }
        for message in outcome.annotation_errors {
            let denial = Denial {
                binding: Some(binding.name.clone()),
                message,
                reason: "Invalid".to_owned(),
            };
            self.deny(review, policy, &denial);
        }
    }

    fn deny(&mut self, review: &Review<'_>, policy: &Policy<Validating>, denial: &Denial) {
        if self.denied.is_some() {
            return;
        }
        let name = &policy.name;
        let error = &denial.message;
        let message = match &denial.binding {
            Some(binding) => format!(
                "ValidatingAdmissionPolicy '{name}' with binding '{binding}' denied request: {error}"
            ),
            None => format!("ValidatingAdmissionPolicy '{name}' denied request: {error}"),
        };
        let target = &review.write.target.kind;
        let mut status = Status::forbidden(target, display_name(review), &message);
        status.code = match denial.reason.as_str() {
            "Unauthorized" => 401,
            "Forbidden" => 403,
            "RequestEntityTooLarge" => 413,
            _ => 422,
        };
        status.reason.clone_from(&denial.reason);
        if let Some(details) = &mut status.details {
            details["causes"] = json!([{"message": message}]);
        }
        self.denied = Some(status);
    }

    /// Finishes the evaluation of all validating admission policies. Adds the failures of bindings with the `Audit`
    /// action to an audit annotation. Returns the first denial as the error, if there was one.
    pub fn finish(mut self, review: &mut Review<'_>) -> Result<(), Status> {
        if !self.failures.is_empty() {
            self.failures.truncate(MAX_AUDITED_FAILURES);
            review
                .add_audit_annotation(FAILURE_ANNOTATION, Value::Array(self.failures).to_string());
        }
        self.denied.map_or(Ok(()), Err)
    }
}
