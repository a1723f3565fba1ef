//! Dynamic Resource Allocation (DRA) admission: authorizes admin access, timestamps device taints, and prevents a
//! device from being allocated twice.
//!
//! A scheduler works from a cache. That cache may not yet contain an allocation that another scheduler or the previous
//! leader has just written. The API server therefore keeps its own record of allocations in the store, called the
//! ledger. Each device pool maps to one ledger entry, which lists the ResourceClaims that hold the pool's devices. An
//! allocation is committed in the same transaction as the update of its ledger entry.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};
use trireme_model::dra::{ADMIN_LABEL, allocation_conflict, exclusive_devices};
use trireme_model::kinds::{NAMESPACE, RESOURCE_CLAIM, RESOURCE_CLAIM_TEMPLATE, RESOURCE_SLICE};
use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, meta};
use trireme_state::Operation as Change;

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::request::clock;

const LEDGER_PREFIX: &str = "/registry/ranges/devicepools/";
/// Number of store keys over which the record of DRA device allocations is sharded. Each device pool is assigned to a
/// key by hash. The keys are never deleted, so a fixed number keeps storage bounded however many pools are created and
/// removed. Even in the largest cluster, each key covers only a few pools.
const LEDGER_SHARDS: u16 = 1024;

pub(super) struct DeviceAllocation;

impl BuiltinPlugin for DeviceAllocation {
    fn name(&self) -> &'static str {
        "Devices"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        [RESOURCE_CLAIM, RESOURCE_CLAIM_TEMPLATE, RESOURCE_SLICE].contains(&review.kind())
            && (review.writes_main_resource() || review.subresource() == "status")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if review.kind() == RESOURCE_SLICE {
            set_taint_times(review);
            return Ok(());
        }
        match review.old() {
            None if review.kind() == RESOURCE_CLAIM => {
                check_admin_access(review, "spec.devices.requests", "exactly.adminAccess")
            }
            None => check_admin_access(review, "spec.spec.devices.requests", "exactly.adminAccess"),
            Some(old) if old["status"]["allocation"].is_null() => {
                check_admin_access(review, "status.allocation.devices.results", "adminAccess")?;
                ledger_keys(review.object())
                    .into_iter()
                    .try_for_each(|ledger_key| record_allocation(review, ledger_key))
            }
            Some(_) => Ok(()),
        }
    }
}

fn set_taint_times(review: &mut Review<'_>) {
    fn each(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
        list.and_then(Value::as_array_mut).into_iter().flatten()
    }
    let now = meta::timestamp(clock::now());
    for device in each(review.object_mut().pointer_mut("/spec/devices")) {
        for taint in each(device.get_mut("taints")) {
            meta::map_mut(taint)
                .entry("timeAdded")
                .or_insert_with(|| now.as_str().into());
        }
    }
}

/// Enforces DRA's rule that admin access to devices is allowed only in namespaces with the admin access label. `list`
/// is the dotted path of an array in the object, and `flag` is the path of the admin access field within each item.
/// Rejects the request if an item sets that field and the namespace lacks the label.
fn check_admin_access(review: &Review<'_>, list: &str, flag: &str) -> Result<(), Status> {
    fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
        path.split('.').fold(value, |value, field| &value[field])
    }
    let mut items = at(review.object(), list).as_array().into_iter().flatten();
    let Some(index) = items.position(|item| *at(item, flag) == true) else {
        return Ok(());
    };
    let namespace = review
        .context()
        .store
        .read_value(&NAMESPACE.key("", review.namespace()))?;
    if namespace.is_some_and(|namespace| meta::label(&namespace, ADMIN_LABEL) == Some("true")) {
        return Ok(());
    }
    let message = format!(
        "admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing namespace"
    );
    let field_error = FieldError::forbidden(format!("{list}[{index}].{flag}"), message);
    Err(Status::invalid(
        review.kind(),
        review.name(),
        vec![field_error],
    ))
}

fn ledger_keys(claim: &Value) -> BTreeSet<String> {
    let ledger_key = |[driver, pool, _]: [&str; 3]| {
        let digest = Sha256::digest(format!("{driver}/{pool}"));
        format!(
            "{LEDGER_PREFIX}{}",
            u16::from_be_bytes([digest[0], digest[1]]) % LEDGER_SHARDS
        )
    };
    exclusive_devices(claim)
        .into_iter()
        .map(ledger_key)
        .collect()
}

/// Records the ResourceClaim's allocation under the store key `ledger_key`, which lists the claims that hold devices
/// from a group of device pools. Also removes from that list any claims that have released their devices. Returns a
/// conflict error if another claim already holds one of the devices.
fn record_allocation(review: &mut Review<'_>, ledger_key: String) -> Result<(), Status> {
    let store = &review.context().store;
    let (revision, ledger) = match store.read(&ledger_key)? {
        Some(stored) => (stored.mod_revision, stored.value()?),
        None => (0, Value::Null),
    };
    let mut claims = BTreeSet::from([RESOURCE_CLAIM.key(review.namespace(), review.name())]);
    for key in ledger["claims"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        let other = store.read_value(key)?.unwrap_or_default();
        if let Some(message) = allocation_conflict(review.object(), &other) {
            return Err(Status::conflict(review.kind(), review.name(), &message));
        }
        if ledger_keys(&other).contains(&ledger_key) {
            claims.insert(key.to_owned());
        }
    }
    let value = store.encode(&serde_json::json!({"metadata": {}, "claims": claims}))?;
    review.require_revision(ledger_key.clone(), revision);
    review.txn.success.push(Change::Put {
        key: ledger_key.into(),
        value,
    });
    Ok(())
}
