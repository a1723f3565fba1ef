//! Limits the audiences for which a node can request its pods' tokens (`ServiceAccountNodeAudienceRestriction`, KEP-4412).
//!
//! Without this limit, a node could act as its pods towards any service that trusts the cluster's tokens.

use trireme_model::json::items;
use trireme_model::kinds::{CSI_DRIVER, NAMESPACE, PERSISTENT_VOLUME, PERSISTENT_VOLUME_CLAIM};
use trireme_model::status::Status;
use trireme_model::volumes::ephemeral_claim;
use trireme_model::{Value, ambient, meta};

use crate::auth::authenticate::TOKEN_AUDIENCE as MESH_AUDIENCE;
use crate::registry::verb::Caller;
use crate::request::attributes::Attributes;
use crate::request::route::Target;
use crate::storage::store::Store;

/// The RBAC verb that allows further audiences. Its resource is the audience, and its resource name is the ServiceAccount.
const VERB: &str = "request-serviceaccounts-token-audience";

/// Checks the `audiences` of a node's TokenRequest for one of its pods.
pub(super) async fn check(
    caller: &Caller<'_>,
    account: &Target,
    pod: &Value,
    audiences: &Value,
) -> Result<(), Status> {
    let forbidden = |message: &str| Status::forbidden(&account.kind, &account.name, message);
    let audience = match items(audiences) {
        [] => "",
        [audience] => audience.as_str().unwrap_or_default(),
        _ => return Err(forbidden("node may only request 0 or 1 audiences")),
    };
    if is_used_by(&caller.registry.store, pod, audience)? {
        return Ok(());
    }

    let attributes = Attributes {
        verb: VERB,
        version: "v1",
        resource: audience,
        namespace: Some(account.namespace()),
        name: &account.name,
        ..Attributes::default()
    };
    let authorizer = &caller.registry.authorizer;
    if authorizer
        .decide(caller.identity, &attributes)
        .await
        .allowed
    {
        return Ok(());
    }
    Err(forbidden(&format!(
        "audience {audience:?} not found in pod spec volume, {} is not authorized to request tokens for this audience",
        caller.identity.user
    )))
}

/// Returns true if a projected volume, a CSI driver or the ambient proxy needs a token of the pod for this audience.
fn is_used_by(store: &Store, pod: &Value, audience: &str) -> Result<bool, Status> {
    let has_audience = |request: &Value| {
        request.is_object() && request["audience"].as_str().unwrap_or_default() == audience
    };
    let volumes = items(&pod["spec"]["volumes"]);
    let mut sources = volumes
        .iter()
        .flat_map(|volume| items(&volume["projected"]["sources"]));
    if sources.any(|source| has_audience(&source["serviceAccountToken"])) {
        return Ok(true);
    }

    for volume in volumes {
        if let Some(name) = csi_driver_of(store, pod, volume)?
            && let Some(driver) = store.read_value(&CSI_DRIVER.key("", &name))?
            && items(&driver["spec"]["tokenRequests"])
                .iter()
                .any(has_audience)
        {
            return Ok(true);
        }
    }
    Ok(audience == MESH_AUDIENCE && requests_ambient_mode(store, pod)?)
}

fn csi_driver_of(store: &Store, pod: &Value, volume: &Value) -> Result<Option<String>, Status> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let claim = match text(&volume["persistentVolumeClaim"]["claimName"]) {
        Some(claim) => claim,
        None if volume["ephemeral"].is_object() => {
            ephemeral_claim(meta::name(pod), volume["name"].as_str().unwrap_or_default())
        }
        None => return Ok(text(&volume["csi"]["driver"])),
    };
    let claim = store.read_value(&PERSISTENT_VOLUME_CLAIM.key(meta::namespace(pod), &claim))?;
    let Some(name) = claim.and_then(|claim| text(&claim["spec"]["volumeName"])) else {
        return Ok(None);
    };
    let bound = store.read_value(&PERSISTENT_VOLUME.key("", &name))?;
    Ok(bound.and_then(|bound| text(&bound["spec"]["csi"]["driver"])))
}

/// Only the labels count, because a node can write a pod's annotations and conditions.
fn requests_ambient_mode(store: &Store, pod: &Value) -> Result<bool, Status> {
    let namespace = store.read_value(&NAMESPACE.key("", meta::namespace(pod)))?;
    let namespace_is_ambient = namespace
        .is_some_and(|namespace| meta::label(&namespace, ambient::LABEL) == Some(ambient::AMBIENT));
    let candidate = ambient::Candidate {
        label: meta::label(pod, ambient::LABEL),
        ..ambient::Candidate::default()
    };
    Ok(candidate.is_requested(namespace_is_ambient))
}
