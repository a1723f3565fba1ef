//! A control plane of real `trireme server` processes for benchmarks.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use trireme_client::{Client, ClientConfig, client_config};

use crate::process::Process;

/// Timeout for every wait in this module.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Length of the time window over which the servers' CPU usage is sampled. The servers count as idle once consecutive
/// windows show about the same usage.
const WINDOW: Duration = Duration::from_secs(2);
/// The servers' CPU usage counts as stable if it differs from the previous sample by at most this fraction.
const STABLE_TOLERANCE: f64 = 0.2;
/// The servers count as idle when they use at most this fraction of a core (2 %), even if their CPU usage is not
/// stable.
const IDLE_THRESHOLD: f64 = 0.02;

/// Ports on which a server listens, on all addresses.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub api: u16,
    pub peer: u16,
    pub etcd: Option<u16>,
}

pub struct ControlPlane {
    pub client: Client,
    /// `host:port` of each server.
    pub addresses: Vec<String>,
    pub ca_pem: String,
    /// TLS configuration with administrator credentials.
    pub tls: rustls::ClientConfig,
    pub servers: Vec<Process>,
}

impl ControlPlane {
    /// Starts one server per entry in `ports` and waits until all are healthy voters.
    pub async fn start(
        binary: &Path,
        directory: &Path,
        address: Ipv4Addr,
        ports: &[Ports],
    ) -> anyhow::Result<ControlPlane> {
        Self::start_with(binary, directory, address, ports, &[]).await
    }

    /// Like [`start`](Self::start), with additional flags for the first server.
    pub async fn start_with(
        binary: &Path,
        directory: &Path,
        address: Ipv4Addr,
        ports: &[Ports],
        flags: &[&str],
    ) -> anyhow::Result<ControlPlane> {
        let data = |number: usize| directory.join(format!("server-{number}"));
        let mut servers = Vec::new();
        let mut addresses: Vec<String> = Vec::new();
        for (number, ports) in ports.iter().enumerate() {
            let mut command = Command::new(binary);
            command
                .arg("server")
                .args(["--name", &format!("s{number}")])
                .args(["--address", &address.to_string()])
                .args(["--api-port", &ports.api.to_string()])
                .args(["--peer-port", &ports.peer.to_string()])
                .args(ports.etcd.map(|it| format!("--etcd-port={it}")))
                .arg("--data")
                .arg(data(number));
            if number == 0 {
                command.arg("--bootstrap").args(flags);
            } else {
                command
                    .args(["--join", &addresses[0]])
                    .arg("--token-file")
                    .arg(data(0).join("token"));
            }

            let log = directory.join(format!("server-{number}.log"));
            command.stderr(File::create(&log)?);
            servers.push(Process::start(command, &format!("server s{number}"))?);
            addresses.push(format!("{address}:{}", ports.api));
            if number == 0 {
                for file in ["token", "kubeconfig"] {
                    wait_for_file(&data(0).join(file), &mut servers[0], &log).await?;
                }
            }
        }

        let access = Credentials::read(&data(0).join("kubeconfig"))?;
        let tls = access.tls()?;
        let client = Client::new(ClientConfig::new(addresses.clone(), tls.clone(), "bench"))?;
        let plane = ControlPlane {
            client,
            addresses,
            ca_pem: access.ca_pem,
            tls,
            servers,
        };
        plane.wait_until_healthy().await?;
        Ok(plane)
    }

    async fn wait_until_healthy(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let count = match self.client.cluster_status().await {
                Ok(status) => {
                    let healthy = status.servers.iter().filter(|server| {
                        server.healthy && matches!(&*server.role, "leader" | "follower")
                    });
                    healthy.count()
                }
                Err(_) => 0,
            };
            if count == self.servers.len() {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!(
                    "timed out: only {count} of {} servers are healthy",
                    self.servers.len()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the `host:port` of the leader.
    pub async fn leader(&self) -> anyhow::Result<String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.client.cluster_status().await?;
            let leader = status.servers.into_iter().find(|one| one.role == "leader");
            if let Some(server) = leader.and_then(|leader| leader.server) {
                return Ok(server.api_address);
            }
            if Instant::now() > deadline {
                bail!("timed out waiting for a leader");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the RSS of each server.
    pub fn resident_bytes(&self) -> anyhow::Result<Vec<u64>> {
        self.servers.iter().map(Process::resident_bytes).collect()
    }

    /// Returns the total CPU time of all servers, in nanoseconds.
    pub fn cpu_nanos(&self) -> anyhow::Result<u64> {
        self.servers.iter().map(Process::cpu_nanos).sum()
    }

    /// Waits until the servers' CPU usage is stable, and returns the stable value as their idle usage, in CPU
    /// nanoseconds per second.
    pub async fn settle(&self) -> anyhow::Result<f64> {
        let deadline = Instant::now() + TIMEOUT;
        let mut before = f64::INFINITY;
        loop {
            let begin = Instant::now();
            let spent = self.cpu_nanos()?;
            tokio::time::sleep(WINDOW).await;
            #[allow(clippy::cast_precision_loss)]
            let used = (self.cpu_nanos()? - spent) as f64 / begin.elapsed().as_secs_f64();
            let is_stable =
                (used - before).abs() <= STABLE_TOLERANCE * before || used <= IDLE_THRESHOLD * 1e9;
            if is_stable && before.is_finite() {
                return Ok(used);
            }
            if Instant::now() > deadline {
                bail!(
                    "timed out waiting for the servers to become idle: using {:.1} % of a core",
                    used / 1e7
                );
            }
            before = used;
        }
    }
}

async fn wait_for_file(file: &Path, server: &mut Process, log: &PathBuf) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !file.exists() {
        let read_log = || std::fs::read_to_string(log).unwrap_or_default();
        server.check().with_context(read_log)?;
        if Instant::now() > deadline {
            bail!(
                "timed out waiting for {} to be created; server log: {}",
                file.display(),
                read_log()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns a client for already running servers, with the credentials in a kubeconfig.
///
/// # Errors
/// Fails if the kubeconfig has no administrator client certificate.
pub fn client(kubeconfig: &Path, servers: Vec<String>) -> anyhow::Result<Client> {
    let tls = Credentials::read(kubeconfig)?.tls()?;
    Ok(Client::new(ClientConfig::new(servers, tls, "bench"))?)
}

/// Administrator credentials.
struct Credentials {
    ca_pem: String,
    certificate_pem: String,
    key_pem: String,
}

impl Credentials {
    fn tls(&self) -> anyhow::Result<rustls::ClientConfig> {
        let identity = (self.certificate_pem.as_str(), self.key_pem.as_str());
        Ok(client_config(&self.ca_pem, Some(identity))?)
    }

    fn read(kubeconfig: &Path) -> anyhow::Result<Credentials> {
        let document: Value = trireme_yaml::from_str(&std::fs::read_to_string(kubeconfig)?)?;
        let decode = |pointer: &str| -> anyhow::Result<String> {
            let text = document.pointer(pointer).and_then(Value::as_str);
            let text =
                text.with_context(|| format!("{} has no {pointer}", kubeconfig.display()))?;
            Ok(String::from_utf8(STANDARD.decode(text)?)?)
        };
        Ok(Credentials {
            ca_pem: decode("/clusters/0/cluster/certificate-authority-data")?,
            certificate_pem: decode("/users/0/user/client-certificate-data")?,
            key_pem: decode("/users/0/user/client-key-data")?,
        })
    }
}
