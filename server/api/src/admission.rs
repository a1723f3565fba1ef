//! Admission: what every write meets between the object that it wants and its commit, as one ordered list of stages.
//!
//! A stage is a value with a name that says which requests it is for. There are two sorts:
//! - [`BuiltinPlugin`]s go by this server's own state. They are quick and run again on every attempt, so that what they
//!   say is true of the very object that is committed.
//! - [`ExternalPlugin`]s may wait, for a call to somewhere else. They are asked once for a decision, which is kept beside
//!   the write ([`decision`]) and holds for later attempts as long as the request does the same.
//!
//! An attempt runs from beginning to end without waiting. Where it meets an outer stage that has not decided, it ends
//! there with the question; the write waits for the answer with nothing in its hands but its own object, and begins
//! the next attempt with the newest state.
//!
//! Where the rule for something is, the two lists in [`plugins`] say; their order is that of Kubernetes' plugins.

mod context;
mod decision;
mod diff;
mod dynamic;
pub(crate) mod plugins;
mod review;

use std::sync::Arc;

use async_trait::async_trait;
use trireme_model::status::Status;

pub(crate) use context::AdmissionContext;
pub(crate) use decision::{Decisions, Halt};
pub(crate) use dynamic::DynamicConfig;
pub(crate) use plugins::rbac_escalation::covered;
pub(crate) use plugins::token_volume::TOKEN_SECONDS;
use plugins::{MUTATING, VALIDATING};
pub(crate) use review::{Feedback, Options, Write};
pub use review::{Operation, Review};

/// A rule that goes by this server's own state.
pub(crate) trait BuiltinPlugin: Sync {
    /// Kubernetes' name for it, where it has one.
    fn name(&self) -> &'static str;

    fn handles(&self, review: &Review<'_>) -> bool;

    /// Completes the object or refuses it, in Kubernetes' words. Runs on every attempt, and once more where an outer
    /// stage has changed the object, so that doing it twice must do no more than doing it once.
    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status>;
}

/// A rule that may wait, such as for a webhook.
///
/// Only the request that it is asked about waits. When that request's client goes away, the answer is dropped at
/// whatever it waits for. How long it waits, and what an answer that does not come means, is its own to decide; the
/// request as a whole ends after [`crate::Limits::request_timeout`].
#[async_trait]
pub trait ExternalPlugin: Send + Sync {
    /// Refusals name it.
    fn name(&self) -> &str;

    /// Asked on every attempt: must be quick.
    fn handles(&self, review: &Review<'_>) -> bool;

    /// What a decision rests on, and so how long it holds.
    fn decision_scope(&self) -> DecisionScope {
        DecisionScope::Change
    }

    /// Refuses the request, or lets it pass; a mutating stage may change the object.
    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status>;

    /// A refusal as the client reads it. For stages that speak for several others, which they name themselves.
    fn format_rejection(&self, mut status: Status) -> Status {
        status.message = format!(
            "admission {:?} denied the request: {}",
            self.name(),
            status.message
        );
        status
    }
}

/// When the decision of an outer stage still holds for an attempt after the one it was made for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisionScope {
    /// As long as the request changes the same places of the same object from the same values to the same values.
    /// What others changed elsewhere meanwhile was admitted with their own requests. Two changes that are right each by
    /// itself and wrong together can both pass, when they race.
    Change,
    /// As long as the object as a whole is the same. The stage has then seen exactly what is stored, and is asked
    /// again after every lost race.
    Object,
}

/// The outer stages of a server, in their order.
#[derive(Clone, Default)]
pub struct ExternalPlugins {
    pub mutating: Vec<Arc<dyn ExternalPlugin>>,
    /// What these do to the object is not kept.
    pub validating: Vec<Arc<dyn ExternalPlugin>>,
}

enum Plugin {
    Builtin(&'static dyn BuiltinPlugin),
    External(Arc<dyn ExternalPlugin>),
}

/// All stages of a server, in their order.
pub(crate) struct Chain {
    mutating: Vec<Plugin>,
    validating: Vec<Plugin>,
}

impl Chain {
    pub fn new(external: ExternalPlugins) -> Chain {
        let list = |builtin: &[&'static dyn BuiltinPlugin],
                    dynamic_plugin: Arc<dyn ExternalPlugin>,
                    external: Vec<Arc<dyn ExternalPlugin>>| {
            let builtin = builtin.iter().copied().map(Plugin::Builtin);
            let external = std::iter::once(dynamic_plugin).chain(external);
            builtin.chain(external.map(Plugin::External)).collect()
        };
        Chain {
            mutating: list(
                MUTATING,
                Arc::new(dynamic::MutatingAdmission),
                external.mutating,
            ),
            validating: list(
                VALIDATING,
                Arc::new(dynamic::ValidatingAdmission),
                external.validating,
            ),
        }
    }
}
