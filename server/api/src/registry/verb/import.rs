//! The import verb: stores an object of another cluster with its UID, creation time, generation, field managers and
//! status, in one write.
//!
//! Like the restore of a backup, an import skips webhooks, policies and quotas, which the object has already passed. A
//! custom resource is stored in the version in which it arrives, so that no conversion webhook needs to run.

use serde_json::json;
use trireme_model::kinds::custom::ParsedCrd;
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::schema::FieldValidation;
use trireme_model::status::Status;
use trireme_model::{Value, complexity, meta};
use trireme_rules::kinds::KindRules;
use trireme_rules::{defaults, schema, strategy, validate};

use super::Caller;
use super::create::not_an_object;
use super::guaranteed_update::{transaction, wait_until_effective};
use crate::admission::{Operation, Options, Review, plugins};
use crate::filters::audit;
use crate::request::attributes::Attributes;
use crate::request::params::WriteOptions;
use crate::request::route::{Target, check_segment};
use crate::request::{clock, uid};
use crate::storage::store::{Freshness, Stored};

/// The metadata, other than the UID, that a create overwrites and an import keeps.
const PRESERVED_METADATA: [&str; 2] = ["creationTimestamp", "generation"];
/// The audit annotation that names the object, which the request's path does not.
const AUDIT_ANNOTATION: &str = "import.trireme.io/object";

pub(crate) struct ImportRequest {
    /// The object. If it has a `resourceVersion`, it replaces that version of the stored object.
    pub object: Value,
    /// The object's CRD, if the import has yet to write it. A write ignores it unless it is a dry run.
    pub pending_crd: Option<Value>,
    pub dry_run: bool,
}

pub(crate) struct Inspection {
    /// The object with this server's defaults, and without the fields that this server does not know.
    pub normalized: Value,
    /// The stored object with the same name.
    pub existing: Option<Value>,
    /// One message for each field that this server does not know.
    pub dropped_fields: Vec<String>,
}

/// Authorizes [`inspect`] and [`write()`], which can read and write every object.
pub(crate) async fn authorize(caller: &Caller<'_>) -> Result<(), Status> {
    let attributes = Attributes {
        verb: "import",
        group: "trireme.io",
        resource: "objects",
        ..Attributes::default()
    };
    let authorizer = &caller.registry.authorizer;
    authorizer.check(caller.identity, &attributes).await
}

/// Returns an object and its stored namesake in a form in which they can be compared.
pub(crate) async fn inspect(
    caller: &Caller<'_>,
    request: ImportRequest,
) -> Result<Inspection, Status> {
    let mut normalized = request.object;
    let target = resolve(caller, &normalized, request.pending_crd.as_ref()).await?;
    let dropped_fields = normalize(&target, &mut normalized)?;
    let mut existing = caller.registry.store.read_value(&target.key())?;

    if !target.kind.is_from_crd() {
        for object in existing.iter_mut().chain([&mut normalized]) {
            target.kind.to_served(object);
        }
    }
    Ok(Inspection {
        normalized,
        existing,
        dropped_fields,
    })
}

/// Creates or replaces an object, and returns the warnings. After a conflict, the client must inspect it again.
pub(crate) async fn write(
    caller: &Caller<'_>,
    request: ImportRequest,
) -> Result<Vec<String>, Status> {
    let mut object = request.object;
    let pending_crd = request.pending_crd.filter(|_| request.dry_run);
    let target = resolve(caller, &object, pending_crd.as_ref()).await?;

    let store = &caller.registry.store;
    let stored = store.read(&target.key())?;
    let old = stored.as_ref().map(Stored::value).transpose()?;
    if old.as_ref().map_or("", meta::resource_version) != meta::resource_version(&object) {
        return Err(Status::modified(&target.kind, &target.name));
    }

    normalize(&target, &mut object)?;
    let operation = match &old {
        Some(old) => {
            prepare_replacement(&target.kind.working_version(), &mut object, old);
            Operation::Update
        }
        None => Operation::Create,
    };
    let options = WriteOptions {
        dry_run: request.dry_run,
        ..WriteOptions::default()
    };
    let write = caller.write(&target, operation, Options::Write(&options));
    let mut review = Review::new(&write, old.as_ref(), object);
    plugins::import::admit(&mut review)?;

    let (mut object, extra_txn, feedback) = review.into_parts();
    meta::clear_resource_version(&mut object);
    complexity::check_stored_depth(&object, old.as_ref())?;
    let raw = store.encode(&object)?;
    if !request.dry_run {
        let revision = stored.map_or(0, |stored| stored.mod_revision);
        let txn = transaction(&target.key(), revision, Some(raw), extra_txn);
        let reply = store.commit(caller.identity, txn).await?;
        if !reply.succeeded {
            return Err(Status::modified(&target.kind, &target.name));
        }
        wait_until_effective(caller.registry, &write.kind, reply.revision).await;
    }
    Ok(feedback.into_warnings(&target))
}

