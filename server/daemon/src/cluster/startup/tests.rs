//! Tests the startup decision for every state of every file in the data directory, with all flags and all responses of the
//! other servers.
//!
//! Each file is put into each state in a real directory, and inspected. The decision then runs on every combination of
//! the results, and is compared with what the test knows about where the files came from.

use std::fs;
use std::path::Path;

use tempfile::TempDir;
use trireme_identity::{CertificateAuthority, Credential};

use super::*;
use crate::decision::startup::Contents;
use crate::storage::directory::tests::FIRST_RELEASE;
use crate::storage::directory::{SETTING_ASIDE, TOKEN_PUBLISHED};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Intact,
    Missing,
    Empty,
    Truncated,
    /// From before a CA rotation and a forced recovery, and from release 0.2.0.
    Stale,
    FromAnotherCluster,
}

use State::*;

const STATES: [State; 6] = [Intact, Missing, Empty, Truncated, Stale, FromAnotherCluster];

/// Copies what was found in one file from one result of [`inspect`] to another.
type CopyField = fn(&Contents, &mut Contents);

/// The files that the decision depends on.
const DECISIVE_FILES: [(&str, CopyField); 7] = [
    (IDENTITY, |from, to| to.identity = from.identity),
    (IDENTITY_COPY, |from, to| {
        to.identity_copy = from.identity_copy
    }),
    ("tls/ca.pem", |from, to| {
        to.ca.certificate = from.ca.certificate
    }),
    ("tls/ca-key.pem", |from, to| to.ca.key = from.ca.key),
    ("tls/peer-ca.pem", |from, to| {
        to.peer_ca.certificate = from.peer_ca.certificate
    }),
    ("tls/peer-ca-key.pem", |from, to| {
        to.peer_ca.key = from.peer_ca.key
    }),
    (SERVICE_ACCOUNT_KEY, |from, to| {
        to.service_account_key = from.service_account_key
    }),
];
/// The files that show that a server has run in the directory.
const DATA_FILES: [&str; 5] = [
    "members.json",
    "repair.json",
    "kubeconfig",
    TOKEN_PUBLISHED,
    "store/store.json",
];

/// Three versions of a server's data directory, and the one under test.
struct Fixture {
    folder: TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let fixture = Fixture {
            folder: tempfile::tempdir().unwrap(),
        };
        let mut identity: Identity = serde_json::from_str(FIRST_RELEASE).unwrap();
        for version in ["stale", "foreign"] {
            let directory = fixture.directory(version);
            bootstrap(&directory, &identity).unwrap();
            directory.copy_identity().unwrap();
            fs::create_dir(directory.store()).unwrap();
            for file in DATA_FILES {
                directory.write(file, version).unwrap();
            }
        }
        protect_identity(&fixture.directory("foreign"), &mut identity.clone()).unwrap();

