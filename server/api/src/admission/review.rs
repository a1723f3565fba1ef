//! Defines `Review`, the request and object that admission plugins inspect and modify. A new `Review` is created each
//! time the server attempts a write.

use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::json;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::{apply, defaults, resize, strategy};
use trireme_state::{Compare, Revision, Txn};

use super::decision::{Decisions, Halt};
use super::diff::equal_ignoring_version;
use super::{AdmissionContext, Plugin};
use crate::auth::authorize::DeferredChecks;
use crate::filters::audit;
use crate::request::attributes::Attributes;
use crate::request::clock;
use crate::request::delete_options::DeleteOptions;
use crate::request::identity::Identity;
use crate::request::params::WriteOptions;
use crate::request::route::Target;

/// The admission operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creates an object, or performs an action through a subresource such as `binding`.
    Create,
    Update,
    Delete,
    /// Opens a connection to an object, such as a pod's container. Nothing is written.
    Connect,
}

#[derive(Clone, Copy)]
pub(crate) enum Options<'a> {
    Write(&'a WriteOptions),
    Delete(&'a DeleteOptions),
}

impl Options<'_> {
    fn dry_run(&self) -> bool {
        match self {
            Options::Write(options) => options.dry_run,
            Options::Delete(options) => options.dry_run,
        }
    }
}

/// The attributes of an API write request that stay the same when the server retries the write, for example after a
/// conflict.
pub(crate) struct Write<'a> {
    pub context: &'a AdmissionContext,
    pub identity: &'a Identity,
    pub target: &'a Target,
    /// The kind and API version in which the object is validated and mutated.
    pub kind: Kind,
    pub operation: Operation,
    /// True if the request that causes an update is a patch or a server-side apply.
    pub is_patch: bool,
    /// True if the request can change only a pod's status and `spec.nodeName`, so that most of the pod need not be
    /// decoded. See [`PartialPod`](crate::storage::store::PartialPod).
    pub allows_partial_pod: bool,
    pub options: Options<'a>,
    /// The UID of the object being created.
    pub uid: &'a str,
    /// The name that the server generated from the request's `generateName`.
    pub generated_name: Option<&'a str>,
}

impl<'a> Write<'a> {
    pub fn new(
        context: &'a AdmissionContext,
        identity: &'a Identity,
        target: &'a Target,
        operation: Operation,
        options: Options<'a>,
    ) -> Write<'a> {
        Write {
            context,
            identity,
            target,
            kind: target.kind.working_version(),
            operation,
            is_patch: false,
            allows_partial_pod: false,
            options,
            uid: "",
            generated_name: None,
        }
    }

    pub fn dry_run(&self) -> bool {
        self.options.dry_run()
    }

    /// Returns true for a dry run of a single request. That of a transaction stages its writes for the later operations.
    pub fn skips_commit(&self) -> bool {
        self.dry_run() && !crate::storage::store::staging::is_active()
    }
}

/// Warnings and audit annotations produced by admission plugins.
#[derive(Clone, Debug, Default)]
pub(crate) struct Feedback {
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Audit annotations, as key and value.
    pub audit_annotations: Vec<(String, String)>,
}

impl From<Vec<String>> for Feedback {
    fn from(warnings: Vec<String>) -> Feedback {
        Feedback {
            warnings,
            audit_annotations: Vec::new(),
        }
    }
}

impl Feedback {
    pub fn extend(&mut self, other: Feedback) {
        self.warnings.extend(other.warnings);
        self.audit_annotations.extend(other.audit_annotations);
    }

    /// Records the audit annotations and returns the deduplicated warnings.
    pub fn into_warnings(self, target: &Target) -> Vec<String> {
        for (name, annotation) in self.audit_annotations {
            audit::add_annotation(target, &name, &annotation);
        }
        // Remove duplicates, because a plugin that ran twice has emitted its warnings twice.
        let mut seen = std::collections::BTreeSet::new();
        let mut warnings = self.warnings;
        warnings.retain(|warning| seen.insert(warning.clone()));
        warnings
    }
}

