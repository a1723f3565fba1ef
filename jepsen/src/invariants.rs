//! The checks of the invariants I10, I11 and I13 of `ARCHITECTURE.md`, which run in rounds with a machine event. The
//! checks `recovers` and `intact` cover I12.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use trireme_client::v1::ServerStatus;
use trireme_client::{Client, ClientConfig};

use crate::cluster::Machines;
use crate::workload::Verdict;

const PEER_CA_KEY: &str = "tls/peer-ca-key.pem";
/// The files that must never disappear, relative to a data directory. RocksDB's `IDENTITY` file contains a UUID, and
/// stands for the whole store.
const KEPT_FILES: [&str; 4] = [
    "store/db/IDENTITY",
    "tls/ca-key.pem",
    PEER_CA_KEY,
    "tls/service-account-key.pem",
];
/// The directories to which a server moves what it sets aside, relative to its data directory.
const SET_ASIDE_DIRECTORIES: [&str; 2] = ["store/set-aside", "set-aside"];
/// The texts with which earlier releases advise deleting data.
const ADVICE_TO_DELETE: [&str; 2] = ["to rejoin, empty", "empty the data directory"];
/// The text with which a server advises giving up its store.
const ADVICE_TO_REJOIN: &str = "to rejoin,";
/// How long two servers may both be reported as healthy leaders. A first server that was reverted leads a cluster of its
/// own for about 2 s, and the statuses of one sample are not taken at the same instant.
const MAX_LEADER_OVERLAP: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a status request. A server waits 1.5 s for the status of another server.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a server at the start of an event.
pub struct Baseline {
    server: String,
    /// The contents of those [`KEPT_FILES`] that exist.
    files: Vec<(&'static str, Vec<u8>)>,
    log_bytes: usize,
}

impl Baseline {
    pub fn of(machines: &Machines, server: &str) -> Result<Self> {
        let log = machines.cluster.log_file(server);
        Ok(Self {
            server: server.to_owned(),
            files: kept_files(&machines.cluster.data().join(server)),
            log_bytes: usize::try_from(log.metadata()?.len())?,
        })
    }

    /// Returns this baseline without the peer CA's key, which a forced recovery replaces.
    pub fn without_peer_ca(mut self) -> Self {
        self.files.retain(|(name, _)| *name != PEER_CA_KEY);
        self
    }

    /// Returns the first line that the server has logged since the baseline, and that contains one of `texts`.
    fn find_in_log(&self, machines: &Machines, texts: &[&str]) -> Result<Option<String>> {
        let log = std::fs::read(machines.cluster.log_file(&self.server))?;
        let log = String::from_utf8_lossy(log.get(self.log_bytes..).unwrap_or_default());
        let has_text = |line: &&str| texts.iter().any(|text| line.contains(text));
        Ok(log.lines().find(has_text).map(str::to_owned))
    }
}

fn kept_files(data: &Path) -> Vec<(&'static str, Vec<u8>)> {
    let read = |name: &'static str| Some((name, std::fs::read(data.join(name)).ok()?));
    KEPT_FILES.into_iter().filter_map(read).collect()
}

/// Returns true if the file `name` with this content is in its place in the data directory, or has been set aside.
fn is_kept(data: &Path, name: &str, content: &[u8]) -> bool {
    let mut places = vec![data.join(name)];
    for directory in SET_ASIDE_DIRECTORIES {
        let numbered = std::fs::read_dir(data.join(directory))
            .into_iter()
            .flatten();
        let name = name.trim_start_matches("store/");
        places.extend(numbered.flatten().map(|entry| entry.path().join(name)));
    }
    let has_content = |path: &PathBuf| std::fs::read(path).is_ok_and(|found| found == content);
    places.iter().any(has_content)
}

/// Watches the cluster from the injection of a machine event until the end of the round.
pub struct Monitor {
    baselines: BTreeMap<String, Baseline>,
    victims: Vec<String>,
    /// Dropping the sender stops the sampling.
    stop: mpsc::Sender<()>,
    sampling: JoinHandle<Result<String>>,
}

impl Monitor {
    /// Starts to watch. If a server has several `baselines`, the last one applies. The server `separate_cluster` may have
    /// a CA of its own.
    pub fn start(
        machines: &Machines,
        baselines: Vec<Baseline>,
        victims: Vec<String>,
        separate_cluster: Option<&String>,
    ) -> Result<Self> {
        let observer = Observer::new(machines, &[])?;
        let data = machines.cluster.data();
        let ca_file = |server: &String| data.join(server).join("tls/ca.pem");
        let servers = machines.servers.iter();
        let servers = servers.filter(|server| Some(*server) != separate_cluster);
        let ca_files: Vec<PathBuf> = servers.map(ca_file).collect();
        let (stop, stopped) = mpsc::channel();
        let by_server = |baseline: Baseline| (baseline.server.clone(), baseline);
        Ok(Self {
            baselines: baselines.into_iter().map(by_server).collect(),
            victims,
            stop,
            sampling: std::thread::spawn(move || sample(&observer, &ca_files, &stopped)),
        })
    }

