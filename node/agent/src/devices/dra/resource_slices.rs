//! ResourceSlice cleanup. An uninstalled DRA driver cannot delete its own ResourceSlices. The node agent deletes them,
//! so that the scheduler stops allocating the driver's devices to pods.

use super::DraManager;
use crate::host::checkpoint;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use trireme_client::{DeleteOptions, Error, ListOptions};
use trireme_model::kinds::RESOURCE_SLICE;
use trireme_model::meta;

/// How long a DRA driver may stay unregistered, for example during an upgrade, before the agent deletes its
/// ResourceSlices. The kubelet uses the same delay.
const WIPE_DELAY: Duration = Duration::from_secs(30);

/// Tracks the DRA drivers that may have ResourceSlices for this node, and when each was last seen. The driver names are
/// persisted across agent restarts.
pub(crate) struct Slices {
    file: PathBuf,
    last_seen: BTreeMap<String, Instant>,
}

impl Slices {
    pub fn open(data: &Path) -> Slices {
        let file = data.join("device-drivers.json");
        let names: Vec<String> = checkpoint::read_json(&file).unwrap_or_default();
        let last_seen = names
            .into_iter()
            .map(|name| (name, Instant::now()))
            .collect();
        Slices { file, last_seen }
    }

    /// Records the registered drivers and deletes the slices of a driver that has been absent for too long.
    pub async fn clean_up(&mut self, manager: &DraManager) {
        let mut changed = false;
        for name in manager.claims.names() {
            changed |= self.last_seen.insert(name, Instant::now()).is_none();
        }
        let expired = self
            .last_seen
            .iter()
            .find(|(_, at)| at.elapsed() >= WIPE_DELAY);
        if let Some(driver) = expired.map(|(name, _)| name.clone()) {
            match delete_slices(manager, &driver).await {
                Ok(()) => changed |= self.last_seen.remove(&driver).is_some(),
                Err(error) => {
                    tracing::warn!(driver, %error, "failed to delete the ResourceSlices of an unregistered DRA driver");
                    self.last_seen.insert(driver, Instant::now());
                }
            }
        }
        let names: Vec<&String> = self.last_seen.keys().collect();
        if changed && let Err(error) = checkpoint::write_json(&self.file, &names) {
            tracing::warn!(%error, "failed to checkpoint the DRA driver list");
        }
    }
}

async fn delete_slices(manager: &DraManager, driver: &str) -> Result<(), Error> {
    let list_options = ListOptions {
        field_selector: format!("spec.nodeName={}", manager.context.config.name),
        ..ListOptions::default()
    };
    for slice in manager
        .context
        .client
        .list(RESOURCE_SLICE, &list_options)
        .await?
        .items
    {
        if slice["spec"]["driver"] == driver {
            let delete_options = DeleteOptions {
                uid: meta::uid(&slice).to_owned(),
                ..DeleteOptions::default()
            };
            manager
                .context
                .client
                .delete(RESOURCE_SLICE, "", meta::name(&slice), &delete_options)
                .await?;
        }
    }
    Ok(())
}
