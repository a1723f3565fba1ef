//! ResourceQuota admission plugin. An object's usage is added to the quota's status in the transaction that writes the
//! object, so concurrent writes cannot exceed the quota.

use trireme_model::dra::EXTENDED_ANNOTATION;
use trireme_model::json::text;
use trireme_model::kinds::{
    DEVICE_CLASS, EVENT, Kind, PERSISTENT_VOLUME_CLAIM, POD, RESOURCE_CLAIM, RESOURCE_QUOTA,
    SERVICE,
};
use trireme_model::quantity::Quantity;
use trireme_model::quota::{
    Amounts, ExtendedUsage, Quota, Subject, Tally, charges, is_extended_request,
    missing_requirements, read, selects, usage,
};
use trireme_model::status::Status;
use trireme_model::typed::Typed;
use trireme_model::{Value, meta};
use trireme_state::Operation as Change;

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};
use crate::request::clock;
use crate::storage::store::{Stored, prefix_range};

pub(super) struct ResourceQuota;

/// The admission plugin that recomputes a ResourceQuota's `status.used` from the store whenever the quota's status is
/// written. The value that the quota controller sends is not reliable, because the controller's cache may lack recently
/// created objects. The store contains every object that was written before the ResourceQuota's current revision.
pub(super) struct Recount;

impl BuiltinPlugin for ResourceQuota {
    fn name(&self) -> &'static str {
        "ResourceQuota"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let kind = review.kind();
        let grows = [POD, SERVICE, PERSISTENT_VOLUME_CLAIM].contains(&kind);
        kind.is_namespaced()
            && *kind != *EVENT
            && (review.creates() || grows && review.writes_main_resource() || review.resizes())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let prefix = RESOURCE_QUOTA.prefix(Some(review.namespace()));
        let (quotas, _) = review.context().store.read_prefix(&prefix)?;
        for kv in quotas {
            let mut quota = Stored::new(&kv).value()?;
            let current = Quota::read(quota.clone()).map_err(usage_error)?;
            let Some(used) = charge(review, &current)? else {
                continue;
            };
            quota["status"]["used"] = amounts_to_json(&used);
            let value = review.context().store.encode(&quota)?;
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            review.require_revision(key, kv.mod_revision);
            review.txn.success.push(Change::Put { key: kv.key, value });
        }
        Ok(())
    }
}

fn amounts_to_json(amounts: &Amounts) -> Value {
    let text = |amount: &Quantity| Value::from(amount.to_string());
    amounts
        .iter()
        .map(|(name, amount)| (name.clone(), text(amount)))
        .collect()
}

fn usage_error(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("failed to compute quota usage: {error}"))
}

/// Returns the ResourceQuota's `status.used` with the written object's usage added, or `None` if the write does not
/// increase usage. Fails if the quota does not allow the write.
fn charge(review: &Review<'_>, quota: &Quota) -> Result<Option<Amounts>, Status> {
    let kind = review.kind();
    let now = clock::now();
    let status = quota.status.clone().unwrap_or_default();
    let hard = read(status.hard.as_ref());
    let mut extended = Amounts::new();
    if kind == RESOURCE_CLAIM && hard.keys().any(|name| is_extended_request(name)) {
        extended = extended_usage_of_new_claim(review)?;
    }
    let limited: Vec<&str> = hard
        .keys()
        .map(String::as_str)
        .filter(|name| charges(kind, name) || extended.contains_key(*name))
        .collect();
    let spec = quota.spec.clone().unwrap_or_default();
    if limited.is_empty() {
        return Ok(None);
    }

    let name = quota.metadata.name.as_deref().unwrap_or_default();
    let reject = |message: String| Err(Status::forbidden(kind, review.name(), &message));
    let usage_of = |object: &Value| {
        Subject::read(kind, object, |subject| {
            let in_scope = selects(&spec, subject);
            let unspecified = match subject {
                Subject::Pod(pod) if in_scope => missing_requirements(pod, limited.iter().copied()),
                _ => None,
            };
            (in_scope.then(|| usage(kind, subject, now)), unspecified)
        })
        .map_err(usage_error)
    };

    let (Some(mut delta), unspecified) = usage_of(review.object())? else {
        return Ok(None);
    };
    if let Some(old) = review.old()
        && let (Some(before), _) = usage_of(old)?
    {
        for (name, before) in before {
            if let Some(amount) = delta.get_mut(&name) {
                *amount = amount.sub(before).max(Quantity::ZERO);
            }
        }
    }

    delta.extend(extended);
    delta.retain(|name, amount| !amount.is_zero() && hard.contains_key(name));
    if delta.is_empty() && review.operation() == Operation::Update {
        return Ok(None);
    }
    if let Some(unspecified) = unspecified {
        return reject(format!("failed quota: {name}: {unspecified}"));
    }

    let mut used = read(status.used.as_ref());
    if limited.iter().any(|name| !used.contains_key(*name)) {
        let names = limited.join(",");
        return reject(format!(
            "status unknown for quota: {name}, resources: {names}"
        ));
    }

    if delta.is_empty() {
        return Ok(None);
    }
    let before = used.clone();
    let mut exceeded = Vec::new();
    for (name, delta) in &delta {
        if let Some(used) = used.get_mut(name) {
            *used = used.add(*delta);
            if hard.get(name).is_some_and(|hard| *used > *hard) {
                exceeded.push(name.as_str());
            }
        }
    }

    if exceeded.is_empty() {
        return Ok(Some(used));
    }
    let render = |amounts: &Amounts| {
        let one = |name: &&str| {
            format!(
                "{name}={}",
                amounts.get(*name).copied().unwrap_or(Quantity::ZERO)
            )
        };
        exceeded.iter().map(one).collect::<Vec<_>>().join(",")
    };
    reject(format!(
        "exceeded quota: {name}, requested: {}, used: {}, limited: {}",
        render(&delta),
        render(&before),
        render(&hard)
    ))
}

