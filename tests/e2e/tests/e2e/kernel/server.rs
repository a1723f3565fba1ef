//! A server and an image registry in the test's private network, for nodes that run on other machines.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e::cluster::trireme;
use e2e::{Kubectl, Registry, eventually};

use crate::kernel::machine::{Process, TIMEOUT, output};

pub const MESH: &str = "--namespace=istio-system";
pub const EGRESS: &str = "deployment/istio-egressgateway";

pub struct Server {
    pub address: Ipv4Addr,
    pub kubectl: Kubectl,
    pub registry: Registry,
    /// A BusyBox image in the registry.
    pub image: String,
    pub token: String,
    _process: Process,
}

impl Server {
    /// Starts a cluster without nodes, and scales its gateways to zero.
    pub fn start(address: Ipv4Addr, scratch: &Path) -> Result<Server> {
        // Nodes reach the registry through the test's network namespace.
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        let registry = Registry::start(1, None)?;
        let image = registry.push_busybox("busybox", "v1", None)?;
        let data = scratch.join("server");
        let process = Process::start(
            Command::new(trireme()?)
                .args(["server", "--bootstrap", "--name", "server", "--address"])
                .arg(address.to_string())
                .arg("--data")
                .arg(&data),
            &scratch.join("server.log"),
        )?;

        let (token, _) = eventually("the server issues a join token", TIMEOUT, || {
            output(
                Command::new(trireme()?)
                    .args(["token", "create", "--data"])
                    .arg(&data),
            )
        })?;
        let kubectl = Kubectl::new("1.37", &data.join("kubeconfig"), scratch)?;
        for gateway in [EGRESS, "deployment/istio-ingressgateway"] {
            eventually("the gateway is scaled to zero", TIMEOUT, || {
                kubectl.ok(&["scale", MESH, gateway, "--replicas=0"])
            })?;
        }

        Ok(Server {
            address,
            kubectl,
            registry,
            image,
            token,
            _process: process,
        })
    }

    /// Returns a script that makes the test's registry a node's mirror of every registry.
    pub fn mirror_script(&self) -> String {
        let host = self.registry.host();
        format!(
            r#"echo 'mirrors: {{"*": {{endpoint: ["http://{host}"]}}}}' > /etc/registries.yaml"#
        )
    }

    pub fn node_flags(&self) -> String {
        format!(
            "--join {}:6443 --token {} --registries /etc/registries.yaml --disable-default-registry-endpoint",
            self.address, self.token
        )
    }
}
