//! CSI driver registration: tracks this node's drivers and publishes them to the API server.

use super::csi_node::{self, DriverInfos};
use super::driver::Driver;
use super::driver_spec;
use super::error::CsiError;
use crate::volumes::VolumeManager;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use trireme_proto::csi::NodeGetInfoResponse;
use trireme_sync::lock;

/// A connected driver with its node info.
pub(crate) struct ConnectedDriver {
    driver: Driver,
    info: NodeGetInfoResponse,
    /// Interval for refreshing the node info (`nodeAllocatableUpdatePeriodSeconds`).
    pub period: Option<Duration>,
}

pub(crate) async fn connect(
    manager: &VolumeManager,
    name: &str,
    versions: &[String],
    endpoint: &Path,
) -> Result<ConnectedDriver, CsiError> {
    let is_supported =
        |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    if !versions.iter().any(is_supported) {
        return Err(CsiError::UnsupportedVersions {
            name: name.to_owned(),
            versions: versions.to_vec(),
        });
    }
    let (driver, info) = Driver::connect(endpoint).await?;
    // Ignore errors, since the CSIDriver object is not needed for registration.
    let spec = driver_spec(manager, name).await.unwrap_or_default();
    let period = spec.and_then(|spec| spec.node_allocatable_update_period_seconds);
    Ok(ConnectedDriver {
        driver,
        info,
        period: period.and_then(|seconds| Some(Duration::from_secs(u64::try_from(seconds).ok()?))),
    })
}

/// Fetches a driver's node info for the next update of the CSINode object.
pub(super) async fn refresh_node_info(manager: &VolumeManager, name: &str) -> Result<(), CsiError> {
    let driver = manager.drivers.get(name)?;
    let info = driver.node_info().await?;
    lock(&manager.drivers.refreshed_infos).insert(name.to_owned(), info);
    Ok(())
}

/// The current node info of each driver, and the node info that was last published to the API server.
#[derive(Default)]
pub(crate) struct DriverRegistry {
    infos: DriverInfos,
    published: Option<DriverInfos>,
}

impl DriverRegistry {
    pub fn register(&mut self, manager: &VolumeManager, name: String, connected: ConnectedDriver) {
        self.infos.insert(name.clone(), connected.info);
        lock(&manager.drivers.registered).insert(name, Arc::new(connected.driver));
    }

    pub fn deregister(&mut self, manager: &VolumeManager, name: &str) {
        self.infos.remove(name);
        lock(&manager.drivers.registered).remove(name);
    }

    /// Writes this node's CSI drivers to its CSINode object if they changed. `all_queried` is true if no driver
    /// registration is in progress.
    pub async fn publish(&mut self, manager: &VolumeManager, all_queried: bool) {
        let refreshed = std::mem::take(&mut *lock(&manager.drivers.refreshed_infos));
        for (name, info) in refreshed {
            if let Some(current) = self.infos.get_mut(&name) {
                *current = info;
            }
        }

        // After an agent restart, wait until all registration sockets have been queried. Publishing earlier would
        // remove from the CSINode object the drivers that are still running but have not been queried yet.
        let is_complete = self.published.is_some() || all_queried;
        let node = manager
            .context
            .node
            .borrow()
            .clone()
            .filter(|_| is_complete);
        if let Some(node) = node
            && (self.published.as_ref() != Some(&self.infos)
                || !csi_node::is_published(&node, &self.infos))
        {
            match csi_node::write(&manager.context, &node, &self.infos).await {
                Ok(()) => self.published = Some(self.infos.clone()),
                Err(error) => {
                    tracing::warn!(%error, "failed to publish the CSI drivers in the CSINode object")
                }
            }
        }
    }
}
