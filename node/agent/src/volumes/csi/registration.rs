//! Which storage drivers this node has, and telling the cluster of them.

use super::csi_node::{self, Said};
use super::driver::Driver;
use super::{declared, lock};
use crate::volumes::VolumeManager;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use trireme_proto::csi::NodeGetInfoResponse;

/// A driver that the node can work with.
pub(crate) struct Met {
    driver: Driver,
    info: NodeGetInfoResponse,
    /// What it says of the node changes.
    pub period: Option<Duration>,
}

pub(crate) async fn meet(
    manager: &VolumeManager,
    name: &str,
    versions: &[String],
    endpoint: &Path,
) -> Result<Met, String> {
    let is_known =
        |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    if !versions.iter().any(is_known) {
        return Err(format!(
            "driver {name:?} speaks versions [{}] of the interface, and this node 1",
            versions.join(", ")
        ));
    }
    let (driver, info) = Driver::meet(endpoint).await?;
    // Nothing that the driver waits for depends on it.
    let declared = declared(manager, name).await.unwrap_or_default();
    let period = declared.and_then(|it| it.node_allocatable_update_period_seconds);
    Ok(Met {
        driver,
        info,
        period: period.and_then(|seconds| Some(Duration::from_secs(u64::try_from(seconds).ok()?))),
    })
}

/// What drivers say of this node, and how much of it the cluster knows.
#[derive(Default)]
pub(crate) struct Roll {
    said: Said,
    written: Option<Said>,
}

impl Roll {
    pub fn come(&mut self, manager: &VolumeManager, name: String, met: Met) {
        self.said.insert(name.clone(), met.info);
        lock(&manager.drivers.known).insert(name, Arc::new(met.driver));
    }

    pub fn leave(&mut self, manager: &VolumeManager, name: &str) {
        self.said.remove(name);
        lock(&manager.drivers.known).remove(name);
    }

    /// Tells the cluster what it does not know yet. `all_asked`: no socket's answer is still to come.
    pub async fn publish(&mut self, manager: &VolumeManager, all_asked: bool) {
        // An agent that has just begun does not know yet whom the last one knew.
        let is_sure = self.written.is_some() || all_asked;
        let node = manager.context.node.borrow().clone().filter(|_| is_sure);
        if let Some(node) = node
            && (self.written.as_ref() != Some(&self.said) || !csi_node::shows(&node, &self.said))
        {
            match csi_node::write(&manager.context, &node, &self.said).await {
                Ok(()) => self.written = Some(self.said.clone()),
                Err(error) => tracing::warn!(%error, "the cluster was not told of storage drivers"),
            }
        }
    }
}
