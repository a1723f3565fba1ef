//! `trireme server`: flags and startup of a server.

use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use tokio_util::sync::CancellationToken;
use trireme_daemon::backup::Schedule;
use trireme_daemon::{
    HEARTBEAT_MIN_MS, NodeOptions, Remounted, RestartToRepair, ServerOptions, StableEndpoint,
    Start, Timing, contains_server, is_disk_full,
};
use trireme_identity::CERTIFICATE_LIFETIME;
use trireme_model::cidr::IpRange;
use trireme_model::components::Component;
use trireme_model::heartbeat::GRACE_PERIOD;
use trireme_model::pod_network::{BACKEND_ANNOTATION, MTU_ANNOTATION};
use trireme_network::segment;
use trireme_secret::Secret;

use crate::audit::Audit;
use crate::host::{self, ClusterCidrs, host_name};
use crate::join::{read_token, server_address, warn_about_foreign_token};
use crate::notify;

/// Pause before a server restarts because its disk is full. It limits the rate of restarts and of their log messages.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The environment variable of `--bootstrap-search-ms`.
pub const BOOTSTRAP_SEARCH_VARIABLE: &str = "TRIREME_BOOTSTRAP_SEARCH_MS";
/// IPv6's minimum MTU.
const MIN_POD_MTU: u16 = 1280;

