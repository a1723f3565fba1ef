//! Pauses the heartbeats of a leader that has lost its quorum.
//!
//! A follower rejects votes while it receives heartbeats. A leader that reaches only a minority could therefore keep a
//! connected quorum from electing another leader. Between two pauses, the leader sends heartbeats to find out whether
//! its quorum is back.
//!
//! openraft has such a pause too, but its length cannot adapt to the RTT. It also starts as soon as the leader lease
//! expires, which would turn a short stall of the leader into an election.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::node::RaftNode;
use crate::elections::timeouts::ElectionTimeouts;
use crate::fault_point::FaultPoint;

/// Interval at which a leader that has paused its heartbeats checks whether the pause can end early.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Pauses and resumes heartbeats while this server is the leader. Runs until the replica stops.
///
/// Dropping `paused` fails the heartbeats that wait for a pause to end. openraft never cancels a heartbeat, and its
/// task keeps the store open.
pub async fn pause_heartbeats_without_quorum(
    node: Arc<RaftNode>,
    timeouts: Arc<ElectionTimeouts>,
    paused: watch::Sender<bool>,
) {
    let mut leadership = node.leadership.clone();
    let pausing = async {
        while leadership.wait_for(|now| now.is_leader).await.is_ok() {
            let observed = *leadership.borrow();
            let quorum_timeout = node.timing.election() + timeouts.campaign_spacing();
            tokio::time::sleep(quorum_timeout).await;
            let lacks_quorum = || {
                *node.leadership.borrow() == observed
                    && node
                        .quorum_silence()
                        .is_none_or(|silence| silence > quorum_timeout)
            };
            if !lacks_quorum() || FaultPoint::HeartbeatWithoutQuorum.fires() {
                continue;
            }

            // Double the time that a follower needs, because its clock and its measurements differ from these.
            let end = Instant::now() + 2 * timeouts.longest_election();
            paused.send_replace(true);
            while lacks_quorum() && Instant::now() < end {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            paused.send_replace(false);
        }
    };
    node.stop.run_until_cancelled(pausing).await;
}
