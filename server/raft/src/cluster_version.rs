//! What the members agree on: the [level](trireme_state::level) of what may be in their log.
//!
//! A leader asks the members what they can apply. When all have been able to apply more than is agreed on for as long as
//! an operator may want to take an upgrade back, it raises the level. What must never be is a member that cannot apply
//! what is in the log:
//!
//! - A server is added once it has said that it can apply the agreed level.
//! - On a leader, adding a server and raising the level exclude each other until the log has what came of it.
//! - A leader compares only when it has applied what earlier leaders may have left, up to its own term's first entry, and
//!   proposes for this term alone. So whatever another leader did is either seen, or will never be committed.
//!
//! - Before either, the members concerned close their stores to releases that do not know the level. So nobody who has
//!   said that it can apply something comes back as one who cannot.
//!
//! A member that does not answer holds the level back.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::impls::ProgressResponder;
use openraft::raft::Precondition;
use openraft::vote::leader_id_std::CommittedLeaderId;
use tokio::time::Instant;
use tonic::{Code, Status};
use trireme_proto::raft::{DescribeRequest, Description};
use trireme_state::{Command, FIRST_LEVEL, LEVEL, Level, Meta};

use crate::describe;
use crate::entry::Proposal;
use crate::link::Purpose;
use crate::machine::called_back;
use crate::member::{Member, Rise};
use crate::membership::answer;
use crate::message::{ChangeAnswer, ReadAnswer};
use crate::replica::Core;

/// The members are asked this often in the time that the level waits.
const LOOKS: u32 = 60;
/// But no more often and no more seldom than this.
const LOOK_LEAST: Duration = Duration::from_millis(100);
const LOOK_MOST: Duration = Duration::from_secs(60);
/// A server that is to be added has this long to answer: its dial may have failed a moment ago.
const INTRODUCTION: Duration = Duration::from_secs(5);
const INTRODUCTION_PAUSE: Duration = Duration::from_millis(100);

/// Another release in this one's place. Only the simulator and tests ask for it, on the very build that ships.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    /// Commit 12b4c14: knows no levels, so nobody can ask it for them.
    First,
    #[default]
    This,
    /// Knows one command more.
    Next,
}

impl Release {
    /// The greatest level that it can apply.
    pub fn level(self) -> Level {
        match self {
            Release::First => FIRST_LEVEL,
            Release::This => LEVEL,
            Release::Next => LEVEL + 1,
        }
    }
}

/// Since when all members have been able to apply a level that is not agreed on yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Able {
    level: Level,
    since: Instant,
}

/// After a look: `all` can apply so much, if all have answered.
fn look(before: Option<Able>, agreed: Level, all: Option<Level>, now: Instant) -> Option<Able> {
    let Some(all) = all else { return before };
    match before {
        Some(able) if agreed < able.level && able.level <= all => Some(able),
        _ => (agreed < all).then_some(Able {
            level: all,
            since: now,
        }),
    }
}

impl Core {
    /// What all members have agreed to understand, as far as this replica has applied.
    pub fn agreed(&self) -> Level {
        self.applied.progress().level
    }

    /// What this server says of itself.
    pub fn description(&self) -> Description {
        Description {
            least_level: FIRST_LEVEL,
            greatest_level: self.timing.release.level(),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.cluster.clone().unwrap_or_default(),
        }
    }

    /// Closes this server's store to releases that do not know this level, if it knows it itself.
    pub async fn get_ready(&self, level: Level) -> io::Result<()> {
        if level <= FIRST_LEVEL || level > self.timing.release.level() {
            return Ok(());
        }
        called_back(|done| self.engine.raise(level, done)).await
    }

