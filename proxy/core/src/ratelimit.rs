//! Generates rate limit descriptors from a request and the configured actions.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::config::{
    DescriptorAction, DescriptorEntry, Entries, RateLimit, matches_header, matches_query,
};
use crate::head::RequestHead;
use crate::route::MatchedRoute;

/// Returns the descriptors that the matched route's rate limit actions generate for `stage`. The virtual host's actions
/// also apply if the route has no actions or sets `include_vh_rate_limits`.
pub(crate) fn route_descriptors(
    matched_route: &MatchedRoute,
    stage: u32,
    head: &RequestHead,
    remote: IpAddr,
    local_cluster: &str,
) -> Vec<Entries> {
    let Some(forward) = matched_route.forward() else {
        return Vec::new();
    };
    let cluster = matched_route.cluster(head).unwrap_or("");
    let generate =
        |limits: &[RateLimit]| descriptors(limits, stage, head, remote, cluster, local_cluster);
    let mut all = generate(&forward.rate_limits);
    if forward.rate_limits.is_empty() || forward.include_vh_rate_limits {
        all.extend(generate(&matched_route.virtual_host().rate_limits));
    }
    all
}

/// Returns one descriptor for each [`RateLimit`] that belongs to `stage` and whose actions all succeed.
#[must_use]
pub fn descriptors(
    limits: &[RateLimit],
    stage: u32,
    head: &RequestHead,
    remote: IpAddr,
    cluster: &str,
    local_cluster: &str,
) -> Vec<Entries> {
    limits
        .iter()
        .filter(|limit| limit.stage == stage)
        .filter_map(|limit| {
            let mut entries = Vec::with_capacity(limit.actions.len());
            for action in &limit.actions {
                match entry(action, head, remote, cluster, local_cluster) {
                    ActionResult::Entry(entry) => entries.push(entry),
                    ActionResult::Skip => {}
                    ActionResult::NoDescriptor => return None,
                }
            }
            (!entries.is_empty()).then_some(entries)
        })
        .collect()
}

enum ActionResult {
    Entry(DescriptorEntry),
    /// The rate limit action produces no entry. The descriptor is still generated from the entries of the other
    /// actions.
    Skip,
    /// The rate limit action produces no entry, which causes the whole descriptor to be omitted.
    NoDescriptor,
}

fn entry(
    action: &DescriptorAction,
    head: &RequestHead,
    remote: IpAddr,
    cluster: &str,
    local_cluster: &str,
) -> ActionResult {
    let new_entry = |key: &str, value: &str| {
        ActionResult::Entry(DescriptorEntry {
            key: Arc::from(key),
            value: Arc::from(value),
        })
    };
    match action {
        DescriptorAction::SourceCluster => new_entry("source_cluster", local_cluster),
        DescriptorAction::DestinationCluster => new_entry("destination_cluster", cluster),
        DescriptorAction::RequestHeader {
            header,
            key,
            skip_if_absent,
        } => match head.first(header) {
            Some(value) => new_entry(key, value),
            None if *skip_if_absent => ActionResult::Skip,
            None => ActionResult::NoDescriptor,
        },
        DescriptorAction::RemoteAddress => new_entry("remote_address", &remote.to_string()),
        DescriptorAction::MaskedRemoteAddress { v4_bits, v6_bits } => {
            new_entry("masked_remote_address", &masked(remote, *v4_bits, *v6_bits))
        }
        DescriptorAction::GenericKey { key, value } => ActionResult::Entry(DescriptorEntry {
            key: key.clone(),
            value: value.clone(),
        }),
        DescriptorAction::HeaderValueMatch(condition) => {
            let matched = condition
                .headers
                .iter()
                .all(|matcher| matches_header(matcher, head));
            if matched == condition.expect_match {
                ActionResult::Entry(DescriptorEntry {
                    key: condition.key.clone(),
                    value: condition.value.clone(),
                })
            } else {
                ActionResult::NoDescriptor
            }
        }
        DescriptorAction::QueryParameterValueMatch {
            key,
            value,
            expect_match,
            parameters,
        } => {
            let matched = parameters
                .iter()
                .all(|matcher| matches_query(matcher, head.path.query()));
            if matched == *expect_match {
                ActionResult::Entry(DescriptorEntry {
                    key: key.clone(),
                    value: value.clone(),
                })
            } else {
                ActionResult::NoDescriptor
            }
        }
    }
}

fn masked(address: IpAddr, v4_bits: u8, v6_bits: u8) -> String {
    match address {
        IpAddr::V4(v4) => {
            let bits = u32::from(v4_bits.min(32));
            let mask = u32::MAX.checked_shl(32 - bits).unwrap_or(0);
            format!("{}/{bits}", Ipv4Addr::from_bits(v4.to_bits() & mask))
        }
        IpAddr::V6(v6) => {
            let bits = u32::from(v6_bits.min(128));
            let mask = u128::MAX.checked_shl(128 - bits).unwrap_or(0);
            format!("{}/{bits}", Ipv6Addr::from_bits(v6.to_bits() & mask))
        }
    }
}
