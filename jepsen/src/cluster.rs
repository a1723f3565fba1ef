//! The cluster under test: either a local cluster of real processes in separate network namespaces, or an existing
//! cluster given by a kubeconfig.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::servers::Servers;
use e2e::{Cluster, release};
use trireme_client::kubeconfig::{ClusterAccess, Kubeconfig};

use crate::api::Server;
use crate::authentication;
use crate::fault::disk::Disks;

/// How long a server that restarts itself may have no command line, while its process executes the new program.
const EXEC_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the servers keep old revisions, in seconds. The period is short, so that watches encounter compaction
/// during a test round.
const HISTORY_RETENTION_SECONDS: &str = "10";
/// Seconds that the servers wait after a rolling upgrade before they finalize it. The default is an hour; this shorter
/// delay lets the new cluster version take effect during a test run.
const UPGRADE_FINALIZE_SECONDS: &str = "30";

/// A local cluster whose machines are subject to fault injection.
pub struct Machines {
    pub cluster: Cluster,
    pub members: Servers,
    /// Path of the current `trireme` binary.
    pub program: PathBuf,
    /// Path of the binary of an earlier release, if the servers initially run that release.
    pub older: Option<PathBuf>,
    pub disks: Disks,
    pub servers: Vec<String>,
    pub nodes: Vec<String>,
}

impl Machines {
    /// Starts a local test cluster. If `to_be_upgraded` is set and the binary of the latest release is available, the
    /// cluster starts with that binary, so that a rolling upgrade can be tested.
    pub fn start(servers: usize, nodes: usize, to_be_upgraded: bool) -> Result<Self> {
        Self::start_with_release(servers, nodes, to_be_upgraded.then_some(release::LATEST))
    }

    /// Starts a local test cluster with the binary of release `version`, or with the current binary if `version` is
    /// `None` or that release is unavailable. The first release cannot run every workload: it has no StatefulSets.
    pub fn start_with_release(servers: usize, nodes: usize, version: Option<&str>) -> Result<Self> {
        let scratch = tempfile::Builder::new()
            .prefix("trireme-jepsen-")
            .tempdir_in(e2e::test_directory())?;
        let program = e2e::cluster::trireme()?;
        let older = match version {
            Some(version) => release::program(version, scratch.path(), "a rolling upgrade")?,
            None => None,
        };
        let names = |role: &str, count: usize| -> Vec<String> {
            (1..=count)
                .map(|number| format!("{role}-{number}"))
                .collect()
        };
        let server_names = names("server", servers);
        let node_names = names("node", nodes);
        let disks =
            Disks::mount(scratch.path(), &server_names)?.with_nodes(scratch.path(), &node_names)?;
        let environment = [
            ("TRIREME_HISTORY_SECONDS", HISTORY_RETENTION_SECONDS),
            ("TRIREME_RAISE_SECONDS", UPGRADE_FINALIZE_SECONDS),
            (
                "TRIREME_ETCD_PORT",
                &crate::workload::etcd::PORT.to_string(),
            ),
        ];

        let mut cluster = Cluster::unstarted(scratch).with_environment(&environment);
        let servers = servers.to_string();
        let nodes = nodes.to_string();
        let arguments = ["--servers", &servers, "--nodes", &nodes, "--no-sample"];
        cluster.start_with_binary(older.as_ref().unwrap_or(&program), &arguments)?;
        Ok(Self {
            members: Servers::of(&cluster)?,
            cluster,
            program,
            older,
            disks,
            servers: server_names,
            nodes: node_names,
        })
    }

    pub fn address(&self, machine: &str) -> Result<String> {
        let address = self.cluster.machine(machine)?["address"].clone();
        Ok(address
            .as_str()
            .context("machine has no address")?
            .to_owned())
    }

    pub fn namespace(&self, machine: &str) -> Result<PathBuf> {
        let namespace = self.cluster.machine(machine)?["namespace"].clone();
        Ok(namespace
            .as_str()
            .context("machine has no network namespace")?
            .into())
    }

    /// Returns the arguments of a machine's process, or `None` if it has exited.
    pub(crate) fn arguments(&self, machine: &str) -> Option<Vec<String>> {
        let pid = self.cluster.pid_of(machine).ok()?;
        let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let arguments = command_line.split_terminator('\0').skip(1);
        let arguments: Vec<String> = arguments.map(str::to_owned).collect();

        // A zombie has no arguments, and another program may have reused the PID.
        let data = self.cluster.data();
        let is_in_cluster = |argument: &String| Path::new(argument).starts_with(&data);
        arguments.iter().any(is_in_cluster).then_some(arguments)
    }

    pub(crate) fn is_running(&self, machine: &str) -> bool {
        if self.arguments(machine).is_some() {
            return true;
        }
        std::thread::sleep(EXEC_TIMEOUT);
        self.arguments(machine).is_some()
    }

    /// Returns the cluster's API servers with administrator credentials.
    pub fn targets(&self) -> Result<Vec<Server>> {
        let addresses: Result<Vec<String>> = self
            .servers
            .iter()
            .map(|server| Ok(format!("{}:6443", self.address(server)?)))
            .collect();
        let kubeconfig = self.cluster.data().join("kubeconfig");
        targets(&kubeconfig, &addresses?, self.cluster.scratch())
    }

    pub fn end(self) -> Result<()> {
        let Machines { cluster, disks, .. } = self;
        cluster.down()?;
        drop(disks);
        Ok(())
    }
}

/// Returns the API servers at `addresses`, to be accessed with the credentials of the kubeconfig's current context. If
/// `addresses` is empty, returns that context's server. The `_scratch` argument is ignored.
pub fn targets(kubeconfig: &Path, addresses: &[String], _scratch: &Path) -> Result<Vec<Server>> {
    targets_of(&Kubeconfig::load(kubeconfig)?.select(None)?, addresses)
}

/// Returns the servers at `addresses` with the credentials in `access`. Use it instead of [`targets`] to select another
/// kubeconfig context.
pub fn targets_of(access: &ClusterAccess, addresses: &[String]) -> Result<Vec<Server>> {
    let default_addresses = [access.address().to_owned()];
    let addresses = if addresses.is_empty() {
        &default_addresses
    } else {
        addresses
    };
    addresses
        .iter()
        .enumerate()
        .map(|(index, text)| {
            let address: SocketAddr = text
                .to_socket_addrs()
                .with_context(|| format!("invalid --server {text}: expected HOST:PORT"))?
                .next()
                .with_context(|| format!("invalid --server {text}: host not found"))?;
            let server = Server {
                name: format!("server-{}", index + 1),
                address,
                tls: access.config("jepsen").tls,
            };
            let server_name = (text == access.address()).then(|| access.server_name().clone());
            authentication::register(&server, access.credentials().clone(), server_name);
            Ok(server)
        })
        .collect()
}