    /// Returns the name and the verdict of each check.
    pub fn finish(self, machines: &Machines) -> Vec<(&'static str, Verdict)> {
        let keeps_data = self.check_data_is_kept(machines);
        let unharmed = self.check_others_are_unharmed(machines);
        drop(self.stop);
        let sampled = self.sampling.join();
        let one_leader = sampled.unwrap_or_else(|_| Err(anyhow!("the sampling thread panicked")));
        vec![
            ("keeps-data", verdict(keeps_data)),
            ("unharmed", verdict(unharmed)),
            ("one-leader", verdict(one_leader)),
        ]
    }

    fn check_data_is_kept(&self, machines: &Machines) -> Result<String> {
        let mut count = 0;
        for (server, baseline) in &self.baselines {
            let data = machines.cluster.data().join(server);
            for (name, content) in &baseline.files {
                ensure!(
                    is_kept(&data, name, content),
                    "{name} of {server} is gone, and was not set aside"
                );
                count += 1;
            }
            if let Some(line) = baseline.find_in_log(machines, &ADVICE_TO_DELETE)? {
                return Err(anyhow!("{server} advises deleting its data: {line}"));
            }
        }
        Ok(format!(
            "{count} stores and keys are in place or were set aside"
        ))
    }

    fn check_others_are_unharmed(&self, machines: &Machines) -> Result<String> {
        let mut count = 0;
        for (server, baseline) in &self.baselines {
            if self.victims.contains(server) {
                continue;
            }
            if let Some(line) = baseline.find_in_log(machines, &[ADVICE_TO_REJOIN])? {
                return Err(anyhow!(
                    "{server} is intact, but was told to rejoin: {line}"
                ));
            }
            // Nothing restarts a server that exits by itself.
            ensure!(
                machines.is_running(server),
                "{server} is intact, but has exited"
            );
            count += 1;
        }
        Ok(format!("{count} intact servers kept running"))
    }
}

fn verdict(result: Result<String>) -> Verdict {
    result.map_or_else(
        |error| Verdict::Invalid(format!("{error:#}")),
        Verdict::Valid,
    )
}

/// Deletes what the servers have set aside, as an operator would. A long run would otherwise fill their disks.
pub fn delete_set_aside_stores(machines: &Machines) -> Result<()> {
    for server in &machines.servers {
        for directory in SET_ASIDE_DIRECTORIES {
            let path = machines.cluster.data().join(server).join(directory);
            if path.exists() {
                std::fs::remove_dir_all(&path).with_context(|| path.display().to_string())?;
            }
        }
    }
    Ok(())
}

/// Checks that the servers form one cluster with at most one healthy leader, until `stopped` is disconnected.
fn sample(
    observer: &Observer,
    ca_files: &[PathBuf],
    stopped: &mpsc::Receiver<()>,
) -> Result<String> {
    let mut overlap = LeaderOverlap::default();
    let mut samples = 0;
    while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        // A second cluster has its own CA, so its status is not available.
        let cas: BTreeSet<_> = ca_files
            .iter()
            .filter_map(|path| std::fs::read(path).ok())
            .collect();
        ensure!(
            cas.len() <= 1,
            "a server has created a second cluster with its own CA"
        );

        let statuses = observer.statuses();
        overlap.observe(&statuses, Instant::now())?;
        samples += usize::from(!statuses.is_empty());
    }
    Ok(format!(
        "no lasting second leader in {samples} status samples"
    ))
}

