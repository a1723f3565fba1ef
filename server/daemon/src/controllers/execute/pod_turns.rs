//! Makes the plans that create pods take turns.
//!
//! A busy server creates pods at a limited rate. If all running plans shared that rate, each workload's pods would appear
//! over several seconds, and each pod would cause its own update of the endpoints and of the workload's status.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use trireme_controllers::{Action, Plan};
use trireme_model::kinds::POD;

/// The number of pods that the plans with a turn may create between them.
const MAX_PODS: usize = 64;
/// A larger plan counts as this many pods, so that at least eight plans run.
const MAX_PODS_PER_PLAN: usize = 8;
/// A plan continues without its turn after this time, so that a large plan or a hanging webhook does not block the others.
const MAX_TURN: Duration = Duration::from_secs(1);

pub struct PodTurns(Semaphore);

impl Default for PodTurns {
    fn default() -> PodTurns {
        PodTurns(Semaphore::new(MAX_PODS))
    }
}

pub fn new_pods(plan: &Plan) -> usize {
    let actions = plan.intents.iter().map(|intent| &intent.action);
    actions
        .filter(|action| matches!(action, Action::Create { kind, .. } if kind == POD))
        .count()
}

impl PodTurns {
    /// Runs the writes of a plan that creates `new_pods` pods, when it is that plan's turn.
    pub async fn run<T>(&self, new_pods: usize, writes: impl Future<Output = T>) -> T {
        let mut writes = pin!(writes);
        if new_pods > 0 {
            let permits = new_pods.min(MAX_PODS_PER_PLAN) as u32;
            let _turn = self.0.acquire_many(permits).await;
            if let Ok(output) = tokio::time::timeout(MAX_TURN, &mut writes).await {
                return output;
            }
        }
        writes.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Submits plans that each take `duration`, and returns the delay of each.
    async fn delays(plans: &[usize], duration: Duration) -> Vec<Duration> {
        let turns = PodTurns::default();
        let start = Instant::now();
        let writes = async || {
            let delay = start.elapsed();
            sleep(duration).await;
            delay
        };
        join_all(plans.iter().map(|pods| turns.run(*pods, writes()))).await
    }

    #[tokio::test(start_paused = true)]
    async fn only_plans_with_pods_wait_for_earlier_plans() {
        let duration = MAX_TURN / 10;
        let delays = delays(&[10, 10, 10, 10, 10, 10, 10, 10, 10, 0], duration).await;
        assert_eq!(delays[7..], [Duration::ZERO, duration, Duration::ZERO]);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_plans_give_up_their_turns() {
        let delays = delays(&[10; 9], MAX_TURN * 100).await;
        assert_eq!(delays[8], MAX_TURN);
    }
}
