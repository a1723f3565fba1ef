//! Resolves the CNI networks of a pod before anything is created for it.

use super::config_files;
use super::error::CniError;
use super::plugin::Plugins;
use super::record::Attachment;
use crate::network::NodeNetwork;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use trireme_model::{kinds, meta};
use trireme_network::pod::POD_INTERFACE;
use trireme_node_lifecycle::EventRecord;
use trireme_node_lifecycle::cni::{self, Network, RESOURCE_ANNOTATION, Selection};
use trireme_node_lifecycle::devices::DeviceIds;

/// The CNI networks of a pod. Most pods have none.
#[derive(Default)]
pub(crate) struct Plan {
    /// The external primary network, if there is one, and then a network for each selection.
    pub(super) attachments: Vec<Attachment>,
    pub(super) selections: Vec<Selection>,
}

impl NodeNetwork {
    /// `devices` are the pod's devices by resource name.
    pub async fn plan_cni(
        &self,
        pod: &Pod,
        mut devices: BTreeMap<String, DeviceIds>,
    ) -> Result<Plan, CniError> {
        let mut plan = Plan::default();
        if !self.context.config.network.has_pod_network {
            let primary = self.primary_attachment(pod).await?;
            let is_multus = primary
                .network
                .executables()
                .any(|name| name.starts_with("multus"));
            plan.attachments.push(primary);
            if is_multus {
                // Multus attaches the secondary networks itself.
                return Ok(plan);
            }
        }

        plan.selections = cni::selections(pod)?;
        for selection in &plan.selections {
            for key in selection.ignored.keys() {
                let message = format!(
                    "the key {key:?} of the network {} has no effect",
                    selection.id()
                );
                self.context.events.pod(
                    pod,
                    EventRecord::warning("NetworkKeyIgnored", message, None),
                );
            }
            plan.attachments
                .push(self.secondary_attachment(selection, &mut devices).await?);
        }
        Ok(plan)
    }

    /// Returns the external primary network, if pods can join it.
    pub(super) fn primary_network(&self) -> Result<Network, CniError> {
        let settings = &self.context.config.network;
        let network = config_files::first(&settings.cni_config_directory)?;
        self.require_plugins(&network, &network.name)?;

        let has_bridge = network
            .executables()
            .any(|name| matches!(name, "bridge" | "flannel"));
        if has_bridge && (settings.has_service_rules || settings.has_network_policy) {
            trireme_network::cni::filter_bridged_traffic().map_err(CniError::BridgeFilter)?;
        }
        Ok(network)
    }

    pub(super) fn plugins(&self) -> Plugins<'_> {
        Plugins(&self.context.config.network.cni_plugin_directories)
    }

    fn require_plugins(&self, network: &Network, name: &str) -> Result<(), CniError> {
        for plugin in network.executables() {
            self.plugins()
                .find(plugin, "ADD")
                .map_err(|error| error.in_network(name))?;
        }
        Ok(())
    }

    async fn primary_attachment(&self, pod: &Pod) -> Result<Attachment, CniError> {
        let network = self.primary_network()?;
        let ipv4 = self.pod_cidr().await.map(|cidr| cidr.to_string());
        let ipv6 = self.ipv6.borrow().map(|cidrs| cidrs.pods.to_string());
        let pod_cidrs: Vec<String> = ipv4.into_iter().chain(ipv6).collect();
        Ok(Attachment {
            name: network.name.clone(),
            network,
            interface: POD_INTERFACE.to_owned(),
            capability_args: cni::primary_capabilities(pod, &pod_cidrs)?,
            environment_args: String::new(),
            result: None,
            fails_check: false,
        })
    }

    async fn secondary_attachment(
        &self,
        selection: &Selection,
        devices: &mut BTreeMap<String, DeviceIds>,
    ) -> Result<Attachment, CniError> {
        let definition = self
            .context
            .client
            .get(
                kinds::NETWORK_ATTACHMENT_DEFINITION,
                &selection.namespace,
                &selection.name,
            )
            .await
            .map_err(|cause| CniError::Definition {
                network: selection.id(),
                cause,
            })?;
        let mut network = self.secondary_network(
            selection,
            definition["spec"]["config"].as_str().unwrap_or_default(),
        )?;
        self.require_plugins(&network, &selection.id())?;

        let mut capability_args = selection.capability_args(&network)?;
        if let Some(args) = &selection.cni_args {
            network.add_args(args);
        }
        if let Some(resource) = meta::annotation(&definition, RESOURCE_ANNOTATION) {
            let device = devices.get_mut(resource).and_then(DeviceIds::pop_first);
            let device = device.ok_or_else(|| CniError::NoDevice {
                network: selection.id(),
                resource: resource.to_owned(),
            })?;
            network.set_device(&device);
            capability_args.insert("deviceID".into(), device.into());
        }

        Ok(Attachment {
            name: selection.id(),
            environment_args: selection.environment_args(&network),
            network,
            interface: selection.interface.clone(),
            capability_args,
            result: None,
            fails_check: false,
        })
    }

    fn secondary_network(&self, selection: &Selection, config: &str) -> Result<Network, CniError> {
        if config.trim().is_empty() {
            let directory = self.context.config.network.cni_config_directory.clone();
            return config_files::named(&directory, &selection.name).ok_or(
                CniError::NoNamedConfiguration {
                    network: selection.id(),
                    directory,
                },
            );
        }
        Network::parse(config, &selection.name).map_err(|cause| CniError::Config {
            origin: format!("the NetworkAttachmentDefinition {}", selection.id()),
            cause,
        })
    }
}
