//! The controllers' view on a follower of a large cluster.
//!
//! Decoding all objects of a large cluster takes tens of seconds. A follower therefore keeps its view current, without
//! reconciling, so that its controllers can act as soon as it becomes the leader.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_controllers::{ObjectKey, View};
use trireme_dashboard::SharedView;
use trireme_model::kinds::{Kind, Kinds, POD};
use trireme_raft::Replica;
use trireme_state::{Event, EventKind, RangeRequest};

use crate::controllers::informer::{Informer, InformerUpdate, changes};
use crate::runtime::threads::{self, on_own_thread};
use crate::storage::stored;

/// With fewer pods, a new leader loads its view in about a second, and the followers save the memory.
pub(super) const MIN_PODS: usize = 5000;
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Events are collected for this long, so that a pod that is created, bound and started is decoded only once.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);

/// A view and the informer that fills it.
pub struct Standby {
    pub view: View,
    pub informer: Informer,
}

impl Standby {
    pub fn empty(replica: Arc<Replica>) -> Standby {
        Standby {
            view: View::new(trireme_client::now()),
            informer: Informer::new(replica),
        }
    }

    /// Keeps a view current from the time that the cluster is large. Returns it when `stop` is cancelled, even if it is
    /// incomplete.
    pub async fn run(
        replica: Arc<Replica>,
        served: watch::Receiver<Arc<Kinds>>,
        shared: SharedView,
        stop: CancellationToken,
    ) -> Option<Standby> {
        stop.run_until_cancelled(wait_until_large(&replica)).await?;
        on_own_thread(async move {
            let mut standby = Standby::empty(replica);
            stop.run_until_cancelled(standby.follow(served, &shared))
                .await;
            standby
        })
        .await
    }

    /// Never returns. Cancel-safe.
    async fn follow(&mut self, mut served: watch::Receiver<Arc<Kinds>>, shared: &SharedView) {
        let mut requests = shared.serve();
        served.mark_changed();
        let mut is_loaded = false;
        loop {
            tokio::select! {
                biased;
                Ok(()) = served.changed() => {
                    let kinds = served.borrow_and_update().clone();
                    self.informer.set_kinds(&kinds);
                    self.view.set_kinds(kinds);
                }
                Some(request) = requests.recv(), if self.informer.synced_revision().is_some() => {
                    request.respond(&self.view);
                }
                update = self.informer.next() => self.apply(update),
            }
            if !is_loaded && self.informer.synced_revision().is_some() {
                is_loaded = true;
                tracing::info!("loaded the controllers' standby view");
            }
            // The informer does not wait while it is behind, so let the caller check for cancellation.
            tokio::task::yield_now().await;
        }
    }

    fn apply(&mut self, mut update: InformerUpdate) {
        if let InformerUpdate::Events(events) = &mut update {
            self.informer.pause(BATCH_INTERVAL);
            drop_superseded(events);
        }
        self.view.set_now(trireme_client::now());
        for (kind, change) in changes(&self.view, update) {
            if let Err(error) = self.view.update(&kind, change) {
                tracing::error!(%error, "failed to decode a stored object for the controllers");
            }
        }
    }
}

async fn wait_until_large(replica: &Arc<Replica>) {
    let (start, end) = stored::prefix_range(&POD.prefix(None));
    let request = RangeRequest {
        start,
        end,
        limit: MIN_PODS,
        skip_count: true,
        keys_only: true,
        ..RangeRequest::default()
    };
    loop {
        tokio::time::sleep(SIZE_CHECK_INTERVAL).await;
        let replica = replica.clone();
        let request = request.clone();
        let is_large = move || {
            replica
                .range(&request)
                .is_ok_and(|reply| reply.kvs.len() == MIN_PODS)
        };
        if threads::blocking(is_large).await == Some(true) {
            return;
        }
    }
}

/// Removes each write that a later event of the same object replaces. Deletions stay, because a recreated object must
/// not inherit any state in the view.
fn drop_superseded(events: &mut Vec<(Kind, Arc<Event>)>) {
    let mut later = HashSet::new();
    events.reverse();
    events
        .retain(|(_, event)| later.insert(event.kv.key.clone()) || event.kind == EventKind::Delete);
    events.reverse();
}

/// Returns the keys of all objects. Pods come first: the control loop starts at the end of the list, and queuing their
/// owners resumes a rollout sooner.
pub(super) fn all_keys(view: &View) -> Vec<(Kind, ObjectKey)> {
    let mut kinds = view.kinds().watchable();
    kinds.sort_by_key(|kind| kind != POD);
    let mut all = Vec::new();
    for kind in kinds {
        all.extend(
            view.keys(&kind, None)
                .into_iter()
                .map(|key| (kind.clone(), key)),
        );
    }
    all
}

#[cfg(test)]
mod tests {
    use trireme_state::KeyValue;

    use super::*;

    #[test]
    fn only_deletions_and_the_last_write_of_an_object_are_applied() {
        use EventKind::{Delete, Put};
        let history = [
            ("a", Put),
            ("b", Put),
            ("a", Put),
            ("b", Delete),
            ("c", Put),
            ("b", Put),
            ("c", Delete),
        ];
        let event = |(mod_revision, (key, kind)): (u64, (&'static str, EventKind))| {
            let kv = KeyValue {
                key: key.into(),
                mod_revision,
                value: "".into(),
                create_revision: 0,
                version: 1,
            };
            (
                POD.clone(),
                Arc::new(Event {
                    kind,
                    kv,
                    previous: None,
                }),
            )
        };

        let mut events = (0..).zip(history).map(event).collect();
        drop_superseded(&mut events);
        let kept = events.iter().map(|(_, event)| event.kv.mod_revision);
        assert_eq!(Vec::from_iter(kept), [2, 3, 5, 6]);
    }
}
