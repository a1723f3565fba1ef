//! The startup decision: whether a server resumes, joins, bootstraps, waits or refuses to start.
//!
//! It is a pure function of the data directory, the flags and the other servers' responses. The server writes nothing
//! before it has decided. The store and its encryption key are checked later, when the store is opened.
//! `cluster/startup/tests.rs` tests the decision for every combination of its inputs, which it reads from real files.

/// The state of a file at start-up. A stale file, or one from another cluster, is valid, but has other contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum File<T> {
    Missing,
    /// The file is empty, truncated or corrupt.
    Unreadable,
    Valid(T),
}

/// Identifies a key pair. A certificate and its private key have the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(pub u64);

/// The key information in `server.json` or its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A witness has no keys.
    Witness,
    /// Release 0.2.0 and earlier do not record the service account key.
    Server { service_account_key: Option<KeyId> },
}

/// The files of one CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaFiles {
    pub certificate: File<KeyId>,
    pub key: File<KeyId>,
    /// The new key, while the CA is being replaced.
    pub next_key: File<KeyId>,
}

impl CaFiles {
    fn is_usable(self) -> bool {
        matches!(self.certificate, File::Valid(_))
            && (self.key == self.certificate || self.next_key == self.certificate)
    }
}

/// The files in the data directory that the server cannot create again. It replaces any other file that is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contents {
    pub identity: File<Role>,
    pub identity_copy: File<Role>,
    pub ca: CaFiles,
    pub peer_ca: CaFiles,
    pub service_account_key: File<KeyId>,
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
    UnusableCa,
    UnusablePeerCa,
    UnusableServiceAccountKey,
    /// The identity and the service account key belong to different clusters.
    MixedClusters,
    TokenRequired,
    NoServer,
}

pub fn decide(contents: Contents, flags: Flags, existing: ExistingCluster) -> Decision {
    if let Some(marker) = contents.marker {
        return Decision::Refuse(Refusal::Marked(marker));
    }
    let (role, decision) = match (contents.identity, contents.identity_copy) {
        (File::Valid(role), _) => (role, Decision::Resume),
        (_, File::Valid(role)) => (role, Decision::ResumeFromCopy),
        (File::Missing, File::Missing) if !contents.has_data => {
            return decide_for_new_server(flags, existing);
        }
        _ => return Decision::Refuse(Refusal::IdentityLost),
    };
    check_keys(&contents, role).map_or_else(Decision::Refuse, |()| decision)
}

fn check_keys(contents: &Contents, role: Role) -> Result<(), Refusal> {
    let Role::Server {
        service_account_key: expected,
    } = role
    else {
        return Ok(());
    };
    if !contents.ca.is_usable() {
        return Err(Refusal::UnusableCa);
    }
    if !contents.peer_ca.is_usable() {
        return Err(Refusal::UnusablePeerCa);
    }

    match (contents.service_account_key, expected) {
        (File::Missing | File::Unreadable, _) => Err(Refusal::UnusableServiceAccountKey),
        (File::Valid(found), Some(expected)) if found != expected => Err(Refusal::MixedClusters),
        (File::Valid(_), _) => Ok(()),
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
