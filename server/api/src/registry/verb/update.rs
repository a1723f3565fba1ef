//! The update verb, for objects and their subresources.

use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, import_hold, kinds, meta, scale};
use trireme_rules::kinds::KindRules;
use trireme_rules::{schema, strategy};
use trireme_state::Txn;

use super::attempts::backoff;
use super::create::{
    FieldTracking, check_type, check_type_of, create_checked, not_an_object, set_request_namespace,
};
use super::guaranteed_update::{Proposal, UpdateResult, guaranteed_update};
use super::{Caller, Outcome, check_preconditions};
use crate::admission::plugins::service;
use crate::admission::{Decisions, Feedback, Halt, Operation, Options, Review, Write};
use crate::aggregation::namespace_cleanup;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::document::Document;

/// Maximum number of attempts for a create-on-update that races with concurrent creates and deletes.
const MAX_CREATE_ATTEMPTS: u32 = 8;

pub(crate) const SCALE_DEFINITION: &str = "io.k8s.api.autoscaling.v1.Scale";

pub(crate) struct UpdateRequest {
    pub target: Target,
    pub object: Value,
    pub duplicates: Vec<String>,
    pub options: WriteOptions,
}

pub(crate) async fn update(caller: &Caller<'_>, request: UpdateRequest) -> Result<Outcome, Status> {
    let UpdateRequest {
        target,
        mut object,
        duplicates,
        options,
    } = request;
    caller.authorize("update", &target, None).await?;
    if !object.is_object() {
        return Err(not_an_object(&object));
    }

    if target.subresource_name() == "finalize"
        && caller.identity.is_system_component()
        && !options.dry_run
    {
        Box::pin(namespace_cleanup::delete(
            &caller.registry.aggregation,
            &target.name,
        ))
        .await?;
    }

    if target.subresource_name() == "scale" {
        return update_scale(caller, target, object, duplicates, options).await;
    }
    check_type(&target.kind, &object)?;
    let warnings = schema::check_parsed(&target.kind, &mut object, duplicates, options.validation)?;
    target.kind.to_stored(&mut object);

    let edit = Edit::new(caller, &target, &options, true);
    let creates =
        target.subresource_name().is_empty() && strategy::creates_on_update(&target.kind.stored());
    for attempt in 0..MAX_CREATE_ATTEMPTS {
        let result = guaranteed_update(caller.registry, &edit.write, |decisions, current| {
            check_version(&target, &object)?;
            let mut new = object.clone();
            import_hold::inherit(&mut new, current);
            edit.propose(decisions, current, new, warnings.clone())
        })
        .await;
        let missing = matches!(&result, Err(status) if status.code == 404)
            && caller.registry.store.read(&target.key())?.is_none();
        if !(creates && missing) {
            let (changed, feedback) = result?;
            return outcome(&target, changed, feedback);
        }

        caller.authorize("create", &target, None).await?;
        edit.check_identity(&mut object)?;
        // As in Kubernetes, an update cannot create a missing object if the request specifies a UID. A resourceVersion
        // in the request is ignored.
        let placeholder = serde_json::json!({ "metadata": { "name": target.name } });
        check_preconditions(&target.kind, &placeholder, meta::uid(&object), "")?;

        let mut new = object.clone();
        meta::clear_resource_version(&mut new);
        match create_checked(caller, target.clone(), new, &options, FieldTracking::Update).await {
            // The object was created concurrently, so update it.
            Err(status) if status.reason == "AlreadyExists" => backoff(attempt).await,
            Err(status) => return Err(status),
            Ok(mut created) => {
                created.warnings.splice(0..0, warnings);
                return Ok(created);
            }
        }
    }
    Err(Status::modified(&target.kind, &target.name))
}

