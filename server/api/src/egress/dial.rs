//! Opens raw connections to Service endpoints for the API server's own outbound calls.

use trireme_model::Value;
use trireme_model::kinds::{ENDPOINT_SLICE, SERVICE};
use trireme_model::status::Status;

use super::Egress;
use super::backend::{Address, Backend, check_host, for_service, unreachable_error};
use super::error::ConnectError;
use super::node_client::{self, DIAL_TIMEOUT, Duplex, NodeClient};
use crate::storage::store::Stored;

/// Connects to one of the Service's ready endpoints, or to the external host of an ExternalName Service.
pub(crate) async fn dial(
    egress: &Egress,
    namespace: &str,
    name: &str,
    port: u16,
) -> Result<Box<dyn Duplex>, Status> {
    let service = egress
        .store
        .read_value(&SERVICE.key(namespace, name))?
        .ok_or_else(|| Status::not_found(SERVICE, name))?;
    if service["spec"]["type"] == "ExternalName" {
        let host = service["spec"]["externalName"].as_str().unwrap_or_default();
        let found = tokio::net::lookup_host((host, port)).await;
        let mut dialled = Err(unreachable_error(format!("lookup {host}: no address")));
        for address in
            found.map_err(|error| unreachable_error(format!("lookup {host}: {error}")))?
        {
            dialled = direct(&address.ip().to_string(), port).await;
            if dialled.is_ok() {
                break;
            }
        }
        return dialled;
    }

    let (slices, _) = egress
        .store
        .read_prefix(&ENDPOINT_SLICE.prefix(Some(namespace)))?;
    let slices: Vec<Value> = slices
        .iter()
        .filter_map(|kv| Stored::new(kv).value().ok())
        .collect();
    let port = port.to_string();
    let address = Address {
        tls: true,
        name,
        port: &port,
    };
    match for_service(&address, &service, &slices)? {
        Backend::Pod { node, name, port } => {
            let agent = NodeClient::connect(egress, &node).await?;
            Ok(Box::new(agent.tunnel(namespace, &name, port).await?))
        }
        Backend::Host { address, port } => direct(&address, port).await,
    }
}

async fn direct(address: &str, port: u16) -> Result<Box<dyn Duplex>, Status> {
    check_host(address)?;
    let dialled = tokio::time::timeout(DIAL_TIMEOUT, node_client::tcp(address, port)).await;
    let stream = dialled
        .unwrap_or(Err(ConnectError::Timeout))
        .map_err(|error| unreachable_error(format!("dial tcp {address}:{port}: {error}")))?;
    Ok(stream)
}
