//! Publishes the gateway Service's addresses in the status of each Ingress that the gateway serves.

use k8s_openapi::api::networking::v1 as networking;
use serde_json::{Value, json};
use trireme_model::kinds;
use trireme_reconcile::{Action, Intent, Subresource};

use crate::gateway::ingress::{Ingress, all};
use crate::view::View;

/// The field manager for Ingress status updates.
const CONTROLLER: &str = "ingress";

/// Returns a planned write (intent) that patches the status of each Ingress whose load balancer addresses are out of
/// date.
pub fn intents(view: &View) -> impl Iterator<Item = Intent> {
    // If the gateway does not serve an Ingress, remove the gateway's addresses from its status, but keep any addresses
    // that another controller wrote.
    let outdated = all(view)
        .into_iter()
        .filter(move |ingress| match ingress.not_served {
            None => current_addresses(ingress) != view.ingress_addresses,
            Some(_) => {
                !ingress.is_orphaned()
                    && !current_addresses(ingress).is_empty()
                    && current_addresses(ingress) == view.ingress_addresses
            }
        });
    outdated.map(move |ingress| {
        let metadata = &ingress.object.metadata;
        let addresses = view
            .ingress_addresses
            .iter()
            .filter(|_| ingress.not_served.is_none());
        let addresses = addresses.map(to_json).collect::<Value>();
        Intent {
            controller: CONTROLLER,
            reason: format!(
                "update the load balancer addresses of Ingress {}",
                ingress.key
            ),
            action: Action::Patch {
                kind: kinds::INGRESS.clone(),
                namespace: ingress.key.namespace.clone(),
                name: ingress.key.name.clone(),
                subresource: Subresource::Status,
                patch: json!({
                    "metadata": {"uid": metadata.uid, "resourceVersion": metadata.resource_version},
                    "status": {"loadBalancer": {"ingress": addresses}},
                }),
            },
            wave: 0,
            event: None,
            absent: Vec::new(),
            failure_event: None,
        }
    })
}

fn current_addresses<'a>(ingress: &Ingress<'a>) -> &'a [networking::IngressLoadBalancerIngress] {
    let status = ingress.object.status.as_ref();
    let addresses = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref());
    addresses.unwrap_or_default()
}

fn to_json(point: &networking::IngressLoadBalancerIngress) -> Value {
    let fields = [("ip", &point.ip), ("hostname", &point.hostname)].into_iter();
    let present = fields.filter_map(|(name, value)| Some((name, value.clone()?)));
    present.collect()
}
