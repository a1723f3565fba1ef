//! Load balancer for one host set: selects a priority, then a locality, then a host.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rand_core::Rng;
use trireme_sync::lock;

use super::LbContext;
use super::edf::Edf;
use super::maglev::MaglevTable;
use super::priority_load::PriorityHealth;
use super::ring::Ring;
use super::source::{MAX_INITIAL_PICKS, Source};
use crate::config::{CommonLb, LbPolicy, LocalityLb};
use crate::time::Nanos;
use crate::upstream::{ClusterStats, Host, HostSet, PriorityHosts};

/// Selects an upstream host for each request from one set of hosts, which is either a whole Envoy cluster or one of its
/// subsets.
#[derive(Debug)]
pub struct Balancer {
    policy: LbPolicy,
    common: CommonLb,
    members: Arc<HostSet>,
    state: Mutex<Option<State>>,
}

#[derive(Debug)]
struct State {
    /// The value of the cluster's health generation counter when this load balancer state was built. The counter
    /// changes whenever a host's health changes, so a different value means that the state is stale.
    generation: u64,
    view: PriorityHealth,
    priorities: Vec<PriorityState>,
}

/// The load balancer's state for one priority level. It has separate lists of the level's healthy hosts, its degraded
/// hosts and all of its hosts.
#[derive(Debug, Default)]
struct PriorityState {
    healthy: Source,
    degraded: Source,
    all: Source,
    /// The healthy hosts grouped by locality, with a weighted round-robin schedule that picks a locality. The next
    /// field is the same for degraded hosts. Both are set only for locality-weighted load balancing.
    healthy_localities: Option<LocalitySchedule>,
    degraded_localities: Option<LocalitySchedule>,
    /// The hash ring or Maglev table, built on first use.
    hash_table: Option<HashTable>,
}

#[derive(Debug)]
struct LocalitySchedule {
    schedule: Edf,
    /// Effective weight of each locality.
    weights: Vec<f64>,
    sources: Vec<Source>,
}

#[derive(Debug)]
enum HashTable {
    Ring(Ring),
    Maglev(MaglevTable),
}

impl Balancer {
    /// Creates a load balancer for `members`.
    #[must_use]
    pub fn new(policy: LbPolicy, common: CommonLb, members: Arc<HostSet>) -> Balancer {
        Balancer {
            policy,
            common,
            members,
            state: Mutex::new(None),
        }
    }

    /// Returns the host set.
    #[must_use]
    pub fn members(&self) -> &Arc<HostSet> {
        &self.members
    }

    /// Computes the current availability of each priority level, and the percentage of traffic that each level
    /// receives.
    pub fn view(&self) -> PriorityHealth {
        PriorityHealth::new(&self.members, &self.common)
    }

