//! The patch verb: JSON Patch, merge patch, strategic merge patch and server-side apply.

use std::borrow::Cow;

use trireme_model::kinds::POD;
use trireme_model::status::Status;
use trireme_model::{Value, complexity, meta, scale};
use trireme_rules::kinds::KindRules;
use trireme_rules::{apply, defaults, patch, schema};

use super::attempts::backoff;
use super::create::{
    FieldTracking, check_type, check_type_of, create_checked, not_an_object, set_request_namespace,
};
use super::guaranteed_update::guaranteed_update;
use super::update::{Edit, SCALE_DEFINITION, check_scale, outcome, scale_outcome};
use super::{Caller, Outcome};
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::request::{clock, offload};
use crate::storage::store::Freshness;

/// Maximum number of attempts for an apply that races with concurrent creates and deletes.
const MAX_APPLY_ATTEMPTS: u32 = 8;

/// The patch types for custom resources. Strategic merge is not supported, because CRDs define no patch strategies.
const CUSTOM_RESOURCE_PATCH_TYPES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/apply-patch+yaml",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatchType {
    Json,
    Merge,
    Strategic,
}

pub(crate) struct PatchRequest {
    pub target: Target,
    pub patch_type: PatchType,
    pub patch: Value,
    pub duplicates: Vec<String>,
    pub options: WriteOptions,
}

pub(crate) async fn patch(caller: &Caller<'_>, request: PatchRequest) -> Result<Outcome, Status> {
    let PatchRequest {
        target,
        patch_type,
        patch,
        duplicates,
        options,
    } = request;
    caller.authorize("patch", &target, None).await?;
    if patch_type == PatchType::Strategic && target.kind.is_from_crd() {
        return Err(Status::unsupported_media_type(CUSTOM_RESOURCE_PATCH_TYPES));
    }

    // A few JSON Patch `copy` operations can make a small object large, so run a patch that contains one off the async
    // runtime.
    let operations = patch.as_array().map(Vec::as_slice).unwrap_or_default();
    if operations.iter().any(|operation| operation["op"] == "copy") {
        offload::leave_runtime().await;
    }

    let mut edit = Edit::for_patch(caller, &target, &options, true);
    let kind = &target.kind;
    edit.write.allows_partial_pod =
        kind == POD && target.subresource_name() == "status" && patches_only_status(&patch);
    if target.subresource_name() == "scale" {
        let (changed, feedback) =
            guaranteed_update(caller.registry, &edit.write, |decisions, current| {
                let mut scale = patched(kind, patch_type, &scale::scale_of(kind, current), &patch)?;
                // kube-apiserver ignores the type in a strategic merge patch. Ansible sends the kind of the scaled object.
                if let (PatchType::Strategic, Some(fields)) = (patch_type, scale.as_object_mut()) {
                    fields.insert("apiVersion".to_owned(), "autoscaling/v1".into());
                    fields.insert("kind".to_owned(), "Scale".into());
                }
                check_type_of("autoscaling/v1", "Scale", &scale)?;
                let warnings = schema::check_patched_type(
                    SCALE_DEFINITION,
                    &mut scale,
                    duplicates.clone(),
                    options.validation,
                    &patch,
                )?;
                edit.propose_scale(decisions, current, &scale, warnings)
            })
            .await?;
        return scale_outcome(&target, changed, feedback);
    }

    let (changed, feedback) =
        guaranteed_update(caller.registry, &edit.write, |decisions, current| {
            let mut served = Cow::Borrowed(current);
            if !kind.serves_stored_form() {
                kind.to_served(served.to_mut());
            }
            let mut new = patched(kind, patch_type, &served, &patch)?;
            check_type(kind, &new)?;
            let warnings = schema::check_patched(
                kind,
                &mut new,
                duplicates.clone(),
                options.validation,
                &patch,
            )?;
            kind.to_stored(&mut new);
            edit.propose(decisions, current, new, warnings)
        })
        .await?;
    outcome(&target, changed, feedback)
}

/// Returns true for a merge patch or a strategic merge patch that has only a status, preconditions and the object's name.
fn patches_only_status(patch: &Value) -> bool {
    let has_only = |object: &Value, allowed: &[&str]| {
        let fields = object.as_object();
        fields.is_some_and(|fields| fields.keys().all(|name| allowed.contains(&name.as_str())))
    };
    let identity = ["name", "namespace", "resourceVersion", "uid"];
    let metadata = patch.get("metadata");
    has_only(patch, &["apiVersion", "kind", "metadata", "status"])
        && metadata.is_none_or(|metadata| has_only(metadata, &identity))
}

fn patched(
    kind: &trireme_model::kinds::Kind,
    patch_type: PatchType,
    object: &Value,
    patch_document: &Value,
) -> Result<Value, Status> {
    let patched = match patch_type {
        PatchType::Json => patch::json(object, patch_document),
        PatchType::Merge => patch::merge(object, patch_document),
        PatchType::Strategic => patch::strategic(kind, object, patch_document),
    }?;
    complexity::check(&patched)?;
    Ok(patched)
}

