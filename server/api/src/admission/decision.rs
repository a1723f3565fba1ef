//! What outer stages have decided about a write, and for which of its attempts that holds.
//!
//! A decision is about what the request does, not about the object: that it sets this field of this object from one to
//! five. It holds for a later attempt where the request still does the same ([`Decision::is_valid_for`]). Everything else in the
//! object came from others, whose requests were admitted themselves, so that nothing is stored that nobody looked at. Who
//! must look at the whole says so ([`DecisionScope::Object`]). A refusal always is about the whole: it ends the request, so that
//! it must be right for the newest state.
//!
//! A mutation is kept as what it changed and is made again on the newest object, where that still has at those places
//! what the stage saw there.

use std::sync::Arc;

use serde_json::{Map, Value};
use trireme_model::meta;
use trireme_model::status::Status;

use super::diff::Diff;
use super::review::{Feedback, Review, Write};
use super::{DecisionScope, ExternalPlugin};

/// Why an attempt ended before there was anything to commit.
pub(crate) enum Halt {
    Rejected(Status),
    /// An outer stage has not decided yet.
    Undecided(Box<PendingCall>),
}

impl From<Status> for Halt {
    fn from(status: Status) -> Halt {
        Halt::Rejected(status)
    }
}

/// What an outer stage is to be asked.
pub(crate) struct PendingCall {
    plugin: Arc<dyn ExternalPlugin>,
    mutates: bool,
    input: PluginInput,
    /// It has decided about this write before, and that does not hold any longer.
    pub is_repeat: bool,
}

/// What a stage sees of an attempt.
struct PluginInput {
    old: Option<Value>,
    /// Null for a deletion.
    new: Value,
}

impl PluginInput {
    fn of(review: &Review<'_>, mutates: bool) -> PluginInput {
        let mut new = review.object.clone();
        if mutates && review.write.name_generated {
            // As in Kubernetes, so that a decision does not rest on a name that may turn out to be taken.
            meta::metadata_mut(&mut new).remove("name");
        }
        PluginInput {
            old: review.old.cloned(),
            new,
        }
    }

    /// What the request does: the places that it changes, each with its value before and after. Those who create begin
    /// with nothing; a deletion does the same to whatever the object holds.
    fn change(&self) -> Diff {
        match &self.old {
            _ if self.new.is_null() => Diff::default(),
            Some(old) => Diff::between(old, &self.new),
            None => Diff::between(&Value::Object(Map::new()), &self.new),
        }
    }

    /// What there is to look at as a whole.
    fn full_object(&self) -> &Value {
        match &self.old {
            Some(old) if self.new.is_null() => old,
            _ => &self.new,
        }
    }

    /// Which object it is about; empty for one that is not there yet.
    fn uid(&self) -> &str {
        self.old.as_ref().map_or("", meta::uid)
    }
}

struct Decision {
    plugin: Arc<dyn ExternalPlugin>,
    mutates: bool,
    input: PluginInput,
    /// What the stage has changed, or why it refuses.
    verdict: Result<Diff, Status>,
    remarks: Feedback,
}

impl Decision {
    fn is_from(&self, plugin: &Arc<dyn ExternalPlugin>, mutates: bool) -> bool {
        Arc::ptr_eq(&self.plugin, plugin) && self.mutates == mutates
    }

    /// Whether it was made for what this attempt does.
    fn is_valid_for(&self, current: &PluginInput) -> bool {
        let same_object =
            || Diff::between(self.input.full_object(), current.full_object()).is_empty();
        let same = match &self.verdict {
            // The state that it rests on may have been left behind already when it was asked.
            Err(_) => same_object(),
            Ok(_) if self.plugin.decision_scope() == DecisionScope::Object => same_object(),
            Ok(mutation) => {
                self.input.change() == current.change() && mutation.applies_to(&current.new)
            }
        };
        same && self.input.uid() == current.uid()
    }
}

/// The decisions about one write: at most one of each stage.
#[derive(Default)]
pub(crate) struct Decisions(Vec<Decision>);

impl Decisions {
    fn find(&self, plugin: &Arc<dyn ExternalPlugin>, mutates: bool) -> Option<&Decision> {
        let mut all = self.0.iter();
        all.find(|decision| decision.is_from(plugin, mutates))
    }

    /// Treats an attempt as the stage has decided, and says whether that changed the object. Where there is no decision
    /// that holds, the attempt ends with the question.
    pub(super) fn apply_cached(
        &self,
        plugin: &Arc<dyn ExternalPlugin>,
        mutates: bool,
        review: &mut Review<'_>,
    ) -> Result<bool, Halt> {
        let input = PluginInput::of(review, mutates);
        let decision = self.find(plugin, mutates);
        let Some(decision) = decision.filter(|decision| decision.is_valid_for(&input)) else {
            return Err(Halt::Undecided(Box::new(PendingCall {
                plugin: plugin.clone(),
                mutates,
                input,
                is_repeat: decision.is_some(),
            })));
        };
        review.feedback.extend(decision.remarks.clone());
        let mutation = decision.verdict.as_ref().map_err(|status| {
            // Who is refused is warned, too.
            let warnings = review.feedback.clone().into_warnings(review.write.target);
            Status {
                warnings,
                ..status.clone()
            }
        })?;
        mutation.apply(&mut review.object);
        Ok(!mutation.is_empty())
    }

    /// Asks a stage and keeps what it says.
    pub async fn call_plugin(&mut self, write: &Write<'_>, call: PendingCall) {
        let PendingCall {
            plugin,
            mutates,
            input,
            ..
        } = call;
        let mut review = Review::new(write, input.old.as_ref(), input.new.clone());
        let verdict = plugin.admit(&mut review).await;
        let (new, _, remarks) = review.into_parts();
        let verdict = verdict
            .and_then(|()| match mutates && !input.new.is_null() {
                true => mutation(&input.new, &new),
                false => Ok(Diff::default()),
            })
            .map_err(|status| plugin.format_rejection(status));
        self.0
            .retain(|decision| !decision.is_from(&plugin, mutates));
        self.0.push(Decision {
            plugin,
            mutates,
            input,
            verdict,
            remarks,
        });
    }
}

/// What a stage has changed. Where the object is kept is not for it to say.
fn mutation(input: &Value, new: &Value) -> Result<Diff, Status> {
    if meta::name(input) != meta::name(new) || meta::namespace(input) != meta::namespace(new) {
        return Err(Status::internal(
            "an admission plugin must not change the object's name or namespace",
        ));
    }
    Ok(Diff::between(input, new))
}