    /// Selects the upstream host for a request. `generation` is a counter that changes whenever a host's health
    /// changes. The load balancer rebuilds its state when it sees a new value.
    pub fn choose(
        &self,
        context: &LbContext<'_>,
        generation: &AtomicU64,
        stats: &ClusterStats,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<Arc<Host>> {
        let generation = generation.load(Ordering::Acquire);
        let mut state = lock(&self.state);
        if state
            .as_ref()
            .is_none_or(|state| state.generation != generation)
        {
            let next = self.build(generation, state.as_ref(), now, rng);
            ClusterStats::inc(&stats.lb_recalculate_zone_structures);
            *state = Some(next);
        }

        let state = state.as_mut()?;
        let by_hash = matches!(self.policy, LbPolicy::RingHash(_) | LbPolicy::Maglev(_));
        let hash = if by_hash {
            context.hash.unwrap_or_else(|| rng.next_u64())
        } else {
            0
        };
        let mut host = None;
        for attempt in 0..=context.max_reselections {
            let next = if by_hash {
                self.choose_by_hash(state, context, hash, attempt, stats)
            } else {
                self.choose_without_hash(state, context, stats, now, rng)
            }?;
            let avoided = context.avoids(&next);
            host = Some(next);
            if !avoided {
                return host;
            }
        }

        // Every selection attempt returned a host that should be avoided. Envoy would now use the last selected host.
        // This proxy first searches for a host that need not be avoided, because retrying on the same host is pointless
        // while another host is available.
        self.find_untried(state, context, rng).or(host)
    }

    fn choose_without_hash(
        &self,
        state: &mut State,
        context: &LbContext<'_>,
        stats: &ClusterStats,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<Arc<Host>> {
        let (priority, degraded) = state.priority(context, |_| rng.next_u64())?;
        let priority_state = state.priorities.get_mut(priority)?;
        if state.view.panic[priority] {
            ClusterStats::inc(&stats.lb_healthy_panic);
            if self.common.fail_traffic_on_panic {
                return None;
            }
            return priority_state.all.choose(&self.policy, now, rng).cloned();
        }

        let (localities, source) = if degraded {
            (
                &mut priority_state.degraded_localities,
                &mut priority_state.degraded,
            )
        } else {
            (
                &mut priority_state.healthy_localities,
                &mut priority_state.healthy,
            )
        };
        if let Some(localities) = localities {
            let weights = &localities.weights;
            let locality = localities.schedule.next(|index| weights[index as usize])?;
            return localities.sources[locality as usize]
                .choose(&self.policy, now, rng)
                .cloned();
        }
        source.choose(&self.policy, now, rng).cloned()
    }

    fn choose_by_hash(
        &self,
        state: &mut State,
        context: &LbContext<'_>,
        hash: u64,
        attempt: u32,
        stats: &ClusterStats,
    ) -> Option<Arc<Host>> {
        let (priority, _) = state.priority(context, |_| hash)?;
        let panic = state.view.panic[priority];
        if panic {
            ClusterStats::inc(&stats.lb_healthy_panic);
            if self.common.fail_traffic_on_panic {
                return None;
            }
        }
        let priority_state = state.priorities.get_mut(priority)?;
        let hosts = &self.members.priorities[priority];
        let hashed = priority_state
            .hash_table
            .get_or_insert_with(|| self.build_hash_table(hosts, panic));
        match hashed {
            HashTable::Ring(ring) => ring.choose(hash, attempt),
            HashTable::Maglev(table) => table.choose(hash, attempt),
        }
        .cloned()
    }

    /// Returns a host that the request does not have to avoid, for example one that no earlier attempt used. It
    /// searches the priority levels that currently receive traffic, highest first. Within each level, it starts at a
    /// random host.
    fn find_untried(
        &self,
        state: &State,
        context: &LbContext<'_>,
        rng: &mut dyn Rng,
    ) -> Option<Arc<Host>> {
        for (priority, priority_state) in state.priorities.iter().enumerate() {
            let hosts = if state.view.panic[priority] {
                &priority_state.all.hosts
            } else {
                &priority_state.healthy.hosts
            };
            if hosts.is_empty() || state.view.loads.healthy.get(priority) == Some(&0) {
                continue;
            }
            let start = usize::try_from(rng.next_u64() % hosts.len() as u64).unwrap_or(0);
            let found = (0..hosts.len())
                .map(|step| &hosts[(start + step) % hosts.len()])
                .find(|host| !context.avoids(host));
            if let Some(host) = found {
                return Some(host.clone());
            }
        }
        None
    }

    fn build(
        &self,
        generation: u64,
        previous: Option<&State>,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> State {
        let view = PriorityHealth::new(&self.members, &self.common);
        let seed = match previous {
            Some(_) => 0,
            None => rng.next_u64(),
        };
        let by_hash = matches!(self.policy, LbPolicy::RingHash(_) | LbPolicy::Maglev(_));
        let priorities = self
            .members
            .priorities
            .iter()
            .enumerate()
            .map(|(index, priority)| {
                let previous = previous.and_then(|state| state.priorities.get(index));
                self.priority_state(priority, previous, seed, by_hash, now)
            })
            .collect();
        State {
            generation,
            view,
            priorities,
        }
    }

    fn priority_state(
        &self,
        priority: &PriorityHosts,
        previous: Option<&PriorityState>,
        seed: u64,
        by_hash: bool,
        now: Nanos,
    ) -> PriorityState {
        let rotation = |source: fn(&PriorityState) -> &Source| {
            previous.map_or(seed, |state| source(state).rotation())
        };
        let pick = |keep: fn(&Host) -> bool| -> Vec<Arc<Host>> {
            priority
                .hosts
                .iter()
                .filter(|host| keep(host))
                .cloned()
                .collect()
        };
        let source = |hosts, rotation| Source::new(hosts, &self.policy, rotation, now);
        let mut state = PriorityState {
            healthy: source(pick(Host::is_healthy), rotation(|state| &state.healthy)),
            degraded: source(pick(Host::is_degraded), rotation(|state| &state.degraded)),
            all: source(pick(|_| true), rotation(|state| &state.all)),
            ..PriorityState::default()
        };
        if self.common.locality == LocalityLb::Weighted && !by_hash {
            state.healthy_localities =
                self.locality_schedule(priority, Host::is_healthy, seed, now);
            state.degraded_localities =
                self.locality_schedule(priority, Host::is_degraded, seed, now);
        }
        state
    }

    /// Builds the weighted round-robin schedule that picks a locality within one priority level. A locality's effective
    /// weight is its configured weight × min(1, overprovisioning factor × available hosts / all hosts).
    #[allow(clippy::cast_precision_loss)]
    fn locality_schedule(
        &self,
        priority: &PriorityHosts,
        keep: fn(&Host) -> bool,
        seed: u64,
        now: Nanos,
    ) -> Option<LocalitySchedule> {
        let factor = f64::from(self.members.overprovisioning_factor) / 100.0;
        let mut weights = Vec::new();
        let mut sources = Vec::new();
        for locality in &priority.localities {
            let all = &priority.hosts[locality.range.clone()];
            let hosts: Vec<Arc<Host>> = all.iter().filter(|host| keep(host)).cloned().collect();
            if hosts.is_empty() || locality.weight == 0 {
                continue;
            }
            let share = (factor * hosts.len() as f64 / all.len() as f64).min(1.0);
            weights.push(f64::from(locality.weight) * share);
            sources.push(Source::new(hosts, &self.policy, seed, now));
        }
        if sources.is_empty() {
            return None;
        }
        let schedule = Edf::with_picks(&weights, seed % MAX_INITIAL_PICKS);
        Some(LocalitySchedule {
            schedule,
            weights,
            sources,
        })
    }

    fn build_hash_table(&self, priority: &PriorityHosts, panic: bool) -> HashTable {
        let shares = self.normalized_weights(priority, panic);
        let weights = || shares.iter().map(|(_, share)| *share);
        let by_name = self.common.use_hostname_for_hashing;
        match &self.policy {
            LbPolicy::Maglev(maglev) => HashTable::Maglev(MaglevTable::new(
                &shares,
                weights().fold(0.0, f64::max),
                maglev.table_size,
                by_name,
            )),
            LbPolicy::RingHash(ring) => HashTable::Ring(Ring::new(
                &shares,
                weights().fold(1.0, f64::min),
                ring,
                by_name,
            )),
            // Unreachable: this function is only called for hash-based policies.
            _ => HashTable::Ring(Ring::default()),
        }
    }

    /// Returns the hosts for the hash ring or Maglev table of one priority level, each with its fraction of the total
    /// weight. These are the healthy hosts, or all hosts in panic mode. Locality weights are factored in if they are
    /// enabled.
    #[allow(clippy::cast_precision_loss)]
    fn normalized_weights(&self, priority: &PriorityHosts, panic: bool) -> Vec<(Arc<Host>, f64)> {
        let mut shares = Vec::new();
        let mut add = |hosts: &[Arc<Host>], part: f64| {
            let usable = || hosts.iter().filter(|host| panic || host.is_healthy());
            let sum: u64 = usable().map(|host| u64::from(host.weight())).sum();
            for host in usable() {
                let share = f64::from(host.weight()) * part / sum as f64;
                shares.push((host.clone(), share));
            }
        };
        let by_locality = self.common.locality == LocalityLb::Weighted;
        let sum: u64 = priority
            .localities
            .iter()
            .map(|locality| u64::from(locality.weight))
            .sum();
        if by_locality && sum > 0 {
            for locality in priority
                .localities
                .iter()
                .filter(|locality| locality.weight > 0)
            {
                add(
                    &priority.hosts[locality.range.clone()],
                    f64::from(locality.weight) / sum as f64,
                );
            }
        } else {
            add(&priority.hosts, 1.0);
        }
        shares
    }
}

impl State {
    /// Selects the priority level for a request. The returned flag is true if the level's degraded hosts are to be used
    /// instead of its healthy ones. `random` is normally not called if one level's healthy hosts receive all traffic.
    /// The exception is a retry that avoids the levels of earlier attempts.
    fn priority(
        &self,
        context: &LbContext<'_>,
        random: impl FnOnce(()) -> u64,
    ) -> Option<(usize, bool)> {
        if let Some(every) = context.avoid_priorities_every.filter(|every| *every > 0)
            && context.tried.len() >= every as usize
        {
            let counted = context.tried.len() / every as usize * every as usize;
            let tried = &context.tried[..counted];
            let loads = self.view.loads_without(|priority| {
                tried.iter().any(|host| host.priority as usize == priority)
            });
            return loads.choose(random(()));
        }
        match self.view.loads.sole_priority() {
            Some(priority) => Some((priority, false)),
            None => self.view.loads.choose(random(())),
        }
    }
}
