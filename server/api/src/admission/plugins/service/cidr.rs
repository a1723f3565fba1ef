//! ClusterIP ranges. Services get IPs from the configured Service CIDRs and from ServiceCIDR objects. IPs that an
//! IPAddress object reserves are not allocated.

use std::net::IpAddr;

use rand::{Rng, RngExt};
use trireme_model::cidr::{ALLOCATOR, DEFAULT_SERVICE_CIDR, IpRange, MANAGED_BY_LABEL};
use trireme_model::kinds::{IP_ADDRESS, SERVICE, SERVICE_CIDR};
use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, meta};
use trireme_state::Revision;

use super::{RANDOM_PICKS, address_key, spec_strings, static_band_size};
use crate::admission::AdmissionContext;
use crate::admission::review::{Operation, Review};
use crate::storage::store::Stored;

pub(super) struct AvailableRange {
    pub range: IpRange,
    /// The key and revision of the ServiceCIDR that defines the range. `None` for the configured Service CIDRs.
    source: Option<(String, Revision)>,
}

fn ranges_of(object: &Value) -> Vec<IpRange> {
    let cidrs = spec_strings(object, "cidrs");
    cidrs.iter().filter_map(|cidr| cidr.parse().ok()).collect()
}

/// Returns the IP ranges from which ClusterIPs can be allocated, in order of preference: first the server's configured
/// Service CIDRs, then those of ServiceCIDR objects.
pub(super) fn available_ranges(context: &AdmissionContext) -> Result<Vec<AvailableRange>, Status> {
    let configured = context.service_network.ranges();
    let mut ranges: Vec<AvailableRange> = configured
        .map(|range| AvailableRange {
            range,
            source: None,
        })
        .collect();
    let (all, _) = context.store.read_prefix(&SERVICE_CIDR.prefix(None))?;
    for stored in all.iter().map(Stored::new) {
        let object = stored.value()?;
        let name = meta::name(&object);
        if name != DEFAULT_SERVICE_CIDR && meta::deletion_timestamp(&object).is_none() {
            ranges.extend(ranges_of(&object).into_iter().map(|range| AvailableRange {
                range,
                source: Some((SERVICE_CIDR.key("", name), stored.mod_revision)),
            }));
        }
    }
    Ok(ranges)
}

/// Returns true if an IPAddress object keeps its IP from being allocated to a Service. This is false for the IPAddress
/// objects that the cluster creates itself, which have the allocator's `managed-by` label. Those only reflect the IPs
/// of existing Services, and are updated shortly after the Services change.
fn is_reservation(address: &Value) -> bool {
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
    Ok(object.as_ref().is_some_and(is_reservation))
}

/// Returns a free IP from the first range that is not full.
pub(super) fn pick(
    context: &AdmissionContext,
    ranges: &[IpRange],
    rng: &mut impl Rng,
) -> Result<Option<IpAddr>, Status> {
    for range in ranges.iter().filter(|range| range.last() > 1) {
        // Only the first four billion addresses of an IPv6 range are used.
        let last = u32::try_from(range.last() - 1).unwrap_or(u32::MAX);
        let first = static_band_size(last, 16, 256).max(1) + 1;
        let random = (0..RANDOM_PICKS).map(|_| rng.random_range(first..=last));
        for offset in random.chain(first..=last).chain(1..first) {
            let address = range.at(offset.into());
            // The IP of the `kubernetes` Service stays reserved even while that Service does not exist.
            let is_api_address = context
                .service_network
                .ranges()
                .any(|range| range.at(1) == address);
            if !is_api_address && !is_taken(context, address)? {
                return Ok(Some(address));
            }
        }
    }
    Ok(None)
}

/// Adds commit preconditions for `address`. The write fails if an IPAddress object concurrently reserves the IP, or if
/// the ServiceCIDR that contains the IP is concurrently deleted.
pub(super) fn add_preconditions(review: &mut Review<'_>, address: IpAddr) -> Result<(), Status> {
    let context = review.context();
    let key = object_key(address);
    let revision = match context.store.read(&key)? {
        Some(stored) if !is_reservation(&stored.value()?) => stored.mod_revision,
        _ => 0,
    };
    review.require_revision(key, revision);
    let available = available_ranges(context)?
        .into_iter()
        .find(|candidate| candidate.range.is_allocatable(address));
    if let Some((key, revision)) = available.and_then(|candidate| candidate.source) {
        review.require_revision(key, revision);
    }
    Ok(())
}

/// Rejects an IPAddress that would reserve an IP held by a Service.
pub(super) fn admit_ip_address(review: &mut Review<'_>) -> Result<(), Status> {
    // Skip a malformed IP, which the validation plugin reports.
    let Ok(address) = review.name().parse::<IpAddr>() else {
        return Ok(());
    };
    if !is_reservation(review.object()) || review.old.is_some_and(is_reservation) {
        return Ok(());
    }
    let key = address_key(address);
    let Some(allocation) = review.context().store.read(&key)? else {
        review.require_revision(key, 0);
        return Ok(());
    };
    if review.creates() {
        return Err(Status::already_exists(IP_ADDRESS, review.name()));
    }
    let owner = String::from_utf8_lossy(&allocation.raw);
    let (namespace, name) = SERVICE.parse_key(&owner).unwrap_or_default();
    let message = format!(
        "the IP is allocated to service {namespace}/{name}, so its {MANAGED_BY_LABEL} label cannot be changed"
    );
    Err(Status::forbidden(IP_ADDRESS, review.name(), &message))
}

/// Checks that the default ServiceCIDR matches `--service-cidr`, and that other ServiceCIDRs use only configured IP
/// families.
pub(super) fn admit_service_cidr(review: &Review<'_>) -> Result<(), Status> {
    let name = review.name();
    let configured: Vec<IpRange> = review.context().service_network.ranges().collect();
    let before = review.old.map(ranges_of).unwrap_or_default();
    let mut added = ranges_of(review.object());
    added.retain(|range| !before.contains(range));
    let diverges = review.operation() == Operation::Delete
        || added.iter().any(|range| !configured.contains(range));
    if name == DEFAULT_SERVICE_CIDR && diverges {
        let message = "the default ServiceCIDR must match the servers' --service-cidr flag; create another ServiceCIDR to \
             add addresses";
        return Err(Status::forbidden(SERVICE_CIDR, name, message));
    }
    let is_served = |range: &&IpRange| {
        configured
            .iter()
            .any(|other| other.family() == range.family())
    };
    let Some(range) = added.iter().find(|range| !is_served(range)) else {
        return Ok(());
    };
    let message = match range.is_ipv6() {
        true => {
            "IPv6 is not enabled in this cluster; add an IPv6 CIDR to --service-cidr and --cluster-cidr on the \
             servers first"
        }
        false => "IPv4 is not enabled in this cluster",
    };
    let field_error = FieldError::invalid("spec.cidrs", range.to_string(), message);
    Err(Status::invalid(SERVICE_CIDR, name, vec![field_error]))
}
