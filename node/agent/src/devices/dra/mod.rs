//! Dynamic Resource Allocation (DRA) on the node. DRA drivers prepare the devices of a pod's ResourceClaims before the
//! pod's containers start. They unprepare a claim's devices after all pods on this node that use the claim have
//! terminated.
//!
//! The state of a claim is checkpointed in the pod directory before a driver is called. Driver calls are idempotent, so
//! they are repeated whenever the outcome is uncertain.

mod driver;
mod health;
mod prepared;
mod resource_slices;

pub(crate) use driver::{Driver, DriverError};
pub(crate) use prepared::PreparedClaims;
pub(crate) use resource_slices::Slices;

use crate::context::NodeContext;
use crate::context::pod_index::PodIndex;
use crate::error::FileError;
use crate::host::checkpoint::{self, PodDirectory};
use health::{Health, HealthWatcher};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::sync::OwnedMutexGuard;
use trireme_model::dra::{claims_of, is_controlled_by, is_reserved_for, results_of};
use trireme_model::kinds;
use trireme_model::typed::Typed;
use trireme_proto::dra::v1::Claim;
use trireme_sync::lock;

/// A failure to prepare or release the ResourceClaims of a pod.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DraError {
    #[error("the ResourceClaim for the pod's claim {0:?} has not been created yet")]
    NotCreated(String),
    #[error("ResourceClaim {0} is not prepared")]
    NotPrepared(String),
    #[error("ResourceClaim {name}: {cause}")]
    Claim { name: String, cause: ClaimError },
}