/// What a server-side apply does with the fields that a client-side `kubectl apply` owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientSideFields {
    /// Those that the configuration omits stay, as in kube-apiserver.
    Keep,
    /// The applier takes them over, and those that the configuration omits are removed.
    Migrate,
}

pub(crate) struct ApplyRequest {
    pub target: Target,
    pub object: Value,
    pub duplicates: Vec<String>,
    pub options: WriteOptions,
    pub client_side_fields: ClientSideFields,
}

/// Server-side apply. Creates the object if it does not exist.
pub(crate) async fn server_side(
    caller: &Caller<'_>,
    request: ApplyRequest,
) -> Result<Outcome, Status> {
    let ApplyRequest {
        target,
        mut object,
        duplicates,
        options,
        client_side_fields,
    } = request;
    caller.authorize("patch", &target, None).await?;
    if !object.is_object() {
        return Err(not_an_object(&object));
    }
    if target.subresource_name() == "scale" {
        return Box::pin(apply_scale(caller, &target, object, duplicates, &options)).await;
    }

    check_type(&target.kind, &object)?;
    let warnings = apply::check(&target.kind, &mut object, duplicates, options.validation)?;
    target.kind.to_stored(&mut object);
    let kind = &target.kind.working_version();
    if meta::name(&object).is_empty() {
        meta::set_name(&mut object, &target.name);
    } else if meta::name(&object) != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({}) does not match the name on the URL ({})",
            meta::name(&object),
            target.name
        )));
    }

    set_request_namespace(&target, &mut object)?;
    let edit = Edit::for_patch(caller, &target, &options, false);
    let migrates =
        client_side_fields == ClientSideFields::Migrate && target.subresource_name().is_empty();
    for attempt in 0..MAX_APPLY_ATTEMPTS {
        let result = guaranteed_update(caller.registry, &edit.write, |decisions, current| {
            let now = clock::now();
            let manager = &options.field_manager;
            let force = options.force;
            let mut new = apply::apply_subresource(
                kind,
                Some(current),
                &object,
                manager,
                target.subresource_name(),
                force,
                now,
            )?;
            if migrates && apply::migrate_client_side(kind, &mut new, manager, now) {
                new = apply::apply(kind, Some(&new), &object, manager, force, now)?;
            }
            edit.propose(decisions, current, new, warnings.clone())
        })
        .await;
        match result {
            Err(status)
                if status.code == 404
                    && target.subresource_name().is_empty()
                    && is_missing(caller, &target)? => {}
            other => {
                let (changed, feedback) = other?;
                return outcome(&target, changed, feedback);
            }
        }

        caller.authorize("create", &target, None).await?;
        let uid = meta::uid(&object);
        if !uid.is_empty() {
            let message = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
            );
            return Err(Status::conflict(&target.kind, &target.name, &message));
        }

        let now = clock::now();
        let mut new = apply::apply(
            kind,
            None,
            &object,
            &options.field_manager,
            options.force,
            now,
        )?;
        meta::clear_resource_version(&mut new);

        let created = create_checked(
            caller,
            target.clone(),
            new,
            &options,
            FieldTracking::Applied,
        )
        .await;
        match created {
            // The object was created concurrently, so retry the apply as an update of that object.
            Err(status) if status.reason == "AlreadyExists" => backoff(attempt).await,
            Err(status) => return Err(status),
            Ok(mut created) => {
                created.warnings.splice(0..0, warnings);
                return Ok(created);
            }
        }
    }

    caller
        .registry
        .store
        .ensure_fresh(Freshness::Linearizable)
        .await?;
    Err(Status::modified(&target.kind, &target.name))
}

/// Handles a server-side apply to the `scale` subresource. The request is applied to the replicas field of the scaled
/// object, so that it conflicts with other field managers of that field.
async fn apply_scale(
    caller: &Caller<'_>,
    target: &Target,
    mut scale: Value,
    duplicates: Vec<String>,
    options: &WriteOptions,
) -> Result<Outcome, Status> {
    let warnings = check_scale(&mut scale, duplicates, options)?;
    let kind = &target.kind.working_version();
    let mut applied = serde_json::json!({"metadata": {"uid": meta::uid(&scale), "resourceVersion": meta::resource_version(&scale)}});
    if !scale["spec"]["replicas"].is_null() {
        scale::merge_scale(kind, &mut applied, &scale);
    }

    let edit = Edit::for_patch(caller, target, options, false);
    let (changed, feedback) =
        guaranteed_update(caller.registry, &edit.write, |decisions, current| {
            let manager = &options.field_manager;
            let now = clock::now();
            let mut new = apply::apply_subresource(
                kind,
                Some(current),
                &applied,
                manager,
                "scale",
                options.force,
                now,
            )?;
            defaults::apply(kind, &mut new);
            edit.propose(decisions, current, new, warnings.clone())
        })
        .await?;
    scale_outcome(target, changed, feedback)
}

fn is_missing(caller: &Caller<'_>, target: &Target) -> Result<bool, Status> {
    Ok(caller.registry.store.read(&target.key())?.is_none())
}