/// Rejects an update without a resourceVersion if the kind does not allow unconditional updates.
fn check_version(target: &Target, object: &Value) -> Result<(), Status> {
    if strategy::needs_version_on_update(&target.kind) && meta::resource_version(object).is_empty()
    {
        let error = FieldError::invalid(
            "metadata.resourceVersion",
            0,
            "must be specified for an update",
        );
        // Kubernetes uses the resource name instead of the kind in this error.
        let group = target.kind.group();
        let plural = target.kind.plural();
        return Err(Status::invalid_kind(
            group,
            plural,
            &target.name,
            vec![error],
        ));
    }
    Ok(())
}

async fn update_scale(
    caller: &Caller<'_>,
    target: Target,
    mut scale: Value,
    duplicates: Vec<String>,
    options: WriteOptions,
) -> Result<Outcome, Status> {
    let warnings = check_scale(&mut scale, duplicates, &options)?;
    let edit = Edit::new(caller, &target, &options, true);
    let (changed, feedback) =
        guaranteed_update(caller.registry, &edit.write, |decisions, current| {
            edit.propose_scale(decisions, current, &scale, warnings.clone())
        })
        .await?;
    scale_outcome(&target, changed, feedback)
}

pub(super) fn check_scale(
    scale: &mut Value,
    duplicates: Vec<String>,
    options: &WriteOptions,
) -> Result<Vec<String>, Status> {
    check_type_of("autoscaling/v1", "Scale", scale)?;
    schema::check_type(
        SCALE_DEFINITION,
        "v1",
        scale,
        duplicates,
        options.validation,
    )
}

/// Builds the response of a write, converted to the requested version.
pub(crate) fn outcome(
    target: &Target,
    changed: UpdateResult,
    feedback: Feedback,
) -> Result<Outcome, Status> {
    let (document, deleted) = match changed {
        UpdateResult::Stored(stored) => (Document::of(&target.kind, stored)?, false),
        UpdateResult::Decoded(mut value) => {
            target.kind.to_served(&mut value);
            (Document::Value(value), false)
        }
        UpdateResult::Deleted(mut value) => {
            target.kind.to_served(&mut value);
            (Document::Value(value), true)
        }
    };
    Ok(Outcome {
        document,
        warnings: feedback.into_warnings(target),
        created: false,
        deleted,
    })
}

pub(crate) fn scale_outcome(
    target: &Target,
    changed: UpdateResult,
    feedback: Feedback,
) -> Result<Outcome, Status> {
    let value = match changed {
        UpdateResult::Stored(stored) => stored.value()?,
        UpdateResult::Decoded(value) | UpdateResult::Deleted(value) => value,
    };
    Ok(Outcome {
        warnings: feedback.into_warnings(target),
        ..Outcome::of(Document::Value(scale::scale_of(&target.kind, &value)))
    })
}

/// The shared logic of update and patch requests. It turns the desired object into a [`Proposal`], the change to
/// commit. The object must have passed the schema check, and must be in the API version in which the server processes
/// its kind.
pub(crate) struct Edit<'a> {
    pub write: Write<'a>,
    track: bool,
}

