//! End-to-end tests of client failover. Four kinds of clients must keep working while servers are partitioned from
//! their Raft peers or replaced. The clients are a node agent, a proxy outside the cluster, the Rust client library and
//! the `trireme balance` load balancer.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::servers::Servers;
use e2e::{Cluster, Kubectl, eventually};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use trireme_client::{Client, ClientConfig, WatchOptions, v1};
use trireme_model::kinds::{CONFIG_MAP, LEASE, NODE, POD};

/// Time within which clients must fail over from an isolated server. Failover usually takes about 4 s. The limit is
/// below 10 s for two reasons. After 10 s, a node without heartbeats is tainted. Also after 10 s, an isolated server
/// closes its watches, which would force the clients to reconnect even if their own failover did not work.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(9);
/// Timeout for steps that have no specific deadline, allowing for a loaded host.
const TIMEOUT: Duration = Duration::from_secs(60);
const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const NODE_NAME: &str = "node-1";
const PROXY_NAME: &str = "outside";

#[test]
fn clients_leave_isolated_servers_and_survive_the_replacement_of_all() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "3", "--nodes", "1", "--no-sample"])?;
    let scenario = || {
        let fixture = Fixture::new(&cluster)?;
        fixture.isolate_and_heal("leader", 0)?;
        fixture.isolate_and_heal("follower", 1)?;
        fixture.lose_quorum_and_heal()?;
        fixture.replace_all_servers()
    };
    scenario().with_context(|| cluster.logs())?;
    shut_down(cluster)
}

/// Partitions each server from its Raft peers in turn, and checks that the nodes stay ready. Each partition lasts
/// longer than any timeout in the servers, nodes and controllers.
#[test]
#[ignore = "isolates each server for 35 s"]
fn nodes_stay_ready_under_load_while_each_server_is_isolated() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "3", "--nodes", "2", "--no-sample"])?;
    let scenario = || {
        let fixture = Fixture::new(&cluster)?;
        let mut names = SERVERS.iter();
        names.try_for_each(|server| fixture.isolate_under_load(server, Duration::from_secs(35)))
    };
    scenario().with_context(|| cluster.logs())?;
    shut_down(cluster)
}

/// Stops the cluster after removing its log directory. That directory also contains the logs of extra processes that
/// this test started. `trireme down` would leave those logs behind, because it did not create them.
fn shut_down(cluster: Cluster) -> Result<()> {
    std::fs::remove_dir_all(cluster.data().join("logs"))?;
    cluster.down()
}

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Fixture<'a> {
    cluster: &'a Cluster,
    kubectl: Kubectl,
    servers: Servers,
    tls: rustls::ClientConfig,
    runtime: Runtime,
}

impl<'a> Fixture<'a> {
    fn new(cluster: &'a Cluster) -> Result<Self> {
        let read = |name| std::fs::read_to_string(cluster.data().join("server-1/tls").join(name));
        let certificate = read("admin.pem")?;
        let key = read("admin-key.pem")?;
        let kubectl = cluster.kubectl("1.37")?;
        let (token, _) = eventually("a token is issued for the proxy", TIMEOUT, || {
            kubectl.ok(&["create", "token", "default"])
        })?;
        std::fs::write(cluster.scratch().join("token"), token)?;
        Ok(Fixture {
            cluster,
            kubectl,
            servers: Servers::of(cluster)?,
            tls: trireme_client::client_config(&read("ca.pem")?, Some((&certificate, &key)))?,
            runtime: Runtime::new()?,
        })
    }

    fn field(&self, machine: &str, name: &str) -> Result<String> {
        let entry = self.cluster.machine(machine)?;
        Ok(entry[name]
            .as_str()
            .context("the machine's entry in up.json lacks the requested field")?
            .to_owned())
    }

    fn api_address(&self, server: &str) -> Result<String> {
        Ok(format!("{}:6443", self.field(server, "address")?))
    }

