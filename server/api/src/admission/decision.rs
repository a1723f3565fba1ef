//! Caches the decisions of external admission plugins across the attempts of one write.
//!
//! A decision applies to the change that the request makes (for example, setting one field from 1 to 5), not to the
//! whole object. It stays valid for a later attempt that makes the same change ([`Decision::is_valid_for`]). All other
//! fields came from requests that passed admission themselves, so nothing is stored unreviewed. A plugin that must see
//! the whole object uses [`DecisionScope::Object`]. A rejection always applies to the whole object, because it fails
//! the request and must be correct for the latest state.
//!
//! A mutation is stored as a diff. It is reapplied to the latest object if the affected fields still have the values
//! that the plugin saw.

use std::sync::Arc;

use serde_json::{Map, Value};
use trireme_model::meta;
use trireme_model::status::Status;

use super::diff::Diff;
use super::review::{Feedback, Review, Write};
use super::{DecisionScope, ExternalPlugin};

/// The reason why a write attempt stopped before the commit.
pub(crate) enum Halt {
    Rejected(Status),
    /// An external plugin must be called first.
    Undecided(Box<PendingCall>),
}

impl From<Status> for Halt {
    fn from(status: Status) -> Halt {
        Halt::Rejected(status)
    }
}

/// A pending call to an external plugin.
pub(crate) struct PendingCall {
    plugin: Arc<dyn ExternalPlugin>,
    mutates: bool,
    input: PluginInput,
    /// True if the plugin already decided on this write and that decision is stale.
    pub is_repeat: bool,
}

/// The old and new object of an attempt, as passed to a plugin.
struct PluginInput {
    old: Option<Value>,
    /// The new object. Null for a delete.
    new: Value,
}

impl PluginInput {
    fn of(review: &Review<'_>, mutates: bool) -> PluginInput {
        let mut new = review.object.clone();
        if mutates && review.write.name_generated {
            // As in Kubernetes, hide a generated name from mutating plugins, so that their decision does not depend on
            // a name that may turn out to be in use.
            meta::metadata_mut(&mut new).remove("name");
        }
        PluginInput {
            old: review.old.cloned(),
            new,
        }
    }

    /// Returns the fields that the request changes, with their old and new values. A create is compared with an empty
    /// object. The diff of a delete is empty, because its effect does not depend on the object's content.
    fn change(&self) -> Diff {
        match &self.old {
            _ if self.new.is_null() => Diff::default(),
            Some(old) => Diff::between(old, &self.new),
            None => Diff::between(&Value::Object(Map::new()), &self.new),
        }
    }

    /// Returns the new object, or the old one for a delete.
    fn full_object(&self) -> &Value {
        match &self.old {
            Some(old) if self.new.is_null() => old,
            _ => &self.new,
        }
    }

    /// Returns the UID of the existing object, or an empty string for a create.
    fn uid(&self) -> &str {
        self.old.as_ref().map_or("", meta::uid)
    }
}

struct Decision {
    plugin: Arc<dyn ExternalPlugin>,
    mutates: bool,
    input: PluginInput,
    /// The plugin's mutation, or its rejection.
    verdict: Result<Diff, Status>,
    feedback: Feedback,
}

impl Decision {
    fn is_from(&self, plugin: &Arc<dyn ExternalPlugin>, mutates: bool) -> bool {
        Arc::ptr_eq(&self.plugin, plugin) && self.mutates == mutates
    }

    /// Returns true if the decision can be reused for the given attempt.
    fn is_valid_for(&self, current: &PluginInput) -> bool {
        let same_object =
            || Diff::between(self.input.full_object(), current.full_object()).is_empty();
        let same = match &self.verdict {
            // A rejection is only reused if the whole object is unchanged, because it may have been based on a stale
            // object.
            Err(_) => same_object(),
            Ok(_) if self.plugin.decision_scope() == DecisionScope::Object => same_object(),
            Ok(mutation) => {
                self.input.change() == current.change() && mutation.applies_to(&current.new)
            }
        };
        same && self.input.uid() == current.uid()
    }
}

/// The cached decisions for one write, at most one per plugin.
#[derive(Default)]
pub(crate) struct Decisions(Vec<Decision>);

impl Decisions {
    fn find(&self, plugin: &Arc<dyn ExternalPlugin>, mutates: bool) -> Option<&Decision> {
        let mut all = self.0.iter();
        all.find(|decision| decision.is_from(plugin, mutates))
    }

    /// Applies the plugin's cached decision to an attempt and returns true if that changed the object. Returns
    /// `Halt::Undecided` if there is no valid decision.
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
        review.feedback.extend(decision.feedback.clone());
        let mutation = decision.verdict.as_ref().map_err(|status| {
            // Rejections also carry the warnings.
            let warnings = review.feedback.clone().into_warnings(review.write.target);
            Status {
                warnings,
                ..status.clone()
            }
        })?;
        mutation.apply(&mut review.object);
        Ok(!mutation.is_empty())
    }

    /// Calls the plugin and caches its decision.
    pub async fn call_plugin(&mut self, write: &Write<'_>, call: PendingCall) {
        let PendingCall {
            plugin,
            mutates,
            input,
            ..
        } = call;
        let mut review = Review::new(write, input.old.as_ref(), input.new.clone());
        let verdict = plugin.admit(&mut review).await;
        let (new, _, feedback) = review.into_parts();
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
            feedback,
        });
    }
}

/// Returns the diff that a plugin made. Fails if the plugin changed the name or namespace.
fn mutation(input: &Value, new: &Value) -> Result<Diff, Status> {
    if meta::name(input) != meta::name(new) || meta::namespace(input) != meta::namespace(new) {
        return Err(Status::internal(
            "an admission plugin must not change the object's name or namespace",
        ));
    }
    Ok(Diff::between(input, new))
}
