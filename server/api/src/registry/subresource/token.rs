//! `serviceaccounts/token`: the TokenRequest API.

use jiff::SignedDuration;
use serde_json::{Value, json};
use trireme_model::kinds::{NODE, POD, SECRET};
use trireme_model::status::{FieldError, Status};
use trireme_model::{meta, schema};

use crate::admission::TOKEN_SECONDS;
use crate::auth::token::{BoundObject, Grant};
use crate::registry::verb::create::{check_type_of, set_request_namespace};
use crate::registry::verb::{Caller, Outcome};
use crate::request::clock;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::store::Freshness;

/// The bounds and default of `expirationSeconds`, as in Kubernetes.
const MIN_SECONDS: i64 = 600;
const MAX_SECONDS: i64 = 1 << 32;
const DEFAULT_SECONDS: i64 = 3600;
/// Actual lifetime of the service account token that is automounted into a pod. The TokenRequest response reports an
/// earlier expiry.
const EXTENDED_TOKEN_SECONDS: i64 = 365 * 24 * 3600;

/// Rejects a body that names another service account than the request path.
fn check_name(target: &Target, token_request: &Value) -> Result<(), Status> {
    let name = meta::name(token_request);
    if name.is_empty() || name == target.name {
        return Ok(());
    }
    let error = FieldError::invalid(
        "metadata.name",
        name,
        "must match the service account name if specified",
    );
    Err(Status::invalid_kind(
        "authentication.k8s.io",
        "TokenRequest",
        &target.name,
        vec![error],
    ))
}

pub(crate) async fn request(
    caller: &Caller<'_>,
    target: &Target,
    mut token_request: Value,
    options: &WriteOptions,
) -> Result<Outcome, Status> {
    caller.authorize("create", target, None).await?;
    check_type_of("authentication.k8s.io/v1", "TokenRequest", &token_request)?;
    schema::check_type(
        "io.k8s.api.authentication.v1.TokenRequest",
        "v1",
        &mut token_request,
        Vec::new(),
        schema::FieldValidation::Ignore,
    )?;
    set_request_namespace(target, &mut token_request)?;
    check_name(target, &token_request)?;

    let (token_request, feedback) = super::admit(caller, target, options, token_request).await?;
    let registry = caller.registry;
    registry.store.ensure_fresh(Freshness::Linearizable).await?;
    let account = registry
        .store
        .read_value(&target.key())?
        .ok_or_else(|| Status::not_found(&target.kind, &target.name))?;
    let requested_uid = meta::uid(&token_request);
    if !requested_uid.is_empty() && requested_uid != meta::uid(&account) {
        let message = format!(
            "the UID in the token request ({requested_uid}) does not match the UID of the service account ({})",
            meta::uid(&account)
        );
        return Err(Status::conflict(&target.kind, &target.name, &message));
    }

    let spec = token_request.get("spec").cloned().unwrap_or_default();
    let seconds = spec
        .get("expirationSeconds")
        .and_then(Value::as_i64)
        .unwrap_or(DEFAULT_SECONDS);
    let invalid = |field: &str, value: i64, message: &str| {
        let error = FieldError::invalid(field, value, message);
        Err(Status::invalid_kind(
            "authentication.k8s.io",
            "TokenRequest",
            &target.name,
            vec![error],
        ))
    };
    if seconds < MIN_SECONDS {
        return invalid(
            "spec.expirationSeconds",
            seconds,
            "may not specify a duration less than 10 minutes",
        );
    }

    if seconds > MAX_SECONDS {
        return invalid(
            "spec.expirationSeconds",
            seconds,
            "may not specify a duration larger than 2^32 seconds",
        );
    }

    let mut audiences: Vec<String> = spec
        .get("audiences")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(|audience| audience.as_str().map(str::to_owned))
        .collect();
    if audiences.is_empty() {
        audiences.push(registry.authenticator.token_key.issuer().to_owned());
    }

    let bound = bound_object(caller, target, &spec).await?;
    let now = clock::now();
    let after = |seconds: i64| {
        now.checked_add(SignedDuration::from_secs(seconds))
            .map_err(|error| Status::bad_request(error.to_string()))
    };
    let expires = after(seconds)?;

    // Make a pod's automounted token valid beyond the expiry that the response reports, because some clients read the
    // token file only once. This matches kube-apiserver's `--service-account-extend-token-expiration`.
    let is_automounted = bound.as_ref().is_some_and(|bound| *bound.kind == *POD)
        && seconds == TOKEN_SECONDS
        && audiences == [registry.authenticator.token_key.issuer()];
    let valid_until = if is_automounted {
        after(EXTENDED_TOKEN_SECONDS)?
    } else {
        expires
    };

    let grant = Grant {
        namespace: target.namespace(),
        name: &target.name,
        uid: meta::uid(&account),
        audiences: audiences.clone(),
        expires: valid_until,
        bound,
    };
    let token = registry
        .authenticator
        .token_key
        .sign(&grant, now)
        .map_err(|error| Status::internal(error.to_string()))?;
    let mut response = json!({
        "kind": "TokenRequest",
        "apiVersion": "authentication.k8s.io/v1",
        "metadata": {
            "name": target.name,
            "namespace": target.namespace(),
            "uid": meta::uid(&account),
            "creationTimestamp": meta::timestamp(now),
        },
        "spec": { "audiences": audiences, "expirationSeconds": seconds, "boundObjectRef": spec.get("boundObjectRef") },
        "status": { "token": token, "expirationTimestamp": meta::timestamp(expires) },
    });
    if response["spec"]["boundObjectRef"].is_null()
        && let Some(spec) = response["spec"].as_object_mut()
    {
        spec.remove("boundObjectRef");
    }
    Ok(super::outcome(target, response, feedback))
}