    fn config(&self, address: &str) -> ClientConfig {
        ClientConfig::new(vec![address.to_owned()], self.tls.clone(), "e2e")
    }

    /// Returns a client that connects only to `address` and never fails over.
    fn client(&self, address: &str) -> Result<Client> {
        let _guard = self.runtime.enter();
        Ok(Client::fixed(self.config(address))?)
    }

    fn spawn(&self, name: &str, command: &mut Command, machine: Option<&str>) -> Result<Process> {
        let log = self.cluster.log_file(name);
        let log = File::options().create(true).append(true).open(log)?;
        let state = self.cluster.scratch().join("state");
        command.env("STATE_DIRECTORY", state).stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log);
        Ok(Process(match machine {
            Some(machine) => {
                let namespace = self.field(machine, "namespace")?;
                trireme_network::spawn_in_netns(command, Path::new(&namespace))?
            }
            None => command.spawn()?,
        }))
    }

    /// Starts a gateway proxy that has no listeners and is configured with only one xDS server.
    fn proxy(&self, name: &str, server: &str) -> Result<Process> {
        let mut command = Command::new(trireme()?.with_file_name("trireme-proxy"));
        command.args(["router", "--discovery", server]);
        command.args([
            "--admin=none",
            "--status=none",
            "--metrics=none",
            "--agent=none",
        ]);
        let ca = self.cluster.data().join("server-1/tls/ca.pem");
        command.arg("--authorities").arg(ca);
        command
            .arg("--token")
            .arg(self.cluster.scratch().join("token"));
        command
            .env("POD_NAME", name)
            .env("POD_NAMESPACE", "default");
        command.env("INSTANCE_IP", "127.0.0.1");
        command.env_remove("KUBERNETES_SERVICE_HOST");
        self.spawn("proxy", &mut command, None)
    }

    /// Waits until the proxy has an xDS stream to one of these servers.
    fn wait_for_proxy_stream(&self, name: &str, servers: &[Client], limit: Duration) -> Result<()> {
        eventually("the proxy connects", limit, || {
            for server in servers {
                let status = self.runtime.block_on(server.mesh_status(true))?;
                let is_proxy = |it: &v1::MeshWorkload| it.node_id.contains(&format!("~{name}."));
                if status.workloads.iter().any(is_proxy) {
                    return Ok(());
                }
            }
            anyhow::bail!("{name} has no stream to the expected servers")
        })?;
        Ok(())
    }

    /// Restarts the node agent with `server` as the only address in its `--join` flag, so that the agent connects to
    /// that server first.
    fn restart_node(&self, server: &str) -> Result<()> {
        let mut args = self.cluster.stop_machine(NODE_NAME, Signal::SIGKILL)?;
        let join = args.iter().position(|arg| arg == "--join");
        args[join.context("the node agent has no --join argument")? + 1] = server.to_owned();
        self.cluster.start_machine(NODE_NAME, &trireme()?, &args)?;
        Ok(())
    }

    fn wait_for_lease_renewal(&self, client: &Client, limit: Duration) -> Result<()> {
        let renewed = || -> Result<Value> {
            let lease = client.get(LEASE, "kube-node-lease", NODE_NAME);
            Ok(self.runtime.block_on(lease)?["spec"]["renewTime"].take())
        };
        let (before, _) = eventually("the lease can be read", limit, &renewed)?;
        eventually("the node renews its lease", limit, || {
            ensure!(renewed()? != before, "last renewed at {before}");
            Ok(())
        })?;
        Ok(())
    }

    /// Creates a pod and waits until the node agent reports a status for it. This shows that the agent can both watch
    /// the API and write to it.
    fn wait_for_pod_status(&self, client: &Client, name: &str, limit: Duration) -> Result<()> {
        let container = json!({"name": "main", "image": "trireme.local/hello"});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"nodeName": NODE_NAME, "containers": [container]}});
        eventually("the node reports a new pod", limit, || {
            let pod = match self.runtime.block_on(client.create(POD, "default", &pod)) {
                Err(error) if error.is_already_exists() => {
                    self.runtime.block_on(client.get(POD, "default", name))?
                }
                created => created?,
            };
            ensure!(pod["status"]["containerStatuses"].is_array(), "{pod}");
            Ok(())
        })?;
        Ok(())
    }

    fn nft(&self, server: &str, rules: &str) -> Result<()> {
        let mut nft = self.spawn("nft", Command::new("nft").arg(rules), Some(server))?;
        ensure!(nft.0.wait()?.success(), "nft {rules} failed");
        Ok(())
    }

    /// Isolates `server` by dropping all packets between it and the other Raft members. API clients can still reach the
    /// server.
    fn isolate(&self, server: &str) -> Result<()> {
        let peers = SERVERS.iter().filter(|it| **it != server);
        let peers = peers.map(|it| self.field(it, "address"));
        let peers = peers.collect::<Result<Vec<_>>>()?.join(", ");
        let rules = format!(
            "add table ip isolate; \
             add chain ip isolate rx {{ type filter hook input priority 0; }}; \
             add chain ip isolate tx {{ type filter hook output priority 0; }}; \
             add rule ip isolate rx ip saddr {{ {peers} }} drop; \
             add rule ip isolate tx ip daddr {{ {peers} }} drop"
        );
        self.nft(server, &rules)
    }

    fn heal(&self, server: &str) -> Result<()> {
        self.nft(server, "delete table ip isolate")
    }

    /// Partitions one server from its Raft peers while the node agent and the proxy are connected to it. Checks that
    /// the agent and the proxy fail over to another server, and then ends the partition. `position` selects the server,
    /// and 0 is the leader.
    fn isolate_and_heal(&self, role: &str, position: usize) -> Result<()> {
        let mut names = self.servers.leader_first()?;
        let isolated = names.remove(position);
        let address = self.api_address(&isolated)?;
        let healthy = names.iter().map(|it| self.client(&self.api_address(it)?));
        let healthy = healthy.collect::<Result<Vec<_>>>()?;
        self.restart_node(&address)?;
        let _proxy = self.proxy(role, &address)?;
        self.wait_for_proxy_stream(role, &[self.client(&address)?], TIMEOUT)?;
        self.wait_for_pod_status(&healthy[0], &format!("before-{role}"), TIMEOUT)?;

        self.isolate(&isolated)?;
        let start = Instant::now();
        let remaining = || FAILOVER_TIMEOUT.saturating_sub(start.elapsed());
        self.wait_for_lease_renewal(&healthy[0], remaining())?;
        self.wait_for_pod_status(&healthy[0], &format!("after-{role}"), remaining())?;
        self.wait_for_proxy_stream(role, &healthy, remaining())?;
        println!(
            "clients failed over from the isolated {role} within {:?}",
            start.elapsed()
        );
        let node = self.runtime.block_on(healthy[0].get(NODE, "", NODE_NAME))?;
        ensure!(node["spec"]["taints"].is_null(), "{node}");

        self.heal(&isolated)?;
        self.servers
            .wait_until_serving(self.cluster.pid_of(&isolated)?)
    }

    /// Connects the first node to `server`, and then partitions that server from its Raft peers for `duration`.
    /// Meanwhile, four clients write continuously and a pod is created every few seconds.
    fn isolate_under_load(&self, server: &str, duration: Duration) -> Result<()> {
        let other = SERVERS.iter().find(|it| **it != server);
        let healthy =
            self.client(&self.api_address(other.context("there is no other server")?)?)?;
        self.restart_node(&self.api_address(server)?)?;
        self.wait_for_pod_status(&healthy, &format!("before-{server}"), TIMEOUT)?;
        let writers = (0..4).map(|writer| {
            let client = healthy.clone();
            let server = server.to_owned();
            self.runtime.spawn(async move {
                for number in 0..u64::MAX {
                    let name = format!("load-{server}-{writer}-{number}");
                    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
                    let _ = client.create(CONFIG_MAP, "default", &object).await;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
        });
        let writers: Vec<_> = writers.collect();
        let mut nodes = self
            .runtime
            .block_on(healthy.watch(NODE, &WatchOptions::default()))?;

        self.isolate(server)?;
        let start = Instant::now();
        let mut slowest = Duration::ZERO;
        let mut pods = 0;
        while start.elapsed() < duration {
            let created = Instant::now();
            self.wait_for_pod_status(
                &healthy,
                &format!("without-{server}-{pods}"),
                FAILOVER_TIMEOUT,
            )?;
            (slowest, pods) = (slowest.max(created.elapsed()), pods + 1);
            let stay_ready = async {
                while let Some(event) = nodes.next().await {
                    let event = format!("{:?}", event?);
                    let is_tainted =
                        ["not-ready", "unreachable"].map(|it| format!("node.kubernetes.io/{it}"));
                    ensure!(!is_tainted.iter().any(|it| event.contains(it)), "{event}");
                }
                anyhow::bail!("the node watch closed")
            };
            let watched = async { tokio::time::timeout(Duration::from_secs(2), stay_ready).await };
            self.runtime.block_on(watched).unwrap_or(Ok(()))?;
        }
        println!(
            "{server} isolated for {duration:?}: no node tainted; the slowest of {pods} pods took {slowest:?}"
        );
        writers.iter().for_each(|writer| writer.abort());
        self.heal(server)?;
        self.servers
            .wait_until_serving(self.cluster.pid_of(server)?)
    }

    /// Makes the cluster lose quorum and then restores it. During the outage, connected proxies must keep their xDS
    /// streams, and new proxies must still receive configuration. The node agent must also keep its list of servers.
    fn lose_quorum_and_heal(&self) -> Result<()> {
        let address = self.api_address(SERVERS[0])?;
        let server = [self.client(&address)?];
        let _running = self.proxy("running", &address)?;
        self.wait_for_proxy_stream("running", &server, TIMEOUT)?;
        let connected_at = || -> Result<u64> {
            let status = self.runtime.block_on(server[0].mesh_status(true))?;
            let mut workloads = status.workloads.into_iter();
            let proxy = workloads.find(|it| it.node_id.contains("~running."));
            Ok(proxy.context("the proxy has no stream")?.connected_at)
        };
        let node_file = Path::new(&self.field(NODE_NAME, "data")?).join("node.json");
        let state = || anyhow::Ok((connected_at()?, std::fs::read_to_string(&node_file)?));
        let before = state()?;
        let options = WatchOptions::default();
        let mut watch = self.runtime.block_on(server[0].watch(NODE, &options))?;

        self.isolate(SERVERS[0])?;
        self.isolate(SERVERS[1])?;
        // Wait until the server closes the watch, which it does after it has been without quorum for some time.
        let ended = async { while let Some(Ok(_)) = watch.next().await {} };
        let ended = async { tokio::time::timeout(TIMEOUT, ended).await };
        self.runtime
            .block_on(ended)
            .context("timed out waiting for the watch to close")?;
        let _new = self.proxy("new", &address)?;
        self.wait_for_proxy_stream("new", &server, TIMEOUT)?;
        let stale_read = server[0].get_at(NODE, "", NODE_NAME, "0");
        self.runtime.block_on(stale_read)?;
        let after = state()?;
        ensure!(after == before, "{before:?} became {after:?}");

        self.heal(SERVERS[0])?;
        self.heal(SERVERS[1])?;
        self.wait_for_lease_renewal(&server[0], TIMEOUT)
    }

    /// Replaces all three original servers with a fourth server, so that none of the servers that the clients were
    /// configured with remains. The fourth server runs on the first server's machine, with different ports.
    fn replace_all_servers(&self) -> Result<()> {
        let first = self.api_address("server-1")?;
        let listen = trireme_testing::reserve_address();
        let start = || -> Result<(Process, Process, Client)> {
            let mut balance = Command::new(trireme()?);
            balance.args([
                "balance",
                "--listen",
                &listen.to_string(),
                "--servers",
                &first,
            ]);
            let _guard = self.runtime.enter();
            let file = self.cluster.scratch().join("state/client");
            Ok((
                self.spawn("balance-of-one", &mut balance, None)?,
                self.proxy(PROXY_NAME, &first)?,
                Client::with_state_file(self.config(&first), file)?,
            ))
        };
        self.restart_node(&first)?;
        let running = start()?;

        let host = self.field("server-1", "address")?;
        let new = format!("{host}:7443");
        let mut server = Command::new(trireme()?);
        server.args(["server", "--name", "server-4", "--address", &host]);
        server.args([
            "--api-port",
            "7443",
            "--peer-port",
            "7444",
            "--join",
            &first,
        ]);
        server
            .arg("--token-file")
            .arg(self.cluster.data().join("server-1/token"));
        server
            .arg("--data")
            .arg(self.cluster.scratch().join("server-4"));
        let _server = self.spawn("server-4", &mut server, Some("server-1"))?;
        self.wait_for_saved_members(|members| members.contains(&new))?;
        let survivor = self.client(&new)?;
        for name in SERVERS {
            eventually("the server is removed", TIMEOUT, || {
                let status = self.runtime.block_on(survivor.cluster_status())?;
                let mut members = status.servers.into_iter().filter_map(|it| it.server);
                if let Some(member) = members.find(|it| it.name == name) {
                    self.runtime.block_on(survivor.remove_server(member.id))?;
                }
                Ok(())
            })?;
        }
        self.wait_for_saved_members(|members| members == [new.clone()])?;
        for name in SERVERS {
            // Ignore errors, because a server that was removed from the cluster may already have exited.
            let _ = self.cluster.stop_machine(name, Signal::SIGKILL);
        }

        let all_work = |client: &Client| -> Result<()> {
            self.wait_for_lease_renewal(client, TIMEOUT)?;
            self.wait_for_proxy_stream(PROXY_NAME, std::slice::from_ref(&survivor), TIMEOUT)?;
            let through = format!("--server=https://{listen}");
            eventually("the balancer relays", TIMEOUT, || {
                self.kubectl.ok(&[&through, "get", "--raw", "/readyz"])
            })?;
            Ok(())
        };
        all_work(&running.2)?;
        drop(running);
        eventually("the proxy's stream closes", TIMEOUT, || {
            let status = self.runtime.block_on(survivor.mesh_status(true))?;
            ensure!(
                !status
                    .workloads
                    .iter()
                    .any(|it| it.node_id.contains(PROXY_NAME))
            );
            Ok(())
        })?;
        self.restart_node(&first)?;
        all_work(&start()?.2)
    }

    /// Waits until all four clients have saved a list of server addresses that satisfies `matches`. The clients are the
    /// node agent, the proxy, the `trireme balance` load balancer and the Rust client.
    fn wait_for_saved_members(&self, matches: impl Fn(&[String]) -> bool) -> Result<()> {
        let configured = format!("configured {}\n", self.api_address("server-1")?);
        let node_file = Path::new(&self.field(NODE_NAME, "data")?).join("node.json");
        eventually("the members are saved", TIMEOUT, || {
            let mut saved: Value = serde_json::from_slice(&std::fs::read(&node_file)?)?;
            let mut lists: Vec<Vec<String>> =
                vec![serde_json::from_value(saved["servers"].take())?];
            for file in std::fs::read_dir(self.cluster.scratch().join("state"))? {
                let text = std::fs::read_to_string(file?.path())?;
                if text.starts_with(&configured) {
                    let members = text.lines().filter_map(|it| it.strip_prefix("member "));
                    lists.push(members.map(str::to_owned).collect());
                }
            }
            ensure!(
                lists.len() == 4 && lists.iter().all(|it| matches(it)),
                "{lists:?}"
            );
            Ok(())
        })?;
        Ok(())
    }
}
