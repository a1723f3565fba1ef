//! The network settings of a pod: Multus's network annotation, host ports and bandwidth.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;
use serde_json::{Value, json};
use trireme_model::quantity::Quantity;
use trireme_model::validate::name;

use super::config::{Network, Object, is_file_name};
use crate::spec::containers;

const NETWORKS_ANNOTATION: &str = "k8s.v1.cni.cncf.io/networks";
const DEFAULT_NETWORK_ANNOTATION: &str = "v1.multus-cni.io/default-network";
/// The annotation of a NetworkAttachmentDefinition that names the device plugin resource of its interfaces.
pub const RESOURCE_ANNOTATION: &str = "k8s.v1.cni.cncf.io/resourceName";

/// Each network costs an API request and its plugins. A GPU server has up to 32 fabric interfaces.
const MAX_NETWORKS: usize = 64;
/// The kernel's limit.
const MAX_INTERFACE_BYTES: usize = 15;
/// The burst that containerd passes with a rate, in bits.
const BURST_BITS: u32 = u32::MAX;

#[derive(Debug, thiserror::Error)]
pub enum SelectionError {
    #[error("invalid annotation {NETWORKS_ANNOTATION}: {0}")]
    Json(#[from] serde_json::Error),
    #[error("invalid annotation {NETWORKS_ANNOTATION}: {0:?} is not NAMESPACE/NAME")]
    Name(String),
    #[error("invalid annotation {NETWORKS_ANNOTATION}: {0:?} is not an address")]
    Address(String),
    #[error(
        "invalid annotation {NETWORKS_ANNOTATION}: the interface name {0:?} is invalid, too long or already in use"
    )]
    Interface(String),
    #[error("invalid annotation {NETWORKS_ANNOTATION}: it has more than {MAX_NETWORKS} networks")]
    TooMany,
    #[error("invalid annotation {NETWORKS_ANNOTATION}: only one network can have default-route")]
    SeveralDefaultRoutes,
    #[error("the annotation {DEFAULT_NETWORK_ANNOTATION} is not supported")]
    DefaultNetwork,
    #[error("invalid annotation {0}: expected a rate such as 10M")]
    Bandwidth(String),
    #[error("no plugin of the network {network} declares the capability {capability:?}")]
    Capability {
        network: String,
        capability: &'static str,
    },
}

/// One secondary network of a pod.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Selection {
    pub name: String,
    pub namespace: String,
    #[serde(alias = "interfaceRequest")]
    pub interface: String,
    pub ips: Vec<String>,
    pub mac: Option<String>,
    infiniband_guid: Option<String>,
    #[serde(rename = "portMappings")]
    port_mappings: Option<Vec<Object>>,
    bandwidth: Option<Object>,
    pub cni_args: Option<Object>,
    /// The gateways that replace the pod's default routes.
    pub default_route: Vec<IpAddr>,
    /// Plugins read this field from the annotation themselves.
    ipam_claim_reference: Option<String>,
    /// The keys that have no effect. Multus ignores them too.
    #[serde(flatten)]
    pub ignored: Object,
}

impl Selection {
    /// Parses `[NAMESPACE/]NAME[@INTERFACE]`.
    fn parse(text: &str) -> Selection {
        let (namespace, rest) = text.split_once('/').unwrap_or(("", text));
        let (name, interface) = rest.split_once('@').unwrap_or((rest, ""));
        Selection {
            namespace: namespace.trim().to_owned(),
            name: name.trim().to_owned(),
            interface: interface.trim().to_owned(),
            ..Selection::default()
        }
    }

