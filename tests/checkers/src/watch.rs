//! Checker for etcd's watch guarantees (ordered, unique, reliable, atomic and resumable) against the actual writes. It
//! also checks Kubernetes' recovery from a compacted revision: relist, then watch from the list's revision.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::listing::{first_difference, state_at};

/// One change to one key, at a store revision.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Write {
    pub revision: u64,
    pub key: String,
    /// The new value, or `None` for a deletion.
    pub value: Option<u64>,
}

/// A message that a watcher received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Observation {
    Event(Write),
    /// A progress notification: every event up to this revision has been delivered.
    Progress(u64),
}

/// The part of a watch that ran on a single connection. A watch consists of several sessions if the client reconnects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The revision after which events were requested.
    pub after: u64,
    /// If the session starts with a list, the result of that list at revision `after`.
    #[serde(default)]
    pub listed: Option<BTreeMap<String, u64>>,
    pub observations: Vec<Observation>,
    /// True if the server ended the session because the next revision was compacted.
    #[serde(default)]
    pub expired: bool,
}

/// A watch client's local cache. It is the result of the client's last list request, with all later watch events
/// applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub revision: u64,
    pub state: BTreeMap<String, u64>,
}

/// A watch on a key prefix, with its sessions in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watcher {
    pub name: String,
    pub prefix: String,
    pub sessions: Vec<Session>,
    /// The watch client's local cache at the end of the run, or `None` if it never completed a list request.
    #[serde(default)]
    pub view: Option<View>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("watch {watcher}: event {event:?} was never written")]
    Invented { watcher: String, event: Write },
    #[error("watch {watcher}: event {event:?} differs from the write {written:?}")]
    Different {
        watcher: String,
        event: Write,
        written: Write,
    },
    #[error("watch {watcher}: event {event:?} is outside the prefix {prefix:?}")]
    Foreign {
        watcher: String,
        event: Write,
        prefix: String,
    },
    #[error("watch {watcher}: event {event:?} was delivered out of order, after revision {newest}")]
    OutOfOrder {
        watcher: String,
        event: Write,
        newest: u64,
    },
    #[error("watch {watcher}: event {event:?} was delivered twice")]
    Repeated { watcher: String, event: Write },
    #[error("watch {watcher}: write {write:?} was skipped before revision {seen}")]
    Gap {
        watcher: String,
        write: Write,
        seen: u64,
    },
    #[error("watch {watcher}: progress went backwards from revision {newest} to {progress}")]
    ProgressBack {
        watcher: String,
        newest: u64,
        progress: u64,
    },
    #[error(
        "watch {watcher}: resumed after revision {after}, but events were delivered only up to {delivered}"
    )]
    ResumedAhead {
        watcher: String,
        after: u64,
        delivered: u64,
    },
    #[error(
        "watch {watcher}: relisted at revision {revision}, although revision {delivered} was already delivered"
    )]
    ListedBack {
        watcher: String,
        revision: u64,
        delivered: u64,
    },
    #[error(
        "watch {watcher}: rejected as expired after revision {after}, but the store is only compacted up to \
         {compacted}"
    )]
    ExpiredEarly {
        watcher: String,
        after: u64,
        compacted: u64,
    },
    #[error(
        "watch {watcher}: at revision {revision} the view has {found:?} for {key:?}, expected {expected:?}"
    )]
    View {
        watcher: String,
        revision: u64,
        key: String,
        found: Option<u64>,
        expected: Option<u64>,
    },
}

/// Checks that `state`, which is a list result or a watch client's cache, equals the result of applying `writes` up to
/// `revision`.
fn check_view(
    watcher: &Watcher,
    revision: u64,
    state: &BTreeMap<String, u64>,
    writes: &[Write],
) -> Result<(), Violation> {
    let found = state.iter().map(|(key, value)| (key.as_str(), *value));
    let expected = state_at(writes, &watcher.prefix, revision);
    match first_difference(&found.collect(), &expected) {
        None => Ok(()),
        Some((key, found, expected)) => Err(Violation::View {
            watcher: watcher.name.clone(),
            revision,
            key: key.to_owned(),
            found,
            expected,
        }),
    }
}

