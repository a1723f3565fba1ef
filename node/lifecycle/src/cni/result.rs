//! The result of ADD, and Multus's status annotation.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trireme_model::json::items;

/// The pod annotation that lists the interfaces of all networks.
pub const STATUS_ANNOTATION: &str = "k8s.v1.cni.cncf.io/network-status";

/// The result of ADD, in any version of the specification. It is passed on unchanged.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AddResult(pub Value);

impl AddResult {
    /// Returns `None` unless the output is a JSON object with a field of a result.
    pub fn parse(output: &[u8]) -> Option<AddResult> {
        let result: Value = serde_json::from_slice(output).ok()?;
        let has_field = ["cniVersion", "interfaces", "ips", "ip4", "ip6"]
            .iter()
            .any(|name| result.get(name).is_some());
        let is_error = result["code"].is_number();
        (has_field && !is_error).then_some(AddResult(result))
    }

    /// Returns the addresses that do not belong to another interface than the named one in the pod.
    pub fn addresses(&self, interface: &str) -> Vec<IpAddr> {
        let is_own = |ip: &&Value| {
            let owner = ip["interface"]
                .as_u64()
                .and_then(|index| self.0["interfaces"].get(index as usize));
            owner.is_none_or(|owner| owner["name"] == interface || !self.lists(interface))
        };
        let current = items(&self.0["ips"])
            .iter()
            .filter(is_own)
            .map(|ip| &ip["address"]);
        let before_0_3 = [&self.0["ip4"]["ip"], &self.0["ip6"]["ip"]];
        current
            .chain(before_0_3)
            .filter_map(|cidr| cidr.as_str()?.split('/').next()?.parse().ok())
            .collect()
    }

    fn lists(&self, interface: &str) -> bool {
        self.interface(interface).is_some()
    }

    fn interface(&self, name: &str) -> Option<&Value> {
        items(&self.0["interfaces"])
            .iter()
            .find(|entry| entry["name"] == name && entry["sandbox"].is_string())
    }

    /// Returns the network's entry in [`STATUS_ANNOTATION`].
    pub fn status(&self, network: &str, interface: &str) -> Value {
        let dns = self.0["dns"].as_object().cloned().unwrap_or_default();
        let mut status = json!({"name": network, "interface": interface, "dns": dns});
        let addresses = self.addresses(interface);
        if !addresses.is_empty() {
            status["ips"] = json!(addresses);
        }
        for key in ["mac", "mtu"] {
            if let Some(value) = self.interface(interface).and_then(|entry| entry.get(key)) {
                status[key] = value.clone();
            }
        }
        status
    }
}
