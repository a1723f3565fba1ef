//! Timer task that runs the periodic sweeps of outlier detection when they are due.

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use trireme_proxy_core::upstream::LiveConfig;

use crate::shared::Shared;

/// Maximum time that the outlier detection task sleeps before it checks again for due sweeps. A cluster schedules its
/// first sweep when it is first used, without waking this task. The task notices that sweep within this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs outlier detection sweeps and never returns.
pub async fn run(shared: Arc<Shared>) {
    let mut rng = ChaCha8Rng::seed_from_u64(shared.seed());
    let mut configurations = shared.subscribe();
    loop {
        let now = shared.now();
        let delay = match shared.live().next_sweep() {
            Some(due) if due <= now => {
                for change in shared.live().sweep(now, &mut rng) {
                    tracing::debug!(%change, "outlier detection changed the state of a host");
                }
                continue;
            }
            Some(due) => due.since(now).min(POLL_INTERVAL),
            None => {
                // A proxy without outlier detection needs no timer. The sender lives as long as `shared`.
                let _ = configurations.wait_for(has_outlier_detection).await;
                POLL_INTERVAL
            }
        };
        tokio::time::sleep(delay).await;
    }
}

fn has_outlier_detection(config: &Arc<LiveConfig>) -> bool {
    let mut clusters = config.snapshot().clusters.values();
    clusters.any(|cluster| cluster.outlier.is_some())
}
