//! Queries and changes a test cluster's Raft membership. It always uses the gRPC client from the current source tree,
//! whichever release the servers run.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::runtime::Runtime;
use trireme_client::v1::ServerStatus;
use trireme_client::{Client, ClientConfig};

use crate::{Cluster, eventually};

/// Timeout for a server to rejoin the cluster. The server has few log entries to catch up on, but the host may be under
/// load.
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Servers {
    runtime: Runtime,
    client: Client,
    names: Vec<String>,
}

impl Servers {
    /// Connects with the administrator credentials stored on the first server.
    pub fn of(cluster: &Cluster) -> Result<Self> {
        let tls = cluster.data().join("server-1/tls");
        let read = |name: &str| {
            let path = tls.join(name);
            std::fs::read_to_string(&path).with_context(|| path.display().to_string())
        };
        let certificate = read("admin.pem")?;
        let key = read("admin-key.pem")?;
        let config = trireme_client::client_config(&read("ca.pem")?, Some((&certificate, &key)))?;
        let state = cluster.state()?;
        let machines = state["machines"].as_array().context("machines")?;
        let servers = machines
            .iter()
            .filter(|machine| machine["role"] == "server");
        let text = |value: &serde_json::Value| value.as_str().map(str::to_owned).context("text");
        let names = servers.clone().map(|server| text(&server["name"]));
        let addresses = servers.map(|server| Ok(format!("{}:6443", text(&server["address"])?)));
        let names = names.collect::<Result<_>>()?;
        let addresses = addresses.collect::<Result<_>>()?;

        // The client's connections are driven by tasks on this runtime.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let client = {
            let _guard = runtime.enter();
            Client::new(ClientConfig::new(addresses, config, "e2e"))?
        };
        Ok(Self {
            runtime,
            client,
            names,
        })
    }

    /// Returns the server names, with the leader first.
    pub fn leader_first(&self) -> Result<Vec<String>> {
        let (leader, _) = eventually("a leader is elected", TIMEOUT, || {
            let statuses = self.status()?;
            let leader = statuses.iter().find(|one| one.role == "leader");
            let server = leader.and_then(|one| one.server.clone());
            Ok(server.with_context(|| format!("{statuses:?}"))?.name)
        })?;
        let others = self.names.iter().filter(|name| **name != leader);
        Ok([leader.clone()]
            .into_iter()
            .chain(others.cloned())
            .collect())
    }

    /// Waits until the server with process ID `pid` is a healthy Raft member and has caught up with the other servers'
    /// log.
    pub fn wait_until_serving(&self, pid: i32) -> Result<()> {
        eventually("the server is a healthy member again", TIMEOUT, || {
            let statuses = self.status()?;
            let server = statuses
                .iter()
                .find(|one| i64::from(one.pid) == i64::from(pid));
            let server =
                server.with_context(|| format!("the server does not respond: {statuses:?}"))?;
            let newest = statuses
                .iter()
                .map(|one| one.applied_index)
                .max()
                .unwrap_or(0);
            let caught_up = server.applied_index + LAG_ENTRIES >= newest;
            ensure!(server.healthy && caught_up, "{statuses:?}");
            ensure!(
                statuses.iter().any(|one| one.role == "leader"),
                "no leader: {statuses:?}"
            );
            Ok(())
        })?;
        Ok(())
    }

    /// Removes a server from the Raft group, like `trireme member remove`.
    pub fn remove(&self, name: &str) -> Result<()> {
        let statuses = self.status()?;
        let mut servers = statuses.into_iter().filter_map(|one| one.server);
        let server = servers.find(|server| server.name == name);
        let id = server
            .with_context(|| format!("server {name} not found"))?
            .id;
        self.runtime.block_on(self.client.remove_server(id))?;
        Ok(())
    }

    /// Returns the status of every Raft member, including learners.
    pub fn status(&self) -> Result<Vec<ServerStatus>> {
        let status = self.runtime.block_on(self.client.cluster_status())?;
        Ok(status.servers)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `wait_until_serving`")]
    pub fn serves(&self, pid: i32) -> Result<()> {
        self.wait_until_serving(pid)
    }
}

/// Number of log entries that a healthy member may lag behind under load.
const LAG_ENTRIES: u64 = 50;
