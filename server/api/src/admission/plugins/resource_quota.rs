//! What a namespace's ResourceQuotas leave for another object. The object's share is added to the quota's status in the
//! transaction that writes the object, so that two writes at once never get the same one.

use trireme_model::Value;
use trireme_model::kinds::{
    EVENT, Kind, PERSISTENT_VOLUME_CLAIM, POD, RESOURCE_CLAIM, RESOURCE_QUOTA, SERVICE,
};
use trireme_model::quantity::Quantity;
use trireme_model::quota::{Amounts, Quota, Subject, Tally, charges, read, selects, unsaid, usage};
use trireme_model::status::Status;
use trireme_model::typed::Typed;
use trireme_state::Operation as Change;

use crate::admission::InnerStage;
use crate::admission::review::{Operation, Review};
use crate::request::clock;
use crate::storage::store::Stored;

pub(super) struct ResourceQuota;

/// Counts anew what a quota's status says to be in use. Whoever writes it, and that is the controller, may not have
/// been told yet of what was created last; this server has all that the quota's own version rests on.
pub(super) struct Recount;

impl InnerStage for ResourceQuota {
    fn name(&self) -> &'static str {
        "ResourceQuota"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        let kind = review.kind();
        let grows = [POD, SERVICE, PERSISTENT_VOLUME_CLAIM].contains(&kind);
        kind.is_namespaced()
            && *kind != *EVENT
            && (review.creates() || grows && review.writes_whole() || review.resizes())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let prefix = RESOURCE_QUOTA.prefix(Some(review.namespace()));
        let (quotas, _) = review.context().store.read_prefix(&prefix)?;
        for kv in quotas {
            let mut quota = Stored::new(&kv).value()?;
            let known = Quota::read(quota.clone()).map_err(unreadable)?;
            let Some(used) = charge(review, &known)? else {
                continue;
            };
            quota["status"]["used"] = written(&used);
            let value = review.context().store.encode(&quota)?;
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            review.expect(key, kv.mod_revision);
            review
                .beside
                .success
                .push(Change::Put { key: kv.key, value });
        }
        Ok(())
    }
}

fn written(amounts: &Amounts) -> Value {
    let text = |amount: &Quantity| Value::from(amount.to_string());
    amounts
        .iter()
        .map(|(name, amount)| (name.clone(), text(amount)))
        .collect()
}

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("reading what a quota is about: {error}"))
}

/// What is in use once the object is written, where that is more than before; or why it must not be.
fn charge(review: &Review<'_>, quota: &Quota) -> Result<Option<Amounts>, Status> {
    let (kind, now) = (review.kind(), clock::now());
    let status = quota.status.clone().unwrap_or_default();
    let hard = read(status.hard.as_ref());
    let limited: Vec<&str> = hard
        .keys()
        .map(String::as_str)
        .filter(|name| charges(kind, name))
        .collect();
    let spec = quota.spec.clone().unwrap_or_default();
    if limited.is_empty() {
        return Ok(None);
    }
    let name = quota.metadata.name.as_deref().unwrap_or_default();
    let refuse = |why: String| Err(Status::forbidden(kind, review.name(), &why));
    let of = |object: &Value| {
        Subject::read(kind, object, |subject| {
            let is_meant = selects(&spec, subject);
            let silent = match subject {
                Subject::Pod(pod) if is_meant => unsaid(pod, limited.iter().copied()),
                _ => None,
            };
            (is_meant.then(|| usage(kind, subject, now)), silent)
        })
        .map_err(unreadable)
    };
    let (Some(mut more), silent) = of(review.object())? else {
        return Ok(None);
    };
    if let Some(old) = review.old()
        && let (Some(before), _) = of(old)?
    {
        for (name, before) in before {
            if let Some(amount) = more.get_mut(&name) {
                *amount = amount.sub(before).max(Quantity::ZERO);
            }
        }
    }
    more.retain(|name, amount| !amount.is_zero() && hard.contains_key(name));
    if more.is_empty() && review.operation() == Operation::Update {
        return Ok(None);
    }
    if let Some(silent) = silent {
        return refuse(format!("failed quota: {name}: {silent}"));
    }
    let mut used = read(status.used.as_ref());
    if limited.iter().any(|name| !used.contains_key(*name)) {
        let names = limited.join(",");
        return refuse(format!(
            "status unknown for quota: {name}, resources: {names}"
        ));
    }
    if more.is_empty() {
        return Ok(None);
    }
    let before = used.clone();
    let mut exceeded = Vec::new();
    for (name, more) in &more {
        if let Some(used) = used.get_mut(name) {
            *used = used.add(*more);
            if hard.get(name).is_some_and(|hard| *used > *hard) {
                exceeded.push(name.as_str());
            }
        }
    }
    if exceeded.is_empty() {
        return Ok(Some(used));
    }
    let shown = |amounts: &Amounts| {
        let one = |name: &&str| {
            format!(
                "{name}={}",
                amounts.get(*name).copied().unwrap_or(Quantity::ZERO)
            )
        };
        exceeded.iter().map(one).collect::<Vec<_>>().join(",")
    };
    refuse(format!(
        "exceeded quota: {name}, requested: {}, used: {}, limited: {}",
        shown(&more),
        shown(&before),
        shown(&hard)
    ))
}

impl InnerStage for Recount {
    fn name(&self) -> &'static str {
        "ResourceQuotaStatus"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        *review.kind() == *RESOURCE_QUOTA && review.subresource() == "status"
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let quota = Quota::read(review.object().clone()).map_err(unreadable)?;
        let spec = quota.spec.unwrap_or_default();
        let status = quota.status.unwrap_or_default();
        let hard = status.hard.unwrap_or_default();
        let mut tally = Tally::new(&spec, hard.keys().map(String::as_str));
        let kinds = review.context().definitions.kinds();
        for kind in &kinds.followed() {
            if kind.is_namespaced() && tally.follows(kind) {
                count(review, kind, &mut tally)?;
            }
        }
        let used = tally.used();
        let known = review.old().map(|old| &old["status"]["used"]);
        // What says the same in another way would be a change for everyone who watches.
        let is_known = known.is_some_and(|known| {
            let known = known.as_object().into_iter().flatten();
            let amount = |text: &Value| Quantity::parse(text.as_str()?).ok();
            let known = known.map(|(name, text)| amount(text).map(|it| (name.clone(), it)));
            known.collect::<Option<Amounts>>().as_ref() == Some(&used)
        });
        let used = match known {
            Some(known) if is_known => known.clone(),
            _ => written(&used),
        };
        review.object["status"]["used"] = used;
        Ok(())
    }
}

fn count(review: &Review<'_>, kind: &Kind, tally: &mut Tally<'_>) -> Result<(), Status> {
    let now = clock::now();
    let prefix = kind.prefix(Some(review.namespace()));
    for kv in review.context().store.read_prefix(&prefix)?.0 {
        if [POD, SERVICE, PERSISTENT_VOLUME_CLAIM, RESOURCE_CLAIM].contains(&kind) {
            let object = Stored::new(&kv).value()?;
            Subject::read(kind, &object, |subject| tally.add(kind, subject, now))
                .map_err(unreadable)?;
        } else {
            tally.add(kind, Subject::Other, now);
        }
    }
    Ok(())
}