/// The request under review. An admission plugin inspects the request through this type, and uses it to mutate the
/// object and add warnings.
pub struct Review<'a> {
    pub(super) write: &'a Write<'a>,
    pub(super) old: Option<&'a Value>,
    pub(super) object: Value,
    pub(super) feedback: Feedback,
    /// Preconditions and extra store writes that admission plugins add, such as the allocation of a Service's IP. They
    /// are committed in the same transaction as the object.
    pub(super) txn: Txn,
    authorization: DeferredChecks,
    now: jiff::Timestamp,
}

impl<'a> Review<'a> {
    /// Creates a review. `old` is the stored object. `object` is the desired object, or null for a delete.
    pub(crate) fn new(write: &'a Write<'a>, old: Option<&'a Value>, object: Value) -> Review<'a> {
        Review {
            write,
            old,
            object,
            feedback: Feedback::default(),
            txn: Txn::default(),
            authorization: DeferredChecks::default(),
            now: clock::now(),
        }
    }

    pub fn operation(&self) -> Operation {
        self.write.operation
    }

    /// Returns the kind and API version of the old and new objects. Objects of built-in kinds are in the storage
    /// version, regardless of the version in the request. Custom resources are in the requested version.
    pub fn kind(&self) -> &Kind {
        &self.write.kind
    }

    /// Returns the subresource, such as `status`, or an empty string for the main resource.
    pub fn subresource(&self) -> &str {
        self.write.target.subresource_name()
    }

    /// Returns the namespace, or an empty string for cluster-scoped objects.
    pub fn namespace(&self) -> &str {
        self.write.target.namespace()
    }

    /// Returns the object name. If the server generates the name from `generateName`, a mutating plugin sees an empty
    /// name.
    pub fn name(&self) -> &str {
        match self.operation() {
            Operation::Create if self.subresource().is_empty() => meta::name(&self.object),
            _ => &self.write.target.name,
        }
    }

    pub fn identity(&self) -> &Identity {
        self.write.identity
    }

    pub fn dry_run(&self) -> bool {
        self.write.dry_run()
    }

    /// Returns the request options as `CreateOptions`, `UpdateOptions` or `DeleteOptions`, or null for a connect
    /// request.
    pub fn options(&self) -> Value {
        if self.operation() == Operation::Connect {
            return Value::Null;
        }
        let mut options = match self.write.options {
            Options::Write(options) => json!({
                "kind": if self.operation() == Operation::Create { "CreateOptions" } else { "UpdateOptions" },
                "fieldManager": options.field_manager,
            }),
            Options::Delete(options) => options.to_value(),
        };
        options["apiVersion"] = "meta.k8s.io/v1".into();
        if self.dry_run() {
            options["dryRun"] = json!(["All"]);
        }
        options
    }

    /// Returns the stored object, or `None` for a create.
    pub fn old(&self) -> Option<&Value> {
        self.old
    }

    /// Returns the object to be stored. For an action subresource, such as `binding`, returns the request body. For a
    /// delete, returns null.
    pub fn object(&self) -> &Value {
        &self.object
    }

    /// Returns the object for mutation. Plugins must not change its namespace, its UID or other server-managed
    /// fields, and may change its name only in a create.
    pub fn object_mut(&mut self) -> &mut Value {
        &mut self.object
    }

    /// Adds a warning to the response.
    pub fn warn(&mut self, warning: impl Into<String>) {
        self.feedback.warnings.push(warning.into());
    }

    /// Adds an audit annotation.
    pub fn add_audit_annotation(&mut self, name: impl Into<String>, annotation: impl Into<String>) {
        self.feedback
            .audit_annotations
            .push((name.into(), annotation.into()));
    }

    pub(super) fn context(&self) -> &'a AdmissionContext {
        self.write.context
    }

    /// Returns true if the user is authorized for an action. Only for built-in validating plugins: if the check needs an
    /// authorization webhook and the plugin then rejects the write, the write is retried with the webhook's decision.
    pub(super) fn is_authorized(&self, attributes: &Attributes<'_>) -> bool {
        let authorizer = &self.context().authorizer;
        let decision = self
            .authorization
            .decide(authorizer, self.identity(), attributes);
        decision.allowed
    }

