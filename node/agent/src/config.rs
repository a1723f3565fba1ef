//! Node agent configuration.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use trireme_client::Client;
use trireme_client::KnownServers;
use trireme_identity::{ReloadableCertificate, TrustStore};
use trireme_model::cidr::IpRange;
use trireme_model::object_rules::ObjectRules;
use trireme_network::Cidr;
use trireme_node_lifecycle::eviction::Thresholds;
use trireme_node_lifecycle::numa::Allocator;

/// An image that is embedded in the binary and needs no registry.
#[derive(Clone, Debug)]
pub struct BuiltinImage {
    /// Image reference as used in a pod spec, for example `trireme.local/hello:latest`.
    pub reference: String,
    /// The OCI image configuration, JSON.
    pub config: Vec<u8>,
    /// The image's only layer, as an uncompressed tar archive.
    pub layer: Vec<u8>,
}

/// Configuration of the node agent; see `run`.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The node's name; the client certificate must be for `system:node:<name>`.
    pub name: String,
    /// Data directory for pods, images and runtime state.
    pub data: PathBuf,
    /// The configured API addresses, `host:port`.
    pub servers: Vec<String>,
    /// The channel that holds the known API server addresses. It starts with the addresses known at startup, and the
    /// agent updates it whenever cluster membership changes.
    pub known_servers: watch::Sender<KnownServers>,
    /// The cluster's CA bundle, used to verify API servers and the clients of the kubelet API (port 10250).
    pub trust: Arc<TrustStore>,
    /// Receives the agent's client, so that the caller can renew the credentials over the same connection.
    pub client: watch::Sender<Option<Client>>,
    /// The ID of the key that signs service account tokens, or empty if it is not known. Other tokens are renewed.
    pub token_key_id: watch::Sender<String>,
    /// Notified once the agent has started.
    pub ready: Arc<Notify>,
    /// The node's client and serving certificate: `CN=system:node:<name>, O=system:nodes`.
    pub identity: Arc<ReloadableCertificate>,
    /// Listen address of the kubelet API (HTTPS), usually `0.0.0.0:10250`.
    pub listen: SocketAddr,
    /// The node's InternalIP in the cluster's primary IP family. Other nodes connect to it.
    pub internal_ip: IpAddr,
    /// The node's address in the secondary IP family, if it has one.
    pub second_ip: Option<IpAddr>,
    /// Directory of static pod manifests.
    pub manifests: PathBuf,
    /// The mirrors and credentials of image registries.
    pub registries: trireme_image::Registries,
    /// Path of the resolver configuration, usually `/etc/resolv.conf`. The node's DNS server takes its upstream servers
    /// from this file, and pods with `dnsPolicy: Default` take their DNS configuration from it.
    pub resolv_conf: PathBuf,
    /// Listen address of the node's DNS server, used as the nameserver in each pod's `resolv.conf`.
    pub cluster_dns: IpAddr,
    /// Cluster DNS domain, usually `cluster.local`.
    pub cluster_domain: String,
    /// The cluster's Service CIDR, for example `10.43.0.0/16`. To specify both IP families, give the IPv6 CIDR, a comma
    /// and the IPv4 CIDR.
    pub service_cidr: String,
    /// CIDR of all pods in the cluster, in the same format as `service_cidr`.
    pub cluster_cidr: String,
    /// Labels that the node registers with.
    pub labels: BTreeMap<String, String>,
    /// Taints that the node registers with, `key=value:Effect`.
    pub taints: Vec<String>,
    /// Path of the executable that runs as the container shim. Defaults to the agent's own executable.
    pub shim_binary: PathBuf,
    /// The arguments that are passed to `shim_binary` before the shim's own arguments. They are `["shim"]` when the
    /// shim is this binary.
    pub shim_args: Vec<String>,
    /// The absolute path of the cgroup that contains all other cgroups of this node: `/trireme/<name>`.
    pub cgroup_root: String,
    /// True if `/var/lib/kubelet` on the host is to be this node's data directory. Only one node of a machine can have it.
    pub owns_kubelet_directory: bool,
    /// True if this executable runs [`standby_main`](crate::standby_main) for the argument `standby`. A standby process
    /// then keeps the data plane running after the agent has exited.
    pub has_standby: bool,
    /// Images embedded in the binary.
    pub builtin_images: Vec<BuiltinImage>,
    /// Sysctls that pods may set in addition to the safe ones. A trailing `*` is a wildcard.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Maximum number of pods on the node.
    pub max_pods: u32,
    pub reserved: Reserved,
    /// The CPU, memory and topology managers; see [`AgentConfig::enable_managers`].
    pub(crate) allocator: Arc<Allocator>,
    pub network: NetworkSettings,
    pub runtime_handlers: RuntimeHandlers,
    /// How long pods have to terminate when the machine shuts down.
    pub shutdown_grace_period: Duration,
    /// The minimum size of the conntrack table per CPU. 0 leaves the kernel's setting unchanged.
    pub conntrack_max_per_core: u64,
    pub maintenance: Option<trireme_model::daemon::MaintenanceHandler>,
    /// Thresholds for node-pressure eviction.
    pub eviction: Thresholds,
    /// Interval between eviction checks, like the kubelet's housekeeping interval.
    pub eviction_period: Duration,
    /// PID limit per pod. `None` means half of the host's limit.
    pub pod_max_pids: Option<u64>,
    /// The binary's version and commit in SemVer form, for the node's `kubeletVersion`.
    pub version: String,
    /// The API server's rules, with which static pods are defaulted and validated.
    pub rules: ObjectRules,
}

