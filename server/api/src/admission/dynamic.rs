//! Webhooks and policies that users have registered (admissionregistration.k8s.io), as the last of the stages.
//!
//! Each server follows them on its own replica ([`configuration`]). A write is shown to those whose rules mean it, in the version
//! that they name ([`admission_request`]): first [`Changes`] lets policies and webhooks change it, one after the other, then [`Checks`]
//! asks all others whether it may be. What is registered is never itself shown to anybody: who got it wrong could not put it
//! right. What passes where nobody answers is in [`exemptions`].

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

use super::diff::Difference;
use super::review::Review;
use super::{Ground, OuterStage};
use admission_request::{kinds, means, namespace_object};
pub(crate) use configuration::Registered;
use configuration::Table;
use policy::Verdict;
pub(super) use type_checking::TypeChecking;

fn is_exempt(review: &Review<'_>) -> bool {
    review.kind().group() == MUTATING_WEBHOOK_CONFIGURATION.group()
}

/// Policies that change objects, and then webhooks that may.
pub(super) struct Changes;

/// One of those, by its place among its sort.
#[derive(Clone, Copy)]
enum Step {
    Policy(usize),
    Webhook(usize),
}

/// A step that wants to be asked again where others have changed the object after it.
struct Asked {
    step: Step,
    /// The object as it was when the step had been asked.
    left: Value,
}

#[async_trait]
impl OuterStage for Changes {
    fn name(&self) -> &str {
        "MutatingAdmission"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        let table = review.context().registered.table();
        if table.changing.is_empty() && table.mutating.is_empty() || is_exempt(review) {
            return false;
        }
        let kinds = kinds(review);
        let mut policies = table.mutating.iter().map(|bound| &bound.policy.constraints);
        let mut webhooks = table.changing.iter().map(|webhook| &webhook.constraints);
        policies.any(|it| means(it, review, &kinds)) || webhooks.any(|it| means(it, review, &kinds))
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let table = review.context().registered.table();
        let kinds = kinds(review);
        let policies = (0..table.mutating.len()).map(Step::Policy);
        let webhooks = (0..table.changing.len()).map(Step::Webhook);
        let steps: Vec<Step> = policies.chain(webhooks).collect();
        let mut asked = Vec::new();
        for step in steps {
            if take(review, &table, &kinds, step).await? {
                let left = review.object().clone();
                asked.push(Asked { step, left });
            }
        }
        if asked.is_empty() {
            return Ok(());
        }
        // Once more, and no more than that: two who undo each other's changes would never end.
        review.refit();
        for Asked { step, left } in asked {
            if !Difference::between(&left, review.object()).is_empty() {
                take(review, &table, &kinds, step).await?;
            }
        }
        Ok(())
    }

    fn refusal(&self, status: Status) -> Status {
        status
    }
}

/// Has one of them change the object. Answers whether it is to be asked again if others change it, too.
async fn take(
    review: &mut Review<'_>,
    table: &Table,
    kinds: &[Kind],
    step: Step,
) -> Result<bool, Status> {
    let namespace = namespace_object(review)?;
    let namespace = namespace.as_ref();
    match step {
        Step::Policy(index) => {
            let bound = &table.mutating[index];
            let asked = policy::change(review, bound, kinds, namespace).await?;
            Ok(asked && bound.policy.rules.again)
        }
        Step::Webhook(index) => {
            let webhook = &table.changing[index];
            let asked = webhook.ask(review, kinds, namespace, true).await?;
            let Some((subject, answer)) = asked else {
                return Ok(false);
            };
            review.remarks.extend(answer.remarks);
            if let Some(object) = answer.verdict? {
                subject.put(review, object).await?;
            }
            Ok(webhook.again)
        }
    }
}

/// Policies that refuse what does not fulfil them, and then webhooks, which are asked all at once.
pub(super) struct Checks;

#[async_trait]
impl OuterStage for Checks {
    fn name(&self) -> &str {
        "ValidatingAdmission"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        let table = review.context().registered.table();
        if table.checking.is_empty() && table.validating.is_empty() || is_exempt(review) {
            return false;
        }
        let kinds = kinds(review);
        let mut policies = table
            .validating
            .iter()
            .map(|bound| &bound.policy.constraints);
        let mut webhooks = table.checking.iter().map(|webhook| &webhook.constraints);
        policies.any(|it| means(it, review, &kinds)) || webhooks.any(|it| means(it, review, &kinds))
    }

    /// They have to see what is stored.
    fn ground(&self) -> Ground {
        Ground::Object
    }

    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let table = review.context().registered.table();
        let kinds = kinds(review);
        let namespace = namespace_object(review)?;
        let namespace = namespace.as_ref();
        let mut verdict = Verdict::default();
        for bound in &table.validating {
            verdict.add(review, bound, &kinds, namespace).await?;
        }
        verdict.end(review)?;
        let shown: &Review<'_> = review;
        let webhooks = table.checking.iter();
        let answers = join_all(webhooks.map(|it| it.ask(shown, &kinds, namespace, false))).await;
        // The first refusal counts, and what anybody warns of.
        let mut verdict = Ok(());
        for answer in answers {
            verdict = verdict.and(match answer {
                Ok(Some((_, answer))) => {
                    review.remarks.extend(answer.remarks);
                    answer.verdict.map(drop)
                }
                other => other.map(drop),
            });
        }
        verdict
    }

    fn refusal(&self, status: Status) -> Status {
        status
    }
}
