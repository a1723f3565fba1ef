//! Dynamic Resource Allocation (DRA) admission: authorizes admin access, timestamps device taints, and prevents double
//! allocation of a device.
//!
//! A scheduler works from a cache, which may not yet contain an allocation that another scheduler or the previous
//! leader has just written. The server therefore keeps a ledger of allocations in the store. Each device pool maps to
//! one ledger entry, which lists the ResourceClaims that hold the pool's devices. An allocation and the update of its
//! ledger entry are committed in the same transaction.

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
/// Number of entries in the ledger that records device allocations. Each device pool is assigned to an entry by hash.
/// Entries are never deleted, so their number is fixed. This keeps storage use bounded, no matter how many pools are
/// created and removed. Even in the largest cluster, each entry covers only a few pools.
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

/// Rejects the request if an item of `list` sets the admin access field `flag`, unless the namespace has the label that
/// allows admin access.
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
    if namespace.is_some_and(|it| meta::label(&it, ADMIN_LABEL) == Some("true")) {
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

/// Adds the ResourceClaim to an entry of the device allocation ledger. Also removes from that entry any claims that
/// have released their devices. Returns a conflict error if a device is already allocated.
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
