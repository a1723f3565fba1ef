//! The create verb.

use rand::RngExt;
use serde_json::json;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, complexity, meta};
use trireme_rules::kinds::KindRules;
use trireme_rules::{schema, strategy};
use trireme_state::Txn;

use super::attempts::Attempts;
use super::guaranteed_update::{transaction, wait_until_effective};
use super::{Caller, Outcome};
use crate::admission::{Decisions, Feedback, Halt, Operation, Options, Review, Write};
use crate::conversion;
use crate::request::errors;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::document::Document;
use crate::storage::store::Stored;

/// The alphabet of generated name suffixes, as in Kubernetes. It omits vowels and look-alike digits to avoid forming
/// words.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_BYTES: usize = 5;
/// Maximum length of a `generateName` prefix, so that the name with its suffix is still a DNS label.
const MAX_BASE_BYTES: usize = 63 - SUFFIX_BYTES;

pub(crate) struct CreateRequest {
    /// The collection in which to create the object.
    pub target: Target,
    pub object: Value,
    /// Duplicate fields found while parsing the body.
    pub duplicates: Vec<String>,
    pub options: WriteOptions,
}

pub(crate) async fn create(caller: &Caller<'_>, request: CreateRequest) -> Result<Outcome, Status> {
    let CreateRequest {
        target,
        mut object,
        duplicates,
        options,
    } = request;
    caller.authorize("create", &target, None).await?;
    if !object.is_object() {
        return Err(not_an_object(&object));
    }
    check_type(&target.kind, &object)?;
    let warnings = schema::check_parsed(&target.kind, &mut object, duplicates, options.validation)?;
    target.kind.to_stored(&mut object);
    let mut outcome =
        create_checked(caller, target, object, &options, FieldTracking::Update).await?;
    outcome.warnings.splice(0..0, warnings);
    Ok(outcome)
}

/// How the new object's `managedFields` are recorded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldTracking {
    Update,
    /// Server-side apply has already recorded the `managedFields`.
    Applied,
}

/// Creates an object that has already passed the schema check. The object must be in the kind's working version, which
/// is the API version in which the server processes the kind.
pub(crate) async fn create_checked(
    caller: &Caller<'_>,
    mut target: Target,
    mut object: Value,
    options: &WriteOptions,
    track: FieldTracking,
) -> Result<Outcome, Status> {
    // Kubernetes ignores a resource version that is zero or not a number.
    let has_resource_version = matches!(meta::resource_version(&object).parse::<u64>(), Ok(1..));
    meta::clear_resource_version(&mut object);
    set_request_namespace(&target, &mut object)?;
    let is_name_in_path = !target.name.is_empty();
    let mut naming = Naming::of(&mut object);
    let uid = crate::request::uid::generate();
    // LimitRange is the only kind for which Kubernetes generates a name when none is given.
    if target.kind == *trireme_model::kinds::LIMIT_RANGE && meta::name(&object).is_empty() {
        meta::set_name(&mut object, &uid);
    }
    let store = &caller.registry.store;
    let mut attempts = Attempts::begin(&caller.registry.admission).await?;
    target.name = meta::name(&object).to_owned();
    loop {
        let generated = naming.has_generated(&target.name);
        let generated_name = naming.generated_name.clone();
        let write = Write {
            uid: &uid,
            generated_name: generated_name.as_deref(),
            ..caller.write(&target, Operation::Create, Options::Write(options))
        };
        let admitted = admit(&write, &attempts.decisions, object.clone(), track, &naming);
        let (new, extra_txn, feedback) = match admitted {
            // As in Kubernetes, a rejection by admission takes precedence.
            Ok(Admission::Admitted(_)) if has_resource_version => {
                return Err(Status::bad_request(
                    "resourceVersion should not be set on objects to be created",
                ));
            }
            Ok(Admission::Admitted(parts)) => parts,
            Ok(Admission::Renamed(name)) if is_name_in_path => {
                return Err(Status::bad_request(format!(
                    "the name of the object ({name}) does not match the name on the URL ({})",
                    target.name
                )));
            }
            // The next attempt reuses the decisions of the mutating plugins.
            Ok(Admission::Renamed(name)) => {
                target.name = name;
                continue;
            }
            Err(halt) => {
                if let Err(rejection) = Box::pin(attempts.resume(&write, halt)).await {
                    // A client may retry a server-side apply that created the object but whose response was lost.
                    // Admission then rejects the retry, because the first request already allocated the requested IPs
                    // and ports. Return `AlreadyExists` instead of the rejection, so that the caller repeats the apply
                    // as an update.
                    return match track {
                        FieldTracking::Applied if store.read(&target.key())?.is_some() => {
                            Err(Status::already_exists(&target.kind, &target.name))
                        }
                        _ => Err(rejection),
                    };
                }
                continue;
            }
        };
        let created_outcome = |document| Outcome {
            warnings: feedback.into_warnings(&target),
            created: true,
            ..Outcome::of(document)
        };
        if write.skips_commit() {
            attempts.refresh(store).await?;
            if store.read(&target.key())?.is_some() && !generated {
                return Err(Status::already_exists(&target.kind, &target.name));
            }
            let mut new =
                conversion::round_trip(&caller.registry.egress, &target.kind, new).await?;
            target.kind.to_served(&mut new);
            return Ok(created_outcome(Document::Value(new)));
        }

        let to_store =
            conversion::to_storage_version(&caller.registry.egress, &target.kind, new).await?;
        let raw = store.encode(&to_store)?;
        drop(to_store);
        let txn = transaction(&target.key(), 0, Some(raw.clone()), extra_txn);
        let reply = store.commit(caller.identity, txn).await?;
        if reply.succeeded {
            wait_until_effective(caller.registry, &write.kind, reply.revision).await;

            let stored = Stored {
                raw,
                mod_revision: reply.revision,
            };
            return Ok(created_outcome(
                conversion::document(&caller.registry.egress, &target.kind, stored).await?,
            ));
        }
        // The transaction failed because of a conflicting write. This server has already applied that write, so a local
        // read shows whether the name is taken.
        if store.read(&target.key())?.is_some() {
            if !generated {
                return Err(Status::already_exists(&target.kind, &target.name));
            }
            naming.renew(&mut object);
        }
        if !attempts.on_conflict().await {
            return Err(conflict_error(&write, generated));
        }
    }
}

