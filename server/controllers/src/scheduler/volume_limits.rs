//! The `NodeVolumeLimits` filter: enforces the maximum number of volumes per CSI driver on each node.

use std::collections::{BTreeMap, BTreeSet};

use crate::pod::{Pod, is_finished, node_of};
use crate::references::claims_of;
use crate::storage::{bound_volume, class_of, csi_source};
use crate::view::View;

/// Volume counts for the nodes whose CSINode reports a limit. Most nodes report no limit, and their volumes are not
/// counted.
#[derive(Clone, Default)]
pub(super) struct VolumeLimits {
    /// The CSI volumes in use and the maximum number allowed, keyed by driver name and node name.
    by_driver_and_node: BTreeMap<(String, String), NodeVolumes>,
}

#[derive(Clone, Default)]
struct NodeVolumes {
    limit: usize,
    /// The distinct volumes in use. A volume shared by several pods counts once.
    volumes: BTreeSet<String>,
}

/// Returns a pod's CSI volumes as (driver, volume) pairs, including those that are not provisioned yet.
fn csi_volumes_of(view: &View, pod: &Pod) -> BTreeSet<(String, String)> {
    let mut disks = BTreeSet::new();
    for (key, _) in claims_of(pod) {
        let Some(claim) = view.claim(&key) else {
            continue;
        };
        let volume = bound_volume(claim).and_then(|name| view.volume(name));
        if let Some(disk) = volume.and_then(|volume| csi_source(volume)) {
            disks.insert((disk.driver.clone(), disk.volume_handle.clone()));
        } else if volume.is_none()
            && let Some(class) = class_of(view, claim)
        {
            disks.insert((class.provisioner.clone(), key.to_string()));
        }
    }
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    for volume in volumes {
        if let Some(inline) = &volume.csi {
            disks.insert((inline.driver.clone(), format!("{uid}/{}", volume.name)));
        }
    }
    disks
}

impl VolumeLimits {
    pub fn of(view: &View) -> VolumeLimits {
        let mut disks = VolumeLimits::default();
        for (key, node) in view.objects.csi_nodes.iter() {
            for driver in &node.spec.drivers {
                let limit = driver
                    .allocatable
                    .as_ref()
                    .and_then(|allocatable| allocatable.count);
                if let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) {
                    let node_volumes = NodeVolumes {
                        limit,
                        ..NodeVolumes::default()
                    };
                    let key_pair = (driver.name.clone(), key.name.clone());
                    disks.by_driver_and_node.insert(key_pair, node_volumes);
                }
            }
        }
        if !disks.by_driver_and_node.is_empty() {
            for pod in view.pods().filter(|pod| !is_finished(pod)) {
                if let Some(node) = node_of(pod) {
                    disks.add(view, pod, node);
                }
            }
        }
        disks
    }

    /// Adds a pod's volumes to a node's count.
    pub fn add(&mut self, view: &View, pod: &Pod, node: &str) {
        if self.by_driver_and_node.is_empty() {
            return;
        }
        for (driver, volume) in csi_volumes_of(view, pod) {
            if let Some(node_volumes) = self.by_driver_and_node.get_mut(&(driver, node.to_owned()))
            {
                node_volumes.volumes.insert(volume);
            }
        }
    }

    /// Returns the nodes on which the pod's volumes would exceed a limit.
    pub fn nodes_over_limit(&self, view: &View, pod: &Pod) -> BTreeSet<String> {
        if self.by_driver_and_node.is_empty() {
            return BTreeSet::new();
        }
        let needed = csi_volumes_of(view, pod);
        let is_full = |driver: &str, node_volumes: &NodeVolumes| {
            let more = needed
                .iter()
                .filter(|(volume_driver, volume)| {
                    volume_driver == driver && !node_volumes.volumes.contains(volume)
                })
                .count();
            more > 0 && node_volumes.volumes.len() + more > node_volumes.limit
        };
        self.by_driver_and_node
            .iter()
            .filter(|((driver, _), node_volumes)| is_full(driver, node_volumes))
            .map(|((_, node), _)| node.clone())
            .collect()
    }
}
