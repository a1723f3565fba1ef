//! Dynamic admission control: admission webhooks and policies (admissionregistration.k8s.io), which run after the
//! built-in plugins.
//!
//! Each server watches the webhook and policy configuration in its local replica of the store ([`configuration`]). A
//! write is sent to every webhook and policy whose rules match it. Each one receives the object in the API version that
//! it requests ([`admission_request`]). [`MutatingAdmission`] runs the mutating policies and webhooks sequentially.
//! Then [`ValidatingAdmission`] runs the validating policies and webhooks.
//!
//! Writes to admissionregistration.k8s.io objects are exempt from dynamic admission, so that a broken configuration can
//! always be repaired. [`exemptions`] lists the requests that are admitted even if a webhook does not respond.

mod admission_request;
mod cel_authorizer;
mod configuration;
mod exemptions;
mod parameters;
mod policy;
mod type_checking;
mod webhook;

use async_trait::async_trait;
use futures_util::future::join_all;
use serde_json::Value;
use trireme_model::kinds::{Kind, MUTATING_WEBHOOK_CONFIGURATION};
use trireme_model::status::Status;

use super::diff::Diff;
use super::review::Review;
use super::{DecisionScope, ExternalPlugin};
use admission_request::{kinds, matches_rules, namespace_object};
pub(crate) use configuration::DynamicConfig;
use configuration::Table;
use policy::Verdict;
pub(super) use type_checking::TypeChecking;

fn is_exempt(review: &Review<'_>) -> bool {
    review.kind().group() == MUTATING_WEBHOOK_CONFIGURATION.group()
}

/// Runs the mutating admission policies, then the mutating webhooks.
pub(super) struct MutatingAdmission;

/// A mutating policy or webhook, by its index in the configuration.
#[derive(Clone, Copy)]
enum Step {
    Policy(usize),
    Webhook(usize),
}

/// A mutating admission policy or webhook that has run and has `reinvocationPolicy: IfNeeded`. It must run again if a
/// later policy or webhook changes the object.
struct Reinvocation {
    step: Step,
    /// The object as this mutating policy or webhook left it. It is compared with the final object to decide whether to
    /// run the policy or webhook again.
    object_after: Value,
}

#[async_trait]
impl ExternalPlugin for MutatingAdmission {
    fn name(&self) -> &str {
        "MutatingAdmission"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let table = review.context().dynamic.table();
        if table.mutating_webhooks.is_empty() && table.mutating_policies.is_empty()
            || is_exempt(review)
        {
            return false;
        }
        let kinds = kinds(review);
        let mut policies = table
            .mutating_policies
            .iter()
            .map(|bound| &bound.policy.constraints);
        let mut webhooks = table
            .mutating_webhooks
            .iter()
            .map(|webhook| &webhook.constraints);
        policies.any(|constraints| matches_rules(constraints, review, &kinds))
            || webhooks.any(|constraints| matches_rules(constraints, review, &kinds))
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let table = review.context().dynamic.table();
        let kinds = kinds(review);
        let policies = (0..table.mutating_policies.len()).map(Step::Policy);
        let webhooks = (0..table.mutating_webhooks.len()).map(Step::Webhook);
        let steps: Vec<Step> = policies.chain(webhooks).collect();
        let mut invoked = Vec::new();
        for step in steps {
            if run_step(review, &table, &kinds, step).await? {
                let object_after = review.object().clone();
                invoked.push(Reinvocation { step, object_after });
            }
        }
        if invoked.is_empty() {
            return Ok(());
        }
        // Run the built-in mutating plugins again, and then each `IfNeeded` policy or webhook whose result has since
        // been changed. Do this only once, because two webhooks that undo each other's changes would otherwise loop
        // forever.
        review.rerun_builtin();
        for Reinvocation { step, object_after } in invoked {
            if !Diff::between(&object_after, review.object()).is_empty() {
                run_step(review, &table, &kinds, step).await?;
            }
        }
        Ok(())
    }

    fn format_rejection(&self, status: Status) -> Status {
        status
    }
}

/// Runs one mutating policy or webhook. Returns true if this step must be reinvoked when another step changes the
/// object.
async fn run_step(
    review: &mut Review<'_>,
    table: &Table,
    kinds: &[Kind],
    step: Step,
) -> Result<bool, Status> {
    let namespace = namespace_object(review)?;
    let namespace = namespace.as_ref();
    match step {
        Step::Policy(index) => {
            let bound = &table.mutating_policies[index];
            let invoked = policy::mutate(review, bound, kinds, namespace).await?;
            Ok(invoked && bound.policy.rules.reinvoke)
        }
        Step::Webhook(index) => {
            let webhook = &table.mutating_webhooks[index];
            let invoked = webhook.invoke(review, kinds, namespace, true).await?;
            let Some((subject, response)) = invoked else {
                return Ok(false);
            };
            review.feedback.extend(response.feedback);
            if let Some(object) = response.verdict? {
                subject.write_back(review, object).await?;
            }
            Ok(webhook.reinvoke)
        }
    }
}

/// Runs the validating admission policies, then all validating webhooks concurrently.
pub(super) struct ValidatingAdmission;

#[async_trait]
impl ExternalPlugin for ValidatingAdmission {
    fn name(&self) -> &str {
        "ValidatingAdmission"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let table = review.context().dynamic.table();
        if table.validating_webhooks.is_empty() && table.validating_policies.is_empty()
            || is_exempt(review)
        {
            return false;
        }
        let kinds = kinds(review);
        let mut policies = table
            .validating_policies
            .iter()
            .map(|bound| &bound.policy.constraints);
        let mut webhooks = table
            .validating_webhooks
            .iter()
            .map(|webhook| &webhook.constraints);
        policies.any(|constraints| matches_rules(constraints, review, &kinds))
            || webhooks.any(|constraints| matches_rules(constraints, review, &kinds))
    }

    /// Validating webhooks and policies must see the exact object that is stored. A retried write therefore reuses
    /// their decision only if the whole object is unchanged.
    fn decision_scope(&self) -> DecisionScope {
        DecisionScope::Object
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let table = review.context().dynamic.table();
        let kinds = kinds(review);
        let namespace = namespace_object(review)?;
        let namespace = namespace.as_ref();
        let mut verdict = Verdict::default();
        for bound in &table.validating_policies {
            verdict.add(review, bound, &kinds, namespace).await?;
        }
        verdict.finish(review)?;
        let shared: &Review<'_> = review;
        let webhooks = table.validating_webhooks.iter();
        let responses =
            join_all(webhooks.map(|webhook| webhook.invoke(shared, &kinds, namespace, false)))
                .await;
        // Return the first rejection, but collect the warnings from all webhooks.
        let mut verdict = Ok(());
        for response in responses {
            verdict = verdict.and(match response {
                Ok(Some((_, response))) => {
                    review.feedback.extend(response.feedback);
                    response.verdict.map(drop)
                }
                other => other.map(drop),
            });
        }
        verdict
    }

    fn format_rejection(&self, status: Status) -> Status {
        status
    }
}