    /// What a server can apply, once it is ready for `level`.
    async fn ask(&self, id: u64, member: &Member, level: Level) -> Result<Description, Status> {
        let mut client = self.links.get(id, member, Purpose::Log).client();
        let asked = client.describe(DescribeRequest { ready_for: level });
        match tokio::time::timeout(self.timing.election(), asked).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(Description {
                least_level: FIRST_LEVEL,
                greatest_level: FIRST_LEVEL,
                ..Description::default()
            }),
            Ok(Err(status)) => Err(status),
            Err(_) => Err(Status::deadline_exceeded("no answer in time")),
        }
    }

    /// The greatest level that every member can apply, once all are ready for `level`; `None` while one does not answer.
    async fn all_can_apply(&self, level: Level) -> Option<Level> {
        if self.timing.raise_unasked {
            return Some(self.timing.release.level());
        }
        self.get_ready(level).await.ok()?;
        let members = self.status().members;
        let others = members.iter().filter(|(id, _)| **id != self.id);
        let asked = others.map(|(id, member)| self.ask(*id, member, level));
        let answers = futures_util::future::join_all(asked).await;
        let own = self.timing.release.level();
        answers.into_iter().try_fold(own, |least, answer| {
            answer.ok().map(|answer| least.min(answer.greatest_level))
        })
    }

    /// This server's term as the leader, once everything is applied that earlier leaders may have agreed on.
    async fn settled(&self) -> Option<CommittedLeaderId<u64>> {
        let term = self.raft.as_leader().ok()?.to_committed_leader_id();
        let ReadAnswer::Index(index) = self.read_index_as_leader().await else {
            return None;
        };
        let deadline = Instant::now() + self.timing.read();
        self.wait_applied(index, deadline).await.then_some(term)
    }

    /// Raises the level when it is time, for as long as this replica runs.
    pub async fn keep_agreeing(self: Arc<Self>) {
        let wait = Duration::from_millis(self.timing.raise_ms);
        let pause = (wait / LOOKS).clamp(LOOK_LEAST, LOOK_MOST);
        let mut leadership = self.leadership.clone();
        let mut able = None;
        loop {
            let leads = leadership.borrow_and_update().is_leader;
            if !leads || self.agreed() >= self.timing.release.level() {
                able = None;
                self.tell_rise(able, wait);
                tokio::select! {
                    () = self.stop.cancelled() => return,
                    changed = leadership.changed() => if changed.is_err() { return },
                }
                continue;
            }
            let all = self.all_can_apply(FIRST_LEVEL).await;
            able = look(able, self.agreed(), all, Instant::now());
            self.tell_rise(able, wait);
            if let Some(Able { level, since }) = able
                && since.elapsed() >= wait
            {
                self.raise(level).await;
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn tell_rise(&self, able: Option<Able>, wait: Duration) {
        self.rise.send_replace(able.map(|able| Rise {
            level: able.level,
            at: able.since + wait,
        }));
    }

    /// Without the wait, which is for the sake of what an older release has stored.
    pub async fn begin_at_greatest_level(&self) -> bool {
        let greatest = self.timing.release.level();
        let is_used = || self.applied.progress().revision > Meta::default().revision;
        if !is_used() && self.agreed() < greatest {
            self.raise(greatest).await;
        }
        is_used() || self.agreed() >= greatest
    }

    /// Raises the level, if all members can apply it at this very moment.
    async fn raise(&self, level: Level) {
        let _alone = self.agreement.lock().await;
        let Some(term) = self.settled().await else {
            return;
        };
        if self.agreed() >= level {
            return;
        }
        // Nobody is asked to get ready in vain, as long as that can be known.
        for ready_for in [FIRST_LEVEL, level] {
            if self
                .all_can_apply(ready_for)
                .await
                .is_none_or(|all| all < level)
            {
                return;
            }
        }
        let (responder, written) = ProgressResponder::complete_only();
        let command = Proposal::encode(&Command::Raise { level });
        let proposed = self.raft.write(command).with_leader(term);
        // Waited for to the end: only then may a server be added again.
        let raised = match proposed.responder(responder).await {
            Ok(()) => written.await,
            Err(fatal) => {
                tracing::debug!(%fatal, "raising the level");
                return;
            }
        };
        match raised {
            Ok(Ok(_)) => tracing::info!(level, "all members have agreed on a level"),
            Ok(Err(error)) => {
                tracing::warn!(level, error = %describe::write(&error), "the level was not raised")
            }
            Err(_) => {}
        }
    }

    /// Adds a server that can apply what is agreed on, and waits until it is sent the log.
    pub async fn add_as_leader(self: Arc<Self>, id: u64, member: Member) -> ChangeAnswer {
        let adding = self.agreement.lock().await;
        let Some(term) = self.settled().await else {
            return ChangeAnswer::NotLeader { leader: None };
        };
        if let Err(why) = self.introduce(id, &member).await {
            return ChangeAnswer::Refused { why };
        }
        let new = ChangeMembers::AddNodes(BTreeMap::from([(id, member)]));
        let this_term = Precondition::CommittedLeaderId {
            committed_leader_id: term,
        };
        let added = answer(self.raft.change_membership_if(new, true, [this_term]).await);
        drop(adding);
        if matches!(added, ChangeAnswer::Done) {
            let metrics = self.raft.wait(None);
            let sent = metrics.metrics(
                |metrics| {
                    let members = metrics.membership_config.membership();
                    let followed = metrics.replication.as_ref();
                    members.get_node(&id).is_none()
                        || followed.is_none_or(|followed| followed.contains_key(&id))
                },
                "a new member is followed",
            );
            // It ends with Raft.
            sent.await.ok();
        }
        added
    }

    /// Asks a server that is to be added what it can apply; an error says why it cannot be added.
    async fn introduce(&self, id: u64, member: &Member) -> Result<(), String> {
        let deadline = Instant::now() + INTRODUCTION;
        let described = loop {
            match self.ask(id, member, self.agreed()).await {
                Ok(described) => break described,
                Err(status) if Instant::now() >= deadline => {
                    let why = describe::status(&status);
                    return Err(format!(
                        "server {member} does not say what it can apply: {why}"
                    ));
                }
                Err(_) => tokio::time::sleep(INTRODUCTION_PAUSE).await,
            }
        };
        let agreed = self.agreed();
        let Description {
            least_level,
            greatest_level,
            program,
            cluster,
        } = described;
        if agreed > greatest_level {
            return Err(format!(
                "the servers have agreed on level {agreed}, and the release that {member} runs applies no more than \
                 level {greatest_level}: start it with a release as new as theirs"
            ));
        }
        if agreed < least_level {
            return Err(format!(
                "the servers have agreed on level {agreed}, and trireme {program}, which {member} runs, applies no less \
                 than level {least_level}: upgrade them to a release between first"
            ));
        }
        match &self.cluster {
            Some(ours) if !cluster.is_empty() && *ours != cluster => {
                Err(format!("server {member} is of another cluster"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_waits_from_when_all_could_apply_it() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let able = |level, seconds| {
            Some(Able {
                level,
                since: after(seconds),
            })
        };
        assert_eq!(look(None, 1, Some(1), after(0)), None);
        assert_eq!(look(None, 1, None, after(1)), None);
        assert_eq!(look(None, 1, Some(2), after(2)), able(2, 2));
        // One is away, as while it is started again.
        assert_eq!(look(able(2, 2), 1, None, after(3)), able(2, 2));
        // One has come back as an older release, and then as this one.
        assert_eq!(look(able(2, 2), 1, Some(1), after(4)), None);
        assert_eq!(look(None, 1, Some(2), after(5)), able(2, 5));
        // All can apply even more: what they could apply before comes first.
        assert_eq!(look(able(2, 5), 1, Some(3), after(6)), able(2, 5));
        assert_eq!(look(able(2, 5), 2, Some(3), after(7)), able(3, 7));
        assert_eq!(look(able(3, 7), 1, Some(2), after(8)), able(2, 8));
        assert_eq!(look(able(3, 7), 3, Some(3), after(9)), None);
    }
}
