//! The record of an EndpointSlice. Its members are the endpoints, so a change of one endpoint does not resend the others.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::discovery::v1 as discovery;
use prost::{Enumeration, Message};

use crate::node_names::NodeNames;
use crate::service::{HEADLESS_LABEL, Port, label};
use crate::wire::{RecordDifference, decode_address, encode, encode_address};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";
const TRIGGER_TIME_ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointSlice {
    pub header: SliceHeader,
    /// Sorted, and without duplicates.
    pub endpoints: Vec<Endpoint>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct SliceHeader {
    #[prost(message, repeated, tag = "1")]
    pub ports: Vec<Port>,
    /// True if the slice gets no rules, because it has the headless label or the address type `FQDN`.
    #[prost(bool, tag = "2")]
    pub is_for_dns_only: bool,
    /// The time of the pod change that caused the last update, in RFC 3339 format.
    #[prost(string, optional, tag = "3")]
    pub trigger_time: Option<String>,
}

/// One address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    pub address: IpAddr,
    pub health: Health,
    pub node: Option<Arc<str>>,
    /// Boxed because few endpoints have any, and a node holds all endpoints of the cluster.
    pub details: Option<Box<EndpointDetails>>,
}

/// The state of an endpoint, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub enum Health {
    NotReady = 0,
    /// The endpoint is terminating, but its `serving` condition is still true.
    Terminating = 1,
    Ready = 2,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct EndpointDetails {
    #[prost(string, optional, tag = "1")]
    pub hostname: Option<String>,
    /// The nodes in the endpoint's topology hints.
    #[prost(string, repeated, tag = "2")]
    pub for_nodes: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    pub for_zones: Vec<String>,
}

/// The encoding of an [`Endpoint`].
#[derive(Clone, PartialEq, Message)]
struct EndpointMessage {
    #[prost(bytes = "vec", tag = "1")]
    address: Vec<u8>,
    #[prost(enumeration = "Health", tag = "2")]
    health: i32,
    #[prost(string, optional, tag = "3")]
    node: Option<String>,
    #[prost(message, optional, boxed, tag = "4")]
    details: Option<Box<EndpointDetails>>,
}

impl Endpoint {
    pub(crate) fn encode(self) -> Bytes {
        encode(&EndpointMessage {
            address: encode_address(self.address),
            health: self.health.into(),
            node: self.node.as_deref().map(String::from),
            details: self.details,
        })
    }

    fn decode(encoded: &[u8], node_names: &mut NodeNames) -> Option<Endpoint> {
        let message = EndpointMessage::decode(encoded).ok()?;
        Some(Endpoint {
            address: decode_address(&message.address)?,
            health: message.health(),
            node: message.node.map(|name| node_names.intern(&name)),
            details: message.details,
        })
    }
}

impl EndpointSlice {
    /// Applies the changes of the members. Returns `None` if one cannot be decoded.
    ///
    /// Removes before it adds. If an endpoint changes only in a field of a later release, it is then kept.
    pub(crate) fn apply_members(
        &mut self,
        record: &RecordDifference,
        node_names: &mut NodeNames,
    ) -> Option<()> {
        for removed in &record.removed {
            let removed = Endpoint::decode(removed, node_names)?;
            if let Ok(position) = self.endpoints.binary_search(&removed) {
                self.endpoints.remove(position);
            }
        }

        self.endpoints.reserve_exact(record.added.len());
        for added in &record.added {
            let added = Endpoint::decode(added, node_names)?;
            if let Err(position) = self.endpoints.binary_search(&added) {
                self.endpoints.insert(position, added);
            }
        }
        Some(())
    }
}

impl SliceHeader {
    /// Decodes a header without the spare capacity that decoding leaves in its list.
    pub(crate) fn decode_compact(encoded: &[u8]) -> Option<SliceHeader> {
        let mut header = SliceHeader::decode(encoded).ok()?;
        header.ports.shrink_to_fit();
        Some(header)
    }
}

/// Returns the name of the Service that an EndpointSlice belongs to.
pub fn service_name(slice: &discovery::EndpointSlice) -> Option<&str> {
    label(&slice.metadata, SERVICE_NAME_LABEL)
}

impl From<discovery::EndpointSlice> for EndpointSlice {
    fn from(slice: discovery::EndpointSlice) -> EndpointSlice {
        // DNS returns an endpoint that is not ready only if its Service has `publishNotReadyAddresses`. The controller
        // marks all endpoints of such a Service as ready, so nodes do not need the others of its slices.
        let omits_not_ready = label(&slice.metadata, MANAGED_BY_LABEL) == Some(SLICE_CONTROLLER);

        let mut endpoints = BTreeSet::new();
        for endpoint in slice.endpoints.iter().flatten() {
            let health = health(endpoint);
            if health == Health::NotReady && omits_not_ready {
                continue;
            }
            let addresses = endpoint.addresses.iter();
            for address in addresses.filter_map(|address| address.parse().ok()) {
                endpoints.insert(Endpoint {
                    address,
                    health,
                    node: endpoint.node_name.as_deref().map(Arc::from),
                    details: details(endpoint),
                });
            }
        }

        let port = |port: discovery::EndpointPort| Port::new(port.name, port.protocol, port.port);
        let has_headless_label = label(&slice.metadata, HEADLESS_LABEL).is_some();
        let mut annotations = slice.metadata.annotations.unwrap_or_default();
        let header = SliceHeader {
            ports: slice.ports.into_iter().flatten().map(port).collect(),
            is_for_dns_only: has_headless_label || slice.address_type == "FQDN",
            trigger_time: annotations.remove(TRIGGER_TIME_ANNOTATION),
        };
        let endpoints = endpoints.into_iter().collect();
        EndpointSlice { header, endpoints }
    }
}

fn health(endpoint: &discovery::Endpoint) -> Health {
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    if conditions.ready != Some(false) {
        Health::Ready
    } else if conditions.serving == Some(true) && conditions.terminating == Some(true) {
        Health::Terminating
    } else {
        Health::NotReady
    }
}

fn details(endpoint: &discovery::Endpoint) -> Option<Box<EndpointDetails>> {
    let hints = endpoint.hints.clone().unwrap_or_default();
    let nodes = hints.for_nodes.into_iter().flatten();
    let zones = hints.for_zones.into_iter().flatten();
    let details = EndpointDetails {
        hostname: endpoint.hostname.clone().filter(|name| !name.is_empty()),
        for_nodes: nodes.map(|node| node.name).collect(),
        for_zones: zones.map(|zone| zone.name).collect(),
    };
    (details != EndpointDetails::default()).then(|| Box::new(details))
}
