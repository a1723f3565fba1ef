//! Scopes that were built, and whether one that was built anew sees other services than the one before.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::scope::{Scope, ScopeKey};
use crate::service::Service;

/// Tells apart what a scope's services were at different times: equal as long as they are the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScopeVersion(u64);

/// What each kind of workload saw last. A route may lead to a service that was not seen before, and then everything is
/// made anew; most changes of routes lead nowhere new, and only routes are.
#[derive(Debug, Default)]
pub(crate) struct ScopeVersions {
    last: BTreeMap<ScopeKey, (ScopeVersion, Arc<BTreeMap<String, Arc<Service>>>)>,
    newest: ScopeVersion,
}

impl ScopeVersions {
    /// Gives a scope that was built anew its sight.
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

/// Scopes that are kept between two changes of objects, and whose sight is remembered: one a namespace, or where some
/// object looks at labels one a Deployment, of as many as a large cluster has.
const MAX_CACHED_SCOPES: usize = 1_024;

/// The scopes that were built since the last change of what they are built from.
#[derive(Debug, Default)]
pub(crate) struct ScopeCache {
    built: BTreeMap<ScopeKey, Arc<Scope>>,
    versions: ScopeVersions,
}

impl ScopeCache {
    pub fn get(&self, key: &ScopeKey) -> Option<Arc<Scope>> {
        self.built.get(key).cloned()
    }

    /// Keeps what was built, unless another was faster.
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

    /// They have to be built anew.
    pub fn clear(&mut self) {
        self.built.clear();
    }
}