impl BuiltinPlugin for Recount {
    fn name(&self) -> &'static str {
        "ResourceQuotaStatus"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        *review.kind() == *RESOURCE_QUOTA && review.subresource() == "status"
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let quota = Quota::read(review.object().clone()).map_err(usage_error)?;
        let spec = quota.spec.unwrap_or_default();
        let status = quota.status.unwrap_or_default();
        let hard = status.hard.unwrap_or_default();
        let mut tally = Tally::new(&spec, hard.keys().map(String::as_str));
        let kinds = review.context().crds.kinds();
        for kind in &kinds.watchable() {
            if kind.is_namespaced() && tally.track(kind) {
                count(review, kind, &mut tally)?;
            }
        }
        if tally.counts_extended_usage() {
            let mut extended = ExtendedUsage::default();
            for kind in [DEVICE_CLASS, POD, RESOURCE_CLAIM] {
                add_stored(review, kind, &mut extended)?;
            }
            tally.add_amounts(extended.take_used());
        }

        let used = tally.used();
        let current = review.old().map(|old| &old["status"]["used"]);
        // If the quantities are unchanged, keep their stored formatting, so that the write causes no spurious watch
        // event.
        let is_unchanged = current.is_some_and(|current| {
            let current = current.as_object().into_iter().flatten();
            let amount = |text: &Value| Quantity::parse(text.as_str()?).ok();
            let current =
                current.map(|(name, text)| amount(text).map(|quantity| (name.clone(), quantity)));
            current.collect::<Option<Amounts>>().as_ref() == Some(&used)
        });
        let used = match current {
            Some(current) if is_unchanged => current.clone(),
            _ => amounts_to_json(&used),
        };
        review.object["status"]["used"] = used;
        Ok(())
    }
}

fn count(review: &Review<'_>, kind: &Kind, tally: &mut Tally<'_>) -> Result<(), Status> {
    let now = clock::now();
    let prefix = kind.prefix(Some(review.namespace()));
    review.context().store.scan(prefix_range(&prefix), |kv| {
        if [POD, SERVICE, PERSISTENT_VOLUME_CLAIM, RESOURCE_CLAIM].contains(&kind) {
            let object = Stored::new(kv).value()?;
            Subject::read(kind, &object, |subject| tally.add(kind, subject, now))
                .map_err(usage_error)?;
        } else {
            tally.add(kind, Subject::Other, now);
        }
        Ok(())
    })?;
    Ok(())
}

/// Returns the extended resources that the ResourceClaim under review adds to the usage of its namespace.
fn extended_usage_of_new_claim(review: &Review<'_>) -> Result<Amounts, Status> {
    let now = clock::now();
    let claim = review.object();
    let store = &review.context().store;
    let mut extended = ExtendedUsage::default();
    add_stored(review, DEVICE_CLASS, &mut extended)?;

    if meta::annotation(claim, EXTENDED_ANNOTATION).is_some()
        && let Some(owner) = meta::controller_of(claim)
        && let Some(pod) = store.read_value(&POD.key(review.namespace(), text(owner, "name")))?
    {
        extended.add_object(POD, pod, now).map_err(usage_error)?;
        // The pod's requests may already cover a stored claim. The usage of stored claims is not charged again.
        add_stored(review, RESOURCE_CLAIM, &mut extended)?;
        extended.take_used();
    }

    extended
        .add_object(RESOURCE_CLAIM, claim.clone(), now)
        .map_err(usage_error)?;
    Ok(extended.take_used())
}

/// Adds the stored objects of a kind. For a namespaced kind, adds only those in the request's namespace.
fn add_stored(
    review: &Review<'_>,
    kind: &Kind,
    extended: &mut ExtendedUsage,
) -> Result<(), Status> {
    let now = clock::now();
    let prefix = kind.prefix(kind.is_namespaced().then_some(review.namespace()));
    review.context().store.scan(prefix_range(&prefix), |kv| {
        let object = Stored::new(kv).value()?;
        extended.add_object(kind, object, now).map_err(usage_error)
    })?;
    Ok(())
}