enum Admission {
    Admitted((Value, Txn, Feedback)),
    /// The object has another name than the write's target, and has not been validated.
    Renamed(String),
}

fn admit(
    write: &Write<'_>,
    decisions: &Decisions,
    object: Value,
    track: FieldTracking,
    naming: &Naming,
) -> Result<Admission, Halt> {
    let mut review = Review::new(write, None, object);
    review.prepare_and_mutate(decisions, track == FieldTracking::Update)?;
    naming.complete(review.object_mut());
    if review.name() != write.target.name {
        return Ok(Admission::Renamed(review.name().to_owned()));
    }

    strategy::finish_create(&write.kind, review.object_mut());
    review.validate(decisions)?;
    complexity::check_stored_depth(review.object(), None)?;
    if let Some(trim) = write.context.trim {
        trim(review.object_mut());
    }
    Ok(Admission::Admitted(review.into_parts()))
}

/// Generates the name of a new object from its `generateName`, which mutating admission may still change.
struct Naming {
    suffix: String,
    /// The name that was generated before admission, for the fields that the server derives from the name.
    generated_name: Option<String>,
}

impl Naming {
    /// Generates a name for `object` if it needs one.
    fn of(object: &mut Value) -> Naming {
        let mut naming = Naming {
            suffix: random_suffix(),
            generated_name: None,
        };
        naming.generated_name = naming.complete(object);
        naming
    }

    /// Generates and returns the object's name, unless the client or a plugin has chosen one.
    fn complete(&self, object: &mut Value) -> Option<String> {
        let name = meta::name(object);
        let is_chosen = !name.is_empty() && Some(name) != self.generated_name.as_deref();
        if is_chosen || meta::generate_name(object).is_empty() {
            return None;
        }
        let name = with_suffix(meta::generate_name(object), &self.suffix);
        meta::set_name(object, &name);
        Some(name)
    }

    /// Prepares another attempt after the generated name was found to be in use.
    fn renew(&mut self, object: &mut Value) {
        self.suffix = random_suffix();
        self.generated_name = self.complete(object);
    }

    fn has_generated(&self, name: &str) -> bool {
        name.ends_with(&self.suffix)
    }
}

/// Returns the error for a create that kept conflicting on a name, IP or port.
fn conflict_error(write: &Write<'_>, generated: bool) -> Status {
    let kind = &write.kind;
    let name = &write.target.name;
    if !generated {
        return errors::unavailable(format!(
            "failed to create {} {name:?}: too many conflicts with concurrent writes; retry the request",
            kind.plural()
        ));
    }
    Status::new(
        409,
        "AlreadyExists",
        format!(
            "{} {name:?} already exists, the server was not able to generate a unique name for the object",
            kind.group_resource(),
        ),
        Some(
            json!({ "name": name, "group": kind.group(), "kind": kind.plural(), "retryAfterSeconds": 1 }),
        ),
    )
}

