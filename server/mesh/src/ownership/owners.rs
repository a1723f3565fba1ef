//! Hostname ownership, decided by the earliest claim.

use std::collections::{BTreeMap, BTreeSet};

use super::{DenialReason, Rank, Source, includes};
use crate::host;
use crate::view::View;

/// Records that an object uses a hostname. The namespace with the earliest claim on a hostname becomes its owner.
#[derive(Debug, Clone)]
pub struct Claim {
    pub source: Source,
    /// The claimed name. It is an exact host, a wildcard host, or `*:PORT`. The last form stands for all requests to
    /// that port that match no other host.
    pub name: String,
    /// The sort key of this hostname claim; the earliest claim wins. The first element tells when the claim took
    /// effect. The second tells when the object itself first listed the hostname, which is earlier if the object was
    /// created before its Gateway.
    pub order: (Rank, Rank),
    /// True if the claim comes from a route, which determines where the traffic goes. False if it comes from a Gateway
    /// server, which only accepts the traffic.
    pub is_route: bool,
    /// True if a claim on a wildcard host, such as `*.example.com`, also makes the claiming namespace the owner of the
    /// subdomains that the wildcard matches.
    pub reserves_subdomains: bool,
    /// The namespace of the Gateway that a route is attached to.
    pub gateway_namespace: Option<String>,
    /// True if the route's Gateway explicitly offers this name to the route's namespace. The claim is then attributed
    /// to the Gateway's namespace.
    pub is_invited: bool,
    /// The other namespaces that the claiming object allows to use this hostname.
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
    /// The object that claimed the hostname first.
    source: Source,
    shared_with: BTreeSet<String>,
    reserves_subdomains: bool,
    /// True once a route uses this hostname. While only a Gateway server lists the hostname, that Gateway accepts the
    /// first route for it from any namespace.
    is_routed: bool,
}

/// The namespace that owns each hostname, either on one gateway or for all sidecars in the mesh.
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
        let wildcards = entries
            .iter()
            .take_while(|(pattern, _)| host::is_wildcard(pattern));
        let covering = wildcards.filter(|(pattern, entry)| {
            !is_catch_all(pattern) && host::covers(pattern, name) && covers(entry)
        });
        covering
            .max_by_key(|(pattern, _)| pattern.len())
            .map(|(_, entry)| entry)
    })
}

/// Checks whether `namespace` is among the namespaces to which an administrator has explicitly assigned the hostname
/// `name`. Returns `None` if no assignment covers the hostname.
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
        let routes = claims.iter().filter(|claim| claim.is_route);
        let routed: BTreeSet<(&str, &str)> = routes
            .map(|claim| (&*claim.name, claim.claimant()))
            .collect();
        let mut in_order: Vec<&Claim> = claims.iter().collect();
        in_order.sort_by_key(|claim| (claim.order, claim.is_route, &claim.source));
        for claim in in_order {
            let namespace = claim.claimant();
            let is_privileged = owners.is_privileged(namespace);
            let is_free = |owner: &Owner| owner.namespace == namespace || is_privileged;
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
        self.privileged
            .iter()
            .any(|privileged| privileged == namespace)
    }

    fn owner(&self, name: &str) -> Option<&Owner> {
        closest(&self.by_name, name, |owner| owner.reserves_subdomains)
    }

    /// Returns the names that have an owner.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.by_name.keys()
    }

    /// Checks whether a namespace may use a name, based on the earliest claim on that name. Any namespace may use an
    /// unclaimed name.
    pub fn check(&self, namespace: &str, name: &str) -> Result<(), DenialReason> {
        match self.owner(name) {
            Some(owner)
                if owner.namespace != namespace && !includes(&owner.shared_with, namespace) =>
            {
                Err(DenialReason::OwnedBy(owner.source.clone()))
            }
            _ => Ok(()),
        }
    }
}
