//! Membership changes that an operator requests from a healthy cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinHandle;
use trireme_raft::repair::new_server_id;
use trireme_raft::{Replica, ReplicaStatus};

use super::world::World;
use crate::machine::{member, name};

/// Time within which a healthy cluster must complete a membership change.
pub const CHANGE_MS: u64 = 30_000;
/// Interval at which the operator checks for joint consensus, which can be as short as one fsync.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl World {
    pub fn add_learner(&mut self, id: u64) -> Result<()> {
        self.change(
            "a learner was not added",
            |leader| async move { leader.add_learner(id, member(id)).await },
            |status| status.members.contains_key(&id),
        )
    }

    pub fn remove_member(&mut self, id: u64) -> Result<()> {
        self.change(
            "a member was not removed",
            |leader| async move { leader.remove(id).await },
            |status| !status.members.contains_key(&id),
        )
    }

    /// Reinstalls the server on `machine`. The swap of its old and new IDs needs joint consensus, during which the request
    /// is cancelled and a learner is added. The leader must still complete the swap.
    pub fn add_learner_during_swap(&mut self, learner: u64, machine: u64) -> Result<()> {
        let (old_id, new_id) = (self.cluster.installed(machine)?.id, new_server_id());
        self.stop(machine, true);
        self.cluster.install(machine, new_id);
        self.sim.bounce(name(machine));
        let member = self.cluster.member(machine);
        self.change(
            "a reinstalled server was not added",
            |leader| {
                let member = member.clone();
                async move { leader.add_learner(new_id, member).await }
            },
            |status| status.members.contains_key(&new_id),
        )?;

        self.cluster.record.note("operator", "cancels a swap");
        self.change(
            "a swap did not start",
            |leader| async move {
                let entered = async {
                    while !leader.status().in_joint_consensus {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = entered => {}
                    _ = leader.promote(new_id) => {}
                }
            },
            |status| status.in_joint_consensus || status.voters.contains(&new_id),
        )?;

        self.add_learner(learner)?;
        self.wait(CHANGE_MS, "a removed voter stayed as a learner", |world| {
            let status = world.leader_status();
            status.is_some_and(|status| !status.members.contains_key(&old_id))
        })
    }

    /// Repeats a request to the leader until the request has returned and the leader's status satisfies `is_done`.
    fn change<F>(
        &mut self,
        failure: &str,
        request: impl Fn(Arc<Replica>) -> F,
        is_done: impl Fn(ReplicaStatus) -> bool,
    ) -> Result<()>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let mut pending: Option<JoinHandle<_>> = None;
        self.wait(CHANGE_MS, failure, |world| {
            if pending.as_ref().is_some_and(|task| !task.is_finished()) {
                return false;
            }
            if world.leader_status().is_some_and(&is_done) {
                return true;
            }
            pending = world.cluster.on_leader(&request);
            false
        })
    }
}