#[derive(Args, Debug)]
pub struct Options {
    /// Create a new cluster, unless this machine already belongs to one. With --join, only the first listed server
    /// creates it, and only while it has no token
    #[arg(long)]
    bootstrap: bool,
    /// How long --bootstrap looks for an existing cluster, in milliseconds. The default exceeds the interval at which a
    /// leader reconnects to a server
    #[arg(long, hide = true, env = BOOTSTRAP_SEARCH_VARIABLE, default_value_t = 1200)]
    bootstrap_search_ms: u64,
    /// Join an existing cluster through any of its servers, as HOST:PORT[,HOST:PORT...]
    #[arg(long, value_delimiter = ',', value_parser = server_address)]
    join: Vec<String>,
    /// Join as a witness: a voter that serves no API and has no keys. Needs a token from `trireme token create --for
    /// witness`
    #[arg(long, conflicts_with = "bootstrap")]
    witness: bool,
    /// Failure domain of this server, such as a rack or a site. `trireme status` reports whether the cluster tolerates
    /// the loss of a zone
    #[arg(long, value_parser = zone_name)]
    zone: Option<String>,
    /// Join token, as printed by `trireme token create` on a server
    #[arg(long, env = "TRIREME_TOKEN", hide_env_values = true)]
    token: Option<Secret>,
    /// File that contains the join token
    #[arg(long, conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Name of this server [default: the hostname at its first start]
    #[arg(long)]
    name: Option<String>,
    /// IP address at which other machines reach this server. Restarting with a different address updates this server's
    /// address in the Raft membership
    #[arg(long)]
    address: Option<IpAddr>,
    /// Additional DNS name or IP address for the API's certificate and the kubeconfig; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = subject_name)]
    tls_san: Vec<String>,
    /// Free IPv4 address at which a healthy server serves the API, announced with ARP or BGP. Use the same value on all
    /// servers
    #[arg(long, value_name = "ADDRESS")]
    virtual_ip: Option<Ipv4Addr>,
    /// How pod traffic travels between nodes. Use the same value on all servers [default: auto]
    #[arg(long, value_name = "BACKEND", env = "TRIREME_POD_NETWORK", value_parser = ["auto", "direct", "vxlan", "wireguard"])]
    pod_network: Option<String>,
    /// MTU of new pods and of the tunnel; 0 derives it from each node's network. Use the same value on all servers
    #[arg(long, value_name = "BYTES")]
    pod_mtu: Option<u16>,
    /// Data directory for state and credentials
    #[arg(long, default_value = crate::config_file::SERVER_DIRECTORY)]
    data: PathBuf,
    /// Port for the Kubernetes and gRPC APIs [default: 6443]
    #[arg(long)]
    api_port: Option<u16>,
    /// Port for Raft traffic between servers [default: 6444]
    #[arg(long)]
    peer_port: Option<u16>,
    /// Pod CIDR (first server only). Specify an IPv4 CIDR, an IPv6 CIDR (/16 to /64) or, for dual-stack, both,
    /// comma-separated with the primary family first. Each node gets a subnet of each CIDR; for IPv6, a /64.
    /// To convert an IPv4 cluster to dual-stack, append an IPv6 CIDR on every server [default: 10.42.0.0/16]
    #[arg(long, env = "TRIREME_CLUSTER_CIDR")]
    cluster_cidr: Option<String>,
    /// IPv4 pod CIDRs for new nodes once --cluster-cidr is exhausted, comma-separated. Can be extended on a running
    /// cluster. Use the same value on all servers
    #[arg(long, value_name = "CIDRS", env = "TRIREME_ADDITIONAL_CLUSTER_CIDRS", value_delimiter = ',', value_parser = |text: &str| text.trim().parse::<IpRange>())]
    additional_cluster_cidrs: Vec<IpRange>,
    /// Prefix length of the IPv4 pod CIDR of each new node. Use the same value on all servers
    #[arg(long, value_name = "BITS", env = "TRIREME_NODE_CIDR_MASK_SIZE", default_value_t = 24, value_parser = clap::value_parser!(u8).range(16..=28))]
    node_cidr_mask_size: u8,
    /// Time without a heartbeat after which a node is unreachable. Use the same value on all servers
    #[arg(long, value_name = "SECONDS", env = "TRIREME_NODE_MONITOR_GRACE_SECONDS", default_value_t = GRACE_PERIOD.as_secs(), value_parser = clap::value_parser!(u64).range(GRACE_PERIOD.as_secs()..=86_400))]
    node_monitor_grace_seconds: u64,
    /// Service CIDR (first server only), in the same IP families as --cluster-cidr; an IPv6 CIDR must be /16 to /124
    /// [default: 10.43.0.0/16]
    #[arg(long, env = "TRIREME_SERVICE_CIDR")]
    service_cidr: Option<String>,
    /// DNS domain of the cluster (first server only)
    #[arg(long, default_value = "cluster.local")]
    cluster_domain: String,
    /// Built-in components to disable, comma-separated: ingress-gateway, egress-gateway, load-balancer, local-storage,
    /// metrics-api, gateway-api, chaos. Their default objects are deleted. Use the same value on all servers
    #[arg(
        long,
        value_name = "COMPONENTS",
        env = "TRIREME_DISABLE",
        value_delimiter = ','
    )]
    disable: Vec<Component>,
    /// Raft heartbeat interval in milliseconds; at most half of --election-ms
    #[arg(long, default_value_t = HEARTBEAT_MIN_MS, value_parser = clap::value_parser!(u64).range(HEARTBEAT_MIN_MS..))]
    heartbeat_ms: u64,
    /// Minimum Raft election timeout in milliseconds; the maximum is 5/3 of this value [default: 210, or longer if
    /// the measured network and disk latency require it]
    #[arg(long)]
    election_ms: Option<u64>,
    /// How long overwritten revisions stay readable, for resumed watches and paginated lists
    #[arg(long, alias = "history-seconds", value_name = "SECONDS", env = "TRIREME_HISTORY_SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    history_retention_seconds: u64,
    /// Size of the store, in MiB, at which writes that grow it are rejected; 0 disables the quota. Use the same value on
    /// all servers
    #[arg(long, value_name = "MIB", env = "TRIREME_STORE_QUOTA_MIB", default_value_t = Timing::default().quota_bytes >> 20)]
    store_quota_mib: u64,
    /// How long all servers must run a newer release before the upgrade is finalized and the cluster version increases.
    /// Until then, servers can be rolled back
    #[arg(long, alias = "raise-seconds", value_name = "SECONDS", env = "TRIREME_RAISE_SECONDS", default_value_t = Timing::default().finalize_ms / 1000)]
    upgrade_finalize_seconds: u64,
    /// Lifetime of the certificates that this server issues; each is renewed after two thirds of its lifetime
    #[arg(long, alias = "certificate-seconds", value_name = "SECONDS", env = "TRIREME_CERTIFICATE_SECONDS", default_value_t = CERTIFICATE_LIFETIME.as_secs(), value_parser = clap::value_parser!(u64).range(15..))]
    certificate_ttl_seconds: u64,
    /// Local directory for scheduled backups; each server writes its own backups. [default: with --s3-bucket, `backups`
    /// in the data directory]
    #[arg(long, env = "TRIREME_BACKUP_DIRECTORY")]
    backup_directory: Option<PathBuf>,
    /// Interval between scheduled backups, in minutes
    #[arg(long, env = "TRIREME_BACKUP_MINUTES", default_value_t = 360, value_parser = clap::value_parser!(u64).range(1..))]
    backup_minutes: u64,
    /// Number of this server's scheduled backups to keep
    #[arg(long, env = "TRIREME_BACKUP_KEEP", default_value_t = 28, value_parser = clap::value_parser!(u16).range(1..))]
    backup_keep: u16,
    /// Path to an AuthenticationConfiguration file that lists trusted OIDC issuers. Reloaded when it changes
    #[arg(long, env = "TRIREME_AUTHENTICATION_CONFIG")]
    authentication_config: Option<PathBuf>,
    /// Omit the encryption key for Secrets from scheduled backups. Restoring then requires the key that `trireme
    /// secrets key` prints
    #[arg(long, env = "TRIREME_BACKUP_WITHOUT_KEY")]
    backup_without_key: bool,
    #[command(flatten)]
    authorization: crate::authorization::AuthorizationFlags,
    #[command(flatten)]
    etcd: crate::etcd::EtcdFlags,
    #[command(flatten)]
    audit: Audit,
    #[command(flatten)]
    s3: crate::s3::S3Flags,
    #[command(flatten)]
    reboot: crate::maintenance::reboot::RebootFlags,
}

