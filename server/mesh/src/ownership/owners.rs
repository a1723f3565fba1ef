//! Hostname ownership, decided by the earliest claim.

use std::collections::{BTreeMap, BTreeSet};

use super::{DenialReason, Rank, Source, includes};
use crate::host;
use crate::view::View;

/// An object's claim on one name.
#[derive(Debug, Clone)]
pub struct Claim {
    pub source: Source,
    /// A host, a wildcard, or `*:PORT` for all requests to a port that match no other name.
    pub name: String,
    /// The sort key of the claim. The first rank is the time at which the claim took effect. The second rank is the
    /// time at which the object itself claimed the name, which is earlier if the object was created before its Gateway.
    pub order: (Rank, Rank),
    /// True if the claim comes from a route, which determines where the traffic goes. False if it comes from a Gateway
    /// server, which only accepts the traffic.
    pub is_route: bool,
    /// True if a wildcard claim also reserves the names below it.
    pub reserves_subdomains: bool,
    /// The namespace of the Gateway that a route is attached to.
    pub gateway_namespace: Option<String>,
    /// True if the route's Gateway explicitly offers this name to the route's namespace. The claim is then attributed
    /// to the Gateway's namespace.
    pub is_invited: bool,
    /// Other namespaces that may use the name.
    pub shares: Vec<String>,
}

impl Claim {
    fn claimant(&self) -> &str {
        let gateway = self.gateway_namespace.as_ref().filter(|_| self.is_invited);
        gateway.unwrap_or(&self.source.key.namespace)
    }
}

#[derive(Debug)]
struct Owner {
    namespace: String,
    /// The object with the first claim.
    source: Source,
    shared_with: BTreeSet<String>,
    reserves_subdomains: bool,
    /// True once a route uses the name. Until then, the owner's Gateway accepts a route from any namespace as the first
    /// route for the name.
    is_routed: bool,
}

/// The owner of each name, on one gateway or in the mesh.
#[derive(Debug, Default)]
pub struct Owners {
    by_name: BTreeMap<String, Owner>,
    /// Namespaces that may use every name.
    privileged: Vec<String>,
}

pub fn is_catch_all(name: &str) -> bool {
    name == "*" || name.starts_with("*:")
}

/// Returns true if a wildcard covers a whole top-level domain or more, which no namespace can own.
pub fn is_too_broad(name: &str) -> bool {
    host::is_wildcard(name) && name.matches('.').count() < 2
}

/// Returns the entry for a name, or else the entry of the most specific matching wildcard for which `covers` returns
/// true.
fn closest<'a, T>(
    entries: &'a BTreeMap<String, T>,
    name: &str,
    covers: impl Fn(&T) -> bool,
) -> Option<&'a T> {
    entries.get(name).or_else(|| {
        // Wildcards sort before every letter and digit.
        let wildcards = entries.iter().take_while(|(it, _)| host::is_wildcard(it));
        let covering = wildcards
            .filter(|(it, entry)| !is_catch_all(it) && host::covers(it, name) && covers(entry));
        covering
            .max_by_key(|(it, _)| it.len())
            .map(|(_, entry)| entry)
    })
}

/// Checks a namespace against the administrator's assignment of a name. Returns `None` if the name is not assigned.
pub fn assignment(view: &View, namespace: &str, name: &str) -> Option<Result<(), DenialReason>> {
    let name = if is_catch_all(name) { "*" } else { name };
    let assigned = closest(&view.ownership.assigned, name, |_| true)?;
    Some(match includes(assigned, namespace) {
        true => Ok(()),
        false => Err(DenialReason::Assigned),
    })
}

impl Owners {
    pub fn decide(claims: &[Claim], privileged: Vec<String>) -> Owners {
        let mut owners = Owners {
            by_name: BTreeMap::new(),
            privileged,
        };
        let routes = claims.iter().filter(|it| it.is_route);
        let routed: BTreeSet<(&str, &str)> = routes.map(|it| (&*it.name, it.claimant())).collect();
        let mut in_order: Vec<&Claim> = claims.iter().collect();
        in_order.sort_by_key(|it| (it.order, it.is_route, &it.source));
        for claim in in_order {
            let namespace = claim.claimant();
            let is_privileged = owners.is_privileged(namespace);
            let is_free = |it: &Owner| it.namespace == namespace || is_privileged;
            if owners.owner(&claim.name).is_none_or(is_free) {
                let entry = owners.by_name.entry(claim.name.clone());
                let owner = entry.or_insert_with(|| Owner {
                    namespace: namespace.to_owned(),
                    source: claim.source.clone(),
                    shared_with: BTreeSet::new(),
                    reserves_subdomains: false,
                    is_routed: routed.contains(&(&*claim.name, namespace)),
                });
                owner.shared_with.extend(claim.shares.iter().cloned());
                owner.shared_with.insert(claim.source.key.namespace.clone());
                owner.reserves_subdomains |= claim.reserves_subdomains
                    && owner.namespace == namespace
                    && !is_too_broad(&claim.name);
            } else if let Some(owner) = owners.by_name.get_mut(&claim.name)
                && !owner.is_routed
                && claim.gateway_namespace.as_ref() == Some(&owner.namespace)
            {
                owner.is_routed = true;
                owner.source = claim.source.clone();
                owner.shared_with.insert(namespace.to_owned());
            }
        }
        owners
    }

    pub fn is_privileged(&self, namespace: &str) -> bool {
        self.privileged.iter().any(|it| it == namespace)
    }

    fn owner(&self, name: &str) -> Option<&Owner> {
        closest(&self.by_name, name, |it| it.reserves_subdomains)
    }

    /// Returns the names that have an owner.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.by_name.keys()
    }

    /// Checks whether a namespace may use a name, based on the earliest claim on that name. Any namespace may use an
    /// unclaimed name.
    pub fn check(&self, namespace: &str, name: &str) -> Result<(), DenialReason> {
        match self.owner(name) {
            Some(it) if it.namespace != namespace && !includes(&it.shared_with, namespace) => {
                Err(DenialReason::OwnedBy(it.source.clone()))
            }
            _ => Ok(()),
        }
    }
}