impl AgentConfig {
    /// Returns the cluster's IPv4 pod CIDR and Service CIDR, or `None` in an IPv6-only cluster.
    pub(crate) fn ipv4_cidrs(&self) -> Option<(Cidr, Cidr)> {
        let parse_ipv4 = |all: &str| all.split(',').find_map(|range| range.parse().ok());
        parse_ipv4(&self.cluster_cidr).zip(parse_ipv4(&self.service_cidr))
    }

    /// Checks that the first Service CIDR and the first pod CIDR are valid, and that both are in the same IP family as
    /// the node's internal address.
    pub(crate) fn check_cidrs(&self) -> Result<(), CidrConfigError> {
        let address = self.internal_ip;
        for (name, all) in [
            ("service", &self.service_cidr),
            ("cluster", &self.cluster_cidr),
        ] {
            let primary = all.split(',').next().unwrap_or_default();
            let cidr: IpRange = primary.parse().map_err(|cause| CidrConfigError::Invalid {
                name,
                cidrs: all.clone(),
                cause,
            })?;
            if cidr.is_ipv6() != address.is_ipv6() {
                return Err(CidrConfigError::FamilyMismatch {
                    address,
                    name,
                    cidr,
                });
            }
        }
        Ok(())
    }

    /// Returns a configuration with the default ports, CIDRs and limits. The caller fills in the remaining fields.
    pub fn new(
        name: &str,
        data: impl Into<PathBuf>,
        internal_ip: IpAddr,
        identity: Arc<ReloadableCertificate>,
        trust: Arc<TrustStore>,
        rules: ObjectRules,
    ) -> Self {
        let data = data.into();
        AgentConfig {
            name: name.to_owned(),
            rules,
            manifests: data.join("manifests"),
            data,
            servers: Vec::new(),
            known_servers: watch::Sender::default(),
            trust,
            client: watch::Sender::default(),
            token_key_id: watch::Sender::default(),
            ready: Arc::default(),
            identity,
            listen: match internal_ip {
                IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 10250).into(),
                IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 10250).into(),
            },
            internal_ip,
            second_ip: None,
            registries: Default::default(),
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
            owns_kubelet_directory: false,
            has_standby: false,
            builtin_images: Vec::new(),
            allowed_unsafe_sysctls: Vec::new(),
            max_pods: 110,
            reserved: Reserved::default(),
            allocator: Arc::default(),
            network: NetworkSettings::default(),
            runtime_handlers: RuntimeHandlers::default(),
            shutdown_grace_period: Duration::ZERO,
            conntrack_max_per_core: 0,
            maintenance: None,
            eviction: Thresholds::default(),
            eviction_period: Duration::from_secs(10),
            pod_max_pids: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

/// The parts of the built-in network that are enabled, and the location of CNI plugins.
#[derive(Clone, Debug)]
pub struct NetworkSettings {
    /// If false, the first configuration in `cni_config_directory` is the pods' primary network.
    pub has_pod_network: bool,
    pub has_service_rules: bool,
    pub has_network_policy: bool,
    pub cni_config_directory: PathBuf,
    pub cni_plugin_directories: Vec<PathBuf>,
}

impl NetworkSettings {
    pub const CNI_CONFIG_DIRECTORY: &str = "/etc/cni/net.d";
    /// The directories of upstream's archives, of Debian's package and of Fedora's.
    pub const CNI_PLUGIN_DIRECTORIES: [&str; 3] =
        ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];
}

impl Default for NetworkSettings {
    fn default() -> Self {
        NetworkSettings {
            has_pod_network: true,
            has_service_rules: true,
            has_network_policy: true,
            cni_config_directory: Self::CNI_CONFIG_DIRECTORY.into(),
            cni_plugin_directories: Self::CNI_PLUGIN_DIRECTORIES.map(PathBuf::from).into(),
        }
    }
}

/// The configured RuntimeClass handlers. The usual ones are also detected.
#[derive(Clone, Debug, Default)]
pub struct RuntimeHandlers {
    /// The absolute path of an OCI runtime, by handler name.
    pub binaries: BTreeMap<String, PathBuf>,
    /// The handler of pods without a RuntimeClass. Empty selects libcontainer.
    pub default: String,
}

/// Resources that pods cannot use, as in the kubelet's `--system-reserved`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub storage_bytes: u64,
}

/// The reason that the Service or cluster CIDR cannot be used on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CidrConfigError {
    #[error("invalid {name} CIDR {cidrs:?}: {cause}")]
    Invalid {
        name: &'static str,
        cidrs: String,
        cause: <IpRange as FromStr>::Err,
    },
    #[error(
        "the internal address {address} must be an {} address, to match the {name} CIDR {cidr}",
        cidr.family()
    )]
    FamilyMismatch {
        address: IpAddr,
        name: &'static str,
        cidr: IpRange,
    },
}
