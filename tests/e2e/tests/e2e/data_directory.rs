//! Starts a real server with each file of its data directory missing, empty, truncated, stale or from another cluster.
//!
//! The server must either serve the cluster's data with the cluster's keys, or exit and change no key. When the file has
//! been put back, it must serve again.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::isolation::in_private_network;
use e2e::process::ChildGuard;
use e2e::{Kubectl, eventually};
use rand::SeedableRng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

const TIMEOUT: Duration = Duration::from_secs(40);
/// The files that no server can create again.
const KEYS: [&str; 6] = [
    "tls/ca.pem",
    "tls/ca-key.pem",
    "tls/peer-ca.pem",
    "tls/peer-ca-key.pem",
    "tls/service-account-key.pem",
    "tls/secrets-key",
];
/// The number of random pairs of changes that are tried after the single ones.
const PAIRS: usize = 60;

#[derive(Clone, Copy, Debug)]
enum State {
    Missing,
    Empty,
    Truncated,
    /// From before a forced recovery, which changes most files.
    Stale,
    FromAnotherCluster,
}

const STATES: [State; 5] = [
    State::Missing,
    State::Empty,
    State::Truncated,
    State::Stale,
    State::FromAnotherCluster,
];

/// A file or directory, relative to the data directory, and the state to put it in.
type Change = (String, State);

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Serves,
    /// The server has exited with this message.
    Exits(String),
}

/// Three copies of a single server's data directory, and a client of that server.
struct Fixture {
    scratch: tempfile::TempDir,
    kubectl: Kubectl,
    /// A service account token that the intact server has issued.
    token: String,
}

/// Returns true if a server may exit because of damage to this file or directory.
fn is_irreplaceable(file: &str) -> bool {
    KEYS.contains(&file) || ["server.json", "store/store.json", "store", "tls"].contains(&file)
}

fn succeed(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(())
}

fn remove(path: &Path) -> Result<()> {
    succeed(Command::new("rm").arg("-rf").arg(path))
}

/// Makes `to` a copy of `from`, which need not exist.
fn replace(from: &Path, to: &Path) -> Result<()> {
    remove(to)?;
    if from.exists() {
        succeed(Command::new("cp").arg("-a").args([from, to]))?;
    }
    Ok(())
}

fn start(data: &Path) -> Result<ChildGuard> {
    let mut server = Command::new(trireme()?);
    server
        .args(["server", "--bootstrap", "--name=s1", "--address=127.0.0.1"])
        .arg("--data")
        .arg(data)
        .stderr(std::fs::File::create(data.with_extension("log"))?);
    Ok(ChildGuard(server.spawn()?))
}

/// Creates a cluster with a Secret and a ServiceAccount. Returns its running server and a client.
fn bootstrap(data: &Path, scratch: &Path) -> Result<(ChildGuard, Kubectl)> {
    let server = start(data)?;
    let kubeconfig = data.with_extension("kubeconfig");
    eventually("the server writes its kubeconfig", TIMEOUT, || {
        Ok(std::fs::copy(data.join("kubeconfig"), &kubeconfig)?)
    })?;

    let kubectl = Kubectl::new("1.37", &kubeconfig, scratch)?;
    eventually("the server accepts a Secret", TIMEOUT, || {
        kubectl.ok(&["create", "secret", "generic", "kept", "--from-literal=a=b"])
    })?;
    kubectl.ok(&["create", "serviceaccount", "client"])?;
    Ok((server, kubectl))
}

impl Fixture {
    fn new() -> Result<Fixture> {
        let scratch = tempfile::tempdir_in(e2e::test_directory())?;
        let path = |name: &str| scratch.path().join(name);
        bootstrap(&path("foreign"), scratch.path())?;

        let (server, kubectl) = bootstrap(&path("stale"), scratch.path())?;
        let token = kubectl.ok(&["create", "token", "client"])?;
        drop(server);
        replace(&path("stale"), &path("intact"))?;
        let recover = ["recover", "--force-new-cluster", "--data"];
        succeed(Command::new(trireme()?).args(recover).arg(path("intact")))?;

        let fixture = Fixture {
            token: token.trim().to_owned(),
            kubectl,
            scratch,
        };
        ensure!(fixture.run(&fixture.path("intact"))? == Outcome::Serves);
        Ok(fixture)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Returns every change of one file. Other tests damage the files of the database.
    fn changes(&self) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        for directory in ["", "tls", "store"] {
            for entry in self.path("intact").join(directory).read_dir()? {
                let entry = entry?;
                if entry.file_type()?.is_file() {
                    let file = Path::new(directory).join(entry.file_name());
                    changes.extend(STATES.map(|state| (file.display().to_string(), state)));
                }
            }
        }
        changes.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(changes)
    }

