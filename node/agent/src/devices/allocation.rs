//! The container edits (environment variables, mounts, device nodes, hooks) that a container needs in order to use its
//! allocated devices.

use crate::host::kubelet_dir;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use trireme_container::{Device, Hook, Mount, MountSource, Propagation};
use trireme_proto::deviceplugin::ContainerAllocateResponse;

/// The environment variables, mounts and device nodes to add to a container, from a device plugin's `Allocate`
/// response. They are checkpointed with the pod and applied at every container start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerEdits {
    pub environment: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    pub nodes: Vec<Device>,
    /// The names of CDI devices. The `cdi` module resolves them at each container start.
    pub named: Vec<String>,
    /// OCI hooks to run for the container. Hooks and supplementary `groups` come only from CDI devices, never directly
    /// from a device plugin's response.
    pub hooks: Vec<Hook>,
    pub groups: Vec<u32>,
    /// Annotations that the device plugin asks the runtime to record for the container.
    pub annotations: BTreeMap<String, String>,
}

impl ContainerEdits {
    /// Converts a plugin's `Allocate` response. `data` is the node's data directory, used to translate host paths.
    pub fn from_response(response: ContainerAllocateResponse, data: &Path) -> ContainerEdits {
        // Older plugins list CDI devices in annotations.
        let lists = response
            .annotations
            .iter()
            .filter(|(key, _)| key.starts_with("cdi.k8s.io/"));
        let listed = lists
            .flat_map(|(_, list)| list.split(','))
            .map(str::to_owned);
        let cdi_names = response
            .cdi_devices
            .into_iter()
            .map(|device| device.name)
            .chain(listed)
            .collect();

        let mounts = response.mounts.into_iter().map(|mount| Mount {
            destination: PathBuf::from(mount.container_path),
            source: MountSource::Bind {
                path: kubelet_dir::host_path(data, &mount.host_path),
                sub_path: None,
            },
            read_only: mount.read_only,
            recursive_read_only: false,
            propagation: Propagation::None,
        });
        let nodes = response.devices.into_iter().map(|device| Device {
            host_path: PathBuf::from(device.host_path),
            container_path: PathBuf::from(device.container_path),
            permissions: device.permissions,
        });
        ContainerEdits {
            named: cdi_names,
            environment: response.envs.into_iter().collect(),
            mounts: mounts.collect(),
            nodes: nodes.collect(),
            annotations: response.annotations.into_iter().collect(),
            ..ContainerEdits::default()
        }
    }

    /// Merges the edits that another device plugin returned for the same container. If `self` and `other` contain the
    /// same name or path, the edit in `self` is kept.
    pub fn merge(&mut self, other: &ContainerEdits) {
        for (own, others) in [
            (&mut self.environment, &other.environment),
            (&mut self.annotations, &other.annotations),
        ] {
            for (name, value) in others {
                let first_value = &*own.entry(name.clone()).or_insert_with(|| value.clone());
                if first_value != value {
                    tracing::warn!(
                        name,
                        first_value,
                        value,
                        "two device plugins set conflicting values for a container setting; keeping the first value"
                    );
                }
            }
        }

        self.named.extend_from_slice(&other.named);
        for mount in &other.mounts {
            let mut own = self.mounts.iter();
            if !own.any(|existing| existing.destination == mount.destination) {
                self.mounts.push(mount.clone());
            }
        }

        for node in &other.nodes {
            let mut own = self.nodes.iter();
            if !own.any(|existing| existing.container_path == node.container_path) {
                self.nodes.push(node.clone());
            }
        }
    }
}
