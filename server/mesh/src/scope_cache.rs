//! Cache of built scopes. Also detects whether a rebuilt scope has different services from its predecessor.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::scope::{Scope, ScopeKey};
use crate::service::Service;

/// The version of a scope's set of services. The version changes only when the services change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScopeVersion(u64);

/// The last set of services for each scope key. If a route change makes a new service visible, all resource types must
/// be regenerated. Most route changes leave the set of services unchanged, and then only the routes are regenerated.
#[derive(Debug, Default)]
pub(crate) struct ScopeVersions {
    last: BTreeMap<ScopeKey, (ScopeVersion, Arc<BTreeMap<String, Arc<Service>>>)>,
    newest: ScopeVersion,
}

impl ScopeVersions {
    /// Assigns a version to a rebuilt scope, reusing the previous version if its services are unchanged.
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
        self.newest = ScopeVersion(self.newest.0 + 1);
        scope.version = self.newest;
        let entry = (scope.version, scope.services.clone());
        self.last.insert(scope.key.clone(), entry);
    }
}

/// Maximum number of cached scopes. The same limit applies to remembered scope versions. It is sized for a large
/// cluster, which has one scope per namespace, or one scope per Deployment if some configuration depends on labels.
const MAX_CACHED_SCOPES: usize = 1_024;

/// The scopes built since their inputs last changed.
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

    /// Evicts all scopes so that they are rebuilt. Their versions are retained.
    pub fn clear(&mut self) {
        self.built.clear();
    }
}