pub async fn run(options: Options, shutdown: CancellationToken) -> Result<()> {
    let name = match &options.name {
        Some(name) => name.clone(),
        None => host_name()?,
    };
    let identity_file = options.data.join("server.json");
    let has_joined = contains_server(&options.data);
    let start = options.start(has_joined)?;
    if options.address.is_none() && !has_joined {
        bail!("--address is required: the IP address at which other machines reach this server");
    }

    options.reboot.install();
    let timing = options.timing()?;
    let nodes = options.node_options()?;
    let authorization = options.authorization.source()?;
    if options.bootstrap && start.token.is_none() && !has_joined {
        options.check_cidrs_of_new_cluster()?;
    }
    options.warn_about_addresses();
    warn_about_foreign_token(options.token, options.token_file, &options.data);

    let endpoint = StableEndpoint {
        virtual_ip: options.virtual_ip,
        tls_sans: options.tls_san,
        ..StableEndpoint::default()
    };
    let stop_announcing = shutdown.child_token();
    let mut announcing = None;
    if let Some(address) = options.virtual_ip.filter(|_| !options.witness) {
        let virtual_ip = open_virtual_ip(address, options.address)?;
        let task = virtual_ip.announce(endpoint.health.subscribe());
        let task = stop_announcing.clone().run_until_cancelled_owned(task);
        announcing = Some(tokio::spawn(task));
    }

    // Backups are uploaded from the local disk, so a bucket needs a directory too.
    let bucket = options.s3.bucket()?;
    let default_backup_directory = bucket.is_some().then(|| options.data.join("backups"));
    let backup_directory = options.backup_directory.or(default_backup_directory);
    let backups = backup_directory.map(|directory| Schedule {
        bucket,
        directory,
        interval: Duration::from_secs(60 * options.backup_minutes),
        keep: options.backup_keep.into(),
        without_key: options.backup_without_key,
    });

    let server = ServerOptions {
        endpoint,
        maintenance: crate::maintenance::serve,
        data: options.data,
        name,
        is_default_name: options.name.is_none(),
        address: options.address,
        api_port: options.api_port,
        peer_port: options.peer_port,
        start,
        witness: options.witness,
        zone: options.zone.unwrap_or_default(),
        cluster_cidr: options.cluster_cidr,
        service_cidr: options.service_cidr,
        cluster_domain: options.cluster_domain,
        disabled: options.disable,
        nodes,
        timing,
        history: Duration::from_secs(options.history_retention_seconds),
        certificate_lifetime: Duration::from_secs(options.certificate_ttl_seconds),
        backups,
        authentication: options.authentication_config,
        authorization,
        audit: options.audit.into_options(),
        etcd: options.etcd.into_options(),
        version: crate::version::semver(),
    };
    let result = trireme_daemon::run(server, notify::ready(), shutdown.clone()).await;

    stop_announcing.cancel();
    if let Some(task) = announcing {
        task.await?;
    }
    match result {
        Ok(()) => Ok(()),
        Err(error) => Err(restart_if_recoverable(error, &identity_file, &shutdown).await),
    }
}