/// A failure to prepare or release one ResourceClaim.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error(transparent)]
    Api(#[from] trireme_client::Error),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error("the claim was not created for this pod")]
    NotOwned,
    #[error("the claim is not reserved for this pod")]
    NotReserved,
    /// The message is the kubelet's.
    #[error("old ResourceClaim with same name {name} and different UID {uid} still exists")]
    PredecessorPrepared { name: String, uid: String },
    #[error("DRA driver {0} is not registered on this node")]
    DriverNotRegistered(String),
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error(transparent)]
    SaveCheckpoint(FileError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Prepares and unprepares ResourceClaims through the registered DRA drivers.
pub(crate) struct DraManager {
    pub context: Arc<NodeContext>,
    pub claims: Claims,
}

/// One registered instance of a DRA driver.
struct Registration {
    socket: PathBuf,
    name: String,
    driver: Arc<Driver>,
    health: HealthWatcher,
}

/// The registered DRA drivers and the per-claim locks.
pub(crate) struct Claims {
    /// The pods to notify when the health of a device changes.
    pods: Arc<PodIndex>,
    /// The drivers, newest last. During a driver upgrade, the old and the new instance are both registered under the
    /// same name.
    drivers: Mutex<Vec<Registration>>,
    /// A lock for each ResourceClaim, keyed by UID. It serializes the calls that prepare and unprepare the claim.
    claim_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl Claims {
    pub fn new(pods: Arc<PodIndex>) -> Claims {
        Claims {
            pods,
            drivers: Mutex::default(),
            claim_locks: Mutex::default(),
        }
    }

    pub fn register_driver(&self, socket: PathBuf, name: String, driver: Driver) {
        let mut drivers = lock(&self.drivers);
        if drivers.iter().any(|existing| existing.socket == socket) {
            return;
        }
        let driver = Arc::new(driver);
        let health = HealthWatcher::start(name.clone(), driver.clone(), self.pods.clone());
        drivers.push(Registration {
            socket,
            name,
            driver,
            health,
        });
    }

    pub fn deregister_driver(&self, socket: &Path) {
        lock(&self.drivers).retain(|existing| existing.socket != socket);
        health::wake_pods(&self.pods);
    }

    fn names(&self) -> Vec<String> {
        lock(&self.drivers)
            .iter()
            .map(|registration| registration.name.clone())
            .collect()
    }

    /// Returns a device's health, according to the newest driver instance that reports it.
    fn health(&self, id: &DeviceId) -> Health {
        lock(&self.drivers)
            .iter()
            .rev()
            .filter(|registration| registration.name == id.driver)
            .find_map(|registration| registration.health.get(&id.pool, &id.device))
            .unwrap_or_default()
    }

    fn driver(&self, name: &str) -> Result<Arc<Driver>, ClaimError> {
        let drivers = lock(&self.drivers);
        let found = drivers
            .iter()
            .rfind(|registration| registration.name == name);
        let found = found.map(|registration| registration.driver.clone());
        found.ok_or_else(|| ClaimError::DriverNotRegistered(name.to_owned()))
    }

    /// Locks a claim. Pods can share a claim, so one pod could otherwise prepare the claim while another pod unprepares
    /// it.
    async fn lock_claim(&self, uid: &str) -> OwnedMutexGuard<()> {
        let claim_lock = {
            let mut busy = lock(&self.claim_locks);
            busy.retain(|_, claim_lock| Arc::strong_count(claim_lock) > 1);
            busy.entry(uid.to_owned()).or_default().clone()
        };
        claim_lock.lock_owned().await
    }
}

/// Checkpoint of a ResourceClaim that a pod uses on this node.
#[derive(Serialize, Deserialize)]
struct ClaimCheckpoint {
    namespace: String,
    name: String,
    uid: String,
    /// The DRA drivers that may already have been asked to prepare this claim.
    drivers: BTreeSet<String>,
    /// Devices that the drivers prepared.
    devices: Vec<PreparedDevice>,
}

#[derive(Serialize, Deserialize)]
struct PreparedDevice {
    /// The names of the claim's requests that this device satisfies. An empty list means all requests of the claim.
    requests: Vec<String>,
    /// The CDI names of the prepared device, which are resolved when a container starts.
    names: Vec<String>,
    /// Empty in the checkpoints of releases that did not record it.
    #[serde(default)]
    id: DeviceId,
}

/// Identifies a device as its ResourceSlice does.
#[derive(Default, Serialize, Deserialize)]
struct DeviceId {
    driver: String,
    pool: String,
    device: String,
    /// Identifies the allocation, if the device allows several.
    share: Option<String>,
}

impl PreparedDevice {
    /// Returns true if a container that selects `request` gets this device. An empty name selects all requests.
    fn satisfies(&self, request: &str) -> bool {
        // A subrequest of a prioritized list is named `request/subrequest`.
        let matches_request =
            |served: &String| served == request || served.split('/').next() == Some(request);
        request.is_empty() || self.requests.is_empty() || self.requests.iter().any(matches_request)
    }
}

impl ClaimCheckpoint {
    fn all(directory: &PodDirectory) -> Vec<ClaimCheckpoint> {
        let entries = std::fs::read_dir(directory.resource_claims());
        let files = entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let json_files = files.filter(|file| {
            file.extension()
                .is_some_and(|extension| extension == "json")
        });
        json_files
            .filter_map(|file| checkpoint::read_json(&file))
            .collect()
    }

    fn file(&self, directory: &PodDirectory) -> PathBuf {
        directory
            .resource_claims()
            .join(format!("{}.json", self.uid))
    }

    fn save(&self, directory: &PodDirectory) -> Result<(), ClaimError> {
        let file = self.file(directory);
        checkpoint::write_json(&file, self)
            .map_err(|cause| ClaimError::SaveCheckpoint(FileError::new(&file, cause)))
    }

    /// Fails if another pod still has a deleted claim of the same name prepared. This happens after a force deletion,
    /// and the two claims can then have the same devices.
    fn check_no_predecessor(&self, directory: &PodDirectory) -> Result<(), ClaimError> {
        let data = directory.data();
        let pods = checkpoint::pod_uids(data)?;
        let predecessor = pods
            .iter()
            .filter(|uid| uid.as_str() != directory.uid())
            .flat_map(|uid| ClaimCheckpoint::all(&PodDirectory::new(data, uid)))
            .find(|other| {
                other.namespace == self.namespace
                    && other.name == self.name
                    && other.uid != self.uid
            });
        match predecessor {
            Some(ClaimCheckpoint { name, uid, .. }) => {
                Err(ClaimError::PredecessorPrepared { name, uid })
            }
            None => Ok(()),
        }
    }

    fn claim(&self) -> Claim {
        Claim {
            namespace: self.namespace.clone(),
            uid: self.uid.clone(),
            name: self.name.clone(),
        }
    }
}

/// Prepares all ResourceClaims of the pod.
pub(crate) async fn prepare(
    manager: &DraManager,
    pod: &Pod,
    directory: &PodDirectory,
) -> Result<(), DraError> {
    let mut claims = Vec::new();
    for (entry, name) in claims_of(pod) {
        let name = name.ok_or_else(|| DraError::NotCreated(entry.name.clone()))?;
        claims.push((name, entry.resource_claim_name.is_none()));
    }
    if let Some(extended) = pod
        .status
        .as_ref()
        .and_then(|status| status.extended_resource_claim_status.as_ref())
    {
        claims.push((extended.resource_claim_name.as_str(), true));
    }
    for (name, is_generated) in claims {
        // Box the inner future to keep this function's future small, because most pods have no ResourceClaims.
        let result = Box::pin(prepare_one(manager, pod, directory, name, is_generated)).await;
        result.map_err(|cause| DraError::Claim {
            name: name.to_owned(),
            cause,
        })?;
    }
    Ok(())
}

async fn prepare_one(
    manager: &DraManager,
    pod: &Pod,
    directory: &PodDirectory,
    name: &str,
    is_generated: bool,
) -> Result<(), ClaimError> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let claim = manager
        .context
        .client
        .get(kinds::RESOURCE_CLAIM, namespace, name)
        .await?;
    let claim = ResourceClaim::read(claim)?;
    if is_generated && !is_controlled_by(&claim, pod) {
        return Err(ClaimError::NotOwned);
    }
    if !is_reserved_for(&claim, pod) {
        return Err(ClaimError::NotReserved);
    }

    let mut claim_state = ClaimCheckpoint {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        uid: claim.metadata.uid.clone().unwrap_or_default(),
        drivers: results_of(&claim)
            .iter()
            .map(|result| result.driver.clone())
            .collect(),
        devices: Vec::new(),
    };
    claim_state.check_no_predecessor(directory)?;

    // Look up the drivers before writing the checkpoint. Every driver in the checkpoint must be called to unprepare the
    // claim when the pod is deleted. If the checkpoint listed a driver that never registers, the pod's deletion would
    // be blocked.
    let drivers = claim_state
        .drivers
        .iter()
        .map(|name| manager.claims.driver(name));
    let drivers = drivers.collect::<Result<Vec<_>, _>>()?;
    let _guard = manager.claims.lock_claim(&claim_state.uid).await;
    claim_state.save(directory)?;
    for (driver_name, driver) in claim_state.drivers.iter().zip(drivers) {
        for device in driver.prepare(&claim_state.claim()).await? {
            claim_state.devices.push(PreparedDevice {
                requests: device.request_names,
                names: device.cdi_device_ids,
                id: DeviceId {
                    driver: driver_name.clone(),
                    pool: device.pool_name,
                    device: device.device_name,
                    share: device.share_id,
                },
            });
        }
    }
    claim_state.save(directory)
}

/// Returns true if the pod gets an extended resource from a ResourceClaim. The node can still know a device plugin for
/// that resource, for example one that was just uninstalled.
pub(super) fn provides_resource(pod: &Pod, resource: &str) -> bool {
    pod.status
        .iter()
        .flat_map(|status| &status.extended_resource_claim_status)
        .flat_map(|claim| &claim.request_mappings)
        .any(|mapping| mapping.resource_name == resource)
}

/// Returns the name of each ResourceClaim that a container uses, with the name of the request that it selects.
fn container_claims<'a>(pod: &'a Pod, container: &'a Container) -> Vec<(&'a str, &'a str)> {
    let mut claims = Vec::new();
    for used in container
        .resources
        .iter()
        .flat_map(|resources| &resources.claims)
        .flatten()
    {
        let claim = claims_of(pod).find(|(entry, _)| entry.name == used.name);
        let request = used.request.as_deref().unwrap_or_default();
        claims.extend(claim.and_then(|(_, name)| Some((name?, request))));
    }

    for extended in pod
        .status
        .iter()
        .flat_map(|status| &status.extended_resource_claim_status)
    {
        let mappings = extended
            .request_mappings
            .iter()
            .filter(|mapping| mapping.container_name == container.name);
        claims.extend(mappings.map(|mapping| {
            (
                extended.resource_claim_name.as_str(),
                mapping.request_name.as_str(),
            )
        }));
    }
    claims
}

