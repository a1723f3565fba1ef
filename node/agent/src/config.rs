//! What an agent is told at its start.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use trireme_client::KnownServers;
use trireme_identity::{ReloadableCertificate, TrustStore};
use trireme_model::cidr::IpRange;
use trireme_network::Cidr;
use trireme_node_lifecycle::eviction::Thresholds;

/// An image that comes with the binary, so that it needs no registry.
#[derive(Clone, Debug)]
pub struct BuiltinImage {
    /// Its name as a pod would write it, for instance `trireme.local/hello:latest`.
    pub reference: String,
    /// The OCI image configuration, JSON.
    pub config: Vec<u8>,
    /// One uncompressed layer, a tar archive.
    pub layer: Vec<u8>,
}

/// Everything an agent needs to know; see `run`.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The node's name; the client certificate must be for `system:node:<name>`.
    pub name: String,
    /// The agent's directory: pods, images, runtime state.
    pub data: PathBuf,
    /// The configured API addresses, `host:port`.
    pub servers: Vec<String>,
    /// The addresses known at start-up. The agent publishes every change of the members here.
    pub known_servers: watch::Sender<KnownServers>,
    /// The cluster's authorities: those of the API servers and of clients of port 10250.
    pub trust: Arc<TrustStore>,
    /// Hears when the agent works.
    pub ready: Arc<Notify>,
    /// What it shows to servers and serves with: `CN=system:node:<name>, O=system:nodes`.
    pub identity: Arc<ReloadableCertificate>,
    /// Where the agent's HTTPS server listens, usually `0.0.0.0:10250`.
    pub listen: SocketAddr,
    /// The address that other nodes reach this one by, of the cluster's first family.
    pub internal_ip: IpAddr,
    /// And the one of the other family beside it, if it has one.
    pub second_ip: Option<IpAddr>,
    /// The directory of static pods' manifests.
    pub manifests: PathBuf,
    /// `registries.yaml` in k3s's format.
    pub registries: Option<PathBuf>,
    /// Which resolvers the node's DNS server asks about names outside the cluster, and what pods with
    /// `dnsPolicy: Default` get: usually `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// Where the node's DNS server listens, and pods' `resolv.conf` points.
    pub cluster_dns: IpAddr,
    /// `cluster.local`.
    pub cluster_domain: String,
    /// Addresses of services, for instance `10.43.0.0/16`; where IPv6 comes first, one of IPv4 may follow after a comma.
    pub service_cidr: String,
    /// Addresses of all pods, likewise.
    pub cluster_cidr: String,
    /// Labels that the node registers with.
    pub labels: BTreeMap<String, String>,
    /// Taints that the node registers with, `key=value:Effect`.
    pub taints: Vec<String>,
    /// The program that runs containers: this binary where nothing else is said.
    pub shim_binary: PathBuf,
    /// Arguments of that program before the shim's own: `["shim"]` for this binary.
    pub shim_args: Vec<String>,
    /// Parent of every cgroup of this node, absolute: `/trireme/<name>`.
    pub cgroup_root: String,
    /// Images that come with the binary.
    pub builtin_images: Vec<BuiltinImage>,
    /// Settings of the kernel that pods may change beside the safe ones; `*` at the end stands for anything.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// The most pods that the node takes.
    pub max_pods: u32,
    /// When pods have to go.
    pub eviction: Thresholds,
    /// How often that is looked at: as by the kubelet's housekeeping.
    pub eviction_period: Duration,
    /// The most processes and threads of a pod; where `None`, half of what the machine can have.
    pub pod_max_pids: Option<u64>,
    /// The binary's version and commit in SemVer form, for the node's `kubeletVersion`.
    pub version: String,
}

impl AgentConfig {
    /// The cluster's ranges of IPv4, of pods and of services; none where it has IPv6 alone.
    pub(crate) fn ipv4_cidrs(&self) -> Option<(Cidr, Cidr)> {
        let of = |all: &str| all.split(',').find_map(|range| range.parse().ok());
        of(&self.cluster_cidr).zip(of(&self.service_cidr))
    }

    /// Says why the node cannot work with these ranges at its address.
    pub(crate) fn check_cidrs(&self) -> Result<(), String> {
        let address = self.internal_ip;
        for (name, all) in [
            ("service", &self.service_cidr),
            ("cluster", &self.cluster_cidr),
        ] {
            let first: IpRange = (all.split(',').next().unwrap_or_default().parse())
                .map_err(|error| format!("invalid {name} CIDR {all:?}: {error}"))?;
            if first.is_ipv6() != address.is_ipv6() {
                let family = first.family();
                return Err(format!(
                    "the internal address {address} must be an {family} address, to match the {name} CIDR {first}"
                ));
            }
        }
        Ok(())
    }

    /// The usual ports, ranges and limits, with the rest empty for the caller to fill in.
    pub fn new(
        name: &str,
        data: impl Into<PathBuf>,
        internal_ip: IpAddr,
        identity: Arc<ReloadableCertificate>,
        trust: Arc<TrustStore>,
    ) -> Self {
        let data = data.into();
        AgentConfig {
            name: name.to_owned(),
            manifests: data.join("manifests"),
            data,
            servers: Vec::new(),
            known_servers: watch::Sender::default(),
            trust,
            ready: Arc::default(),
            identity,
            listen: match internal_ip {
                IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 10250).into(),
                IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 10250).into(),
            },
            internal_ip,
            second_ip: None,
            registries: None,
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            cluster_dns: Ipv4Addr::new(169, 254, 20, 10).into(),
            cluster_domain: "cluster.local".to_owned(),
            service_cidr: "10.43.0.0/16".to_owned(),
            cluster_cidr: "10.42.0.0/16".to_owned(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            shim_binary: PathBuf::from("/proc/self/exe"),
            shim_args: vec!["shim".to_owned()],
            cgroup_root: format!("/trireme/{name}"),
            builtin_images: Vec::new(),
            allowed_unsafe_sysctls: Vec::new(),
            max_pods: 110,
            eviction: Thresholds::default(),
            eviction_period: Duration::from_secs(10),
            pod_max_pids: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}