        fixture.copy("stale", "intact");
        let intact = fixture.directory("intact");
        protect_identity(&intact, &mut identity).unwrap();
        for name in ["ca", "peer-ca"] {
            intact.replace_credential(name, &new_ca()).unwrap();
        }
        fixture.copy("intact", "tested");
        fixture
    }

    fn directory(&self, version: &str) -> Directory {
        Directory::open(&self.folder.path().join(version)).unwrap()
    }

    fn files(&self, version: &str) -> Vec<String> {
        let directory = self.directory(version);
        let mut files = Vec::new();
        for parent in ["", "tls", "store"] {
            for entry in fs::read_dir(directory.path(parent))
                .unwrap()
                .map(Result::unwrap)
            {
                if entry.path().is_file() {
                    files.push(
                        Path::new(parent)
                            .join(entry.file_name())
                            .display()
                            .to_string(),
                    );
                }
            }
        }
        files
    }

    fn copy(&self, from: &str, to: &str) {
        fs::create_dir(self.directory(to).store()).unwrap();
        for file in self.files(from) {
            fs::copy(
                self.directory(from).path(&file),
                self.directory(to).path(&file),
            )
            .unwrap();
        }
    }

    fn set(&self, file: &str, state: State) {
        let read = |version| fs::read(self.directory(version).path(file)).unwrap();
        let path = self.directory("tested").path(file);
        let content = match state {
            Missing => return fs::remove_file(path).unwrap(),
            Intact => read("intact"),
            Empty => Vec::new(),
            Truncated => read("intact")[..read("intact").len() / 2].to_vec(),
            Stale => read("stale"),
            FromAnotherCluster => read("foreign"),
        };
        fs::write(path, content).unwrap();
    }

    fn inspect(&self) -> Contents {
        inspect(&self.directory("tested")).unwrap()
    }

    /// Inspects the directory while `file` is in `state`.
    fn inspect_with(&self, file: &str, state: State) -> Contents {
        self.set(file, state);
        let contents = self.inspect();
        self.set(file, Intact);
        contents
    }

    /// Returns every combination of the decisive files' states, and what the server finds in each. Of the states of a file
    /// that give the same result, only the first is used.
    fn combinations(&self) -> Vec<(Origins, Contents)> {
        let intact = self.inspect();
        let mut combinations = vec![(Origins([Intact; 7]), intact)];
        for (index, (file, copy_field)) in DECISIVE_FILES.into_iter().enumerate() {
            let mut results: Vec<(State, Contents)> = Vec::new();
            for state in STATES {
                let found = self.inspect_with(file, state);
                let mut expected = intact;
                copy_field(&found, &mut expected);
                assert_eq!(found, expected, "{file} affects another file's result");
                if results.iter().all(|(_, earlier)| *earlier != found) {
                    results.push((state, found));
                }
            }

            let earlier = std::mem::take(&mut combinations);
            for (state, found) in &results {
                for (mut origins, mut contents) in earlier.iter().copied() {
                    origins.0[index] = *state;
                    copy_field(found, &mut contents);
                    combinations.push((origins, contents));
                }
            }
        }
        combinations
    }
}

fn new_ca() -> Credential {
    let ca = CertificateAuthority::generate("next").unwrap();
    Credential {
        certificate_pem: ca.certificate_pem().to_owned(),
        key_pem: ca.key_pem().to_owned(),
    }
}

/// The state of each of the [`DECISIVE_FILES`].
#[derive(Clone, Copy, Debug)]
struct Origins([State; 7]);

impl Origins {
    fn has_no_identity(self) -> bool {
        self.0[..2] == [Missing, Missing]
    }

    /// Returns true if there is an identity, and no file contradicts another. A CA whose certificate and key were both
    /// replaced is consistent: the store detects that for the peer CA, and the other servers reject the other CA.
    fn is_consistent(self) -> bool {
        let is_readable = |state| matches!(state, Intact | Stale | FromAnotherCluster);
        let [
            identity,
            copy,
            ca,
            ca_key,
            peer_ca,
            peer_ca_key,
            account_key,
        ] = self.0;
        let identity = if is_readable(identity) {
            identity
        } else {
            copy
        };

        [identity, ca, peer_ca, account_key]
            .into_iter()
            .all(is_readable)
            && ca == ca_key
            && peer_ca == peer_ca_key
            && (identity == Stale || identity == account_key)
    }
}

fn all_flags_and_responses() -> Vec<(Flags, ExistingCluster)> {
    use ExistingCluster::{Found, NotFound, Unknown};
    use JoinList::{BeginsWithAnotherServer, BeginsWithThisServer};

    let mut all = Vec::new();
    for join in [
        JoinList::Empty,
        BeginsWithThisServer,
        BeginsWithAnotherServer,
    ] {
        for bootstrap in [false, true] {
            for has_token in [false, true] {
                let flags = Flags {
                    bootstrap,
                    join,
                    has_token,
                };
                all.extend([Unknown, NotFound, Found].map(|existing| (flags, existing)));
            }
        }
    }
    all
}

#[test]
fn every_combination_of_files_resumes_only_if_consistent_and_writes_keys_only_if_empty() {
    let surroundings = all_flags_and_responses();
    let combinations = Fixture::new().combinations();
    assert_eq!(combinations.len(), 5 * 5 * 5 * 5 * 5 * 5 * 4);

    for (origins, mut contents) in combinations {
        let is_consistent = origins.is_consistent();
        for has_data in [false, true] {
            contents.has_data = has_data;
            let is_empty = origins.has_no_identity() && !has_data;
            for (flags, existing) in &surroundings {
                let decision = decide(contents, *flags, *existing);
                let is_expected = match decision {
                    Decision::Resume | Decision::ResumeFromCopy => is_consistent,
                    Decision::Refuse(Refusal::TokenRequired | Refusal::NoServer) => is_empty,
                    Decision::Refuse(_) => !is_consistent && !is_empty,
                    _ => is_empty,
                };
                assert!(
                    is_expected,
                    "{origins:?}, data: {has_data}, {flags:?}, {existing:?}: {decision:?}"
                );
            }
        }
    }
}