/// Returns the CDI names of the devices that a container gets from its pod's claims.
pub(crate) fn devices(
    pod: &Pod,
    container: &Container,
    directory: &PodDirectory,
) -> Result<Vec<String>, DraError> {
    let mut names = Vec::new();
    for (claim, request) in container_claims(pod, container) {
        let claim_state = ClaimCheckpoint::all(directory)
            .into_iter()
            .find(|saved| saved.name == claim);
        let claim_state = claim_state.ok_or_else(|| DraError::NotPrepared(claim.to_owned()))?;
        for device in claim_state.devices {
            if device.satisfies(request) {
                names.extend(device.names);
            }
        }
    }
    Ok(names)
}

/// Returns true if the pod's directory holds a ResourceClaim checkpoint, which means that a DRA driver may have
/// prepared devices for the pod.
pub(crate) fn has_claims(directory: &PodDirectory) -> bool {
    !ClaimCheckpoint::all(directory).is_empty()
}

/// Releases the claims of a terminated pod, and unprepares each claim that no other pod uses.
pub(crate) async fn release(
    manager: &DraManager,
    directory: &PodDirectory,
) -> Result<(), DraError> {
    for claim_state in ClaimCheckpoint::all(directory) {
        let result = Box::pin(release_one(manager, directory, &claim_state)).await;
        result.map_err(|cause| DraError::Claim {
            name: claim_state.name,
            cause,
        })?;
    }
    Ok(())
}

