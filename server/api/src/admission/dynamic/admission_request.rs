//! Builds the AdmissionRequest for a webhook or policy. Each webhook or policy specifies an API version in its rules,
//! and the objects in the request are converted to that version.

use serde_json::{Value, json};
use trireme_model::kinds::{Kind, NAMESPACE};
use trireme_model::status::Status;
use trireme_model::{meta, scale};
use trireme_rules::admission::{Constraints, InvalidSelector, Request};
use trireme_rules::kinds::KindRules;
use trireme_rules::{defaults, schema};

use crate::admission::review::{Operation, Review};
use crate::conversion;
use crate::request::identity::user_info;

fn operation(review: &Review<'_>) -> &'static str {
    match review.operation() {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    }
}

/// Returns true if the request is for a subresource with its own kind, such as `scale`.
fn has_own_type(review: &Review<'_>) -> bool {
    let subresource = review.write.target.subresource;
    subresource.is_some_and(|subresource| subresource.answer.is_some())
}

/// Returns the requested kind and all other API versions that serve the same objects.
pub(super) fn kinds(review: &Review<'_>) -> Vec<Kind> {
    review
        .context()
        .crds
        .kinds()
        .versions_of(&review.write.target.kind)
}

/// Returns the object name for error messages, or `generateName` if no name has been generated yet.
pub(super) fn display_name<'a>(review: &'a Review<'_>) -> &'a str {
    match review.name() {
        "" => meta::generate_name(review.object()),
        name => name,
    }
}

/// Returns the request's namespace. If the object is itself a Namespace, returns the object's name.
fn namespace<'a>(review: &'a Review<'_>) -> &'a str {
    match *review.kind() == *NAMESPACE {
        true => review.name(),
        false => review.namespace(),
    }
}

/// Returns the Namespace object that the request belongs to. If the written object is itself a Namespace, returns that
/// object. Returns `None` for other cluster-scoped kinds.
pub(super) fn namespace_object(review: &Review<'_>) -> Result<Option<Value>, Status> {
    if *review.kind() == *NAMESPACE {
        let written = match review.object().is_null() {
            true => review.old().cloned(),
            false => Some(review.object().clone()),
        };
        return Ok(written);
    }
    if !review.kind().is_namespaced() {
        return Ok(None);
    }
    let key = NAMESPACE.key("", review.namespace());
    let found = review.context().store.read_value(&key)?;
    Ok(Some(found.unwrap_or_else(|| json!({"metadata": {}}))))
}

/// Returns true if the resource rules match the request. Label selectors are not evaluated.
pub(super) fn matches_rules(
    constraints: &Constraints,
    review: &Review<'_>,
    kinds: &[Kind],
) -> bool {
    constraints.matching_kind(&request(review), kinds).is_some()
}

fn request<'a>(review: &'a Review<'_>) -> Request<'a> {
    Request {
        operation: operation(review),
        subresource: review.subresource(),
        name: review.name(),
    }
}

/// Returns the kind and API version, chosen from `kinds`, in which an admission webhook or policy must receive the
/// request. `constraints` holds that webhook's or policy's rules and selectors. Returns `None` if they do not match the
/// request. Fails if a selector cannot be evaluated.
pub(super) fn matching_kind<'a>(
    constraints: &Constraints,
    review: &Review<'_>,
    kinds: &'a [Kind],
    namespace: Option<&Value>,
) -> Result<Option<&'a Kind>, InvalidSelector> {
    let Some(kind) = constraints.matching_kind(&request(review), kinds) else {
        return Ok(None);
    };
    let selected = constraints.selects_namespace(namespace)?
        && constraints.selects_object(review.object(), review.old())?;
    Ok(selected.then_some(kind))
}

/// The input to admission webhooks and CEL expressions.
pub(super) struct AdmissionSubject {
    /// The kind and API version that the admission webhook or policy asked for. The old and new objects have been
    /// converted to this version.
    pub kind: Kind,
    /// The AdmissionRequest, without `object`, `oldObject` and `uid`.
    pub request: Value,
    /// The new object. Null for a delete.
    pub object: Value,
    /// The existing object. Null for a create.
    pub old_object: Value,
    /// True if the objects have a subresource-specific kind, such as Scale.
    pub has_own_type: bool,
}

