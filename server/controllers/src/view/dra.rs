//! Dynamic Resource Allocation (DRA) indexes, which link device pools, ResourceClaims and pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::resource::v1::ResourceClaim;
use trireme_model::dra::results_of;
use trireme_reconcile::ObjectKey;

use super::resource_slice::{Pool, Slice};
use super::store::{Store, insert_entry, remove_entry};
use super::{Object, View};
use crate::pod::Pod;
use crate::references::{consumers, used_by};

type Index<K> = BTreeMap<K, BTreeSet<ObjectKey>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct DeviceIndexes {
    pub slices_by_pool: Index<Pool>,
    claims_by_pool: Index<Pool>,
    /// ResourceClaims by the UID of each consumer in `reservedFor`.
    claims_by_consumer: Index<String>,
    pods_by_claim: Index<ObjectKey>,
}

impl DeviceIndexes {
    /// Adds an object to the indexes, or removes it.
    pub fn update(&mut self, key: &ObjectKey, object: &Object, added: bool) {
        fn update_index<K: Ord>(index: &mut Index<K>, by: K, key: &ObjectKey, added: bool) {
            match added {
                true => insert_entry(index, by, key.clone()),
                false => remove_entry(index, &by, key),
            }
        }
        match object {
            Object::Pod(pod) => {
                for claim in used_by(pod) {
                    update_index(&mut self.pods_by_claim, claim, key, added);
                }
            }
            Object::ResourceSlice(slice) => {
                update_index(&mut self.slices_by_pool, slice.pool(), key, added)
            }
            Object::ResourceClaim(claim) => {
                for consumer in consumers(claim) {
                    update_index(
                        &mut self.claims_by_consumer,
                        consumer.uid.clone(),
                        key,
                        added,
                    );
                }
                for result in results_of(claim) {
                    let pool = (result.driver.clone(), result.pool.clone());
                    update_index(&mut self.claims_by_pool, pool, key, added);
                }
            }
            _ => {}
        }
    }
}

fn lookup<'a, T: Send + Sync + 'static>(
    keys: Option<&BTreeSet<ObjectKey>>,
    store: &'a Store<T>,
) -> Vec<&'a Arc<T>> {
    keys.into_iter()
        .flatten()
        .filter_map(|key| store.get(key))
        .collect()
}

impl View {
    pub(crate) fn resource_claim(&self, key: &ObjectKey) -> Option<&Arc<ResourceClaim>> {
        self.objects.resource_claims.get(key)
    }

    /// Returns the slices of a pool's latest generation.
    pub(crate) fn slices_in(&self, pool: &Pool) -> Vec<&Arc<Slice>> {
        let mut slices = lookup(
            self.index.devices.slices_by_pool.get(pool),
            &self.objects.resource_slices,
        );
        let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
        slices.retain(|slice| Some(slice.spec.pool.generation) == newest);
        slices
    }

    /// Returns the ResourceClaims that have devices allocated from a pool.
    pub(crate) fn claims_in(&self, pool: &Pool) -> Vec<&Arc<ResourceClaim>> {
        lookup(
            self.index.devices.claims_by_pool.get(pool),
            &self.objects.resource_claims,
        )
    }

    pub(crate) fn claims_reserved_for(&self, pod: &Pod) -> Vec<&Arc<ResourceClaim>> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        lookup(
            self.index.devices.claims_by_consumer.get(uid),
            &self.objects.resource_claims,
        )
    }

    /// Returns the pods that reference a ResourceClaim, whether or not the claim is reserved for those pods.
    pub(crate) fn pods_claiming(&self, claim: &ObjectKey) -> Vec<&Arc<Pod>> {
        let keys = self.index.devices.pods_by_claim.get(claim);
        keys.into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
            .collect()
    }
}
