//! The node's view of the feed, and the publication of its snapshots.

use super::{PolicyAnswer, PolicySnapshot, Snapshots};
use crate::network::services::Services;
use crate::network::services::trigger_times::TriggerTimes;
use bytes::Bytes;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use trireme_network_feed::{ApplyError, Digest, Nodes, View};

/// Minimum interval between snapshots of the Services, and thus between updates of the kernel's Service rules. The first
/// change is published immediately. Changes that follow within this interval are batched.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(5);
/// An update visits every Service, so the interval grows with their number, up to kube-proxy's `minSyncPeriod`. Constant
/// changes then use about the same share of a core in any cluster.
const SYNC_INTERVAL_PER_SERVICE: Duration = Duration::from_micros(20);
const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Cache {
    view: View,
    /// False while `view` has received no update. The snapshots may then come from an earlier view.
    is_loaded: bool,
    has_unpublished_services: bool,
    has_unpublished_policies: bool,
    /// The earliest time for the next snapshot of the Services.
    next_services_at: Instant,
    trigger_times: TriggerTimes,
    services: watch::Sender<Arc<Services>>,
    nodes: watch::Sender<Option<Arc<Nodes>>>,
    policies: watch::Sender<PolicySnapshot>,
}

impl Cache {
    pub fn new() -> (Cache, Snapshots) {
        let cache = Cache {
            view: View::default(),
            is_loaded: false,
            has_unpublished_services: false,
            has_unpublished_policies: false,
            next_services_at: Instant::now(),
            trigger_times: TriggerTimes::default(),
            services: watch::Sender::default(),
            nodes: watch::Sender::default(),
            policies: watch::Sender::default(),
        };
        let snapshots = Snapshots {
            services: cache.services.subscribe(),
            nodes: cache.nodes.subscribe(),
            policies: cache.policies.subscribe(),
        };
        (cache, snapshots)
    }

    pub fn view(&self) -> &View {
        &self.view
    }

    /// Applies an update and publishes what it has changed. `request_id` is the request that the update answers, or `None`
    /// if the policies or their peers are incomplete and must not be published yet.
    ///
    /// After an error the view is empty, and the snapshots stay as they are until the next update.
    pub fn apply(
        &mut self,
        payload: Bytes,
        digest: Digest,
        request_id: Option<u64>,
    ) -> Result<(), ApplyError> {
        let changed = self.view.apply(payload, digest).inspect_err(|_| {
            self.view = View::default();
            self.is_loaded = false;
            self.has_unpublished_services = false;
        })?;

        let is_first = !std::mem::replace(&mut self.is_loaded, true);
        if !is_first {
            self.trigger_times.record(&changed.trigger_times);
        }

        if changed.nodes || is_first {
            self.nodes
                .send_replace(Some(Arc::new(self.view.nodes.clone())));
        }

        self.has_unpublished_services |= changed.services || is_first;
        if Instant::now() >= self.next_services_at {
            self.publish_services();
        }

        self.has_unpublished_policies |= changed.policies || is_first;
        if let Some(request_id) = request_id {
            self.publish_policies(request_id);
        }
        Ok(())
    }

    /// Completes when [`publish_services`](Self::publish_services) must be called for changes that were held back.
    pub async fn services_due(&self) {
        match self.has_unpublished_services {
            true => tokio::time::sleep_until(self.next_services_at).await,
            false => std::future::pending().await,
        }
    }

    /// Publishes the Services if they have changed.
    pub fn publish_services(&mut self) {
        if !take(&mut self.has_unpublished_services) {
            return;
        }
        let records = self.view.services.clone();
        let count = u32::try_from(records.services.len()).unwrap_or(u32::MAX);
        let snapshot = Services::synced(records, self.trigger_times.clone());
        self.services.send_replace(Arc::new(snapshot));

        let interval = SYNC_INTERVAL_PER_SERVICE * count;
        self.next_services_at =
            Instant::now() + interval.clamp(MIN_SYNC_INTERVAL, MAX_SYNC_INTERVAL);
    }

    fn publish_policies(&mut self, request_id: u64) {
        let has_changed = take(&mut self.has_unpublished_policies);
        let published = self.policies.borrow().answer().cloned();
        let policies = match published.filter(|_| !has_changed) {
            Some(published) if published.request_id == request_id => return,
            Some(published) => published.policies,
            None => Arc::new(self.view.policies.clone()),
        };
        self.policies
            .send_replace(PolicySnapshot::Answer(PolicyAnswer {
                request_id,
                policies,
            }));
    }

    /// Records whether the server has NetworkPolicies at all.
    pub fn set_policies_served(&mut self, is_served: bool) {
        let was_served = !matches!(*self.policies.borrow(), PolicySnapshot::NotServed);
        if is_served != was_served {
            self.policies.send_replace(match is_served {
                true => PolicySnapshot::Unknown,
                false => PolicySnapshot::NotServed,
            });
        }
    }
}

#[cfg(test)]
mod tests;
