//! Devices by claim: who may ask for those that others have, since when a device is tainted, and that none is given twice.
//!
//! A scheduler decides on a view, which may lack what another one, or its own predecessor, has just written. So each pool has
//! a page that names the claims which were given devices of it, and an allocation is committed together with that page.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};
use trireme_model::devices::{ADMIN_LABEL, clash, held_alone};
use trireme_model::kinds::{NAMESPACE, RESOURCE_CLAIM, RESOURCE_CLAIM_TEMPLATE, RESOURCE_SLICE};
use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, meta};
use trireme_state::Operation as Change;

use crate::admission::InnerStage;
use crate::admission::review::Review;
use crate::request::clock;

const PAGES: &str = "/registry/ranges/devicepools/";
/// Pools share so many pages, which stay: a few pools each in the largest cluster, however many come and go.
const PAGE_COUNT: u16 = 1024;

pub(super) struct Devices;

impl InnerStage for Devices {
    fn name(&self) -> &'static str {
        "Devices"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        [RESOURCE_CLAIM, RESOURCE_CLAIM_TEMPLATE, RESOURCE_SLICE].contains(&review.kind())
            && (review.writes_whole() || review.subresource() == "status")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if review.kind() == RESOURCE_SLICE {
            date_taints(review);
            return Ok(());
        }
        match review.old() {
            None if review.kind() == RESOURCE_CLAIM => {
                admin_access(review, "spec.devices.requests", "exactly.adminAccess")
            }
            None => admin_access(review, "spec.spec.devices.requests", "exactly.adminAccess"),
            Some(old) if old["status"]["allocation"].is_null() => {
                admin_access(review, "status.allocation.devices.results", "adminAccess")?;
                pages_of(review.object())
                    .into_iter()
                    .try_for_each(|page| enter(review, page))
            }
            Some(_) => Ok(()),
        }
    }
}

fn date_taints(review: &mut Review<'_>) {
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

/// Refuses an item of the list that has the flag, unless the namespace allows it.
fn admin_access(review: &Review<'_>, list: &str, flag: &str) -> Result<(), Status> {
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
    let why = format!(
        "admin access to devices requires the `{ADMIN_LABEL}: true` label on the containing namespace"
    );
    let fault = FieldError::forbidden(format!("{list}[{index}].{flag}"), why);
    Err(Status::invalid(review.kind(), review.name(), vec![fault]))
}

fn pages_of(claim: &Value) -> BTreeSet<String> {
    let page = |[driver, pool, _]: [&str; 3]| {
        let digest = Sha256::digest(format!("{driver}/{pool}"));
        format!(
            "{PAGES}{}",
            u16::from_be_bytes([digest[0], digest[1]]) % PAGE_COUNT
        )
    };
    held_alone(claim).into_iter().map(page).collect()
}

/// Writes the claim on a page, and strikes those that have given their devices back.
fn enter(review: &mut Review<'_>, page: String) -> Result<(), Status> {
    let store = &review.context().store;
    let (revision, known) = match store.read(&page)? {
        Some(stored) => (stored.mod_revision, stored.value()?),
        None => (0, Value::Null),
    };
    let mut claims = BTreeSet::from([RESOURCE_CLAIM.key(review.namespace(), review.name())]);
    for key in known["claims"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        let other = store.read_value(key)?.unwrap_or_default();
        if let Some(why) = clash(review.object(), &other) {
            return Err(Status::conflict(review.kind(), review.name(), &why));
        }
        if pages_of(&other).contains(&page) {
            claims.insert(key.to_owned());
        }
    }
    let value = store.encode(&serde_json::json!({"metadata": {}, "claims": claims}))?;
    review.expect(page.clone(), revision);
    review.beside.success.push(Change::Put {
        key: page.into(),
        value,
    });
    Ok(())
}