/// Resolves and validates `boundObjectRef`, the object whose deletion invalidates the token.
async fn bound_object(
    caller: &Caller<'_>,
    target: &Target,
    spec: &Value,
) -> Result<Option<BoundObject>, Status> {
    let Some(reference) = spec
        .get("boundObjectRef")
        .filter(|reference| !reference.is_null())
    else {
        return match caller.identity.node() {
            // A node may only request tokens that are bound to a pod on that node.
            Some(node) => {
                let message = format!("node {node:?} requested a token that is not bound to a pod");
                Err(Status::forbidden(&target.kind, &target.name, &message))
            }
            None => Ok(None),
        };
    };

    let text = |field: &str| reference.get(field).and_then(Value::as_str).unwrap_or("");
    let kind = match text("kind") {
        "Pod" => POD,
        "Node" if caller.identity.node().is_none() => NODE,
        "Secret" if caller.identity.node().is_none() => SECRET,
        other => {
            return Err(Status::bad_request(format!(
                "cannot bind token to object of type {other}"
            )));
        }
    };
    let name = text("name");
    let object = caller
        .registry
        .store
        .read_value(&kind.key(target.namespace(), name))?
        .ok_or_else(|| Status::not_found(kind, name))?;
    if !text("uid").is_empty() && text("uid") != meta::uid(&object) {
        let message = format!(
            "the UID in the bound object reference ({}) does not match the UID in record",
            text("uid")
        );
        return Err(Status::conflict(kind, name, &message));
    }

    let mut bound = BoundObject {
        kind,
        name: name.to_owned(),
        uid: meta::uid(&object).to_owned(),
        node: None,
    };
    if *kind != *POD {
        return Ok(Some(bound));
    }

    let spec_field = |field: &str| {
        object
            .get("spec")
            .and_then(|spec| spec.get(field))
            .and_then(Value::as_str)
            .unwrap_or("")
    };
    if spec_field("serviceAccountName") != target.name {
        return Err(Status::bad_request(format!(
            "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
            target.name
        )));
    }

    if let Some(node) = caller.identity.node() {
        let forbidden = |subject: &str| {
            let message = format!("node {node:?} requested a token {subject}");
            Err(Status::forbidden(&target.kind, &target.name, &message))
        };
        if spec_field("nodeName") != node {
            return forbidden("bound to a pod scheduled on a different node");
        }
        if text("uid").is_empty() {
            return forbidden("with a pod binding without a uid");
        }
        super::token_audience::check(caller, target, &object, &spec["audiences"]).await?;
    }
    bound.node = node_claim(caller, spec_field("nodeName"))?;
    Ok(Some(bound))
}

/// Returns the `node` claim of a scheduled pod: the node's name, and its UID if the Node exists.
fn node_claim(caller: &Caller<'_>, name: &str) -> Result<Option<Value>, Status> {
    if name.is_empty() {
        return Ok(None);
    }
    let mut claim = json!({ "name": name });
    if let Some(node) = caller.registry.store.read_value(&NODE.key("", name))? {
        claim["uid"] = meta::uid(&node).into();
    }
    Ok(Some(claim))
}
