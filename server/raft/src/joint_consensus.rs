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
const LOOK: Duration = Duration::from_secs(2);

impl Core {
    /// Where the log has the first step of a change without its second.
    fn half_done(&self) -> Option<LogId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let config = &metrics.membership_config;
        let half = config.membership().get_joint_config().len() > 1;
        half.then(|| *config.log_id()).flatten()
    }

    /// For as long as this replica runs.
    pub async fn finish_changes(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        let mut before = None;
        loop {
            let leads = leadership.borrow_and_update().is_leader;
            let half_done = self.half_done().filter(|_| leads);
            if half_done.is_some() && half_done == before {
                // To the voters that there are to be anyway.
                let second_step = ChangeMembers::AddVoterIds(BTreeSet::new());
                match self.raft.change_membership(second_step, false).await {
                    Ok(_) => tracing::info!("finished a change of the voters that was half done"),
                    Err(error) => {
                        tracing::debug!(error = %describe::raft(&error, describe::write), "a change of the voters is half done")
                    }
                }
            }
            before = half_done;
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(LOOK), if leads => {}
                changed = leadership.changed(), if !leads => if changed.is_err() { return },
            }
        }
    }
}
