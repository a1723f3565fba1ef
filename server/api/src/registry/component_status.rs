//! ComponentStatus: the health of the control plane components, computed on each request.

use std::net::SocketAddr;

use serde_json::json;
use trireme_model::kinds::{COMPONENT_STATUS, ENDPOINT_SLICE, Kind};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::registry::verb::Selection;
use crate::registry::verb::list::Listing;
use crate::request::route::Target;
use crate::storage::document::Document;
use crate::storage::store::{Freshness, Store};

/// The namespace and name of the API server's own Service.
const API_NAMESPACE: &str = "default";
const API_SERVICE: &str = "kubernetes";
/// The control plane components that run on the leader.
const LEADER_COMPONENTS: [&str; 2] = ["controller-manager", "scheduler"];

pub(crate) async fn list(
    store: &Store,
    target: &Target,
    selection: &Selection,
) -> Result<Listing, Status> {
    store.ensure_fresh(Freshness::Linearizable).await?;
    let revision = store.revision();
    let mut items = components(store)?;
    items.retain(|item| selection.matches(&target.kind, item));
    Ok(Listing {
        kind: target.kind.clone(),
        revision,
        continue_token: String::new(),
        remaining: None,
        items: items.into_iter().map(Document::Value).collect(),
    })
}

pub(crate) async fn get(store: &Store, target: &Target) -> Result<Document, Status> {
    store.ensure_fresh(Freshness::Linearizable).await?;
    let mut all = components(store)?.into_iter();
    let found = all.find(|item| meta::name(item) == target.name);
    found
        .map(Document::Value)
        .ok_or_else(|| Status::not_found(&target.kind, &target.name))
}

fn object(kind: &Kind, name: &str) -> Value {
    json!({"kind": kind.kind(), "apiVersion": kind.api_version(), "metadata": {"name": name}})
}

/// Returns the status of each server, and of the scheduler and the controller manager. Those two components are healthy
/// if the cluster has a leader.
fn components(store: &Store) -> Result<Vec<Value>, Status> {
    let component = |name: &str, error: Option<&str>| {
        let mut component = object(COMPONENT_STATUS, name);
        component["conditions"] = match error {
            None => json!([{"type": "Healthy", "status": "True", "message": "ok"}]),
            Some(error) => json!([{"type": "Healthy", "status": "False", "error": error}]),
        };
        component
    };
    let status = store.replica().status();
    let leaderless = status
        .leader
        .is_none()
        .then_some("the cluster has no leader");
    let parts = LEADER_COMPONENTS.map(|name| component(name, leaderless));
    let mut components = Vec::from(parts);

    // Read the EndpointSlice of the `kubernetes` Service. The leader keeps it up to date with the servers that are
    // reachable.
    let slice = ENDPOINT_SLICE.key(API_NAMESPACE, API_SERVICE);
    let slice = store.read_value(&slice)?.unwrap_or_default();
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    let reachable: Vec<&Value> = endpoints
        .map(|endpoint| &endpoint["addresses"][0])
        .collect();
    for (_, member) in status.api_servers() {
        let address: Option<SocketAddr> = member.api_address.parse().ok();
        let address = address.map(|address| Value::from(address.ip().to_string()));
        let is_reachable = address.is_some_and(|address| reachable.contains(&&address));
        let error = (!is_reachable).then_some("the server is not reachable from the leader");
        components.push(component(&member.name, error));
    }
    Ok(components)
}
