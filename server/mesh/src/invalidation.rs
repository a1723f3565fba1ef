//! Tracks which xDS resources become stale when a Kubernetes or Istio object changes, and which workloads are affected.

use std::collections::BTreeSet;

use trireme_proxy_xds::Kind;
use trireme_reconcile::ObjectKey;

/// A set of xDS resource types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Types(u8);

impl Types {
    pub const NONE: Types = Types(0);
    pub const CLUSTERS: Types = Types(1);
    pub const ENDPOINTS: Types = Types(2);
    pub const SECRETS: Types = Types(4);
    pub const LISTENERS: Types = Types(8);
    pub const ROUTES: Types = Types(16);
    pub const ALL: Types = Types(31);

    pub const fn union(self, other: Types) -> Types {
        Types(self.0 | other.0)
    }

    pub fn contains(self, other: Types) -> bool {
        self.0 & other.0 == other.0
    }

    pub fn intersects(self, other: Types) -> bool {
        self.0 & other.0 != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn of(kind: Kind) -> Types {
        match kind {
            Kind::Cluster => Types::CLUSTERS,
            Kind::Endpoint => Types::ENDPOINTS,
            Kind::Secret => Types::SECRETS,
            Kind::Listener => Types::LISTENERS,
            Kind::Route => Types::ROUTES,
        }
    }
}

/// The result of [`crate::Mesh::update`]: the xDS resources that a change made stale. Several invalidations can be
/// combined with [`Invalidation::merge`] before a push.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Invalidation {
    /// The hostnames of services for which only the endpoints changed, so that only their EDS resources are stale.
    pub endpoints: BTreeSet<String>,
    /// The xDS resource types that are stale as a whole: any resource of these types may have changed, for any
    /// workload.
    pub types: Types,
    /// The changed pods whose change affects only their own proxy's configuration.
    pub workloads: BTreeSet<ObjectKey>,
    /// The changed objects, as `kind namespace/name`, for logs and status.
    pub objects: BTreeSet<String>,
    /// True if the status conditions of Istio objects must be recomputed.
    pub conditions: bool,
}

impl Invalidation {
    /// If `changed` is true, returns an invalidation that marks the xDS resource `types` and the status conditions of
    /// Istio objects as stale. Otherwise returns an empty invalidation.
    pub(crate) fn when(changed: bool, types: Types) -> Invalidation {
        Invalidation {
            types: if changed { types } else { Types::NONE },
            conditions: changed,
            ..Invalidation::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.endpoints.is_empty() && self.types.is_empty() && self.workloads.is_empty()
    }

    pub fn merge(&mut self, other: Invalidation) {
        self.endpoints.extend(other.endpoints);
        self.types = self.types.union(other.types);
        self.workloads.extend(other.workloads);
        self.objects.extend(other.objects);
        self.conditions |= other.conditions;
    }
}

/// The part of an [`Invalidation`] that affects one workload.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Affected {
    /// Types for which all subscribed resources must be regenerated.
    pub types: Types,
    /// The names of individual EDS resources to regenerate, in addition to the whole resource types in `types`.
    pub endpoints: BTreeSet<String>,
    /// The current version of the workload's scope, which is the set of services that are visible to the workload.
    pub scope_version: ScopeVersion,
}

impl Affected {
    pub fn is_empty(&self) -> bool {
        self.types.is_empty() && self.endpoints.is_empty()
    }
}

/// The version of the set of services that a workload can see (its scope). The version changes only when those services
/// change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScopeVersion(u64);

impl ScopeVersion {
    /// Returns the version that follows this one.
    pub(crate) fn next(self) -> ScopeVersion {
        ScopeVersion(self.0 + 1)
    }
}