#[test]
fn a_marker_stops_every_server() {
    let fixture = Fixture::new();
    let surroundings = all_flags_and_responses();
    let combinations = fixture.combinations();
    for (file, marker) in [
        (FENCED, Marker::Fenced),
        (SETTING_ASIDE, Marker::InterruptedSetAside),
    ] {
        fixture.directory("tested").write(file, "").unwrap();
        assert_eq!(fixture.inspect().marker, Some(marker));

        for (_, mut contents) in combinations.iter().copied() {
            contents.marker = Some(marker);
            for (flags, existing) in &surroundings {
                let decision = decide(contents, *flags, *existing);
                assert!(decision == Decision::Refuse(Refusal::Marked(marker)));
            }
        }
    }
}

#[test]
fn no_other_file_affects_the_decision() {
    let fixture = Fixture::new();
    let intact = fixture.inspect();
    let mut others = fixture.files("intact");
    others.retain(|file| DECISIVE_FILES.iter().all(|(decisive, _)| decisive != file));
    assert!(others.len() > DATA_FILES.len());

    for file in others {
        for state in STATES {
            assert_eq!(
                fixture.inspect_with(&file, state),
                intact,
                "{file} {state:?}"
            );
        }
    }
}

#[test]
fn any_trace_of_a_started_server_counts_as_data() {
    let fixture = Fixture::new();
    for file in DATA_FILES {
        fixture.set(file, Missing);
    }
    assert!(!fixture.inspect().has_data);

    for file in DATA_FILES {
        for state in [Intact, Truncated, Stale, FromAnotherCluster] {
            fixture.set(file, state);
            assert!(fixture.inspect().has_data, "{file} {state:?}");
        }
        fixture.set(file, Missing);
    }
}

#[test]
fn a_new_cluster_is_created_only_by_the_first_server_on_request_and_after_a_search() {
    let folder = tempfile::tempdir().unwrap();
    let empty = inspect(&Directory::at(folder.path())).unwrap();
    for (flags, existing) in all_flags_and_responses() {
        let joins = flags.join != JoinList::Empty && flags.has_token;
        let bootstraps = !joins
            && flags.bootstrap
            && flags.join != JoinList::BeginsWithAnotherServer
            && existing == ExistingCluster::NotFound;

        let decision = decide(empty, flags, existing);
        assert_eq!(decision == Decision::Join, joins, "{flags:?}");
        assert_eq!(decision == Decision::Bootstrap, bootstraps, "{flags:?}");
    }
}

fn decide_without_flags(fixture: &Fixture) -> Decision {
    let (flags, existing) = all_flags_and_responses()[0];
    decide(fixture.inspect(), flags, existing)
}

#[test]
fn a_server_resumes_after_an_interrupted_ca_rotation() {
    let fixture = Fixture::new();
    let directory = fixture.directory("tested");
    let next = new_ca();
    for (file, content) in [
        ("tls/ca-next-key.pem", &next.key_pem),
        ("tls/ca.pem", &next.certificate_pem),
    ] {
        directory.write(file, content).unwrap();
        assert_eq!(decide_without_flags(&fixture), Decision::Resume);
    }
}

#[test]
fn files_with_a_byte_order_mark_and_crlf_are_accepted() {
    let fixture = Fixture::new();
    let directory = fixture.directory("tested");
    for (file, _) in DECISIVE_FILES {
        let text = directory.read(file).unwrap().unwrap().replace("\r\n", "\n");
        let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        directory.write(file, &text).unwrap();
    }
    assert_eq!(decide_without_flags(&fixture), Decision::Resume);
}

#[test]
fn a_refusal_names_the_key_that_causes_it() {
    let fixture = Fixture::new();
    for (file, _) in &DECISIVE_FILES[2..] {
        for state in [Missing, Empty, Truncated, FromAnotherCluster] {
            fixture.set(file, state);
            let Decision::Refuse(refusal) = decide_without_flags(&fixture) else {
                panic!("{file} {state:?} was accepted");
            };
            let message = explain(refusal, &fixture.directory("tested")).to_string();
            assert!(message.contains(file), "{message}");
        }
        fixture.set(file, Intact);
    }
}
