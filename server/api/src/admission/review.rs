//! One attempt of a write on its way through the stages.

use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::json;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, apply, defaults, meta, resize, strategy};
use trireme_state::{Compare, Revision, Txn};

use super::decision::{Decisions, Halt};
use super::diff::equal_ignoring_version;
use super::{AdmissionContext, Plugin};
use crate::filters::audit;
use crate::request::clock;
use crate::request::delete_options::DeleteOptions;
use crate::request::identity::Identity;
use crate::request::params::WriteOptions;
use crate::request::route::Target;

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Also acts on an object by a subresource, such as a binding.
    Create,
    Update,
    Delete,
    /// Reaches into an object, such as a container of a pod. Nothing is written.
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

/// What stays of a write over all its attempts.
pub(crate) struct Write<'a> {
    pub context: &'a AdmissionContext,
    pub identity: &'a Identity,
    pub target: &'a Target,
    /// Whose rules the object follows, in whose form it is changed.
    pub kind: Kind,
    pub operation: Operation,
    pub options: Options<'a>,
    /// Of an object that is created.
    pub uid: &'a str,
    /// The server drew the name of the object that is created.
    pub name_generated: bool,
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
            options,
            uid: "",
            name_generated: false,
        }
    }

    pub fn dry_run(&self) -> bool {
        self.options.dry_run()
    }
}

/// What stages have to say beside yes and no.
#[derive(Clone, Debug, Default)]
pub(crate) struct Feedback {
    /// For the client.
    pub warnings: Vec<String>,
    /// For the audit, each with its name.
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

    /// What the client is told, once. The notes go to the audit.
    pub fn into_warnings(self, target: &Target) -> Vec<String> {
        for (name, annotation) in self.audit_annotations {
            audit::add_annotation(target, &name, &annotation);
        }
        // An attempt that was made twice warned twice.
        let mut seen = std::collections::BTreeSet::new();
        let mut warnings = self.warnings;
        warnings.retain(|warning| seen.insert(warning.clone()));
        warnings
    }
}

/// What a stage is asked about, and writes its answer into.
pub struct Review<'a> {
    pub(super) write: &'a Write<'a>,
    pub(super) old: Option<&'a Value>,
    pub(super) object: Value,
    pub(super) feedback: Feedback,
    /// What else the commit rests on and changes, in the same transaction.
    pub(super) txn: Txn,
    now: jiff::Timestamp,
}

impl<'a> Review<'a> {
    /// `old` is what is stored, `object` what is to be stored; null for a deletion.
    pub(crate) fn new(write: &'a Write<'a>, old: Option<&'a Value>, object: Value) -> Review<'a> {
        Review {
            write,
            old,
            object,
            feedback: Feedback::default(),
            txn: Txn::default(),
            now: clock::now(),
        }
    }

    pub fn operation(&self) -> Operation {
        self.write.operation
    }

    /// The kind in whose form the objects are: the one that is stored, also where the request names another version. Defined
    /// kinds are in the request's.
    pub fn kind(&self) -> &Kind {
        &self.write.kind
    }

    /// Such as `status`; empty for the object as a whole.
    pub fn subresource(&self) -> &str {
        self.write.target.subresource_name()
    }

    /// Empty for objects of the cluster.
    pub fn namespace(&self) -> &str {
        self.write.target.namespace()
    }

    /// Empty for a mutating stage where the server is to draw the name.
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

    /// The request's options in Kubernetes' form: `CreateOptions`, `UpdateOptions` or `DeleteOptions`. Who connects has none.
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

    /// What is stored; nothing for what is created.
    pub fn old(&self) -> Option<&Value> {
        self.old
    }

    /// What is to be stored, or the body of an act; null for a deletion.
    pub fn object(&self) -> &Value {
        &self.object
    }

    /// For mutating stages. Name, namespace, uid and what else the server keeps of an object are not theirs to change.
    pub fn object_mut(&mut self) -> &mut Value {
        &mut self.object
    }

    /// Tells the client.
    pub fn warn(&mut self, warning: impl Into<String>) {
        self.feedback.warnings.push(warning.into());
    }

    /// Tells the audit.
    pub fn add_audit_annotation(&mut self, name: impl Into<String>, annotation: impl Into<String>) {
        self.feedback
            .audit_annotations
            .push((name.into(), annotation.into()));
    }

    pub(super) fn context(&self) -> &'a AdmissionContext {
        self.write.context
    }

