//! Tells the authors of Istio's objects what is wrong with them, and those of Ingresses where they are
//! reached: the leader writes the statuses that server/mesh finds.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, EventRecorder};
use trireme_controllers::EventRecord;
use trireme_mesh::conditions::{CONTROLLER, plan, warnings};
use trireme_model::kinds::Kinds;
use trireme_xds_server::MeshSource;

use crate::event;
use crate::execute::execute;

/// The least time between two looks at all objects. A burst of changes (`kubectl apply` of a
/// directory) is looked at once, when what refers to what is there.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// After a write was refused, by a quota or a policy, which seldom changes its mind at once.
const REJECTION_BACKOFF: Duration = Duration::from_secs(3);
/// Events expire after an hour. A warning that still applies is recorded again before that.
const WARNING_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// UID of the object, reason and message.
type WarningKey = (String, &'static str, String);

/// Records the warnings that are not in `recorded`, and leaves the current ones in it.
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

/// Runs until `ended`, while this server leads. `changes` is marked when something has changed
/// that conditions depend on.
pub async fn run(
    client: Client,
    recorder: EventRecorder,
    source: MeshSource,
    mut changes: watch::Receiver<u64>,
    shutdown: CancellationToken,
) {
    // Only built-in objects are written.
    let kinds = Kinds::built_in();
    let mut settled = false;
    let mut recorded = BTreeSet::new();
    let mut repeat_at = Instant::now() + WARNING_INTERVAL;
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(repeat_at) => {
                recorded.clear();
                repeat_at = Instant::now() + WARNING_INTERVAL;
            }
            changed = changes.changed(), if settled => if changed.is_err() { return },
            () = tokio::time::sleep(DEBOUNCE_INTERVAL), if !settled => {}
            () = shutdown.cancelled() => return,
        }
        if settled {
            // Let a burst come in.
            settled = false;
            continue;
        }
        changes.mark_unchanged();
        let now = jiff::Timestamp::now();
        let Some((plan, warnings)) = source.with(|mesh| (plan(mesh, now), warnings(mesh))) else {
            continue;
        };
        record_new(&recorder, &mut recorded, warnings, now);
        if plan.is_empty() {
            settled = true;
            continue;
        }
        // Looked at again after a pause: by then the view has seen what was written, and a write
        // from a stale view was refused by its precondition.
        let outcome = execute(&client, &recorder, &kinds, plan).await;
        if let Some(rejection) = outcome.rejection {
            tracing::warn!(rejection, "failed to update the status of mesh objects");
            shutdown
                .run_until_cancelled(tokio::time::sleep(REJECTION_BACKOFF))
                .await;
        }
    }
}
