//! Admission control: the ordered chain of plugins that every API write passes through before it is committed.
//!
//! The server may attempt one write several times, for example after a write conflict. There are two kinds of plugin:
//! - [`BuiltinPlugin`]s use only this server's local state. They are fast and run on every attempt, so they check the
//!   exact object that is committed.
//! - [`ExternalPlugin`]s may block on a remote call, such as a webhook call. Their decisions are cached for the
//!   duration of the write ([`decision`]). Later attempts reuse a decision as long as the request makes the same
//!   change.
//!
//! An attempt runs synchronously, so it cannot wait for a remote call. It stops when it reaches an external plugin that
//! has no valid cached decision. The request handler then calls that plugin, holding no state other than the object
//! being written. Afterwards, it starts a new attempt from the latest stored state.
//!
//! [`plugins`] lists the built-in plugins, in the same order as kube-apiserver.

mod context;
mod decision;
mod diff;
mod dynamic;
pub(crate) mod plugins;
mod review;
mod service_network;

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
pub(crate) use service_network::ServiceNetwork;

/// A synchronous admission plugin that uses only this server's local state.
pub(crate) trait BuiltinPlugin: Sync {
    /// Returns the plugin name, which is the Kubernetes name if an upstream equivalent exists.
    fn name(&self) -> &'static str;

    fn handles(&self, review: &Review<'_>) -> bool;

    /// Mutates the object, or rejects it with the same error message as Kubernetes. This method must be idempotent,
    /// because it runs on every attempt of a write, and again after an external plugin has changed the object.
    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status>;
}

/// An admission plugin that may block, for example on a webhook call.
///
/// Only the request under review waits for the plugin. If that request's client disconnects, the plugin's future is
/// dropped at the current await point. Each plugin chooses its own timeout and failure policy; the whole request is
/// bounded by [`crate::Limits::request_timeout`].
#[async_trait]
pub trait ExternalPlugin: Send + Sync {
    /// Returns the plugin name used in rejection messages.
    fn name(&self) -> &str;

    /// Returns true if this admission plugin applies to the request. It is called again each time the server retries
    /// the write, so it must be fast.
    fn handles(&self, review: &Review<'_>) -> bool;

    /// Returns whether this admission plugin's decision depends on the whole object or only on the fields that the
    /// request changes. This determines when a retried write can reuse the decision instead of calling the plugin
    /// again.
    fn decision_scope(&self) -> DecisionScope {
        DecisionScope::Change
    }

    /// Admits or rejects the request. A mutating plugin may modify the object.
    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status>;

    /// Formats a rejection for the client. Plugins that dispatch to several webhooks or policies override this method,
    /// because their errors already name the webhook or policy that rejected the request.
    fn format_rejection(&self, mut status: Status) -> Status {
        status.message = format!(
            "admission {:?} denied the request: {}",
            self.name(),
            status.message
        );
        status
    }
}

/// Determines when the server, while retrying a write after a conflict, can reuse an external admission plugin's
/// earlier decision instead of calling the plugin again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisionScope {
    /// The decision is reused as long as the request makes the same change: the same fields of the same object, with
    /// the same old and new values.
    ///
    /// Concurrent changes to other fields do not invalidate the decision, because those changes passed admission in
    /// their own requests. As a result, two concurrent changes that are each valid can both be admitted, even if the
    /// plugin would reject their combination.
    Change,
    /// The decision is reused only while the whole object is unchanged. The plugin sees exactly the object that will be
    /// stored, and is called again after every write conflict.
    Object,
}

/// The server's external admission plugins, in execution order.
#[derive(Clone, Default)]
pub struct ExternalPlugins {
    pub mutating: Vec<Arc<dyn ExternalPlugin>>,
    /// Validating plugins. Any changes that they make to the object are discarded.
    pub validating: Vec<Arc<dyn ExternalPlugin>>,
}

enum Plugin {
    Builtin(&'static dyn BuiltinPlugin),
    External(Arc<dyn ExternalPlugin>),
}

/// The complete admission chain, in execution order.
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
