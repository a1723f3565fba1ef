//! Checkers for xDS configuration. They verify that the configuration reaches the proxies, and that the proxies apply
//! it correctly to requests.
//!
//! Convergence: after any faults, a delta xDS client must have the same resources as a state-of-the-world xDS client.
//! These resources must match a configuration that is generated from scratch from the API objects. [`Client`] tracks
//! the resources of a client of either protocol, and [`check_convergence`] compares them with the expected resources.
//!
//! Requests: each request must be served by exactly one existing version of its route, never by a mix of two versions
//! ([`check_route_versions`]). Requests must still be served while the control plane is down and nothing else has
//! failed ([`check_outage`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::traffic::{Arrival, Request, RequestOutcome};

/// The content digest of each xDS resource, keyed by resource type and then by resource name.
pub type ResourceVersions = BTreeMap<String, BTreeMap<String, u64>>;

/// The resources that an xDS client currently has.
#[derive(Clone, Debug, Default)]
pub struct Client {
    resources: ResourceVersions,
}

impl Client {
    pub fn resources(&self) -> &ResourceVersions {
        &self.resources
    }

    /// Applies a delta response: updates the changed resources, drops the removed ones, and keeps the rest.
    pub fn apply_delta<'a>(
        &mut self,
        kind: &str,
        changed: impl IntoIterator<Item = (String, u64)>,
        removed: impl IntoIterator<Item = &'a str>,
    ) {
        let held = self.resources.entry(kind.to_owned()).or_default();
        held.extend(changed);
        for name in removed {
            held.remove(name);
        }
    }

    /// Applies a state-of-the-world response. If `complete` is true, the response lists all resources of its type, so
    /// any resource that is not listed is removed. Otherwise, only the listed resources are affected.
    pub fn apply_state_of_the_world(
        &mut self,
        kind: &str,
        complete: bool,
        resources: impl IntoIterator<Item = (String, u64)>,
    ) {
        let held = self.resources.entry(kind.to_owned()).or_default();
        if complete {
            held.clear();
        }
        held.extend(resources);
    }

    /// Drops the client's xDS resources of type `kind` whose names are not in `referenced`. That set contains the names
    /// that other resources still refer to.
    pub fn retain(&mut self, kind: &str, referenced: &BTreeSet<String>) {
        if let Some(held) = self.resources.get_mut(kind) {
            held.retain(|name, _| referenced.contains(name));
        }
    }

    /// Drops all resources, as after a restart of the client.
    pub fn reset(&mut self) {
        self.resources.clear();
    }
}

/// One version of a route, as defined by the API objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The version number, which is unique across all routes.
    pub number: u64,
    pub route: String,
    pub began_ms: u64,
    /// The upstream hosts to which this route version may send requests. The set includes hosts that are temporarily
    /// removed from the endpoints.
    pub hosts: BTreeSet<String>,
    /// True if proxies must NACK this version.
    pub invalid: bool,
}

/// A period in which the whole control plane was down and there were no other faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControlPlaneOutage {
    pub from_ms: u64,
    pub to_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("{client} has version {held:?} of {kind} {name}, expected {expected:?}")]
    Diverged {
        client: String,
        kind: String,
        name: String,
        held: Option<u64>,
        expected: Option<u64>,
    },
    #[error("request {request} was served by two versions of its route, {one} and {other}")]
    Mixed { request: u64, one: u64, other: u64 },
    #[error("request {request} was served by version {number} of {route}, which {reason}")]
    NoVersion {
        request: u64,
        route: String,
        number: u64,
        reason: &'static str,
    },
    #[error(
        "request {request} was served by version {number} of its route but arrived at {host}, which that version \
         does not target"
    )]
    WrongHost {
        request: u64,
        number: u64,
        host: String,
    },
    #[error("request {request} got {ending:?} while only the control plane was down")]
    FailedDuringOutage {
        request: u64,
        ending: RequestOutcome,
    },
    #[error("proxy {proxy} served no request while only the control plane was down")]
    Idle { proxy: u64 },
}

