//! A control plane under measurement: its processes, addresses and CA.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Context as _;
use trireme_client::ClientConfig;
use trireme_identity::{CertificateAuthority, Credential, Subject};

use super::client::Client;
use super::real_agent::JoinConfig;
use super::wire::Encoding;
use crate::control_plane::ControlPlane;
use crate::process::Process;
use crate::release::free_ports;

/// A pod CIDR with room for 16,384 nodes.
pub const CLUSTER_CIDR: &str = "10.128.0.0/10";

pub struct System {
    pub name: &'static str,
    pub addresses: Vec<String>,
    pub ca: CertificateAuthority,
    pub processes: Vec<Process>,
    /// A client for the Raft status. Kubernetes has none.
    pub raft: Option<trireme_client::Client>,
    /// The settings for a real agent. Kubernetes has none.
    pub join: Option<JoinConfig>,
}

impl System {
    pub async fn trireme(
        binary: &Path,
        directory: &Path,
        servers: usize,
    ) -> anyhow::Result<System> {
        let ports = free_ports()?;
        let flags = ["--cluster-cidr", CLUSTER_CIDR];
        let plane = ControlPlane::start_with(
            binary,
            directory,
            Ipv4Addr::LOCALHOST,
            &ports[..servers],
            &flags,
        )
        .await?;
        let read = |name| std::fs::read_to_string(directory.join("server-0/tls").join(name));
        let join = JoinConfig {
            binary: binary.to_owned(),
            server: plane.addresses[0].clone(),
            token_file: directory.join("server-0/token"),
            data: directory.join("agent"),
        };
        Ok(System {
            name: "Trireme",
            addresses: plane.addresses,
            ca: CertificateAuthority::from_pem(&read("ca.pem")?, &read("ca-key.pem")?)?,
            processes: plane.servers,
            raft: Some(plane.client),
            join: Some(join),
        })
    }

    pub fn is_trireme(&self) -> bool {
        self.raft.is_some()
    }

    pub fn credential(&self, user: &str, group: Option<&str>) -> anyhow::Result<Credential> {
        Ok(self.ca.issue(&Subject {
            common_name: user.to_owned(),
            organization: group.map(str::to_owned),
            addresses: Vec::new(),
        })?)
    }

    fn tls(&self, credential: &Credential) -> anyhow::Result<rustls::ClientConfig> {
        let identity = (&*credential.certificate_pem, &*credential.key_pem);
        Ok(trireme_client::client_config(
            self.ca.certificate_pem(),
            Some(identity),
        )?)
    }

    /// Returns a REST client with its own connection. Clients with consecutive numbers use different servers.
    pub fn client(
        &self,
        user: &str,
        group: Option<&str>,
        number: usize,
        encoding: Encoding,
    ) -> anyhow::Result<Client> {
        Ok(Client::new(
            self.tls(&self.credential(user, group)?)?,
            self.addresses.clone(),
            number,
            encoding,
        ))
    }

    /// Like [`client`](Self::client), but returns the settings of the agent's gRPC client.
    pub fn agent_config(
        &self,
        credential: &Credential,
        number: usize,
    ) -> anyhow::Result<ClientConfig> {
        let mut servers = self.addresses.clone();
        servers.rotate_left(number % self.addresses.len());
        Ok(ClientConfig::new(servers, self.tls(credential)?, "kubelet"))
    }

    pub fn admin(&self, number: usize) -> anyhow::Result<Client> {
        self.client("admin", Some("system:masters"), number, Encoding::Json)
    }

    /// Returns the leader's position in `processes` and its term, or `None` for Kubernetes.
    pub async fn leader(&self) -> anyhow::Result<Option<(usize, u64)>> {
        let Some(raft) = &self.raft else {
            return Ok(None);
        };
        let servers = raft.cluster_status().await?.servers;
        let leader = servers.into_iter().find(|it| it.role == "leader");
        let leader = leader.context("the cluster has no leader")?;
        let address = leader.server.unwrap_or_default().api_address;
        let position = self.addresses.iter().position(|it| *it == address);
        Ok(Some((position.context("unknown leader")?, leader.term)))
    }
}