impl<'a> Edit<'a> {
    /// Prepares an update of `target`. `track` selects whether the update is recorded in `managedFields`. Pass false if
    /// server-side apply has already recorded it.
    pub fn new(
        caller: &Caller<'a>,
        target: &'a Target,
        options: &'a WriteOptions,
        track: bool,
    ) -> Edit<'a> {
        Edit {
            write: caller.write(target, Operation::Update, Options::Write(options)),
            track,
        }
    }

    /// Like [`Edit::new`], for a patch or a server-side apply.
    pub fn for_patch(
        caller: &Caller<'a>,
        target: &'a Target,
        options: &'a WriteOptions,
        track: bool,
    ) -> Edit<'a> {
        let mut edit = Edit::new(caller, target, options, track);
        edit.write.is_patch = true;
        edit
    }

    pub fn propose(
        &self,
        decisions: &Decisions,
        current: &Value,
        mut new: Value,
        warnings: Vec<String>,
    ) -> Result<(Proposal, Feedback), Halt> {
        self.check_identity(&mut new)?;
        check_preconditions(&self.write.target.kind, current, meta::uid(&new), "")?;
        self.check_not_modified(current, &new)?;
        self.admit(decisions, current, new, warnings)
    }

    pub fn propose_scale(
        &self,
        decisions: &Decisions,
        current: &Value,
        scale: &Value,
        warnings: Vec<String>,
    ) -> Result<(Proposal, Feedback), Halt> {
        let mut new = current.clone();
        self.check_identity(&mut scale.clone())?;
        check_preconditions(&self.write.target.kind, current, meta::uid(scale), "")?;
        let replicas = scale
            .get("spec")
            .and_then(|spec| spec.get("replicas"))
            .and_then(Value::as_i64)
            .unwrap_or(0);
        if replicas < 0 {
            let error = FieldError::invalid(
                "spec.replicas",
                replicas,
                "must be greater than or equal to 0",
            );
            let name = &self.write.target.name;
            return Err(Status::invalid_kind("autoscaling", "Scale", name, vec![error]).into());
        }
        self.check_not_modified(current, scale)?;
        scale::merge_scale(&self.write.target.kind, &mut new, scale);
        self.admit(decisions, current, new, warnings)
    }

    /// Returns a conflict if the request has a resourceVersion other than the current one. An empty value or `0` is
    /// unconditional.
    fn check_not_modified(&self, current: &Value, requested: &Value) -> Result<(), Status> {
        let version = meta::resource_version(requested);
        if !["", "0"].contains(&version) && version != meta::resource_version(current) {
            let target = self.write.target;
            return Err(Status::modified(&target.kind, &target.name));
        }
        Ok(())
    }

    fn admit(
        &self,
        decisions: &Decisions,
        current: &Value,
        new: Value,
        warnings: Vec<String>,
    ) -> Result<(Proposal, Feedback), Halt> {
        let mut review = Review::new(&self.write, Some(current), new);
        let changes = review.admit(decisions, self.track)?;
        let (object, txn, admission_feedback) = review.into_parts();
        let mut feedback = Feedback::from(warnings);
        feedback.extend(admission_feedback);
        let proposal = match changes {
            false => Proposal::Unchanged,
            true => proposal(self.write.target, current, object, txn),
        };
        Ok((proposal, feedback))
    }

    fn check_identity(&self, new: &mut Value) -> Result<(), Status> {
        let name = meta::name(new);
        let url = &self.write.target.name;
        if name.is_empty() {
            return Err(Status::bad_request(format!(
                "the name of the object ({url} based on URL) was undeterminable: name must be provided"
            )));
        }
        if name != url {
            return Err(Status::bad_request(format!(
                "the name of the object ({name}) does not match the name on the URL ({url})"
            )));
        }
        set_request_namespace(self.write.target, new)
    }
}

/// Proposes to store the object. If this write completes a pending deletion, for example by removing the last
/// finalizer, proposes to delete the object instead.
fn proposal(target: &Target, current: &Value, new: Value, txn: Txn) -> Proposal {
    if !deletion_complete(target, &new) {
        return Proposal::Put { object: new, txn };
    }
    // The object is being deleted, so discard any Service IP and node port allocations that this update made, and
    // release the existing ones.
    let mut txn = Txn::default();
    service::release_allocations(&target.kind.stored(), current, &mut txn);
    Proposal::Delete { last: new, txn }
}

/// Returns true if the object is marked for deletion and has no finalizers or grace period left.
pub(crate) fn deletion_complete(target: &Target, object: &Value) -> bool {
    let has_finalizers = !meta::finalizers(object).is_empty()
        || target.kind == *kinds::NAMESPACE && !namespace_finalizers(object).is_empty();
    // During a pod's grace period, removing the last finalizer does not delete the pod. The pod's node completes the
    // deletion.
    let graceful = meta::deletion_grace_period_seconds(object).is_some_and(|seconds| seconds > 0);
    meta::deletion_timestamp(object).is_some() && !has_finalizers && !graceful
}

pub(crate) fn namespace_finalizers(object: &Value) -> Vec<Value> {
    object
        .get("spec")
        .and_then(|spec| spec.get("finalizers"))
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default()
}
