//! Executes the writes that the controllers plan. The writes pass the API's admission, like those of any other client.

mod action;
mod pacer;
mod pod_turns;
mod time_slice;

use futures_util::StreamExt;
use trireme_api::LocalClient;
use trireme_client::{Client, EventRecorder};
use trireme_controllers::{Absent, Action, Intent, Plan};
use trireme_model::kinds::Kinds;
use trireme_model::meta;
use trireme_state::Revision;

use crate::controllers::event;
pub(crate) use pacer::Pacer;
pub(crate) use pod_turns::PodTurns;
pub(crate) use time_slice::TimeSlice;

/// Maximum number of concurrent writes from one reconciliation. This is enough to fill a batch of Raft log entries, but
/// low enough that users' writes are not starved.
const MAX_CONCURRENT_WRITES: usize = 64;
/// Number of concurrent writes that the running plans of one controller share. A user's write waits behind all of them.
const WRITES_PER_CONTROLLER: usize = 2 * MAX_CONCURRENT_WRITES;

/// Returns the number of concurrent writes of a plan that starts while its controller runs this many, including itself.
/// The share is fixed rather than drawn from a pool, so that a plan whose writes hang does not block the others.
fn concurrency(running_plans: usize) -> usize {
    (WRITES_PER_CONTROLLER / running_plans.max(1)).clamp(1, MAX_CONCURRENT_WRITES)
}

type WrittenRevision = Option<Revision>;

/// The result of executing a plan.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The store revision of the executed writes. The controllers' cache must reach this revision before the same key
    /// is reconciled again.
    pub written: WrittenRevision,
    /// Pods whose binding failed. They must be removed from the scheduler's assumed pods.
    pub unbound: Vec<(String, String)>,
    /// True if a write's precondition failed because the controllers' cache was stale. The key must be reconciled again
    /// after the cache has caught up.
    pub conflict: bool,
    /// The first error other than a conflict.
    pub rejection: Option<String>,
}

struct Failure {
    conflict: bool,
    message: String,
    unbound: Option<(String, String)>,
}

impl Outcome {
    fn add(&mut self, failure: Failure) {
        self.unbound.extend(failure.unbound);
        if failure.conflict {
            self.conflict = true;
        } else if self.rejection.is_none() {
            self.rejection = Some(failure.message);
        }
    }
}

pub struct Executor {
    pub local: LocalClient,
    /// A gRPC client for this server, for reads and for actions that take several requests.
    pub client: Client,
    pub recorder: EventRecorder,
    /// Edits each plan before it is executed.
    pub trim_plan: Option<fn(&mut Plan)>,
    pub deletion_pacer: Pacer,
    pub pod_turns: PodTurns,
}

impl Executor {
    /// Executes the writes that a reconciliation planned. The writes are grouped into numbered stages, called waves. A
    /// wave starts only after all writes of the previous wave have succeeded. `running_plans` is the number of plans
    /// that the same controller is executing, including this one.
    pub async fn execute(&self, kinds: &Kinds, mut plan: Plan, running_plans: usize) -> Outcome {
        if let Some(trim) = self.trim_plan {
            trim(&mut plan);
        }

        // A plan with many writes must not block the other tasks of its runtime.
        let slice = TimeSlice::new();
        let new_pods = pod_turns::new_pods(&plan);
        let waves = self.execute_waves(kinds, plan.intents, concurrency(running_plans), &slice);
        self.pod_turns.run(new_pods, slice.run(waves)).await
    }

    async fn execute_waves(
        &self,
        kinds: &Kinds,
        mut intents: Vec<Intent>,
        concurrency: usize,
        slice: &TimeSlice,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        intents.sort_by_key(|intent| intent.wave);
        let mut rest = intents.into_iter().peekable();
        while let Some(wave) = rest.peek().map(|intent| intent.wave) {
            let mut batch = Vec::new();
            while let Some(intent) = rest.next_if(|intent| intent.wave == wave) {
                batch.push(intent);
            }
            // The futures are boxed, because each wrapper would otherwise copy their large state.
            let mut results = futures_util::stream::iter(batch)
                .map(|intent| slice.limit(Box::pin(self.execute_intent(kinds, intent))))
                .buffer_unordered(concurrency);
            let mut failed = false;
            while let Some(result) = results.next().await {
                match result {
                    Ok(written) => outcome.written = outcome.written.max(written),
                    Err(failure) => {
                        failed = true;
                        outcome.add(failure);
                    }
                }
            }
            if failed {
                for intent in rest {
                    outcome.unbound.extend(binding_of(&intent.action));
                }
                break;
            }
        }
        outcome
    }

    /// Performs one write, and records the Kubernetes Event for its success or failure.
    async fn execute_intent(
        &self,
        kinds: &Kinds,
        intent: Intent,
    ) -> Result<WrittenRevision, Failure> {
        let Intent {
            controller,
            reason,
            action,
            event,
            failure_event,
            absent,
            ..
        } = intent;
        if matches!(action, Action::Delete { .. }) {
            self.deletion_pacer.wait().await;
        }
        for object in &absent {
            if let Some(failure) = Box::pin(check_absent(&self.client, object, &action)).await {
                return Err(failure);
            }
        }

        let started_at = jiff::Timestamp::now();
        let unbound = binding_of(&action);
        let is_update = matches!(action, Action::Update { .. } | Action::UpdateStatus { .. });
        match action::perform(self, kinds, controller, action).await {
            Ok(written) => {
                tracing::debug!(controller, reason, "executed a controller action");
                if let Some(event) = event {
                    event::record(&self.recorder, controller, event, started_at);
                }
                Ok(written)
            }
            Err(error) => {
                let was_deleted = is_update && error.is_not_found();
                let conflict = error.is_conflict() || error.is_already_exists() || was_deleted;
                if !conflict {
                    tracing::warn!(controller, reason, %error, "failed to execute a controller action");
                    if let Some(mut event) = failure_event {
                        event.message.push_str(&error.to_string());
                        event::record(&self.recorder, controller, event, started_at);
                    }
                }
                Err(Failure {
                    conflict,
                    message: error.to_string(),
                    unbound,
                })
            }
        }
    }
}

/// Asks the API server whether `object` is absent, which is a precondition of a controller's planned write. Returns a
/// failure if the object exists or if the lookup fails.
async fn check_absent(client: &Client, object: &Absent, action: &Action) -> Option<Failure> {
    let (conflict, message) = match client
        .get(&object.kind, &object.namespace, &object.name)
        .await
    {
        Ok(found) if object.uid.is_empty() || meta::uid(&found) == object.uid => (
            true,
            "the action is blocked by an object that must be deleted first and still exists"
                .to_owned(),
        ),
        Ok(_) => return None,
        Err(error) if error.is_not_found() => return None,
        Err(error) => (false, error.to_string()),
    };
    Some(Failure {
        conflict,
        message,
        unbound: binding_of(action),
    })
}

fn binding_of(action: &Action) -> Option<(String, String)> {
    match action {
        Action::Bind {
            namespace, name, ..
        } => Some((namespace.clone(), name.clone())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plans_of_a_controller_share_its_concurrent_writes() {
        assert_eq!(concurrency(1), MAX_CONCURRENT_WRITES);
        assert_eq!(16 * concurrency(16), WRITES_PER_CONTROLLER);
        assert_eq!(concurrency(usize::MAX), 1);
    }
}