/// Checks a watch against all writes. No event may repeat within a session, but a session that resumes from an earlier
/// revision receives events again. Events may be skipped only if the watcher lists again. The server may reject a watch
/// as expired only if the watch's revision is before `compacted`.
pub fn check(watcher: &Watcher, writes: &[Write], compacted: u64) -> Result<(), Violation> {
    let name = || watcher.name.clone();
    let mut expected: BTreeMap<(u64, &str), &Write> = BTreeMap::new();
    for write in writes {
        if write.key.starts_with(&watcher.prefix) {
            expected.insert((write.revision, write.key.as_str()), write);
        }
    }

    // The revision up to which all events have been delivered, across all sessions.
    let mut delivered: Option<u64> = None;
    for session in &watcher.sessions {
        if let Some(state) = &session.listed {
            check_view(watcher, session.after, state, writes)?;
            if let Some(delivered) = delivered
                && session.after < delivered
            {
                return Err(Violation::ListedBack {
                    watcher: name(),
                    revision: session.after,
                    delivered,
                });
            }
        } else if let Some(delivered) = delivered
            && session.after > delivered
        {
            return Err(Violation::ResumedAhead {
                watcher: name(),
                after: session.after,
                delivered,
            });
        }

        let mut received: BTreeMap<(u64, &str), ()> = BTreeMap::new();
        let mut newest = session.after;
        let mut complete = session.after;
        // Returns a violation for the first write in the revision range `(complete, up_to]` whose event is not in
        // `received`.
        let gap = |received: &BTreeMap<(u64, &str), ()>, complete: u64, up_to: u64, seen: u64| {
            expected
                .range((complete + 1, "")..(up_to.saturating_add(1), ""))
                .find(|(position, _)| !received.contains_key(position))
                .map(|(_, write)| Violation::Gap {
                    watcher: watcher.name.clone(),
                    write: (*write).clone(),
                    seen,
                })
        };
        for observation in &session.observations {
            match observation {
                Observation::Event(event) => {
                    let position = (event.revision, event.key.as_str());
                    if !event.key.starts_with(&watcher.prefix) {
                        return Err(Violation::Foreign {
                            watcher: name(),
                            event: event.clone(),
                            prefix: watcher.prefix.clone(),
                        });
                    }
                    match expected.get(&position) {
                        None => {
                            return Err(Violation::Invented {
                                watcher: name(),
                                event: event.clone(),
                            });
                        }
                        Some(written) if *written != event => {
                            return Err(Violation::Different {
                                watcher: name(),
                                event: event.clone(),
                                written: (*written).clone(),
                            });
                        }
                        Some(_) => {}
                    }
                    if received.insert(position, ()).is_some() {
                        return Err(Violation::Repeated {
                            watcher: name(),
                            event: event.clone(),
                        });
                    }
                    // Several keys may change at one revision. However, once all events of a revision have been
                    // delivered, no further event may have that revision or an earlier one.
                    if event.revision < newest || event.revision <= complete {
                        return Err(Violation::OutOfOrder {
                            watcher: name(),
                            event: event.clone(),
                            newest: newest.max(complete),
                        });
                    }
                    newest = event.revision;
                    let up_to = event.revision - 1;
                    if let Some(violation) = gap(&received, complete, up_to, event.revision) {
                        return Err(violation);
                    }
                    complete = complete.max(up_to);
                }
                Observation::Progress(progress) => {
                    if *progress < newest {
                        return Err(Violation::ProgressBack {
                            watcher: name(),
                            newest,
                            progress: *progress,
                        });
                    }
                    if let Some(violation) = gap(&received, complete, *progress, *progress) {
                        return Err(violation);
                    }
                    newest = *progress;
                    complete = *progress;
                }
            }
        }

        // The events of a revision are delivered together, so the latest revision is complete if all of its keys have
        // arrived.
        if gap(&received, complete, newest, newest).is_none() {
            complete = newest;
        }

        if session.expired && complete >= compacted {
            return Err(Violation::ExpiredEarly {
                watcher: name(),
                after: complete,
                compacted,
            });
        }
        delivered = Some(delivered.map_or(complete, |before| before.max(complete)));
    }

    if let Some(View { revision, state }) = &watcher.view {
        check_view(watcher, *revision, state, writes)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(revision: u64, key: &str, value: u64) -> Write {
        Write {
            revision,
            key: key.to_string(),
            value: Some(value),
        }
    }

    fn actual_writes() -> Vec<Write> {
        vec![
            write(1, "a/x", 1),
            write(2, "b/x", 2),
            write(3, "a/x", 3),
            write(4, "a/y", 4),
            write(4, "a/z", 4),
            write(5, "a/x", 5),
        ]
    }

    fn event(revision: u64, key: &str, value: u64) -> Observation {
        Observation::Event(write(revision, key, value))
    }

    fn watcher(sessions: Vec<(u64, Vec<Observation>)>) -> Watcher {
        Watcher {
            name: "w".to_string(),
            prefix: "a/".to_string(),
            sessions: sessions
                .into_iter()
                .map(|(after, observations)| Session {
                    after,
                    observations,
                    ..Session::default()
                })
                .collect(),
            view: None,
        }
    }

    #[test]
    fn a_complete_watch_with_a_resumption_is_valid() {
        let observed = watcher(vec![
            (
                0,
                vec![
                    event(1, "a/x", 1),
                    Observation::Progress(2),
                    event(3, "a/x", 3),
                ],
            ),
            (
                3,
                vec![event(4, "a/z", 4), event(4, "a/y", 4), event(5, "a/x", 5)],
            ),
            (5, vec![Observation::Progress(5)]),
        ]);
        assert_eq!(check(&observed, &actual_writes(), 0), Ok(()));
    }

    #[test]
    fn every_anomaly_is_detected() {
        let one = |observations| {
            check(&watcher(vec![(0, observations)]), &actual_writes(), 0).unwrap_err()
        };
        assert!(matches!(
            one(vec![event(3, "a/x", 3)]),
            Violation::Gap { write, .. } if write.revision == 1
        ));
        assert!(matches!(
            one(vec![event(1, "a/x", 1), event(1, "a/x", 1)]),
            Violation::Repeated { .. }
        ));
        assert!(matches!(
            one(vec![
                event(1, "a/x", 1),
                event(3, "a/x", 3),
                event(1, "a/x", 1)
            ]),
            Violation::Repeated { .. }
        ));
        assert!(matches!(
            one(vec![event(2, "b/x", 2)]),
            Violation::Foreign { .. }
        ));
        assert!(matches!(
            one(vec![event(1, "a/x", 9)]),
            Violation::Different { .. }
        ));
        assert!(matches!(
            one(vec![event(9, "a/x", 9)]),
            Violation::Invented { .. }
        ));
        assert!(matches!(
            one(vec![Observation::Progress(1)]),
            Violation::Gap { .. }
        ));
        assert!(matches!(
            one(vec![event(1, "a/x", 1), Observation::Progress(0)]),
            Violation::ProgressBack { .. }
        ));

        // The watch delivers only one of the two events of revision 4, and then an event of revision 5. The missing
        // event must be reported as a gap.
        assert!(matches!(
            one(vec![event(1, "a/x", 1), event(3, "a/x", 3), event(4, "a/y", 4), event(5, "a/x", 5)]),
            Violation::Gap { write, .. } if write.key == "a/z"
        ));
    }

    #[test]
    fn a_resumption_may_go_back_but_not_ahead() {
        let ahead = watcher(vec![(0, vec![event(1, "a/x", 1)]), (3, vec![])]);
        assert!(matches!(
            check(&ahead, &actual_writes(), 0).unwrap_err(),
            Violation::ResumedAhead {
                after: 3,
                delivered: 1,
                ..
            }
        ));
        let back = watcher(vec![
            (0, vec![event(1, "a/x", 1), event(3, "a/x", 3)]),
            (1, vec![event(3, "a/x", 3)]),
        ]);
        assert_eq!(check(&back, &actual_writes(), 0), Ok(()));
        // Only some of the events at revision 4 were delivered, so the watch must resume after revision 3, not after
        // revision 4.
        let half = vec![event(1, "a/x", 1), event(3, "a/x", 3), event(4, "a/y", 4)];
        let torn = watcher(vec![(0, half), (4, vec![])]);
        assert!(matches!(
            check(&torn, &actual_writes(), 0).unwrap_err(),
            Violation::ResumedAhead {
                after: 4,
                delivered: 3,
                ..
            }
        ));
    }

    fn state(pairs: &[(&str, u64)]) -> BTreeMap<String, u64> {
        let pair = |(key, value): &(&str, u64)| ((*key).to_owned(), *value);
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn a_compacted_watch_relists() {
        let mut observed = watcher(vec![
            (0, vec![event(1, "a/x", 1)]),
            (1, vec![]),
            (4, vec![event(5, "a/x", 5)]),
        ]);
        observed.sessions[1].expired = true;
        observed.sessions[2].listed = Some(state(&[("a/x", 3), ("a/y", 4), ("a/z", 4)]));
        observed.view = Some(View {
            revision: 5,
            state: state(&[("a/x", 5), ("a/y", 4), ("a/z", 4)]),
        });
        assert_eq!(check(&observed, &actual_writes(), 3), Ok(()));
        assert!(matches!(
            check(&observed, &actual_writes(), 1).unwrap_err(),
            Violation::ExpiredEarly {
                after: 1,
                compacted: 1,
                ..
            }
        ));

        let mut stale = observed.clone();
        stale.view.as_mut().unwrap().state = state(&[("a/x", 3), ("a/y", 4), ("a/z", 4)]);
        assert!(matches!(
            check(&stale, &actual_writes(), 3).unwrap_err(),
            Violation::View { key, found: Some(3), expected: Some(5), .. } if key == "a/x"
        ));
        let mut torn = observed.clone();
        torn.sessions[2].listed = Some(state(&[("a/x", 3), ("a/y", 4)]));
        assert!(matches!(
            check(&torn, &actual_writes(), 3).unwrap_err(),
            Violation::View { key, revision: 4, found: None, .. } if key == "a/z"
        ));
        let mut back = observed;
        back.sessions[0].observations.push(Observation::Progress(4));
        back.sessions[2].after = 3;
        back.sessions[2].listed = Some(state(&[("a/x", 3)]));
        assert!(matches!(
            check(&back, &actual_writes(), 3).unwrap_err(),
            Violation::Gap { .. }
        ));
        back.sessions[0].observations = vec![event(1, "a/x", 1), event(3, "a/x", 3)];
        back.sessions[2].after = 1;
        back.sessions[2].listed = Some(state(&[("a/x", 1)]));
        assert!(matches!(
            check(&back, &actual_writes(), 3).unwrap_err(),
            Violation::ListedBack {
                revision: 1,
                delivered: 3,
                ..
            }
        ));
    }

    #[test]
    fn old_events_after_progress_are_out_of_order() {
        let observed = watcher(vec![(
            3,
            vec![Observation::Progress(3), event(1, "a/x", 1)],
        )]);
        assert!(matches!(
            check(&observed, &actual_writes(), 0).unwrap_err(),
            Violation::OutOfOrder { .. }
        ));
    }
}