impl Options {
    /// Returns how a new server becomes part of a cluster.
    fn start(&self, has_joined: bool) -> Result<Start> {
        // The token does not exist yet when the first server creates the cluster.
        let has_token_file = self.token_file.as_ref().is_some_and(|file| file.exists());
        let may_be_first = self.bootstrap && self.token.is_none() && !has_token_file;
        let token = match self.join.is_empty() || may_be_first {
            true => None,
            false => read_token(self.token.clone(), self.token_file.clone(), has_joined)?,
        };
        Ok(Start {
            bootstrap: self.bootstrap,
            servers: self.join.clone(),
            token,
            search_timeout: Duration::from_millis(self.bootstrap_search_ms),
        })
    }

    fn timing(&self) -> Result<Timing> {
        let defaults = Timing::default();
        let election_ms = self.election_ms.unwrap_or(defaults.election_min_ms);
        if election_ms < 2 * self.heartbeat_ms {
            bail!(
                "--election-ms {election_ms} must be at least twice --heartbeat-ms {}",
                self.heartbeat_ms
            );
        }

        Ok(Timing {
            heartbeat_ms: self.heartbeat_ms,
            election_min_ms: election_ms,
            election_max_ms: election_ms * 5 / 3,
            adaptive_election: self.election_ms.is_none(),
            finalize_ms: self.upgrade_finalize_seconds.saturating_mul(1000),
            quota_bytes: self.store_quota_mib.saturating_mul(1 << 20),
            ..defaults
        })
    }

    fn node_options(&self) -> Result<NodeOptions> {
        let mut annotations = Vec::new();
        if let Some(backend) = &self.pod_network {
            annotations.push((BACKEND_ANNOTATION, backend.clone()));
        }
        if let Some(mtu) = self.pod_mtu {
            if (1..MIN_POD_MTU).contains(&mtu) {
                bail!("--pod-mtu must be at least {MIN_POD_MTU}");
            }
            annotations.push((MTU_ANNOTATION, mtu.to_string()));
        }

        Ok(NodeOptions {
            grace_period: Duration::from_secs(self.node_monitor_grace_seconds),
            cidr_mask_size: self.node_cidr_mask_size,
            additional_cidrs: self.additional_cluster_cidrs.clone(),
            annotations,
        })
    }