/// The time since which the statuses have shown several healthy leaders.
#[derive(Default)]
struct LeaderOverlap(Option<Instant>);

impl LeaderOverlap {
    fn observe(&mut self, statuses: &[ServerStatus], now: Instant) -> Result<()> {
        let leaders: BTreeSet<&str> = statuses
            .iter()
            .filter(|status| status.healthy && status.role == "leader")
            .filter_map(|status| Some(status.server.as_ref()?.name.as_str()))
            .collect();
        if leaders.len() < 2 {
            self.0 = None;
            return Ok(());
        }
        let since = *self.0.get_or_insert(now);
        ensure!(
            now - since <= MAX_LEADER_OVERLAP,
            "{} were healthy leaders for more than {} s",
            Vec::from_iter(leaders).join(" and "),
            MAX_LEADER_OVERLAP.as_secs()
        );
        Ok(())
    }
}

/// Asks each of several servers for the cluster's status, because confused servers disagree.
pub struct Observer {
    clients: Vec<Client>,
    runtime: Runtime,
}

impl Observer {
    /// Connects to the API addresses `addresses`, or to all servers if there are none.
    pub fn new(machines: &Machines, addresses: &[String]) -> Result<Self> {
        let targets = machines.targets()?;
        let tls = &targets.first().context("the cluster has no servers")?.tls;
        let mut addresses = addresses.to_vec();
        if addresses.is_empty() {
            addresses.extend(targets.iter().map(|target| target.address.to_string()));
        }

        let runtime = crate::fault::client_runtime()?;
        let mut clients = Vec::new();
        for address in addresses {
            let _guard = runtime.enter();
            let config =
                ClientConfig::new(vec![address], rustls::ClientConfig::clone(tls), "jepsen");
            clients.push(Client::new(config)?);
        }
        Ok(Self { clients, runtime })
    }

    /// Returns all entries of all responses that arrive in time.
    pub fn statuses(&self) -> Vec<ServerStatus> {
        self.runtime.block_on(async {
            let mut requests = JoinSet::new();
            for client in &self.clients {
                let client = client.clone();
                requests.spawn(async move {
                    let response = tokio::time::timeout(STATUS_TIMEOUT, client.cluster_status());
                    response.await.ok()?.ok()
                });
            }
            let responses = requests.join_all().await.into_iter().flatten();
            responses.flat_map(|response| response.servers).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use trireme_client::v1::Server;

    use super::*;

    #[test]
    fn a_file_is_kept_if_it_is_unchanged_or_set_aside() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let data = directory.path();
        std::fs::create_dir_all(data.join("store/db"))?;
        std::fs::create_dir_all(data.join("store/set-aside/1/db"))?;
        std::fs::write(data.join("store/db/IDENTITY"), "new")?;
        std::fs::write(data.join("store/set-aside/1/db/IDENTITY"), "old")?;

        assert!(is_kept(data, "store/db/IDENTITY", b"new"));
        assert!(is_kept(data, "store/db/IDENTITY", b"old"));
        assert!(!is_kept(data, "store/db/IDENTITY", b"older"));
        assert!(!is_kept(data, "tls/ca-key.pem", b"new"));
        Ok(())
    }

    #[test]
    fn two_healthy_leaders_are_tolerated_only_briefly() {
        let leader = |name: &str, healthy| ServerStatus {
            server: Some(Server {
                name: name.into(),
                ..Server::default()
            }),
            role: "leader".into(),
            healthy,
            ..ServerStatus::default()
        };
        let one = [leader("a", true), leader("a", true), leader("b", false)];
        let two = [leader("a", true), leader("b", true)];
        let begin = Instant::now();
        let mut overlap = LeaderOverlap::default();
        let mut is_valid = |statuses: &[ServerStatus], seconds| {
            let now = begin + Duration::from_secs(seconds);
            overlap.observe(statuses, now).is_ok()
        };

        assert!(is_valid(&two, 0));
        assert!(is_valid(&one, 10));
        assert!(is_valid(&two, 11));
        assert!(is_valid(&two, 16));
        assert!(!is_valid(&two, 17));
    }
}
