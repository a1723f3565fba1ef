//! The startup decision: whether a server resumes, joins, bootstraps, waits or refuses to start.
//!
//! It is a pure function of the data directory, the flags and the other servers' responses. The server writes nothing
//! before it has decided. The store and its encryption key are checked later, when the store is opened.

/// The state of `server.json`, or of its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityFile {
    Missing,
    Unreadable,
    Valid,
}

/// The state of the files in the data directory.
#[derive(Clone, Copy, Debug)]
pub struct Contents {
    pub identity: IdentityFile,
    pub identity_copy: IdentityFile,
    /// True if a CA or the service account key is missing or damaged, or does not match the other files.
    pub has_unusable_key: bool,
    /// True if the store has data, or if a file shows that a server has run here. Keys alone do not, because an
    /// interrupted bootstrap or join leaves keys that protect nothing.
    pub has_data: bool,
    pub marker: Option<Marker>,
}

/// A file that keeps the server from starting until an operator has acted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    Fenced,
    InterruptedSetAside,
}

/// The flags that say how a new server becomes part of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Flags {
    pub bootstrap: bool,
    pub join: JoinList,
    pub has_token: bool,
}

/// This server's relation to the addresses in `--join`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinList {
    Empty,
    BeginsWithThisServer,
    BeginsWithAnotherServer,
}

/// The result of looking for a cluster that this machine already belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingCluster {
    Unknown,
    NotFound,
    Found,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Start the server that the directory contains. If its store does not open, [`super::repair`] decides the rest.
    Resume,
    /// Restore `server.json` from its copy, and resume.
    ResumeFromCopy,
    Join,
    /// Look for an existing cluster, and decide again.
    LookForCluster,
    Bootstrap,
    /// Wait for the data directory to appear, because this machine belongs to a cluster that it has no token for.
    Wait,
    Refuse(Refusal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Marked(Marker),
    /// The directory has data or a damaged identity. A new identity would replace the keys that protect that data.
    IdentityLost,
    UnusableKey,
    TokenRequired,
    NoServer,
}

pub fn decide(contents: Contents, flags: Flags, existing: ExistingCluster) -> Decision {
    use IdentityFile::{Missing, Valid};

    if let Some(marker) = contents.marker {
        return Decision::Refuse(Refusal::Marked(marker));
    }
    match (contents.identity, contents.identity_copy) {
        (Valid, _) | (_, Valid) if contents.has_unusable_key => {
            Decision::Refuse(Refusal::UnusableKey)
        }
        (Valid, _) => Decision::Resume,
        (_, Valid) => Decision::ResumeFromCopy,
        (Missing, Missing) if !contents.has_data => decide_for_new_server(flags, existing),
        _ => Decision::Refuse(Refusal::IdentityLost),
    }
}

fn decide_for_new_server(flags: Flags, existing: ExistingCluster) -> Decision {
    // A token names a CA, so it proves that the cluster exists.
    if flags.join != JoinList::Empty && flags.has_token {
        return Decision::Join;
    }
    let may_bootstrap = flags.bootstrap && flags.join != JoinList::BeginsWithAnotherServer;
    if !may_bootstrap {
        return Decision::Refuse(match flags.join {
            JoinList::Empty => Refusal::NoServer,
            _ => Refusal::TokenRequired,
        });
    }

    match existing {
        ExistingCluster::Unknown => Decision::LookForCluster,
        ExistingCluster::NotFound => Decision::Bootstrap,
        ExistingCluster::Found => Decision::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [IdentityFile; 3] = [
        IdentityFile::Missing,
        IdentityFile::Unreadable,
        IdentityFile::Valid,
    ];
    const LISTS: [JoinList; 3] = [
        JoinList::Empty,
        JoinList::BeginsWithThisServer,
        JoinList::BeginsWithAnotherServer,
    ];
    const MARKERS: [Option<Marker>; 3] = [
        None,
        Some(Marker::Fenced),
        Some(Marker::InterruptedSetAside),
    ];
    const RESULTS: [ExistingCluster; 3] = [
        ExistingCluster::Unknown,
        ExistingCluster::NotFound,
        ExistingCluster::Found,
    ];

    fn all_contents() -> Vec<Contents> {
        let mut all = Vec::new();
        for identity in FILES {
            for identity_copy in FILES {
                for has_data in [false, true] {
                    for has_unusable_key in [false, true] {
                        all.extend(MARKERS.map(|marker| Contents {
                            identity,
                            identity_copy,
                            has_unusable_key,
                            has_data,
                            marker,
                        }));
                    }
                }
            }
        }
        all
    }

    fn all_flags() -> Vec<Flags> {
        let mut all = Vec::new();
        for join in LISTS {
            for bootstrap in [false, true] {
                all.extend([false, true].map(|has_token| Flags {
                    bootstrap,
                    join,
                    has_token,
                }));
            }
        }
        all
    }

    /// Asserts that `holds` is true for every input and its decision.
    fn assert_always(holds: impl Fn(Contents, Flags, ExistingCluster, Decision) -> bool) {
        for contents in all_contents() {
            for flags in all_flags() {
                for existing in RESULTS {
                    let decision = decide(contents, flags, existing);
                    assert!(
                        holds(contents, flags, existing, decision),
                        "{contents:?}, {flags:?}, {existing:?}: {decision:?}"
                    );
                }
            }
        }
    }

    fn is_empty(contents: Contents) -> bool {
        contents.identity == IdentityFile::Missing
            && contents.identity_copy == IdentityFile::Missing
            && !contents.has_data
            && contents.marker.is_none()
    }

    #[test]
    fn keys_are_written_only_into_an_empty_directory() {
        assert_always(|contents, _, _, decision| {
            is_empty(contents) || !matches!(decision, Decision::Bootstrap | Decision::Join)
        });
    }

    #[test]
    fn a_cluster_is_created_only_on_request_and_after_a_search() {
        assert_always(|_, flags, existing, decision| {
            decision != Decision::Bootstrap
                || (flags.bootstrap && existing == ExistingCluster::NotFound)
        });
    }

    #[test]
    fn with_a_shared_configuration_only_the_first_server_bootstraps_and_only_without_a_token() {
        assert_always(|_, flags, _, decision| {
            let is_shared = flags.join != JoinList::Empty;
            let is_founder = flags.join == JoinList::BeginsWithThisServer && !flags.has_token;
            decision != Decision::Bootstrap || !is_shared || is_founder
        });
    }

    #[test]
    fn a_server_with_its_identity_and_keys_resumes_with_any_flags_unless_it_is_marked() {
        assert_always(|contents, _, _, decision| {
            let has_identity =
                [contents.identity, contents.identity_copy].contains(&IdentityFile::Valid);
            let resumes = matches!(decision, Decision::Resume | Decision::ResumeFromCopy);
            resumes == (has_identity && !contents.has_unusable_key && contents.marker.is_none())
        });
    }

    #[test]
    fn a_new_server_joins_or_bootstraps_when_it_can() {
        assert_always(|contents, flags, existing, decision| {
            let is_alone = flags.join == JoinList::Empty && existing == ExistingCluster::NotFound;
            if is_empty(contents) && flags.join != JoinList::Empty && flags.has_token {
                decision == Decision::Join
            } else if is_empty(contents) && flags.bootstrap && is_alone {
                decision == Decision::Bootstrap
            } else {
                true
            }
        });
    }
}
