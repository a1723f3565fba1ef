//! Attaches a pod's network namespace to its CNI networks, and reports them in the pod's status annotation.

use super::error::CniError;
use super::plan::Plan;
use super::record::{Attachment, Record, public_netns};
use crate::network::NodeNetwork;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use trireme_client::PatchType;
use trireme_model::kinds;
use trireme_network::cni::{
    pin_probe_routes, pin_replies, pin_routes, restrict_link_local, set_default_route,
    settle_default_route,
};
use trireme_network::pod::POD_INTERFACE;
use trireme_network::{Address, Addresses, Cidr, NetworkError};
use trireme_node_lifecycle::cni::{STATUS_ANNOTATION, Selection};
use trireme_node_lifecycle::{EventRecord, manifest};

/// The name of the built-in network in the status annotation.
const BUILT_IN_NETWORK: &str = "trireme";

impl NodeNetwork {
    /// Runs the plugins, and returns the pod's primary addresses. `built_in` are its addresses in the built-in network,
    /// unless that is disabled.
    pub async fn attach_cni(
        &self,
        pod: &Pod,
        plan: Plan,
        netns: &Path,
        built_in: Option<Addresses>,
    ) -> Result<Addresses, CniError> {
        if let Some(addresses) = built_in
            && plan.attachments.is_empty()
        {
            return Ok(addresses);
        }

        let record = self.new_record(pod, &plan);
        let id = record.id.clone();
        let pin_routes = || self.pin_cluster_routes(netns);
        let mut attached = self
            .attachments
            .attach(record, netns, plan.attachments, &pin_routes)
            .await?;
        let (addresses, mut primary_status) = match built_in {
            Some(addresses) => {
                let ips = Vec::from_iter(addresses.iter());
                (
                    addresses,
                    json!({"name": BUILT_IN_NETWORK, "interface": POD_INTERFACE, "ips": ips, "dns": {}}),
                )
            }
            None => {
                let primary = attached.remove(0);
                let addresses = self.primary_addresses(&primary)?;
                self.warn_if_outside_cluster(pod, addresses);
                if attached.is_empty() {
                    pin_probe_routes(netns)?;
                }
                let path = netns.to_owned();
                tokio::task::spawn_blocking(move || restrict_link_local(&path)).await??;
                (addresses, primary.status())
            }
        };
        primary_status["default"] = true.into();

        let mut statuses = vec![primary_status];
        for (attachment, selection) in attached.iter().zip(&plan.selections) {
            statuses.push(finish_secondary(attachment, selection, netns)?);
        }
        if !attached.is_empty() {
            self.settle_default_routes(pod, netns)?;
        }
        self.attachments.record_first_checks(&id).await?;
        if !attached.is_empty() && !manifest::is_static(pod) {
            self.publish_statuses(pod, statuses.into()).await?;
        }
        Ok(addresses)
    }

    /// Returns true if a pod is attached to an external primary network.
    pub fn has_cni_primary(&self, uid: &str) -> bool {
        let records = self.attachments.select(|record| record.is_current_for(uid));
        records.iter().any(Record::has_primary)
    }

    fn new_record(&self, pod: &Pod, plan: &Plan) -> Record {
        let settings = &self.context.config.network;
        let metadata = &pod.metadata;
        // Retries share an ID, and therefore one record. A corrected configuration gets another ID, so that a late DEL for
        // the earlier one cannot release its address.
        let id = hex::encode(Sha256::digest(
            json!([metadata.uid, plan.attachments]).to_string(),
        ));
        Record {
            netns: Some(public_netns(&id)),
            id,
            pod_namespace: metadata.namespace.clone().unwrap_or_default(),
            pod_name: metadata.name.clone().unwrap_or_default(),
            pod_uid: metadata.uid.clone().unwrap_or_default(),
            plugin_directories: settings.cni_plugin_directories.clone(),
            attachments: Vec::new(),
            deleting_since: None,
        }
    }

    /// Keeps the traffic to pods, Services, DNS and the node, and all replies, on the primary network, whatever routes
    /// are added later.
    fn pin_cluster_routes(&self, netns: &Path) -> Result<(), NetworkError> {
        let config = &self.context.config;
        if !config.network.has_pod_network {
            pin_probe_routes(netns)?;
        }

        let hosts = || self.addresses().iter().chain([config.cluster_dns]);
        if let Some((pods, services)) = config.ipv4_cidrs() {
            let mut destinations = vec![pods];
            destinations.extend(self.additional_cluster_cidrs());
            pin_replies(netns, &destinations)?;
            destinations.push(services);
            destinations.extend(hosts().filter_map(Address::from_ip).map(Cidr::single));
            pin_routes(netns, &destinations)?;
        }
        if let Some(ipv6) = *self.ipv6.borrow() {
            pin_replies(netns, &[ipv6.cluster])?;
            let mut destinations = vec![ipv6.cluster, ipv6.services];
            destinations.extend(hosts().filter_map(Address::from_ip).map(Cidr::single));
            pin_routes(netns, &destinations)?;
        }
        Ok(())
    }