/// Sets the object's namespace from the request path. Rejects a body with a different namespace.
pub(crate) fn set_request_namespace(target: &Target, object: &mut Value) -> Result<(), Status> {
    match &target.namespace {
        Some(namespace) => {
            let body_namespace = meta::namespace(object);
            if !body_namespace.is_empty() && body_namespace != namespace {
                return Err(Status::bad_request(
                    "the namespace of the provided object does not match the namespace sent on the request",
                ));
            }
            let namespace = namespace.clone();
            meta::set_namespace(object, &namespace);
        }
        None if target.kind.is_namespaced() => {
            // The kind is namespaced, but the request path names no namespace.
            return Err(Status::bad_request(
                "an empty namespace may not be set during creation",
            ));
        }
        None => meta::clear_namespace(object),
    }
    Ok(())
}

/// Checks that the body's `apiVersion` and `kind`, if set, match the request path.
pub(crate) fn check_type(kind: &Kind, object: &Value) -> Result<(), Status> {
    check_type_of(&kind.api_version(), kind.kind(), object)
}

pub(crate) fn check_type_of(api_version: &str, kind: &str, object: &Value) -> Result<(), Status> {
    let body_version = meta::api_version(object);
    let body_kind = meta::kind(object);
    if !body_kind.is_empty() && body_kind != kind {
        let version = if body_version.is_empty() {
            api_version
        } else {
            body_version
        };
        return Err(Status::bad_request(format!(
            "{body_kind} in version {version:?} cannot be handled as a {kind}: \
             the kind in the data ({body_kind}) does not match the expected kind ({kind})"
        )));
    }
    if !body_version.is_empty() && body_version != api_version {
        return Err(Status::bad_request(format!(
            "the API version in the data ({body_version}) does not match the expected API version ({api_version})"
        )));
    }
    Ok(())
}

pub(crate) fn not_an_object(value: &Value) -> Status {
    let shape = match value {
        Value::Null => "nothing",
        Value::Array(_) => "an array",
        Value::String(_) => "a string",
        Value::Number(_) => "a number",
        Value::Bool(_) => "a boolean",
        Value::Object(_) => "an object",
    };
    Status::bad_request(format!(
        "the object provided is unrecognized: it must be an object, but the body holds {shape}"
    ))
}

fn with_suffix(base: &str, suffix: &str) -> String {
    let end = base.floor_char_boundary(MAX_BASE_BYTES);
    format!("{}{suffix}", &base[..end])
}

fn random_suffix() -> String {
    let mut random = rand::rng();
    let mut pick = || SUFFIX_ALPHABET[random.random_range(0..SUFFIX_ALPHABET.len())];
    (0..SUFFIX_BYTES).map(|_| char::from(pick())).collect()
}

/// Creates one of the cluster's built-in objects unless it already exists. Returns true if the object was created.
pub(crate) async fn ensure(
    caller: &Caller<'_>,
    kind: &Kind,
    object: Value,
) -> Result<bool, Status> {
    let namespace = meta::namespace(&object).to_owned();
    let mut target = Target::object(kind, &namespace, meta::name(&object));
    if caller.registry.store.read(&target.key())?.is_some() {
        return Ok(false);
    }
    target.name.clear();
    let request = CreateRequest {
        target,
        object,
        duplicates: Vec::new(),
        options: WriteOptions {
            field_manager: "trireme".to_owned(),
            ..WriteOptions::default()
        },
    };
    match create(caller, request).await {
        Ok(_) => Ok(true),
        Err(status) if status.reason == "AlreadyExists" => Ok(false),
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_model::kinds;

    #[test]
    fn generated_names_are_dns_labels() {
        let generate_name = |base: &str| with_suffix(base, &random_suffix());
        let name = generate_name(&"a".repeat(80));
        assert_eq!(name.len(), 63);
        assert!(generate_name("web-").starts_with("web-"));
        assert_eq!(generate_name("web-").len(), 9);
        assert_eq!(generate_name(&"é".repeat(80)).len(), 63);
    }

    #[test]
    fn body_of_another_kind_is_rejected() {
        let check =
            |object: Value| check_type(kinds::DEPLOYMENT, &object).map_err(|status| status.code);
        assert_eq!(
            check(json!({"apiVersion": "apps/v1", "kind": "Deployment"})),
            Ok(())
        );
        assert_eq!(check(json!({})), Ok(()));
        assert_eq!(
            check(json!({"apiVersion": "apps/v1", "kind": "ReplicaSet"})),
            Err(400)
        );
        assert_eq!(
            check(json!({"apiVersion": "apps/v1beta1", "kind": "Deployment"})),
            Err(400)
        );
    }
}
