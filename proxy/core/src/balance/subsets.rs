//! Subset load balancing: groups a cluster's hosts by labels, with one load balancer per subset.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use rand_core::Rng;
use trireme_sync::lock;

use super::LbContext;
use super::balancer::Balancer;
use crate::config::{Cluster, CommonLb, LbPolicy, SubsetFallback, SubsetLb};
use crate::time::Nanos;
use crate::upstream::{ClusterStats, Host, HostSet};

type LabelSet = Vec<(Arc<str>, Arc<str>)>;

/// Maximum number of label sets for which an upstream cluster caches the matching subset of hosts. A limit is needed
/// because requests can specify arbitrary labels, and lookups that match no host are cached too. Only unusual
/// configurations reach it. When the cache is full, further subsets are computed for each request.
const MAX_CACHED_SUBSETS: usize = 1024;

/// The load balancer of a cluster, including its subsets.
#[derive(Debug)]
pub struct Subsets {
    all_hosts: Balancer,
    policy: LbPolicy,
    common: CommonLb,
    settings: Option<Arc<SubsetLb>>,
    cache: Mutex<BTreeMap<LabelSet, Option<Arc<Balancer>>>>,
}

impl Subsets {
    /// Creates the load balancer for `cluster` with the hosts in `members`.
    #[must_use]
    pub fn new(cluster: &Cluster, members: Arc<HostSet>) -> Subsets {
        Subsets {
            all_hosts: Balancer::new(cluster.lb, cluster.common_lb, members),
            policy: cluster.lb,
            common: cluster.common_lb,
            settings: cluster
                .subsets
                .clone()
                .filter(|settings| !settings.selectors.is_empty()),
            cache: Mutex::new(BTreeMap::new()),
        }
    }

    /// Selects a host from the subset of hosts that have the request's labels. If there is no such subset, the
    /// cluster's subset fallback policy decides which hosts to use.
    pub fn choose(
        &self,
        context: &LbContext<'_>,
        generation: &AtomicU64,
        stats: &ClusterStats,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<Arc<Host>> {
        let Some(settings) = &self.settings else {
            return self.all_hosts.choose(context, generation, stats, now, rng);
        };
        let selector = settings.selectors.iter().find(|selector| {
            selector.keys.len() == context.labels.len()
                && selector
                    .keys
                    .iter()
                    .zip(context.labels)
                    .all(|(key, (name, _))| key == name)
        });
        if selector.is_some()
            && !context.labels.is_empty()
            && let Some(subset) = self.subset(context.labels)
            && let Some(host) = subset.choose(context, generation, stats, now, rng)
        {
            ClusterStats::inc(&stats.lb_subsets_selected);
            return Some(host);
        }

        let fallback = selector
            .and_then(|selector| selector.fallback)
            .unwrap_or(settings.fallback);
        let host = match fallback {
            SubsetFallback::NoFallback => None,
            SubsetFallback::AnyEndpoint => {
                self.all_hosts.choose(context, generation, stats, now, rng)
            }
            SubsetFallback::DefaultSubset => self
                .subset(&settings.default_subset)
                .and_then(|subset| subset.choose(context, generation, stats, now, rng)),
        };
        if host.is_some() {
            ClusterStats::inc(&stats.lb_subsets_fallback);
        } else if settings.panic_mode_any {
            return self.all_hosts.choose(context, generation, stats, now, rng);
        }
        host
    }

    /// Returns the load balancer for the hosts with `labels`, or `None` if no host has them.
    fn subset(&self, labels: &[(Arc<str>, Arc<str>)]) -> Option<Arc<Balancer>> {
        let mut cache = lock(&self.cache);
        if let Some(subset) = cache.get(labels) {
            return subset.clone();
        }
        let members = self.all_hosts.members().subset(labels);
        let subset = (!members.is_empty())
            .then(|| Arc::new(Balancer::new(self.policy, self.common, Arc::new(members))));
        if cache.len() < MAX_CACHED_SUBSETS {
            cache.insert(labels.to_vec(), subset.clone());
        }
        subset
    }
}
