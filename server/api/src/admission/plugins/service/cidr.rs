//! Which addresses Services can get: those of the servers' own ranges and of ServiceCIDRs, but none that an IPAddress sets aside.

use std::net::IpAddr;

use rand::Rng;
use trireme_model::kinds::{IP_ADDRESS, SERVICE, SERVICE_CIDR};
use trireme_model::range::{ALLOCATOR, FIRST_SERVICE_CIDR, MANAGED_BY_LABEL, Range};
use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, meta};
use trireme_state::Revision;

use super::{RANDOM_PICKS, address_key, picked_last, texts};
use crate::admission::AdmissionContext;
use crate::admission::review::{Operation, Review};
use crate::storage::store::Stored;

pub(super) struct Offer {
    pub range: Range,
    /// The key of the ServiceCIDR that says so, and its revision. The servers' own ranges need none.
    source: Option<(String, Revision)>,
}

fn ranges_of(object: &Value) -> Vec<Range> {
    let given = texts(object, "cidrs");
    given.iter().filter_map(|it| it.parse().ok()).collect()
}

/// In the order in which they are used up.
pub(super) fn offered(context: &AdmissionContext) -> Result<Vec<Offer>, Status> {
    let own = context.service_network.ranges();
    let mut offers: Vec<Offer> = own
        .map(|range| Offer {
            range,
            source: None,
        })
        .collect();
    let (all, _) = context.store.read_prefix(&SERVICE_CIDR.prefix(None))?;
    for stored in all.iter().map(Stored::new) {
        let object = stored.value()?;
        let name = meta::name(&object);
        if name != FIRST_SERVICE_CIDR && meta::deletion_timestamp(&object).is_none() {
            offers.extend(ranges_of(&object).into_iter().map(|range| Offer {
                range,
                source: Some((SERVICE_CIDR.key("", name), stored.mod_revision)),
            }));
        }
    }
    Ok(offers)
}

/// Those that the cluster keeps follow the Services a moment later, and hold nothing by themselves.
fn sets_aside(address: &Value) -> bool {
    meta::label(address, MANAGED_BY_LABEL) != Some(ALLOCATOR)
}

fn object_key(address: IpAddr) -> String {
    IP_ADDRESS.key("", &address.to_string())
}

pub(super) fn is_taken(context: &AdmissionContext, address: IpAddr) -> Result<bool, Status> {
    if context.store.read(&address_key(address))?.is_some() {
        return Ok(true);
    }
    let object = context.store.read_value(&object_key(address))?;
    Ok(object.as_ref().is_some_and(sets_aside))
}

/// A free address of the first range that has one.
pub(super) fn pick(
    context: &AdmissionContext,
    ranges: &[Range],
    chance: &mut impl Rng,
) -> Result<Option<IpAddr>, Status> {
    for range in ranges.iter().filter(|range| range.last() > 1) {
        // Of a range of IPv6 the first four thousand million are enough.
        let last = u32::try_from(range.last() - 1).unwrap_or(u32::MAX);
        let first = picked_last(last, 16, 256).max(1) + 1;
        let drawn = (0..RANDOM_PICKS).map(|_| chance.random_range(first..=last));
        for place in drawn.chain(first..=last).chain(1..first) {
            let address = range.at(place.into());
            // The API's own, also while its Service is away.
            let is_the_apis = context
                .service_network
                .ranges()
                .any(|it| it.at(1) == address);
            if !is_the_apis && !is_taken(context, address)? {
                return Ok(Some(address));
            }
        }
    }
    Ok(None)
}

/// A Service gets the address only if, when it is stored, nobody has set that aside or has begun to delete its range.
pub(super) fn rest_on(review: &mut Review<'_>, address: IpAddr) -> Result<(), Status> {
    let (context, key) = (review.context(), object_key(address));
    let revision = match context.store.read(&key)? {
        Some(stored) if !sets_aside(&stored.value()?) => stored.mod_revision,
        _ => 0,
    };
    review.expect(key, revision);
    let offer = offered(context)?
        .into_iter()
        .find(|it| it.range.offers(address));
    if let Some((key, revision)) = offer.and_then(|it| it.source) {
        review.expect(key, revision);
    }
    Ok(())
}

/// Nobody sets aside what a Service has.
pub(super) fn admit_address(review: &mut Review<'_>) -> Result<(), Status> {
    // Validation names what is no address.
    let Ok(address) = review.name().parse::<IpAddr>() else {
        return Ok(());
    };
    if !sets_aside(review.object()) || review.old.is_some_and(sets_aside) {
        return Ok(());
    }
    let key = address_key(address);
    let Some(taken) = review.context().store.read(&key)? else {
        review.expect(key, 0);
        return Ok(());
    };
    if review.creates() {
        return Err(Status::already_exists(IP_ADDRESS, review.name()));
    }
    let owner = String::from_utf8_lossy(&taken.raw);
    let (namespace, name) = SERVICE.parse_key(&owner).unwrap_or_default();
    let why = format!(
        "it is the address of service {namespace}/{name}, and keeps its label {MANAGED_BY_LABEL}"
    );
    Err(Status::forbidden(IP_ADDRESS, review.name(), &why))
}

/// The first ServiceCIDR says what the servers were started with, and no other has a family that they have not.
pub(super) fn admit_range(review: &Review<'_>) -> Result<(), Status> {
    let name = review.name();
    let own: Vec<Range> = review.context().service_network.ranges().collect();
    let before = review.old.map(ranges_of).unwrap_or_default();
    let mut added = ranges_of(review.object());
    added.retain(|range| !before.contains(range));
    let departs =
        review.operation() == Operation::Delete || added.iter().any(|it| !own.contains(it));
    if name == FIRST_SERVICE_CIDR && departs {
        let why =
            "it shows the servers' --service-cidr; for more addresses create another ServiceCIDR";
        return Err(Status::forbidden(SERVICE_CIDR, name, why));
    }
    let is_served = |range: &&Range| own.iter().any(|it| it.family() == range.family());
    let Some(range) = added.iter().find(|range| !is_served(range)) else {
        return Ok(());
    };
    let why = match range.is_ipv6() {
        true => {
            "this cluster has no IPv6; give the servers' --service-cidr and --cluster-cidr a range of it first"
        }
        false => "this cluster has no IPv4",
    };
    let fault = FieldError::invalid("spec.cidrs", range.to_string(), why);
    Err(Status::invalid(SERVICE_CIDR, name, vec![fault]))
}
