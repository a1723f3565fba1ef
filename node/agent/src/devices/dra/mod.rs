//! The node's side of dynamic resource allocation: drivers prepare the devices of a pod's claims before its containers start,
//! and take them back when the last pod here that has the claim has ended.
//!
//! All that is known of it lies with the pods' other files, from before a driver is asked. Drivers may be asked again for what
//! they have done, so whoever is not sure asks.

mod driver;
mod resource_slices;

pub(crate) use driver::Driver;
pub(crate) use resource_slices::Slices;

use crate::context::NodeContext;
use crate::host::checkpoint::{self, PodDirectory};
use crate::host::sync::lock;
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

/// Prepares and unprepares ResourceClaims through the registered DRA drivers.
pub(crate) struct DraManager {
    pub context: Arc<NodeContext>,
    pub claims: Claims,
}

/// The drivers of this node, and the claims that they are being asked about.
#[derive(Default)]
pub(crate) struct Claims {
    /// Socket of registration, name and driver, the newest last: during an upgrade two have one name.
    drivers: Mutex<Vec<(PathBuf, String, Arc<Driver>)>>,
    /// By uid.
    claim_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl Claims {
    pub fn register_driver(&self, socket: PathBuf, name: String, driver: Driver) {
        let mut drivers = lock(&self.drivers);
        if !drivers.iter().any(|(existing, ..)| *existing == socket) {
            drivers.push((socket, name, Arc::new(driver)));
        }
    }

    pub fn deregister_driver(&self, socket: &Path) {
        lock(&self.drivers).retain(|(existing, ..)| existing != socket);
    }

    fn names(&self) -> Vec<String> {
        lock(&self.drivers)
            .iter()
            .map(|(_, name, _)| name.clone())
            .collect()
    }

    fn driver(&self, name: &str) -> Result<Arc<Driver>, String> {
        let drivers = lock(&self.drivers);
        let found = drivers.iter().rfind(|(_, existing, _)| existing == name);
        let found = found.map(|(.., driver)| driver.clone());
        found.ok_or_else(|| format!("DRA driver {name} is not registered on this node"))
    }

    /// Waits until no other pod is at the claim: one may come while another goes.
    async fn lock_claim(&self, uid: &str) -> OwnedMutexGuard<()> {
        let claim_lock = {
            let mut busy = lock(&self.claim_locks);
            busy.retain(|_, claim_lock| Arc::strong_count(claim_lock) > 1);
            busy.entry(uid.to_owned()).or_default().clone()
        };
        claim_lock.lock_owned().await
    }
}

/// A claim that a pod has on this node.
#[derive(Serialize, Deserialize)]
struct ClaimCheckpoint {
    namespace: String,
    name: String,
    uid: String,
    /// Those that may have been asked.
    drivers: BTreeSet<String>,
    /// What they gave.
    devices: Vec<Prepared>,
}

#[derive(Serialize, Deserialize)]
struct Prepared {
    /// The claim's requests that it serves; none stands for all.
    requests: Vec<String>,
    /// Of the Container Device Interface.
    names: Vec<String>,
}

impl ClaimCheckpoint {
    fn all(directory: &PodDirectory) -> Vec<ClaimCheckpoint> {
        let entries = std::fs::read_dir(directory.resource_claims());
        let files = entries.into_iter().flatten().flatten().map(|it| it.path());
        let whole = files.filter(|file| file.extension().is_some_and(|it| it == "json"));
        whole
            .filter_map(|file| checkpoint::read_json(&file))
            .collect()
    }

    fn file(&self, directory: &PodDirectory) -> PathBuf {
        directory
            .resource_claims()
            .join(format!("{}.json", self.uid))
    }

    fn save(&self, directory: &PodDirectory) -> Result<(), String> {
        let file = self.file(directory);
        checkpoint::write_json(&file, self).map_err(|error| format!("{}: {error}", file.display()))
    }