    /// An object itself is created, not a part of one or an act.
    pub(super) fn creates(&self) -> bool {
        self.operation() == Operation::Create && self.subresource().is_empty()
    }

    /// An object is created or updated as a whole.
    pub(super) fn writes_main_resource(&self) -> bool {
        self.operation() != Operation::Delete && self.subresource().is_empty()
    }

    /// A pod that exists is to get more or less.
    pub(super) fn resizes(&self) -> bool {
        self.operation() == Operation::Update && self.subresource() == "resize"
    }

    /// The commit needs this key to be as it was at `revision`; 0 for absent.
    pub(super) fn require_revision(&mut self, key: String, revision: Revision) {
        self.txn.compare.push(Compare::ModRevision {
            key: key.into(),
            equals: revision,
        });
    }

    /// The object gets this key, which nobody may hold.
    pub(super) fn reserve_key(&mut self, key: String) {
        let owner = self.write.target.key();
        self.require_revision(key.clone(), 0);
        self.txn.success.push(trireme_state::Operation::Put {
            key: key.into(),
            value: owner.into(),
        });
    }

    /// Takes the wanted object through all stages. False where it is what is stored already; nothing is checked then,
    /// since rules may have been tightened since. `track` accounts the changed fields to their manager: what stages add
    /// is nobody's, so that whoever applies may change it.
    pub(crate) fn admit(&mut self, decisions: &Decisions, track: bool) -> Result<bool, Halt> {
        self.prepare()?;
        if track && let Options::Write(options) = self.write.options {
            apply::track(
                &self.write.kind,
                self.old,
                &mut self.object,
                &options.field_manager,
                self.write.target.subresource_name(),
                self.now,
            );
        }
        self.mutate(decisions)?;
        if self
            .old
            .is_some_and(|old| equal_ignoring_version(&self.object, old))
        {
            return Ok(false);
        }
        self.validate(decisions)?;
        Ok(true)
    }

    /// Defaults, and what the server itself writes. Twice is as once.
    fn prepare(&mut self) -> Result<(), Status> {
        let (kind, new) = (&self.write.kind, &mut self.object);
        // The cluster's own parts find again exactly what they wrote: a ReplicaSet's template is held against its Deployment's.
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
            // The body of an act.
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

    /// The mutating stages.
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
        // What an outer stage has added gets what our own add to everything, as in Kubernetes.
        if rewritten {
            chain
                .mutating
                .iter()
                .try_for_each(|plugin| self.run_builtin(plugin))?;
        }
        Ok(())
    }

    /// Brings the object in order between two who change it from outside, as far as that can be done now: whoever comes after
    /// them looks at it again.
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

    /// The validating stages.
    pub(crate) fn validate(&mut self, decisions: &Decisions) -> Result<(), Halt> {
        for plugin in &self.context().chain.validating {
            match plugin {
                Plugin::External(plugin) if plugin.handles(self) => {
                    decisions.apply_cached(plugin, false, self)?;
                }
                plugin => self.run_builtin(plugin)?,
            }
        }
        Ok(())
    }

    /// Asks a stage if it is one of this server's own.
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

    /// The object, what is committed with it, and what there is to say.
    pub(crate) fn into_parts(self) -> (Value, Txn, Feedback) {
        (self.object, self.txn, self.feedback)
    }
}

/// Chance that always falls the same for one object, so that what is drawn on a later attempt makes no other object of
/// it.
pub(super) fn seeded_rng(object: &Value) -> SmallRng {
    // FNV-1a: a uid's digits become a number of which every bit depends on all of them.
    let seed = meta::uid(object)
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
    SmallRng::seed_from_u64(seed)
}

fn keep_all_but_ephemeral(new: &mut Value, old: &Value) {
    let wanted = new
        .get("spec")
        .and_then(|spec| spec.get("ephemeralContainers"))
        .cloned();
    let managers = new["metadata"]["managedFields"].take();
    *new = old.clone();
    if !managers.is_null() {
        new["metadata"]["managedFields"] = managers;
    }
    if let Some(containers) = wanted {
        new["spec"]["ephemeralContainers"] = containers;
    }
}
