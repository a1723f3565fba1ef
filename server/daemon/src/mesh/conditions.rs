//! Mesh status controller, which runs on the leader. It writes the validation conditions of Istio objects and the
//! addresses of Ingresses to their status. The `server/mesh` crate computes the values.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::EventRecorder;
use trireme_controllers::EventRecord;
use trireme_mesh::conditions::{CONTROLLER, plan, warnings};
use trireme_model::kinds::Kinds;
use trireme_server_xds::MeshSource;

use crate::controllers::event;
use crate::controllers::execute::Executor;
use crate::mesh::read_off_runtime;

/// Minimum interval between evaluations of the mesh objects' status. A burst of changes, such as `kubectl apply` of a
/// directory, is then evaluated only once, after all the objects that refer to each other have been created.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// An evaluation visits all Services, and holds up updates of the mesh. In a large cluster, the interval is therefore this
/// many times as long as the last evaluation took, up to `MAX_DEBOUNCE_INTERVAL`.
const DEBOUNCE_FACTOR: u32 = 50;
const MAX_DEBOUNCE_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a write was rejected. The quota or admission policy that rejected the write would probably reject an
/// immediate retry too.
const REJECTION_BACKOFF: Duration = Duration::from_secs(3);
/// Interval at which the warning Event for a mesh object is recorded again while the warning still applies. It is
/// shorter than the one hour after which Events expire.
const WARNING_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// Identifies a warning: the object's UID, the reason and the message.
type WarningKey = (String, &'static str, String);

/// Records an Event for each warning in `current` that is not in `recorded`, and then replaces the contents of
/// `recorded` with the current warnings.
fn record_new(
    recorder: &EventRecorder,
    recorded: &mut BTreeSet<WarningKey>,
    current: Vec<EventRecord>,
    now: jiff::Timestamp,
) {
    let before = std::mem::take(recorded);
    for warning in current {
        let key = (
            warning.regarding.uid.clone(),
            warning.reason,
            warning.message.clone(),
        );
        if !before.contains(&key) {
            event::record(recorder, CONTROLLER, warning, now);
        }
        recorded.insert(key);
    }
}

/// Runs the mesh status controller while this server is the leader. `changes` signals that the status conditions of
/// mesh objects may need to be recomputed.
pub async fn run(
    executor: Arc<Executor>,
    source: MeshSource,
    mut changes: watch::Receiver<u64>,
    shutdown: CancellationToken,
) {
    // This controller writes only objects of built-in kinds, so it does not need the kinds that CRDs define.
    let kinds = Kinds::built_in();
    let mut settled = false;
    let mut debounce = DEBOUNCE_INTERVAL;
    let mut recorded = BTreeSet::new();
    let mut repeat_at = Instant::now() + WARNING_INTERVAL;
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(repeat_at) => {
                recorded.clear();
                repeat_at = Instant::now() + WARNING_INTERVAL;
            }
            changed = changes.changed(), if settled => if changed.is_err() { return },
            () = tokio::time::sleep(debounce), if !settled => {}
            () = shutdown.cancelled() => return,
        }
        if settled {
            // A change has just arrived. Go through the loop again to wait for `debounce`, so that a burst of
            // changes is evaluated only once.
            settled = false;
            continue;
        }

        changes.mark_unchanged();
        let now = jiff::Timestamp::now();
        let start = Instant::now();
        let analysis = read_off_runtime(&source, move |mesh| (plan(mesh, now), warnings(mesh)));
        let Some((plan, warnings)) = analysis.await else {
            continue;
        };
        debounce =
            (start.elapsed() * DEBOUNCE_FACTOR).clamp(DEBOUNCE_INTERVAL, MAX_DEBOUNCE_INTERVAL);
        record_new(&executor.recorder, &mut recorded, warnings, now);
        if plan.is_empty() {
            settled = true;
            continue;
        }

        // Write the status updates. The objects are evaluated again after a delay, when the mesh's cache includes these
        // writes. A write that was based on stale data fails its precondition, and is recomputed then.
        let outcome = executor.execute(&kinds, plan, 1).await;
        if let Some(rejection) = outcome.rejection {
            tracing::warn!(rejection, "failed to update the status of mesh objects");
            shutdown
                .run_until_cancelled(tokio::time::sleep(REJECTION_BACKOFF))
                .await;
        }
    }
}
