//! Waits for the built-in ingress gateway and finds its URL.

use anyhow::Result;
use serde_json::Value;
use trireme_client::Client;
use trireme_model::components::Component;
use trireme_model::kinds;

use super::ready::{self, poll_until};
use crate::local_cluster::state::State;

const NAMESPACE: &str = "istio-system";
const NAME: &str = "istio-ingressgateway";
const HTTP_PORT: u64 = 80;

/// Waits until all replicas of the ingress gateway are available and its Service has an address. Returns the gateway's
/// HTTP URL, or `None` if an operator has removed the gateway.
pub async fn wait(
    client: &Client,
    state: &State,
    report: &impl Fn(String),
) -> Result<Option<String>> {
    if [Component::IngressGateway, Component::LoadBalancer]
        .iter()
        .any(|component| state.disabled.contains(&component.to_string()))
    {
        return Ok(None);
    }

    match client.get(kinds::DEPLOYMENT, NAMESPACE, NAME).await {
        Err(error) if error.is_not_found() => return Ok(None),
        _ => {}
    }
    ready::deployment(client, state, (NAMESPACE, NAME), report).await?;

    let mut address = None;
    poll_until(state, async || {
        let Ok(service) = client.get(kinds::SERVICE, NAMESPACE, NAME).await else {
            return Ok(Some(format!(
                "service {NAMESPACE}/{NAME} does not exist yet"
            )));
        };
        match http_url(&service) {
            Some(found) => {
                address = Some(found);
                Ok(None)
            }
            None => Ok(Some(format!(
                "service {NAMESPACE}/{NAME} has no address yet"
            ))),
        }
    })
    .await?;
    Ok(address)
}

/// Returns the URL of the Service's first load balancer address.
fn http_url(service: &Value) -> Option<String> {
    let ip = service["status"]["loadBalancer"]["ingress"][0]["ip"].as_str()?;
    let host = match ip.contains(':') {
        true => format!("[{ip}]"),
        false => ip.to_owned(),
    };
    let mut ports = service["spec"]["ports"].as_array()?.iter();
    ports
        .any(|port| port["port"].as_u64() == Some(HTTP_PORT))
        .then(|| format!("http://{host}/"))
}