    /// Returns `NAMESPACE/NAME`.
    pub fn id(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Returns the capability arguments. Fails if the network would ignore one.
    pub fn capability_args(&self, network: &Network) -> Result<Object, SelectionError> {
        let requested = [
            ("ips", json!(Some(&self.ips).filter(|ips| !ips.is_empty()))),
            ("mac", json!(self.mac)),
            ("infinibandGUID", json!(self.infiniband_guid)),
            ("portMappings", json!(self.port_mappings)),
            ("bandwidth", json!(self.bandwidth)),
        ];
        let mut args = Object::new();
        for (capability, value) in requested.into_iter().filter(|(_, value)| !value.is_null()) {
            let is_also_in_environment = matches!(capability, "ips" | "mac");
            if !is_also_in_environment && !network.has_capability(capability) {
                return Err(SelectionError::Capability {
                    network: self.id(),
                    capability,
                });
            }
            args.insert(capability.to_owned(), value);
        }
        Ok(args)
    }

    /// Returns the suffix of `CNI_ARGS` that passes the addresses to plugins without the capabilities.
    pub fn environment_args(&self, network: &Network) -> String {
        let mut args = String::new();
        for (key, capability, value) in [
            ("IP", "ips", self.ips.join(",")),
            ("MAC", "mac", self.mac.clone().unwrap_or_default()),
        ] {
            if !value.is_empty() && !network.has_capability(capability) {
                args += &format!(";{key}={value}");
            }
        }
        args
    }

    fn validate(&self) -> Result<(), SelectionError> {
        if !name::subdomain(&self.name).is_empty() || !name::subdomain(&self.namespace).is_empty() {
            return Err(SelectionError::Name(self.id()));
        }
        if self.interface.len() > MAX_INTERFACE_BYTES || !is_file_name(&self.interface) {
            return Err(SelectionError::Interface(self.interface.clone()));
        }

        // The plugins parse the addresses. They must only not add keys to `CNI_ARGS`.
        let is_address = |text: &str| {
            text.bytes()
                .all(|byte| byte.is_ascii_hexdigit() || b".:/-".contains(&byte))
        };
        match self
            .ips
            .iter()
            .chain(&self.mac)
            .find(|text| !is_address(text))
        {
            Some(text) => Err(SelectionError::Address(text.clone())),
            None => Ok(()),
        }
    }
}

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    Some(pod.metadata.annotations.as_ref()?.get(key)?.trim())
}

/// Parses the JSON form as Multus does, for which a null or empty value is the same as none.
fn parse_list(text: &str) -> serde_json::Result<Vec<Selection>> {
    let is_empty = |value: &Value| value.is_null() || *value == "" || *value == json!([]);
    let entries: Vec<Object> = serde_json::from_str(text)?;
    let selections = entries.into_iter().map(|mut entry| {
        entry.retain(|_, value| !is_empty(value));
        serde_json::from_value(entry.into())
    });
    selections.collect()
}

/// Returns the pod's secondary networks, each with its namespace and its interface.
pub fn selections(pod: &Pod) -> Result<Vec<Selection>, SelectionError> {
    if annotation(pod, DEFAULT_NETWORK_ANNOTATION).is_some() {
        return Err(SelectionError::DefaultNetwork);
    }
    let text = annotation(pod, NETWORKS_ANNOTATION).unwrap_or_default();
    let mut selections: Vec<Selection> = match text.contains(['[', '{', '"']) {
        true => parse_list(text)?,
        false => text.split_terminator(',').map(Selection::parse).collect(),
    };
    if selections.len() > MAX_NETWORKS {
        return Err(SelectionError::TooMany);
    }
    if selections
        .iter()
        .filter(|selection| !selection.default_route.is_empty())
        .count()
        > 1
    {
        return Err(SelectionError::SeveralDefaultRoutes);
    }

    let mut interfaces = BTreeSet::from(["eth0".to_owned(), "lo".to_owned()]);
    for (selection, number) in selections.iter_mut().zip(1..) {
        if selection.namespace.is_empty() {
            selection.namespace = pod.metadata.namespace.clone().unwrap_or_default();
        }
        if selection.interface.is_empty() {
            selection.interface = format!("net{number}");
        }
        selection.validate()?;
        if !interfaces.insert(selection.interface.clone()) {
            return Err(SelectionError::Interface(selection.interface.clone()));
        }
    }
    Ok(selections)
}

/// Returns the capability arguments of the primary network.
pub fn primary_capabilities(pod: &Pod, pod_cidrs: &[String]) -> Result<Object, SelectionError> {
    let port_mappings = containers(pod)
        .into_iter()
        .flat_map(|found| found.container.ports.unwrap_or_default())
        .filter(|port| port.host_port > Some(0))
        .map(|port| {
            json!({
                "hostPort": port.host_port,
                "containerPort": port.container_port,
                "protocol": port.protocol.as_deref().unwrap_or("TCP").to_lowercase(),
                "hostIP": port.host_ip.unwrap_or_default(),
            })
        });
    let ranges = pod_cidrs.iter().map(|cidr| json!([{"subnet": cidr}]));

    let mut args = Object::new();
    args.insert("portMappings".into(), Value::from_iter(port_mappings));
    args.insert("ipRanges".into(), Value::from_iter(ranges));
    for direction in ["ingress", "egress"] {
        let key = format!("kubernetes.io/{direction}-bandwidth");
        if let Some(text) = annotation(pod, &key) {
            let rate = Quantity::parse(text)
                .ok()
                .and_then(|rate| u64::try_from(rate.value()).ok());
            let bandwidth = args.entry("bandwidth").or_insert(Value::Null);
            bandwidth[format!("{direction}Rate")] =
                rate.ok_or(SelectionError::Bandwidth(key))?.into();
            bandwidth[format!("{direction}Burst")] = BURST_BITS.into();
        }
    }
    Ok(args)
}
