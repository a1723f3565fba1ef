//! The `ReadWriteOncePod` access mode. The node enforces it too, because a pod can bypass the scheduler.

use crate::host::checkpoint::{self, PodDirectory};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use std::io;
use std::sync::Mutex;
use trireme_sync::lock;

/// Makes checking for another pod and reserving a claim one step.
static RESERVING: Mutex<()> = Mutex::new(());

pub(super) fn is_exclusive(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim
        .spec
        .iter()
        .flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteOncePod")
}

/// Reserves a claim for a pod until the pod's volumes are removed. Fails while another pod has reserved the claim.
pub(super) fn reserve(directory: &PodDirectory, claim_uid: &str) -> io::Result<()> {
    let _reserving = lock(&RESERVING);
    let marker = |pod: &PodDirectory| pod.exclusive_claims().join(claim_uid);
    for uid in checkpoint::pod_uids(directory.data())? {
        if uid != directory.uid()
            && marker(&PodDirectory::new(directory.data(), &uid)).try_exists()?
        {
            return Err(io::Error::other(
                "volume uses the ReadWriteOncePod access mode and is already in use by another pod",
            ));
        }
    }
    std::fs::create_dir_all(directory.exclusive_claims())?;
    trireme_atomic_file::replace(&marker(directory), b"")
}
