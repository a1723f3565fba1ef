//! Caches the decisions of external admission plugins, such as webhooks, while the server retries one write.
//!
//! A decision applies to the change that the request makes, such as setting one field from 1 to 5. It stays valid for a
//! retry that makes the same change, even if other fields have changed ([`Decision::is_valid_for`]). Those other fields
//! were written by requests that passed admission themselves, so no field is stored without review. A plugin that must
//! see the whole object uses [`DecisionScope::Object`].
//!
//! A rejection is reused only if the whole object is unchanged. A rejection fails the request, so it must be correct
//! for the latest state.
//!
//! A plugin's mutation is cached as a diff. The diff is reapplied to the latest object if the affected fields still
//! have the values that the plugin saw.

use std::sync::Arc;

use serde_json::{Map, Value};
use trireme_model::meta;
use trireme_model::status::Status;

use super::diff::Diff;
use super::review::{Feedback, Review, Write};
use super::{DecisionScope, ExternalPlugin};
use crate::auth::authorize::{DeferredChecks, WebhookCall};

/// The reason why a write attempt stopped before the commit.
pub(crate) enum Halt {
    Rejected(Status),
    /// An external plugin must be called before the write can continue.
    Undecided(Box<PendingCall>),
    /// A built-in plugin needs the decision of an authorization webhook.
    AuthorizationPending(Box<WebhookCall>),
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
    /// True if the admission plugin was already called for this write, and must be called again because the object has
    /// changed in a way that invalidates its decision.
    pub is_repeat: bool,
}

/// The stored object and the new object that an external admission plugin is asked to review.
struct PluginInput {
    old: Option<Value>,
    /// The new object. Null for a delete.
    new: Value,
}

impl PluginInput {
    fn of(review: &Review<'_>, mutates: bool) -> PluginInput {
        let mut new = review.object.clone();
        if mutates && review.write.generated_name == Some(meta::name(&new)) {
            // As in Kubernetes, hide a name that was generated from `generateName` from mutating plugins. If the name
            // turns out to be in use, the server generates another name, so the plugins' decisions must not depend on
            // the name.
            meta::metadata_mut(&mut new).remove("name");
        }
        PluginInput {
            old: review.old.cloned(),
            new,
        }
    }

    /// Returns the fields that the request changes, with their old and new values. For a create, the new object is
    /// compared with an empty object. For a delete, the diff is empty, because the effect of a delete does not depend
    /// on the object's content.
    fn change(&self) -> Diff {
        match &self.old {
            _ if self.new.is_null() => Diff::default(),
            Some(old) => Diff::between(old, &self.new),
            None => Diff::between(&Value::Object(Map::new()), &self.new),
        }
    }

    /// Returns the new object, or the old object if the request is a delete.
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

    /// Returns true if this cached admission decision still applies when the write is retried with the objects in
    /// `current`.
    fn is_valid_for(&self, current: &PluginInput) -> bool {
        let same_object =
            || Diff::between(self.input.full_object(), current.full_object()).is_empty();
        let same = match &self.verdict {
            // A rejection is reused only if the whole object is unchanged. If any field has changed, that field may
            // have been the reason for the rejection.
            Err(_) => same_object(),
            Ok(_) if self.plugin.decision_scope() == DecisionScope::Object => same_object(),
            Ok(mutation) => {
                self.input.change() == current.change() && mutation.applies_to(&current.new)
            }
        };
        same && self.input.uid() == current.uid()
    }
}

/// The decisions that external admission plugins, such as webhooks, have made for one write. They are cached so that a
/// retry of the write can reuse them. Each plugin has at most one decision.
#[derive(Default)]
pub(crate) struct Decisions {
    plugins: Vec<Decision>,
    /// The responses of authorization webhooks to the checks of built-in plugins.
    pub authorization: DeferredChecks,
}

impl Decisions {
    fn find(&self, plugin: &Arc<dyn ExternalPlugin>, mutates: bool) -> Option<&Decision> {
        let mut all = self.plugins.iter();
        all.find(|decision| decision.is_from(plugin, mutates))
    }

    /// Reuses the decision that the external admission `plugin` made earlier for this write: applies its mutation to
    /// the object in `review`, or returns its rejection. Returns true if the object was changed. Returns
    /// `Halt::Undecided` if no cached decision is still valid, in which case the plugin must be called.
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
            // Return the collected warnings to the client even if the request is rejected.
            let warnings = review.feedback.clone().into_warnings(review.write.target);
            Status {
                warnings,
                ..status.clone()
            }
        })?;
        mutation.apply(&mut review.object);
        Ok(!mutation.is_empty())
    }

    /// Calls the external admission plugin named in `call`, and caches its decision for the next attempt to commit
    /// `write`.
    pub async fn call_plugin(&mut self, write: &Write<'_>, call: PendingCall) {
        let PendingCall {
            plugin,
            mutates,
            input,
            ..
        } = call;
        let mut review = Review::new(write, input.old.as_ref(), input.new.clone());
        let verdict = plugin.admit(&mut review).await;
        let may_rename = review.creates();
        let (new, _, feedback) = review.into_parts();
        let verdict = verdict
            .and_then(|()| match mutates && !input.new.is_null() {
                true => mutation(&input.new, &new, may_rename),
                false => Ok(Diff::default()),
            })
            .map_err(|status| plugin.format_rejection(status));
        self.plugins
            .retain(|decision| !decision.is_from(&plugin, mutates));
        self.plugins.push(Decision {
            plugin,
            mutates,
            input,
            verdict,
            feedback,
        });
    }
}

/// Returns the diff that a plugin made. Fails if the plugin changed the namespace, or the name unless `may_rename` is set.
fn mutation(input: &Value, new: &Value, may_rename: bool) -> Result<Diff, Status> {
    let is_renamed = meta::name(input) != meta::name(new);
    if is_renamed && !may_rename || meta::namespace(input) != meta::namespace(new) {
        return Err(Status::internal(
            "an admission plugin must not change the object's name or namespace",
        ));
    }
    Ok(Diff::between(input, new))
}