async fn release_one(
    manager: &DraManager,
    directory: &PodDirectory,
    claim_state: &ClaimCheckpoint,
) -> Result<(), ClaimError> {
    let _guard = manager.claims.lock_claim(&claim_state.uid).await;
    let data = directory.data();
    let pods = checkpoint::pod_uids(data)?;
    let shares = |uid: &String| {
        uid != directory.uid() && claim_state.file(&PodDirectory::new(data, uid)).exists()
    };
    if !pods.iter().any(shares) {
        for name in &claim_state.drivers {
            manager
                .claims
                .driver(name)?
                .unprepare(&claim_state.claim())
                .await?;
        }
    }
    std::fs::remove_file(claim_state.file(directory))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_claim_waits_until_its_predecessor_is_unprepared() {
        let claim = |uid: &str| ClaimCheckpoint {
            namespace: "default".to_owned(),
            name: "gpu".to_owned(),
            uid: uid.to_owned(),
            drivers: BTreeSet::new(),
            devices: Vec::new(),
        };
        let data = tempfile::tempdir().unwrap();
        let old_pod = PodDirectory::new(data.path(), "old-pod");
        let new_pod = PodDirectory::new(data.path(), "new-pod");
        claim("old").save(&old_pod).unwrap();
        assert!(claim("old").check_no_predecessor(&new_pod).is_ok());
        assert!(claim("new").check_no_predecessor(&new_pod).is_err());

        std::fs::remove_file(claim("old").file(&old_pod)).unwrap();
        assert!(claim("new").check_no_predecessor(&new_pod).is_ok());
    }
}
