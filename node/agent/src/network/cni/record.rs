//! The CNI attachments of one sandbox, and the operations on their chains of plugins.

use super::plugin::{Cause, PluginError, Plugins, printable};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use trireme_network::namespace;
use trireme_network::pod::POD_INTERFACE;
use trireme_node_lifecycle::cni::{AddResult, Network, Object, Plugin};

/// Returns the path at which plugins get a pod's network namespace. The pods of CNI daemons mount only this directory.
pub(super) fn public_netns(id: &str) -> PathBuf {
    format!("/var/run/netns/cni-{id:.32}").into()
}

/// One network of a pod.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Attachment {
    /// The name in events and in the status annotation.
    pub name: String,
    pub network: Network,
    pub interface: String,
    pub capability_args: Object,
    /// The suffix of `CNI_ARGS`.
    pub environment_args: String,
    pub result: Option<AddResult>,
    /// True if CHECK has failed right after ADD. Some chains, such as those with `sbr`, never pass it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_check: bool,
}

/// Everything that DEL needs, even after the pod, its configurations and its network namespace are gone.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// `CNI_CONTAINERID`.
    pub id: String,
    pub pod_namespace: String,
    pub pod_name: String,
    pub pod_uid: String,
    /// `None` after the first DEL. A repeated DEL gets the public path, for as long as that is kept.
    pub netns: Option<PathBuf>,
    pub plugin_directories: Vec<PathBuf>,
    /// The networks for which ADD may have been called, and DEL has not succeeded.
    pub attachments: Vec<Attachment>,
    pub deleting_since: Option<Timestamp>,
}

impl Record {
    pub fn has_primary(&self) -> bool {
        self.attachments
            .iter()
            .any(|attachment| attachment.interface == POD_INTERFACE)
    }

    pub fn is_current_for(&self, pod_uid: &str) -> bool {
        self.pod_uid == pod_uid && self.netns.is_some()
    }

    async fn call(
        &self,
        command: &'static str,
        attachment: &Attachment,
        plugin: &Plugin,
        previous: Option<&AddResult>,
    ) -> Result<Vec<u8>, PluginError> {
        let Record {
            id,
            pod_namespace,
            pod_name,
            pod_uid,
            ..
        } = self;
        let netns = self.netns.clone().unwrap_or_else(|| public_netns(id));
        let netns = Some(netns)
            .filter(|path| namespace::exists(path))
            .unwrap_or_default();
        let args = format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={pod_namespace};K8S_POD_NAME={pod_name};K8S_POD_UID={pod_uid};\
             K8S_POD_INFRA_CONTAINER_ID={id}{}",
            attachment.environment_args
        );
        let environment = [
            ("CNI_CONTAINERID", id.clone()),
            ("CNI_NETNS", netns.display().to_string()),
            ("CNI_IFNAME", attachment.interface.clone()),
            ("CNI_ARGS", args),
        ];

        let request = attachment.network.request(
            plugin,
            &attachment.capability_args,
            previous.map(|result| &result.0),
        );
        Plugins(&self.plugin_directories)
            .run(&plugin.name, command, &environment, &request)
            .await
    }

    /// Calls ADD for each plugin, and keeps the latest result in `attachment`.
    pub async fn add(&self, attachment: &mut Attachment) -> Result<(), PluginError> {
        for plugin in &attachment.network.plugins {
            let output = self
                .call("ADD", attachment, plugin, attachment.result.as_ref())
                .await?;
            let result = AddResult::parse(&output).ok_or_else(|| PluginError {
                plugin: plugin.name.clone(),
                command: "ADD",
                cause: Cause::InvalidResult(printable(&output)),
            })?;
            attachment.result = Some(result);
        }
        Ok(())
    }

    pub async fn check(&self, attachment: &Attachment) -> Result<(), PluginError> {
        if attachment.network.supports_check()
            && attachment.result.is_some()
            && !attachment.fails_check
        {
            for plugin in &attachment.network.plugins {
                self.call("CHECK", attachment, plugin, attachment.result.as_ref())
                    .await?;
            }
        }
        Ok(())
    }

    /// Calls DEL in reverse order. It continues after an error, so that a broken plugin cannot keep the first one from
    /// releasing its address.
    pub async fn delete(&self, attachment: &Attachment) -> Result<(), PluginError> {
        let previous = attachment
            .result
            .as_ref()
            .filter(|_| attachment.network.deletes_with_result());
        let mut outcome = Ok(());
        for plugin in attachment.network.plugins.iter().rev() {
            outcome = outcome.and(
                self.call("DEL", attachment, plugin, previous)
                    .await
                    .map(drop),
            );
        }
        outcome
    }
}