    fn claim(&self) -> Claim {
        Claim {
            namespace: self.namespace.clone(),
            uid: self.uid.clone(),
            name: self.name.clone(),
        }
    }
}

/// Has every claim of the pod prepared.
pub(crate) async fn prepare(
    manager: &DraManager,
    pod: &Pod,
    directory: &PodDirectory,
) -> Result<(), String> {
    let mut wanted = Vec::new();
    for (entry, name) in claims_of(pod) {
        let name = name.ok_or_else(|| {
            format!(
                "the ResourceClaim for {:?} has not been created yet",
                entry.name
            )
        })?;
        wanted.push((name, entry.resource_claim_name.is_none()));
    }
    if let Some(extended) = pod
        .status
        .as_ref()
        .and_then(|it| it.extended_resource_claim_status.as_ref())
    {
        wanted.push((extended.resource_claim_name.as_str(), true));
    }
    for (name, is_own) in wanted {
        // Boxed, as most pods have none.
        let done = Box::pin(prepare_one(manager, pod, directory, name, is_own)).await;
        done.map_err(|cause| format!("ResourceClaim {name}: {cause}"))?;
    }
    Ok(())
}

async fn prepare_one(
    manager: &DraManager,
    pod: &Pod,
    directory: &PodDirectory,
    name: &str,
    is_own: bool,
) -> Result<(), String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let claim = manager
        .context
        .client
        .get(kinds::RESOURCE_CLAIM, namespace, name)
        .await;
    let claim = claim.map_err(|error| error.to_string())?;
    let claim = ResourceClaim::read(claim).map_err(|error| error.to_string())?;
    if is_own && !is_controlled_by(&claim, pod) {
        return Err("the claim was not created for this pod".to_owned());
    }
    if !is_reserved_for(&claim, pod) {
        return Err("the claim is not reserved for this pod".to_owned());
    }
    let mut claim_state = ClaimCheckpoint {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        uid: claim.metadata.uid.clone().unwrap_or_default(),
        drivers: results_of(&claim)
            .iter()
            .map(|it| it.driver.clone())
            .collect(),
        devices: Vec::new(),
    };
    // Before anything is noted: a pod whose driver never came can go without it.
    let drivers = claim_state
        .drivers
        .iter()
        .map(|name| manager.claims.driver(name));
    let drivers = drivers.collect::<Result<Vec<_>, _>>()?;
    let _guard = manager.claims.lock_claim(&claim_state.uid).await;
    claim_state.save(directory)?;
    for driver in drivers {
        for device in driver.prepare(&claim_state.claim()).await? {
            claim_state.devices.push(Prepared {
                requests: device.request_names,
                names: device.cdi_device_ids,
            });
        }
    }
    claim_state.save(directory)
}

/// The devices that a container has of its pod's claims, by their names in the Container Device Interface.
pub(crate) fn devices(
    pod: &Pod,
    container: &Container,
    directory: &PodDirectory,
) -> Result<Vec<String>, String> {
    let mut wanted = Vec::new();
    for used in container
        .resources
        .iter()
        .flat_map(|it| &it.claims)
        .flatten()
    {
        let claim = claims_of(pod).find(|(entry, _)| entry.name == used.name);
        let request = used.request.as_deref().unwrap_or_default();
        wanted.extend(claim.and_then(|(_, name)| Some((name?, request))));
    }
    for extended in pod
        .status
        .iter()
        .flat_map(|it| &it.extended_resource_claim_status)
    {
        let own = extended
            .request_mappings
            .iter()
            .filter(|it| it.container_name == container.name);
        wanted.extend(own.map(|it| {
            (
                extended.resource_claim_name.as_str(),
                it.request_name.as_str(),
            )
        }));
    }
    let mut names = Vec::new();
    for (claim, request) in wanted {
        let claim_state = ClaimCheckpoint::all(directory)
            .into_iter()
            .find(|it| it.name == claim);
        let claim_state =
            claim_state.ok_or_else(|| format!("ResourceClaim {claim} is not prepared"))?;
        // One of several alternatives is `request/alternative`.
        let matches_request =
            |served: &String| served == request || served.split('/').next() == Some(request);
        for device in claim_state.devices {
            if request.is_empty()
                || device.requests.is_empty()
                || device.requests.iter().any(matches_request)
            {
                names.extend(device.names);
            }
        }
    }
    Ok(names)
}

/// Whether drivers may have prepared something for the pod.
pub(crate) fn has_claims(directory: &PodDirectory) -> bool {
    !ClaimCheckpoint::all(directory).is_empty()
}

/// Gives up the claims of a pod that has ended.
pub(crate) async fn release(manager: &DraManager, directory: &PodDirectory) -> Result<(), String> {
    for claim_state in ClaimCheckpoint::all(directory) {
        let done = Box::pin(release_one(manager, directory, &claim_state)).await;
        done.map_err(|cause| format!("ResourceClaim {}: {cause}", claim_state.name))?;
    }
    Ok(())
}

async fn release_one(
    manager: &DraManager,
    directory: &PodDirectory,
    claim_state: &ClaimCheckpoint,
) -> Result<(), String> {
    let _guard = manager.claims.lock_claim(&claim_state.uid).await;
    let data = directory.data();
    let pods = checkpoint::pod_uids(data).map_err(|error| error.to_string())?;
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
    std::fs::remove_file(claim_state.file(directory)).map_err(|error| error.to_string())
}