    fn settle_default_routes(&self, pod: &Pod, netns: &Path) -> Result<(), NetworkError> {
        let ipv4 = settle_default_route::<Ipv4Addr>(netns)?;
        let ipv6 = settle_default_route::<Ipv6Addr>(netns)?;
        let family = match ipv4.zip(ipv6) {
            Some((true, false)) => "IPv6",
            Some((false, true)) => "IPv4",
            _ => return Ok(()),
        };
        let message = format!(
            "No secondary network has the {family} default route, so {family} traffic leaves through the primary network"
        );
        self.context.events.pod(
            pod,
            EventRecord::warning("DefaultRouteSplit", message, None),
        );
        Ok(())
    }

    fn primary_addresses(&self, primary: &Attachment) -> Result<Addresses, CniError> {
        let has_primary_family =
            |address: &IpAddr| address.is_ipv4() == self.context.config.internal_ip.is_ipv4();
        let (first, second): (Vec<IpAddr>, Vec<IpAddr>) = primary
            .addresses()
            .into_iter()
            .partition(has_primary_family);
        Ok(Addresses {
            first: *first.first().ok_or_else(|| {
                primary.not_assigned("an address in the cluster's primary IP family")
            })?,
            second: second.first().copied(),
        })
    }

    fn warn_if_outside_cluster(&self, pod: &Pod, addresses: Addresses) {
        let mut cidrs = self.additional_cluster_cidrs();
        cidrs.extend(self.context.config.ipv4_cidrs().map(|(pods, _)| pods));
        if let Some(address) = addresses.ipv4()
            && !cidrs.iter().any(|cidr| cidr.contains(address))
        {
            let cluster_cidr = &self.context.config.cluster_cidr;
            let message = format!(
                "{address} is outside the cluster CIDR {cluster_cidr}, so host firewalls and Services may treat the pod as an external client"
            );
            self.context.events.pod(
                pod,
                EventRecord::warning("AddressOutsideCluster", message, None),
            );
        }
    }

    async fn publish_statuses(&self, pod: &Pod, statuses: Value) -> Result<(), CniError> {
        let metadata = &pod.metadata;
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        let name = metadata.name.as_deref().unwrap_or_default();
        let patch = json!({"metadata": {"uid": metadata.uid, "annotations": {STATUS_ANNOTATION: format!("{statuses:#}")}}});
        let patched = self.context.client.patch(
            kinds::POD,
            namespace,
            name,
            "status",
            PatchType::Merge,
            &patch,
        );
        patched.await.map(drop).map_err(CniError::Status)
    }
}

impl Attachment {
    fn addresses(&self) -> Vec<IpAddr> {
        self.result
            .iter()
            .flat_map(|result| result.addresses(&self.interface))
            .collect()
    }

    fn status(&self) -> Value {
        self.result
            .as_ref()
            .map(|result| result.status(&self.name, &self.interface))
            .unwrap_or_default()
    }

    fn not_assigned(&self, expected: &str) -> CniError {
        CniError::NotAssigned {
            network: self.name.clone(),
            expected: expected.to_owned(),
        }
    }
}

/// Checks that the pod has the addresses that it has requested, and sets its default routes. Returns the network's status.
fn finish_secondary(
    attachment: &Attachment,
    selection: &Selection,
    netns: &Path,
) -> Result<Value, CniError> {
    for requested in &selection.ips {
        let address = requested
            .split('/')
            .next()
            .and_then(|text| text.parse().ok());
        if address.is_none_or(|address| !attachment.addresses().contains(&address)) {
            return Err(attachment.not_assigned(requested));
        }
    }
    let mut status = attachment.status();
    if let Some((requested, assigned)) = selection.mac.as_ref().zip(status["mac"].as_str())
        && !requested.replace('-', ":").eq_ignore_ascii_case(assigned)
    {
        return Err(attachment.not_assigned(requested));
    }

    for gateway in &selection.default_route {
        set_default_route(netns, &selection.interface, *gateway).map_err(|cause| {
            CniError::Gateway {
                network: selection.id(),
                gateway: *gateway,
                cause,
            }
        })?;
        status["gateway"] = json!(selection.default_route);
    }
    Ok(status)
}
