//! `trireme server`: flags and startup of a server.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use tokio_util::sync::CancellationToken;
use trireme_daemon::backup::Schedule;
use trireme_daemon::{
    HEARTBEAT_MIN_MS, NodeOptions, RestartToRepair, ServerOptions, StableEndpoint, Start, Timing,
    is_disk_full,
};
use trireme_identity::CERTIFICATE_LIFETIME;
use trireme_model::cidr::IpRange;
use trireme_model::components::Component;
use trireme_model::heartbeat::GRACE_PERIOD;
use trireme_model::pod_network::{BACKEND_ANNOTATION, MTU_ANNOTATION};

use crate::audit::Audit;
use crate::check::host;
use crate::notify;

/// Pause before a server restarts because its disk is full. It limits the rate of restarts and of their log messages.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct Options {
    /// Create a new cluster with this server as its first member
    #[arg(long, conflicts_with = "join")]
    bootstrap: bool,
    /// Join an existing cluster through any of its servers, as HOST:PORT[,HOST:PORT...]
    #[arg(long, value_delimiter = ',', value_parser = server_address)]
    join: Vec<String>,
    /// Join token, as printed by `trireme token` on a server
    #[arg(long, env = "TRIREME_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the join token
    #[arg(long, conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Name of this server [default: the hostname]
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
    #[arg(long, default_value = "/var/lib/trireme/server")]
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
    etcd: crate::etcd::EtcdFlags,
    #[command(flatten)]
    audit: Audit,
    #[command(flatten)]
    s3: crate::s3::S3Flags,
}

pub async fn run(options: Options, shutdown: CancellationToken) -> Result<()> {
    let name = match options.name {
        Some(name) => name,
        None => host_name()?,
    };
    let identity_file = options.data.join("server.json");
    let has_joined = identity_file.exists();
    let start = if options.bootstrap {
        Start::Bootstrap
    } else if !options.join.is_empty() {
        let token = read_token(options.token, options.token_file, has_joined)?;
        match token {
            Some(token) => Start::Join {
                servers: options.join,
                token,
            },
            None => Start::Resume {
                servers: options.join,
            },
        }
    } else {
        Start::Resume {
            servers: Vec::new(),
        }
    };
    if options.address.is_none() && !has_joined {
        bail!("--address is required: the IP address at which other machines reach this server");
    }

    let election_ms = options
        .election_ms
        .unwrap_or(Timing::default().election_min_ms);
    if election_ms < 2 * options.heartbeat_ms {
        bail!(
            "--election-ms {election_ms} must be at least twice --heartbeat-ms {}",
            options.heartbeat_ms
        );
    }

    if options.pod_mtu.is_some_and(|it| (1..1280).contains(&it)) {
        bail!("--pod-mtu must be at least 1280");
    }
    if options.bootstrap && !has_joined {
        let [pods, services] = host::DEFAULT_CIDRS;
        let cidrs = [
            options.cluster_cidr.as_deref().unwrap_or(pods),
            options.service_cidr.as_deref().unwrap_or(services),
        ];
        for address in options
            .address
            .into_iter()
            .chain(options.virtual_ip.map(IpAddr::V4))
        {
            host::outside_cidrs(address, None, cidrs)?;
        }
    }

    let endpoint = StableEndpoint {
        virtual_ip: options.virtual_ip,
        tls_sans: options.tls_san,
        ..StableEndpoint::default()
    };
    let virtual_ip = options
        .virtual_ip
        .map(|it| open_virtual_ip(it, options.address))
        .transpose()?;
    let health = endpoint.health.subscribe();
    let stop = shutdown.child_token();
    let announcing = virtual_ip
        .map(|it| tokio::spawn(stop.clone().run_until_cancelled_owned(it.announce(health))));
    let bucket = options.s3.bucket()?;
    let backup_directory = options
        .backup_directory
        .or(bucket.as_ref().map(|_| options.data.join("backups")));
    let network = [
        (BACKEND_ANNOTATION, options.pod_network),
        (MTU_ANNOTATION, options.pod_mtu.map(|it| it.to_string())),
    ];
    let options = ServerOptions {
        endpoint,
        maintenance: crate::maintenance::serve,
        data: options.data,
        name,
        address: options.address,
        api_port: options.api_port,
        peer_port: options.peer_port,
        start,
        cluster_cidr: options.cluster_cidr,
        service_cidr: options.service_cidr,
        cluster_domain: options.cluster_domain,
        disabled: options.disable,
        nodes: NodeOptions {
            grace_period: Duration::from_secs(options.node_monitor_grace_seconds),
            cidr_mask_size: options.node_cidr_mask_size,
            additional_cidrs: options.additional_cluster_cidrs,
            annotations: network
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?)))
                .collect(),
        },
        timing: Timing {
            heartbeat_ms: options.heartbeat_ms,
            election_min_ms: election_ms,
            election_max_ms: election_ms * 5 / 3,
            adaptive_election: options.election_ms.is_none(),
            finalize_ms: options.upgrade_finalize_seconds.saturating_mul(1000),
            quota_bytes: options.store_quota_mib.saturating_mul(1 << 20),
            ..Timing::default()
        },
        history: Duration::from_secs(options.history_retention_seconds),
        certificate_lifetime: Duration::from_secs(options.certificate_ttl_seconds),
        backups: backup_directory.map(|directory| Schedule {
            bucket,
            directory,
            interval: Duration::from_secs(60 * options.backup_minutes),
            keep: options.backup_keep.into(),
            without_key: options.backup_without_key,
        }),
        authentication: options.authentication_config,
        audit: options.audit.into_options(),
        etcd: options.etcd.into_options(),
        version: crate::version::semver(),
    };

    let result = trireme_daemon::run(options, notify::ready(), shutdown.clone()).await;
    stop.cancel();
    if let Some(task) = announcing {
        task.await?;
    }

    let Err(error) = result else {
        return Ok(());
    };
    if error.is::<RestartToRepair>() {
        tracing::error!(%error, "restarting");
    } else if is_disk_full(&error) && identity_file.exists() {
        let cause = format!("{error:#}");
        tracing::error!(cause, "disk full: restarting until space is available");
        let pause = tokio::time::sleep(DISK_FULL_RETRY_INTERVAL);
        if shutdown.run_until_cancelled(pause).await.is_none() {
            return Err(error);
        }
    } else {
        return Err(error);
    }
    Err(error.context(format!("failed to restart the server: {}", restart())))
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
    if own.is_some_and(|it| it.is_ipv6()) {
        bail!(
            "--virtual-ip requires an IPv4 --address; with IPv6, use an external load balancer and --tls-san"
        );
    }
    if address.is_loopback()
        || address.is_unspecified()
        || address.is_multicast()
        || crate::node::check_address(address.into()).is_ok()
    {
        bail!("--virtual-ip {address} must be a unicast address that no machine has");
    }
    trireme_agent::VirtualIp::open(address)
        .context("--virtual-ip needs root and nftables, and only one server per machine can use it")
}