    /// Returns true if the request creates an object through the main resource.
    pub(super) fn creates(&self) -> bool {
        self.operation() == Operation::Create && self.subresource().is_empty()
    }

    /// Returns true if the request creates or updates the main resource.
    pub(super) fn writes_main_resource(&self) -> bool {
        self.operation() != Operation::Delete && self.subresource().is_empty()
    }

    /// Returns true if the request is an in-place pod resize.
    pub(super) fn resizes(&self) -> bool {
        self.operation() == Operation::Update && self.subresource() == "resize"
    }

    /// Makes the commit conditional on `key` still having `revision`. A `revision` of 0 means that the key must not
    /// exist.
    pub(super) fn require_revision(&mut self, key: String, revision: Revision) {
        self.txn.compare.push(Compare::ModRevision {
            key: key.into(),
            equals: revision,
        });
    }

    /// Creates the store key `key`, with the written object's own key as its value, in the same transaction as the
    /// object. This reserves a unique resource such as a Service IP. The commit fails if `key` already exists.
    pub(super) fn reserve_key(&mut self, key: String) {
        let owner = self.write.target.key();
        self.require_revision(key.clone(), 0);
        self.txn.success.push(trireme_state::Operation::Put {
            key: key.into(),
            value: owner.into(),
        });
    }

    /// Runs the object through the mutating and validating admission plugins. `decisions` holds the cached results of
    /// external plugins such as webhooks.
    ///
    /// Returns false if the request is an update that changes nothing. Such an update skips built-in validation,
    /// because the rules may have become stricter since the object was stored. Policies and webhooks can reject it.
    pub(crate) fn admit(&mut self, decisions: &Decisions, track: bool) -> Result<bool, Halt> {
        self.prepare_and_mutate(decisions, track)?;
        if self
            .old
            .is_some_and(|old| equal_ignoring_version(&self.object, old))
        {
            self.validate_externally(decisions)?;
            return Ok(false);
        }
        self.validate(decisions)?;
        Ok(true)
    }

    /// Runs only the validating admission policies and webhooks.
    fn validate_externally(&mut self, decisions: &Decisions) -> Result<(), Halt> {
        for plugin in &self.context().chain.validating {
            if let Plugin::External(plugin) = plugin
                && plugin.handles(self)
            {
                decisions.apply_cached(plugin, false, self)?;
            }
        }
        Ok(())
    }

    /// Applies the defaults and runs the mutating plugins.
    ///
    /// If `track` is true, the fields that the client changed are recorded in `managedFields` before the plugins run.
    /// Fields that plugins add therefore have no field manager, and server-side apply can change them without a
    /// conflict.
    pub(crate) fn prepare_and_mutate(
        &mut self,
        decisions: &Decisions,
        track: bool,
    ) -> Result<(), Halt> {
        self.prepare()?;
        if track
            && self.context().trim.is_none()
            && let Options::Write(options) = self.write.options
        {
            apply::track(
                &self.write.kind,
                self.old,
                &mut self.object,
                &options.field_manager,
                self.write.target.subresource_name(),
                self.now,
            );
        }
        self.mutate(decisions)
    }

    /// Applies defaults and the fields that the server sets. Idempotent.
    fn prepare(&mut self) -> Result<(), Status> {
        let kind = &self.write.kind;
        let new = &mut self.object;
        // Normalize fields that have zero values, such as an empty string or `false`. Skip this for writes by system
        // components, which must read back exactly what they wrote. For example, the Deployment controller compares a
        // ReplicaSet's pod template with the Deployment's, and normalizing only one of the two would make them differ.
        if !self.write.identity.is_system_component()
            && (self.old.is_some() || self.write.target.subresource_name().is_empty())
        {
            defaults::zeros::normalize(kind, new, self.old);
        }

        match (self.old, self.write.target.subresource_name()) {
            (None, "") => {
                defaults::apply(kind, new);
                strategy::prepare_create(kind, new, self.write.uid, self.now);
            }
            // The request body of an action subresource, such as `binding`, is not stored and needs no defaults.
            (None, _) => {}
            (Some(old), "") => {
                defaults::apply(kind, new);
                strategy::prepare_update(kind, new, old);
            }
            (Some(old), "scale") => strategy::prepare_update(kind, new, old),
            (Some(old), "status") => {
                if kind.is_from_crd() {
                    defaults::apply(kind, new);
                }
                strategy::prepare_status_update(kind, new, old);
            }
            (Some(old), "approval") => strategy::prepare_approval(kind, new, old),
            (Some(old), "finalize") => strategy::prepare_finalize(new, old),
            (Some(old), "ephemeralcontainers") => {
                keep_all_but_ephemeral(new, old);
                defaults::apply(kind, new);
                strategy::prepare_update(kind, new, old);
            }
            (Some(old), "resize") => resize::prepare(new, old),
            _ => return Err(Status::method_not_allowed_here()),
        }
        Ok(())
    }