impl AdmissionSubject {
    pub async fn of(review: &Review<'_>, kind: &Kind) -> Result<AdmissionSubject, Status> {
        let old_object = match review.old() {
            Some(old) => convert_for_admission(review, kind, old).await?,
            None => Value::Null,
        };
        Ok(AdmissionSubject {
            kind: kind.clone(),
            request: request_attributes(review, kind),
            object: convert_for_admission(review, kind, review.object()).await?,
            old_object,
            has_own_type: has_own_type(review),
        })
    }

    /// Stores `object`, the result of a mutating webhook or policy, as the request's new object in `review`. The object
    /// is first converted from the webhook's or policy's API version back to the version that the server uses for the
    /// write.
    pub async fn write_back(
        &self,
        review: &mut Review<'_>,
        mut object: Value,
    ) -> Result<(), Status> {
        if has_own_type(review) {
            let is_scale = review.subresource() == "scale";
            match is_scale {
                true => scale::merge_scale(&review.write.kind, &mut review.object, &object),
                false => review.object = object,
            }
            return Ok(());
        }
        let working_kind = review.write.kind.clone();
        // Drop any unknown fields that the mutating webhook or policy added, as the server does for objects from
        // clients.
        schema::check(&self.kind, &mut object, schema::FieldValidation::Ignore)?;
        if working_kind.is_from_crd() {
            let mut objects = [object];
            conversion::convert(&review.context().egress, &working_kind, &mut objects).await?;
            [object] = objects;
        } else {
            self.kind.to_stored(&mut object);
        }
        defaults::apply(&working_kind, &mut object);
        review.object = object;
        Ok(())
    }
}

/// Converts an object to the API version of `kind`.
async fn convert_for_admission(
    review: &Review<'_>,
    kind: &Kind,
    object: &Value,
) -> Result<Value, Status> {
    let working_kind = &review.write.kind;
    if object.is_null() {
        return Ok(Value::Null);
    }
    if has_own_type(review) {
        return Ok(match review.subresource() {
            "scale" => scale::scale_of(working_kind, object),
            _ => with_type_meta(review, object.clone()),
        });
    }
    let mut object = object.clone();
    if working_kind.is_from_crd() {
        let mut objects = [object];
        conversion::convert(&review.context().egress, kind, &mut objects).await?;
        [object] = objects;
    } else {
        kind.to_served(&mut object);
    }
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind().into();
    Ok(object)
}

/// Sets `apiVersion` and `kind` on the request body of an action subresource, such as `binding`. Clients may omit these
/// fields.
fn with_type_meta(review: &Review<'_>, mut body: Value) -> Value {
    let target = review.write.target;
    if let (Some(subresource), true) = (target.subresource, body.is_object()) {
        let (group, version, kind) = target.kind.subresource_gvk(subresource);
        body["apiVersion"] = trireme_model::kinds::group_version(group, version).into();
        body["kind"] = kind.into();
    }
    body
}

fn request_attributes(review: &Review<'_>, kind: &Kind) -> Value {
    let target = review.write.target;
    let type_of = |kind: &Kind| {
        let (group, version, name) = match target.subresource {
            Some(subresource) => kind.subresource_gvk(subresource),
            None => (kind.group(), kind.version(), kind.kind()),
        };
        json!({"group": group, "version": version, "kind": name})
    };
    let resource = |kind: &Kind| json!({"group": kind.group(), "version": kind.version(), "resource": kind.plural()});
    let mut request = json!({
        "kind": type_of(kind),
        "resource": resource(kind),
        "requestKind": type_of(&target.kind),
        "requestResource": resource(&target.kind),
        "operation": operation(review),
        "userInfo": user_info(review.identity()),
        "dryRun": review.dry_run(),
        "options": review.options(),
    });
    for (field, text) in [
        ("subResource", review.subresource()),
        ("requestSubResource", review.subresource()),
        ("name", review.name()),
        ("namespace", namespace(review)),
    ] {
        if !text.is_empty() {
            request[field] = text.into();
        }
    }
    request
}