fn subject_name(text: &str) -> Result<String> {
    let name = text.trim().trim_end_matches('.').to_lowercase();
    let parsed = rustls::pki_types::ServerName::try_from(name.strip_prefix("*.").unwrap_or(&name));
    parsed
        .ok()
        .context("expected a DNS name or an IP address, without a scheme or a port")?;
    Ok(name)
}

/// Parses `HOST:PORT`, `HOST` or an IP address, optionally after `https://`. The port defaults to 6443.
pub fn server_address(text: &str) -> Result<String, String> {
    const PORT: u16 = 6443;
    let text = text
        .trim()
        .trim_start_matches("https://")
        .trim_end_matches('/');
    if text.contains(['/', '@', ' ']) {
        return Err("expected HOST:PORT or https://HOST:PORT".to_owned());
    }
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, PORT).to_string());
    }
    match text.rsplit_once(':') {
        None if !text.is_empty() => Ok(format!("{text}:{PORT}")),
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|it| it > 0) => {
            Ok(text.to_owned())
        }
        _ => Err("expected HOST:PORT".to_owned()),
    }
}

pub fn host_name() -> Result<String> {
    let name = nix::unistd::gethostname().context("failed to get this machine's hostname")?;
    Ok(name.to_string_lossy().to_lowercase())
}

/// Reads the join token from its flag or file. Returns `None` if this machine has already joined: the token is then no
/// longer needed, and the token file may have been removed.
pub fn read_token(
    text: Option<String>,
    file: Option<PathBuf>,
    has_joined: bool,
) -> Result<Option<trireme_client::JoinToken>> {
    if has_joined {
        return Ok(None);
    }
    let text = match (text, file) {
        (Some(text), _) => text,
        (None, Some(file)) => std::fs::read_to_string(&file)
            .with_context(|| format!("failed to read the join token from {}", file.display()))?,
        (None, None) => {
            bail!(
                "joining requires --token or --token-file; `trireme token` on a server prints the token"
            )
        }
    };
    Ok(Some(text.parse().context("invalid join token")?))
}

#[cfg(test)]
mod tests {
    use super::server_address;

    #[test]
    fn server_address_defaults_to_api_port() {
        for (text, address) in [
            ("10.0.0.1:7000", "10.0.0.1:7000"),
            ("10.0.0.1", "10.0.0.1:6443"),
            ("s1.example", "s1.example:6443"),
            ("https://s1:6443/", "s1:6443"),
            ("fd00::1", "[fd00::1]:6443"),
            ("[fd00::1]:7000", "[fd00::1]:7000"),
        ] {
            assert_eq!(server_address(text).as_deref(), Ok(address));
        }
        for invalid in ["", ":6443", "s1:", "s1:x", "s1:0", "http://s1:6443"] {
            assert!(server_address(invalid).is_err(), "{invalid}");
        }
    }
}