/// Catches up with the leader, and returns the place of `object` in the API.
async fn resolve(
    caller: &Caller<'_>,
    object: &Value,
    pending_crd: Option<&Value>,
) -> Result<Target, Status> {
    if !object.is_object() {
        return Err(not_an_object(object));
    }
    check_segment(meta::namespace(object))?;
    check_segment(meta::name(object))?;
    let registry = caller.registry;
    registry.store.ensure_fresh(Freshness::Linearizable).await?;

    let pending_crd = pending_crd
        .map(ParsedCrd::read)
        .transpose()
        .map_err(|error| Status::bad_request(error.to_string()))?;
    let kind =
        find_kind(&registry.crds.kinds(), pending_crd.as_ref(), object).ok_or_else(|| {
            let api_version = meta::api_version(object);
            Status::bad_request(format!(
                "the target does not serve this kind in {api_version}"
            ))
        })?;

    let target = Target::object(&kind, meta::namespace(object), meta::name(object));
    audit::add_annotation(&target, AUDIT_ANNOTATION, &target.key());
    Ok(target)
}

/// Returns the kind of `object`. The version of a custom resource does not have to be served.
fn find_kind(served: &Kinds, pending_crd: Option<&ParsedCrd>, object: &Value) -> Option<Kind> {
    let api_version = meta::api_version(object);
    let kind_name = meta::kind(object);
    let pending = pending_crd.and_then(|crd| kind_defined_by(served, crd));
    let custom = pending
        .iter()
        .chain(served.all())
        .find(|kind| kind.is_from_crd() && kind.is_named_by(api_version, kind_name));

    match custom {
        Some(kind) if kind.conversion_webhook().is_some() => kind.in_version(api_version),
        // Without a webhook, versions differ only in name, so even one that the CRD no longer lists can be converted.
        Some(kind) => kind.in_version(api_version).or_else(|| Some(kind.stored())),
        None => served
            .find_kind(api_version, kind_name)
            .filter(|kind| !kind.is_virtual() && kind.has_verb("create"))
            .cloned(),
    }
}

/// Returns the kind that `crd` will define, unless a built-in kind takes precedence.
fn kind_defined_by(served: &Kinds, crd: &ParsedCrd) -> Option<Kind> {
    let kind = crd.kinds().into_iter().next()?;
    let is_effective = !served.is_built_in(kind.group(), kind.plural())
        || Kinds::built_in()
            .all()
            .iter()
            .any(|built_in| crd.extends(built_in));
    is_effective.then_some(kind)
}

/// Brings an object into the form in which it is stored. Returns one message for each dropped field.
fn normalize(target: &Target, object: &mut Value) -> Result<Vec<String>, Status> {
    let kind = target.kind.working_version();
    let mut dropped_fields = Vec::new();
    if kind.is_from_crd() {
        check_metadata(&kind, object)?;
    } else {
        dropped_fields =
            schema::check_parsed(&target.kind, object, Vec::new(), FieldValidation::Warn)?;
        target.kind.to_stored(object);
        defaults::zeros::normalize(&kind, object, None);
        defaults::apply(&kind, object);
    }

    let uid = match meta::uid(object) {
        "" => uid::generate(),
        uid => uid.to_owned(),
    };
    let metadata = object["metadata"].clone();
    keeping_status(object, |object| {
        strategy::prepare_create(&kind, object, &uid, clock::now());
    });
    for field in PRESERVED_METADATA {
        if !metadata[field].is_null() {
            object["metadata"][field] = metadata[field].clone();
        }
    }
    Ok(dropped_fields)
}

/// Validates only the metadata of a custom resource. Its content can be older than its CRD's current schema.
fn check_metadata(kind: &Kind, object: &Value) -> Result<(), Status> {
    let mut header = json!({
        "apiVersion": kind.api_version(),
        "kind": kind.kind(),
        "metadata": object["metadata"],
    });
    schema::check_parsed(kind, &mut header, Vec::new(), FieldValidation::Ignore)?;

    let mut errors = validate::create(kind, &header);
    errors.retain(|error| error.field.starts_with("metadata"));
    if !errors.is_empty() {
        return Err(Status::invalid(kind, meta::name(object), errors));
    }
    Ok(())
}

/// Gives `object` the identity of the object that it replaces.
fn prepare_replacement(kind: &Kind, object: &mut Value, old: &Value) {
    meta::set_resource_version(object, meta::resource_version(old));
    keeping_status(object, |object| strategy::prepare_update(kind, object, old));
}

/// Runs `prepare`, and then restores the object's status if it had one.
fn keeping_status(object: &mut Value, prepare: impl FnOnce(&mut Value)) {
    let status = object.get("status").cloned();
    prepare(object);
    if let Some(status) = status {
        object["status"] = status;
    }
}