    fn apply(&self, (file, state): &Change, data: &Path) -> Result<()> {
        let path = data.join(file);
        let intact = || std::fs::read(self.path("intact").join(file));
        match state {
            State::Missing => remove(&path)?,
            State::Empty => std::fs::write(path, "")?,
            State::Truncated => std::fs::write(path, &intact()?[..intact()?.len() / 2])?,
            State::Stale => replace(&self.path("stale").join(file), &path)?,
            State::FromAnotherCluster => replace(&self.path("foreign").join(file), &path)?,
        }
        Ok(())
    }

    /// Runs a server until it serves the Secret and accepts the token, or until it exits.
    fn run(&self, data: &Path) -> Result<Outcome> {
        let mut server = start(data)?;
        let log = || std::fs::read_to_string(data.with_extension("log")).unwrap_or_default();
        let outcome = eventually("the server serves or exits", TIMEOUT, || {
            if server.0.try_wait()?.is_some() {
                let message = log().lines().last().map(str::to_owned);
                return Ok(Outcome::Exits(message.unwrap_or_default()));
            }
            self.check_service()?;
            Ok(Outcome::Serves)
        });
        Ok(outcome.with_context(log)?.0)
    }

    fn check_service(&self) -> Result<()> {
        let secret = self.kubectl.json(&["get", "secret", "kept"])?;
        ensure!(secret["data"]["a"] == "Yg==", "{secret}");

        let review = serde_json::json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": {"token": self.token},
        });
        let create = [
            "create",
            "--validate=false",
            "-f-",
            "-ojsonpath={.status.authenticated}",
        ];
        let output = self.kubectl.with_input(&create, &review.to_string())?;
        ensure!(output.stdout == b"true", "{output:?}");
        Ok(())
    }

    /// Starts a server with `changes`, and again after they have been undone. Returns the outcome of the first start.
    fn check(&self, changes: &[Change]) -> Result<Outcome> {
        let data = self.path("data");
        replace(&self.path("intact"), &data)?;
        for change in changes {
            self.apply(change, &data)?;
        }

        let keys = || KEYS.map(|file| std::fs::read(data.join(file)).ok());
        let keys_before = keys();
        let outcome = self.run(&data)?;
        ensure!(keys() == keys_before, "a key has changed");
        let Outcome::Exits(message) = &outcome else {
            return Ok(outcome);
        };
        ensure!(message.starts_with("trireme: "), "no error: {message}");
        let is_justified = changes.iter().any(|(file, _)| is_irreplaceable(file));
        ensure!(is_justified, "the server should have recovered: {message}");

        for (file, _) in changes {
            replace(&self.path("intact").join(file), &data.join(file))?;
        }
        let repeated = self.run(&data)?;
        ensure!(repeated == Outcome::Serves, "after the undo: {repeated:?}");
        Ok(outcome)
    }

    /// Checks each set of changes, and reports all failures together.
    fn check_each(&self, sets: &[Vec<Change>]) -> Result<()> {
        let mut failures = Vec::new();
        for changes in sets {
            match self.check(changes) {
                Ok(outcome) => println!("{changes:?}: {outcome:?}"),
                Err(error) => failures.push(format!("{changes:?}: {error:#}")),
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }
}

#[test]
#[ignore = "starts a server about 300 times"]
fn a_server_serves_or_exits_unchanged_whatever_has_happened_to_its_files() -> Result<()> {
    in_private_network(|| {
        let fixture = Fixture::new()?;
        let changes = fixture.changes()?;
        let mut sets: Vec<Vec<Change>> = changes.chunks(1).map(<[Change]>::to_vec).collect();
        for directory in ["tls", "store"] {
            let states = [State::Missing, State::FromAnotherCluster];
            sets.extend(states.map(|state| vec![(directory.to_owned(), state)]));
        }

        let mut random = ChaCha8Rng::seed_from_u64(1);
        for _ in 0..PAIRS {
            sets.push(changes.sample(&mut random, 2).cloned().collect());
        }
        fixture.check_each(&sets)
    })
}