    /// Warns about addresses that work only with a special setup of the site's network.
    fn warn_about_addresses(&self) {
        if let Some(address) = self.address.filter(|address| !address.is_loopback())
            && let Err(error) = host::check_address(address)
        {
            tracing::warn!(
                "{error}; other machines reach this server only if a NAT gateway forwards that address to it"
            );
        }
        if let Some(address) = self.virtual_ip
            && segment::links_to([address]).is_ok_and(|links| links.is_empty())
        {
            tracing::warn!(
                "--virtual-ip {address} is in none of this machine's subnets; it is unreachable until a BGPPeer lets the \
                 cluster advertise it to a router"
            );
        }
    }

    /// Fails if the pod and the Service CIDRs overlap, or contain the server's address or the virtual IP.
    fn check_cidrs_of_new_cluster(&self) -> Result<()> {
        let pods = self.cluster_cidr.as_deref();
        let services = self.service_cidr.as_deref();
        let cidrs = ClusterCidrs {
            pods: pods.unwrap_or(host::DEFAULT_CLUSTER_CIDR),
            services: services.unwrap_or(host::DEFAULT_SERVICE_CIDR),
        };

        cidrs.check_disjoint()?;

        let addresses = [self.address, self.virtual_ip.map(IpAddr::V4)];
        for address in addresses.into_iter().flatten() {
            cidrs.check_excludes_address(address)?;
        }
        Ok(())
    }
}

/// Restarts the process if the server stopped to repair its store, or because its disk is full or has been mounted.
/// Returns the error to exit with if it does not restart.
async fn restart_if_recoverable(
    error: anyhow::Error,
    identity_file: &Path,
    shutdown: &CancellationToken,
) -> anyhow::Error {
    // The new process would not know that it was asked to stop.
    if shutdown.is_cancelled() {
        return error;
    }
    if error.is::<RestartToRepair>() || error.is::<Remounted>() {
        tracing::error!(%error, "restarting");
    } else if is_disk_full(&error) && identity_file.exists() {
        let cause = format!("{error:#}");
        tracing::error!(cause, "disk full: restarting until space is available");
        let pause = tokio::time::sleep(DISK_FULL_RETRY_INTERVAL);
        if shutdown.run_until_cancelled(pause).await.is_none() {
            return error;
        }
    } else {
        return error;
    }
    error.context(format!("failed to restart the server: {}", restart()))
}

/// Replaces this process with a new run of the same command. The process ID stays the same, so the restart works with
/// any supervisor and without one. Returns only if it fails.
fn restart() -> std::io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    // After a package upgrade, the path of the running binary no longer exists, but `/proc/self/exe` still opens it.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let program = program.unwrap_or_else(|| "/proc/self/exe".into());
    Command::new(program).arg0(name).args(arguments).exec()
}

fn open_virtual_ip(address: Ipv4Addr, own: Option<IpAddr>) -> Result<trireme_agent::VirtualIp> {
    if own.is_some_and(|own| own.is_ipv6()) {
        bail!(
            "--virtual-ip requires an IPv4 --address; with IPv6, use an external load balancer and --tls-san"
        );
    }
    if address.is_loopback()
        || address.is_unspecified()
        || address.is_multicast()
        || host::check_address(address.into()).is_ok()
    {
        bail!("--virtual-ip {address} must be a unicast address that no machine has");
    }
    trireme_agent::VirtualIp::open(address)
        .context("--virtual-ip needs root and nftables, and only one server per machine can use it")
}

/// Accepts what is valid as the label `topology.kubernetes.io/zone`.
fn zone_name(text: &str) -> Result<String> {
    const MAX_BYTES: usize = 63;

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if text.len() > MAX_BYTES || !text.bytes().all(is_allowed) {
        bail!("expected at most {MAX_BYTES} letters, digits, '-', '_' or '.'");
    }
    Ok(text.to_owned())
}

fn subject_name(text: &str) -> Result<String> {
    let name = text.trim().trim_end_matches('.').to_lowercase();
    let parsed = rustls::pki_types::ServerName::try_from(name.strip_prefix("*.").unwrap_or(&name));
    parsed
        .ok()
        .context("expected a DNS name or an IP address, without a scheme or a port")?;
    Ok(name)
}
