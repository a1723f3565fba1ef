//! Caches Sidecar scopes, which are the sets of services and rules that workloads can see. When a scope is rebuilt,
//! this module also detects whether its set of services has changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::invalidation::ScopeVersion;
use crate::scope::{Scope, ScopeKey};
use crate::service::Service;

/// Remembers which services each Sidecar scope contained when it was last built, in order to detect changes. If a route
/// change makes a new service visible, all xDS resource types must be regenerated. Most route changes leave the set of
/// services unchanged, and then only the routes are regenerated.
#[derive(Debug, Default)]
pub(crate) struct ScopeVersions {
    last: BTreeMap<ScopeKey, (ScopeVersion, Arc<BTreeMap<String, Arc<Service>>>)>,
    newest: ScopeVersion,
}

impl ScopeVersions {
    /// Sets `scope.version` on a newly built Sidecar scope. If the scope has the same services as when it was last
    /// built, it keeps its previous version.
    fn assign(&mut self, scope: &mut Scope) {
        if let Some((version, services)) = self.last.get(&scope.key) {
            let mut pairs = services.iter().zip(scope.services.iter());
            if services.len() == scope.services.len()
                && pairs.all(|(old, new)| {
                    old.0 == new.0 && (Arc::ptr_eq(old.1, new.1) || old.1 == new.1)
                })
            {
                scope.version = *version;
                scope.services = services.clone();
                return;
            }
        } else if self.last.len() >= MAX_CACHED_SCOPES {
            self.last.pop_first();
        }
        self.newest = self.newest.next();
        scope.version = self.newest;
        let entry = (scope.version, scope.services.clone());
        self.last.insert(scope.key.clone(), entry);
    }
}

/// Maximum number of cached Sidecar scopes (the sets of services and rules that workloads can see). The same limit
/// applies to the number of scopes whose last version is remembered. It is sized for a large cluster, which has one
/// scope per namespace, or one per Deployment if some configuration depends on labels.
const MAX_CACHED_SCOPES: usize = 1_024;

/// Cache of Sidecar scopes (the sets of services and rules that workloads can see). It is cleared when an object that
/// scopes are built from changes.
#[derive(Debug, Default)]
pub(crate) struct ScopeCache {
    built: BTreeMap<ScopeKey, Arc<Scope>>,
    versions: ScopeVersions,
}

impl ScopeCache {
    pub fn get(&self, key: &ScopeKey) -> Option<Arc<Scope>> {
        self.built.get(key).cloned()
    }

    /// Caches and returns a scope. If another thread cached the same key first, returns that scope instead.
    pub fn insert(&mut self, mut scope: Scope) -> Arc<Scope> {
        if let Some(cached) = self.get(&scope.key) {
            return cached;
        }
        self.versions.assign(&mut scope);
        if self.built.len() >= MAX_CACHED_SCOPES {
            self.built.pop_first();
        }
        let scope = Arc::new(scope);
        self.built.insert(scope.key.clone(), scope.clone());
        scope
    }

    /// Evicts all cached Sidecar scopes, so that they are rebuilt on next use. Their versions are kept, so a rebuilt
    /// scope with unchanged services gets the same version again.
    pub fn clear(&mut self) {
        self.built.clear();
    }
}
