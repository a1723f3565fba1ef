//! Changes of the voters that nobody goes on with: the leader that made one was lost between its two steps.
//!
//! Until the second step, a majority of the voters before the change has to agree, and one of those after it. Of three
//! servers, the third of which was just given its vote, either of the two others can then not be lost. So whoever leads
//! takes the second step.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;

use crate::describe;
use crate::entry::LogId;
use crate::replica::Core;

/// A change that is between its steps at two looks is one that nobody goes on with.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl Core {
    /// Where the log has the first step of a change without its second.
    fn joint_config_id(&self) -> Option<LogId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let config = &metrics.membership_config;
        let is_joint = config.membership().get_joint_config().len() > 1;
        is_joint.then(|| *config.log_id()).flatten()
    }

    /// For as long as this replica runs.
    pub async fn complete_joint_consensus(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        let mut previous = None;
        loop {
            let is_leader = leadership.borrow_and_update().is_leader;
            let joint_id = self.joint_config_id().filter(|_| is_leader);
            if joint_id.is_some() && joint_id == previous {
                // To the voters that there are to be anyway.
                let second_step = ChangeMembers::AddVoterIds(BTreeSet::new());
                match self.raft.change_membership(second_step, false).await {
                    Ok(_) => tracing::info!("completed an interrupted membership change"),
                    Err(error) => {
                        tracing::debug!(error = %describe::raft(&error, describe::write), "failed to complete an interrupted membership change")
                    }
                }
            }
            previous = joint_id;
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL), if is_leader => {}
                changed = leadership.changed(), if !is_leader => if changed.is_err() { return },
            }
        }
    }
}
