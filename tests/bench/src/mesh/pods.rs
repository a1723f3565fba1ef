//! Sidecar proxies for the mesh benchmark. Each is a process in a pod network namespace with traffic interception.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::json;
use trireme_model::kinds;
use trireme_network::intercept::PROXY_USER;
use trireme_network::{Interception, PodNetwork, PodNetworkConfig, run_in};

use super::traffic::Caller;
use super::{HOST_ADDRESS, TIMEOUT, objects};
use crate::control_plane::ControlPlane;
use crate::process::Process;

const SERVICE_ACCOUNT: &str = "default";
const TOKEN_AUDIENCE: &str = "istio-ca";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Factory for simulated pods.
pub struct Pods {
    directory: PathBuf,
    program: PathBuf,
    network: PodNetwork,
    /// `host:port` of each server.
    servers: Vec<String>,
    /// Cluster IPs of the Services to call.
    called: Vec<String>,
    count: u16,
}

/// A workload's proxy and the connections through it.
pub struct SidecarProxy {
    pub process: Process,
    pub name: String,
    /// One client per called Service, connecting from the workload's network namespace.
    pub callers: Vec<Caller>,
    network: PodNetwork,
}

impl Drop for SidecarProxy {
    fn drop(&mut self) {
        if let Err(error) = self.network.teardown(&self.name) {
            eprintln!("bench: {error}");
        }
    }
}

impl Pods {
    pub async fn new(
        directory: &Path,
        program: &Path,
        plane: &ControlPlane,
        called: Vec<String>,
    ) -> anyhow::Result<Pods> {
        let directory = directory.join("pods");
        fs::create_dir(&directory)?;
        // The proxy runs as an unprivileged user, as in a pod, and needs access to its binary and files.
        let parent = directory.parent().context("directory has no parent")?;
        fs::set_permissions(parent, fs::Permissions::from_mode(0o755))?;

        let binary_copy = directory.join("trireme-proxy");
        fs::copy(program, &binary_copy)?;
        fs::write(directory.join("root-cert.pem"), &plane.ca_pem)?;
        for namespace in [objects::NAMESPACE, objects::UNSCOPED_NAMESPACE] {
            let token = token(plane, namespace, SERVICE_ACCOUNT).await?;
            fs::write(directory.join(format!("{namespace}.token")), token)?;
        }

        let network = PodNetwork::new(PodNetworkConfig {
            directory: directory.join("namespaces"),
            node_ip: HOST_ADDRESS,
            mtu: Some(1500),
        })?;
        Ok(Pods {
            program: binary_copy,
            directory,
            network,
            servers: plane.addresses.clone(),
            called,
            count: 0,
        })
    }

    /// Creates a pod network namespace with traffic interception, and starts a sidecar proxy in it. `namespace` is the
    /// pod's Kubernetes namespace.
    pub fn start(&mut self, namespace: &str) -> anyhow::Result<SidecarProxy> {
        self.count += 1;
        let [high, low] = self.count.to_be_bytes();
        let address = Ipv4Addr::new(10, 42, high, low);
        let name = format!("caller-{}", self.count);
        let path = self.network.setup(&name, address)?;
        Interception::default().apply(&path)?;

        // Rotate the server list, so that the proxies are spread across the servers as they would be if they connected
        // through a Service's cluster IP.
        let mut servers = self.servers.clone();
        servers.rotate_left(usize::from(self.count) % self.servers.len());
        let mut command = Command::new(&self.program);
        command
            .args(["proxy", "sidecar", "--authorities"])
            .arg(self.directory.join("root-cert.pem"))
            .arg("--token")
            .arg(self.directory.join(format!("{namespace}.token")))
            .env("POD_NAME", &name)
            .env("POD_NAMESPACE", namespace)
            .env("INSTANCE_IP", address.to_string())
            .env("SERVICE_ACCOUNT", SERVICE_ACCOUNT)
            .env("ISTIO_META_WORKLOAD_NAME", "caller")
            .env("DISCOVERY_ADDRESS", servers.join(","))
            .stderr(File::create(self.directory.join(format!("{name}.log")))?)
            .uid(PROXY_USER)
            .gid(PROXY_USER);

        // Spawn the proxy from a thread that is already in the pod's network namespace, because the proxy's
        // unprivileged user is not allowed to enter the namespace.
        let process = run_in(&path, || Process::start(command, &name))??;
        let callers = self.called.iter();
        let callers = callers.map(|service| Caller::new(path.clone(), service));
        Ok(SidecarProxy {
            process,
            callers: callers.collect(),
            name,
            network: self.network.clone(),
        })
    }
}

impl SidecarProxy {
    /// Waits until a request through the proxy returns status 200 for every Service that the workload calls.
    pub async fn ready(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        for caller in &mut self.callers {
            loop {
                let error = match caller.call().await {
                    Ok(response) if response.status == 200 => break,
                    Ok(response) => format!("status {}", response.status),
                    Err(error) => error.to_string(),
                };
                self.process.check()?;
                if Instant::now() > deadline {
                    bail!(
                        "timed out waiting for {} to serve requests: {error}",
                        self.name
                    );
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// Requests a service account token, as the kubelet would.
pub async fn token(plane: &ControlPlane, namespace: &str, account: &str) -> anyhow::Result<String> {
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "metadata": {"name": account, "namespace": namespace},
        "spec": {"audiences": [TOKEN_AUDIENCE], "expirationSeconds": 3600},
    });
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = plane
            .client
            .create_subresource(
                kinds::SERVICE_ACCOUNT,
                namespace,
                account,
                "token",
                &request,
            )
            .await;
        match response {
            Ok(response) => {
                let token = response
                    .pointer("/status/token")
                    .and_then(|token| token.as_str());
                return Ok(token
                    .context("TokenRequest response has no token")?
                    .to_owned());
            }
            // A controller creates the ServiceAccount shortly after the namespace.
            Err(error) if error.is_not_found() && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