/// Returns a violation for the first resource in which a client differs from the expected configuration.
pub fn check_convergence(
    client: &str,
    held: &ResourceVersions,
    expected: &ResourceVersions,
) -> Option<Violation> {
    let kinds: BTreeSet<&String> = held.keys().chain(expected.keys()).collect();
    let empty = BTreeMap::new();
    for kind in kinds {
        let held = held.get(kind).unwrap_or(&empty);
        let expected = expected.get(kind).unwrap_or(&empty);
        let names: BTreeSet<&String> = held.keys().chain(expected.keys()).collect();
        for name in names {
            if held.get(name) != expected.get(name) {
                return Some(Violation::Diverged {
                    client: client.to_owned(),
                    kind: kind.clone(),
                    name: name.clone(),
                    held: held.get(name).copied(),
                    expected: expected.get(name).copied(),
                });
            }
        }
    }
    None
}

/// Returns a violation for the first request that was served by a mix of route versions, or by a version that did not
/// exist at the time of the request.
pub fn check_route_versions(
    versions: &[Version],
    requests: &[Request],
    arrivals: &[Arrival],
) -> Option<Violation> {
    let by_number: BTreeMap<u64, &Version> = versions.iter().map(|it| (it.number, it)).collect();
    let mut used: BTreeMap<u64, u64> = BTreeMap::new();
    let mut one = |request: u64, number: u64| match *used.entry(request).or_insert(number) {
        one if one == number => Ok(()),
        one => Err(Violation::Mixed {
            request,
            one,
            other: number,
        }),
    };
    for arrival in arrivals {
        let request = arrival.request;
        let Some(number) = arrival.configuration else {
            continue;
        };
        let invalid_version = |reason| {
            Some(Violation::NoVersion {
                request,
                route: arrival.route.clone(),
                number,
                reason,
            })
        };

        let Some(version) = by_number.get(&number) else {
            return invalid_version("never existed");
        };
        if version.route != arrival.route {
            return invalid_version("belongs to another route");
        }
        if version.invalid {
            return invalid_version("should have been NACKed");
        }
        if version.began_ms > arrival.at_ms {
            return invalid_version("was written later");
        }

        if !version.hosts.contains(&arrival.host) {
            return Some(Violation::WrongHost {
                request,
                number,
                host: arrival.host.clone(),
            });
        }

        if let Err(violation) = one(request, number) {
            return Some(violation);
        }
    }

    for request in requests {
        if let Some(number) = request.configuration
            && let Err(violation) = one(request.id, number)
        {
            return Some(violation);
        }
    }
    None
}

/// Text in a proxy's response when a circuit breaker rejects the request.
const OVERFLOW: &str = "overflow";

/// Checks that every request during a control plane outage succeeded or was rejected by a circuit breaker, and that
/// each proxy served at least one request.
pub fn check_outage(
    outage: ControlPlaneOutage,
    proxies: u64,
    requests: &[Request],
) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut served = BTreeSet::new();
    let within =
        |request: &&Request| request.began_ms >= outage.from_ms && request.ended_ms <= outage.to_ms;
    for request in requests.iter().filter(within) {
        match &request.outcome {
            RequestOutcome::Responded { status: 200, .. } => {
                served.insert(request.proxy);
            }
            RequestOutcome::Responded { body, .. } if body.contains(OVERFLOW) => {}
            ending if found.is_empty() => found.push(Violation::FailedDuringOutage {
                request: request.id,
                ending: ending.clone(),
            }),
            _ => {}
        }
    }
    let idle = (1..=proxies).filter(|proxy| !served.contains(proxy));
    found.extend(idle.map(|proxy| Violation::Idle { proxy }));
    found
}

#[cfg(test)]
#[path = "configuration_tests.rs"]
mod tests;