    /// Runs the mutating plugins.
    pub(crate) fn mutate(&mut self, decisions: &Decisions) -> Result<(), Halt> {
        let chain = &self.context().chain;
        let mut rewritten = false;
        for plugin in &chain.mutating {
            match plugin {
                Plugin::External(plugin) if plugin.handles(self) => {
                    if decisions.apply_cached(plugin, true, self)? {
                        self.prepare()?;
                        rewritten = true;
                    }
                }
                plugin => self.run_builtin(plugin)?,
            }
        }
        // As in Kubernetes, rerun the built-in plugins, so that they also process the fields that an external plugin
        // added.
        if rewritten {
            chain
                .mutating
                .iter()
                .try_for_each(|plugin| self.run_builtin(plugin))?;
        }
        Ok(())
    }

    /// Reruns defaulting and the built-in mutating plugins before webhooks are reinvoked. Errors are ignored here,
    /// because the built-in plugins run again after the webhooks and report the errors then.
    pub(super) fn rerun_builtin(&mut self) {
        let chain = &self.context().chain;
        if self.object.is_null() || self.prepare().is_err() {
            return;
        }
        for plugin in &chain.mutating {
            if self.run_builtin(plugin).is_err() {
                return;
            }
        }
    }

    /// Runs the validating plugins.
    pub(crate) fn validate(&mut self, decisions: &Decisions) -> Result<(), Halt> {
        self.authorization = decisions.authorization.fork();
        for plugin in &self.context().chain.validating {
            match plugin {
                Plugin::External(plugin) if plugin.handles(self) => {
                    decisions.apply_cached(plugin, false, self)?;
                }
                plugin => self.run_builtin(plugin).map_err(|status| {
                    let pending = self.authorization.take_pending();
                    pending.map_or(Halt::Rejected(status), Halt::AuthorizationPending)
                })?,
            }
        }
        Ok(())
    }

    /// Runs the plugin if it is built in and handles this request.
    fn run_builtin(&mut self, plugin: &Plugin) -> Result<(), Status> {
        match plugin {
            Plugin::Builtin(plugin) if plugin.handles(self) => {
                plugin.admit(self).inspect_err(|status| {
                    tracing::debug!(
                        plugin = plugin.name(),
                        code = status.code,
                        "admission plugin rejected the request"
                    );
                })
            }
            _ => Ok(()),
        }
    }

    /// Returns the object, the additional transaction operations, and the warnings and audit annotations.
    pub(crate) fn into_parts(self) -> (Value, Txn, Feedback) {
        (self.object, self.txn, self.feedback)
    }
}

/// Returns a random number generator that is seeded from the object's UID. Admission plugins use it so that a retried
/// write generates the same random values, such as a Service's IP.
pub(super) fn seeded_rng(object: &Value) -> SmallRng {
    // Hash the UID with FNV-1a, so that the seed depends on the whole UID.
    let seed = meta::uid(object)
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
    SmallRng::seed_from_u64(seed)
}

fn keep_all_but_ephemeral(new: &mut Value, old: &Value) {
    let ephemeral_containers = new
        .get("spec")
        .and_then(|spec| spec.get("ephemeralContainers"))
        .cloned();
    let managers = new["metadata"]["managedFields"].take();
    *new = old.clone();
    if !managers.is_null() {
        new["metadata"]["managedFields"] = managers;
    }
    if let Some(containers) = ephemeral_containers {
        new["spec"]["ephemeralContainers"] = containers;
    }
}
