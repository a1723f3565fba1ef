//! `trireme node`: joins the cluster on first start, then runs the node agent.

mod address_change;
mod extensions;
pub mod join;
mod local_server;
pub mod removal;
mod renewal;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_agent::{AgentConfig, Reserved, sysctl};
use trireme_client::{KnownServers, persist_servers};
use trireme_daemon::Directory;
use trireme_image::{CredentialProviders, Registries};
use trireme_secret::Secret;

use crate::config_file::NODE_DIRECTORY;
use crate::hello;
use crate::host::{self, check_address, host_name};
use crate::join::{read_token, server_address, warn_about_foreign_token};
use crate::local_cluster::state::lock;
use crate::node_record::{self, NodeRecord};
use crate::notify;
use crate::shim;
use join::Applicant;
use renewal::{Renewal, TokenSource};

#[derive(Args, Debug)]
pub struct Options {
    /// Servers of the cluster, or a load balancer, as HOST:PORT[,HOST:PORT...]. The node discovers the other servers
    #[arg(long, value_delimiter = ',', value_parser = server_address)]
    join: Vec<String>,
    /// Join token, as printed by `trireme token create` on a server
    #[arg(long, env = "TRIREME_TOKEN", hide_env_values = true)]
    token: Option<Secret>,
    /// File that contains the join token
    #[arg(long, conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Name of this node [default: the hostname]
    #[arg(long)]
    name: Option<String>,
    /// IP address at which other machines reach this node, in the cluster's primary IP family. For dual-stack, append a
    /// comma and an address of the secondary family
    #[arg(long, value_delimiter = ',')]
    address: Vec<IpAddr>,
    /// Data directory for pods, images and credentials
    #[arg(long, default_value = NODE_DIRECTORY)]
    data: PathBuf,
    /// Directory of static pod manifests, one pod per file. Static pods run even if no server is reachable [default:
    /// `manifests` in the data directory]
    #[arg(long, value_name = "DIR")]
    manifests: Option<PathBuf>,
    /// Registry mirrors and credentials, in the format of k3s's registries.yaml
    #[arg(long)]
    registries: Option<PathBuf>,
    /// Never fall back from a registry's mirrors to the registry itself
    #[arg(long)]
    disable_default_registry_endpoint: bool,
    /// The kubelet's CredentialProviderConfig file
    #[arg(long, value_name = "FILE")]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider plugins
    #[arg(long, value_name = "DIR", default_value = "/usr/local/bin")]
    image_credential_provider_bin_dir: PathBuf,
    /// Maximum number of pods. The node's pod CIDR must have as many addresses
    #[arg(long, value_name = "N", default_value_t = 110, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    max_pods: u32,
    /// Resources that pods cannot use, such as cpu=500m,memory=1Gi,ephemeral-storage=5Gi [default: if a server shares the
    /// machine, a quarter of it, up to 1 CPU and 2 GiB]
    #[arg(long, value_name = "RESOURCE=AMOUNT", value_delimiter = ',')]
    system_reserved: Vec<String>,
    /// Time for pods to terminate when the machine shuts down; 0 disables graceful shutdown
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u64).range(..=600))]
    shutdown_grace_seconds: u64,
    /// Minimum number of conntrack entries per CPU; 0 keeps the kernel's limit
    #[arg(long, value_name = "N", default_value_t = 32_768)]
    conntrack_max_per_core: u64,
    /// Resolver configuration for DNS names outside the cluster
    #[arg(long, default_value = "/etc/resolv.conf")]
    resolv_conf: PathBuf,
    /// Label to add to the node; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Taint to add to the node; can be repeated
    #[arg(long = "taint", value_name = "KEY=VALUE:EFFECT")]
    taints: Vec<String>,
    /// Unsafe sysctls that pods may set, as in the kubelet: a comma-separated list of NAME or PREFIX*
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    allowed_unsafe_sysctls: Vec<String>,
    /// Hard eviction thresholds, as in the kubelet [default: memory.available<100Mi, nodefs.available<10%,
    /// nodefs.inodesFree<5%, pid.available<10%]
    #[arg(long, value_delimiter = ',', value_name = "SIGNAL<AMOUNT")]
    eviction_hard: Vec<String>,
    /// Maximum number of processes and threads per pod [default: half of the machine's limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pod_max_pids: Option<u64>,
    /// Parent cgroup of this node's pods. Set this to run several nodes on one machine [default: /trireme/NAME]
    #[arg(long)]
    cgroup_root: Option<String>,
    #[command(flatten)]
    network: extensions::NetworkFlags,
    #[command(flatten)]
    runtimes: extensions::RuntimeFlags,
    #[command(flatten)]
    managers: extensions::ManagerFlags,
    #[command(flatten)]
    reboot: crate::maintenance::reboot::RebootFlags,
}

impl Options {
    fn registries(&self) -> Result<Registries> {
        let mut registries = self
            .registries
            .as_deref()
            .map(Registries::load)
            .transpose()?
            .unwrap_or_default();
        registries.disable_default_endpoint = self.disable_default_registry_endpoint;
        if let Some(file) = &self.image_credential_provider_config {
            registries.providers =
                CredentialProviders::load(file, &self.image_credential_provider_bin_dir)?;
        }
        Ok(registries)
    }

    /// Returns `default` with the amounts of `--system-reserved`.
    fn reserved(&self, default: Reserved) -> Result<Reserved> {
        let mut reserved = default;
        for setting in &self.system_reserved {
            reserved = reserved.with(setting).with_context(|| {
                format!("invalid --system-reserved {setting:?}: expected cpu, memory or ephemeral-storage, with an amount below the machine's capacity")
            })?;
        }
        Ok(reserved)
    }

    fn parse_labels(&self) -> Result<BTreeMap<String, String>> {
        let mut labels = BTreeMap::new();
        for label in &self.labels {
            let (key, value) = label
                .split_once('=')
                .with_context(|| format!("invalid --label {label:?}: expected KEY=VALUE"))?;
            labels.insert(key.to_owned(), value.to_owned());
        }
        Ok(labels)
    }
}

pub async fn run(mut options: Options, shutdown: CancellationToken) -> Result<()> {
    // Ignore the error, which only means that this rustls crypto provider is already installed.
    let _ = trireme_identity::crypto_provider().install_default();

    let labels = options.parse_labels()?;
    let runtime_handlers = options.runtimes.handlers()?;
    let manager_settings = options.managers.settings()?;
    host::check_root()?;
    host::check_cgroups()?;
    host::check_nftables()?;

    let registries = options.registries()?;
    options.reserved(Reserved::default())?;
    let (address, secondary) = addresses(&options.address)?;
    if let Some(secondary) = secondary {
        check_address(secondary)?;
    }

    let directory = Directory::open(&options.data)?;
    if is_removed(&options, &directory)? {
        stay_removed(&directory, &shutdown).await;
        return Ok(());
    }
    let _claim = trireme_agent::claim_data_plane(&options.data)
        .with_context(|| format!("failed to prepare {}", options.data.display()))?;
    let Ok(_lock) = lock(&options.data) else {
        bail!(
            "another node is already running with data directory {}",
            options.data.display()
        );
    };

    let has_no_join_flag = options.join.is_empty();
    let joined = match NodeRecord::load(&directory)? {
        Some(mut record) => {
            check_same_node(&record, &options)?;
            if let Some(address) = address.filter(|address| *address != record.address) {
                address_change::apply(&directory, &mut record, address).await?;
            }
            if address.is_some() && record.second != secondary {
                record.second = secondary;
                record.save(&directory)?;
            }
            // The address may only be missing yet, so the node starts anyway.
            if let Err(error) = check_address(record.address) {
                tracing::warn!("{error}; other machines cannot reach this node or its pods");
            }
            record
        }
        None => first_start(&mut options, &directory, address, secondary, &shutdown).await?,
    };

    let reserved = options.reserved(if shares_machine_with_server(&joined) {
        Reserved::for_server()
    } else {
        Reserved::default()
    })?;
    let configured = match options.join.is_empty() {
        true => joined.servers.servers.iter().take(1).cloned().collect(),
        false => options.join,
    };
    let known_servers = watch::Sender::new(joined.servers.known());
    let _saving = keep_servers_saved(&directory, &joined, known_servers.subscribe());
    let applicant = Applicant {
        directory: directory.clone(),
        name: joined.name.clone(),
        address: joined.address,
    };
    let tokens = TokenSource {
        text: options.token.clone(),
        file: options.token_file.clone(),
        uses_local_server: has_no_join_flag && local_server::address(joined.address).is_some(),
    };
    let mut renewal = Renewal::open(applicant, tokens, &configured, known_servers.subscribe())?;
    let renewed = shutdown
        .run_until_cancelled(renewal.renew_if_expired())
        .await;
    renewed.context("the node was stopped before its expired certificate was renewed")?;

    let identity = renewal.identity();
    let trust = renewal.trust();
    let mut config = AgentConfig::new(
        &joined.name,
        &options.data,
        joined.address,
        identity,
        trust,
        trireme_rules::OBJECT_RULES,
    );
    config.version = crate::version::semver();
    config.second_ip = joined.second;
    config.servers = configured;
    config.known_servers = known_servers;
    if let Some(manifests) = options.manifests {
        config.manifests = manifests;
    }

    config.registries = registries;
    config.reserved = reserved;
    config.max_pods = options.max_pods;
    config.shutdown_grace_period = Duration::from_secs(options.shutdown_grace_seconds);
    config.conntrack_max_per_core = options.conntrack_max_per_core;
    options.reboot.install();
    config.maintenance = Some(crate::maintenance::serve);
    if let Err(error) = std::fs::read(&options.resolv_conf) {
        let path = options.resolv_conf.display();
        tracing::warn!(%path, %error, "failed to read --resolv-conf; pods cannot resolve names outside the cluster until it exists");
    }
    config.resolv_conf = options.resolv_conf;
    config.cluster_dns = joined
        .cluster_dns
        .parse()
        .context("failed to parse the cluster DNS address")?;
    config.cluster_domain = joined.cluster_domain;
    config.service_cidr = joined.service_cidr;
    config.cluster_cidr = joined.cluster_cidr;
    config.labels = labels;
    config.taints = options.taints;
    for pattern in &options.allowed_unsafe_sysctls {
        sysctl::validate_pattern(pattern)
            .map_err(|why| anyhow::anyhow!("--allowed-unsafe-sysctls: {why}"))?;
    }

    config.allowed_unsafe_sysctls = options.allowed_unsafe_sysctls;
    config.pod_max_pids = options.pod_max_pids;
    for threshold in &options.eviction_hard {
        let set = config.eviction.set(threshold);
        set.map_err(|why| anyhow::anyhow!("--eviction-hard: {why}"))?;
    }

    config.network = options.network.settings()?;
    config.runtime_handlers = runtime_handlers;
    config.enable_managers(manager_settings)?;

    warn_about_foreign_token(options.token, options.token_file, &options.data);

    config.has_standby = true;
    // Nodes that share a machine have their own cgroup root and their own data directory.
    config.owns_kubelet_directory =
        options.cgroup_root.is_none() || options.data == Path::new(NODE_DIRECTORY);
    if let Some(root) = options.cgroup_root {
        if !root.starts_with('/') {
            bail!(
                "invalid --cgroup-root {root:?}: it must be an absolute path within the cgroup filesystem"
            );
        }
        config.cgroup_root = root;
    }
    node_record::save_cgroup_root(&config.data, &config.cgroup_root);

    config.builtin_images = vec![hello::image()?];
    let executable =
        std::env::current_exe().context("failed to get the path of the current executable")?;
    (config.shim_binary, config.shim_args) = shim::program(&executable);
    match trireme_agent::proxy_image(&executable) {
        Ok(image) => config.builtin_images.push(image),
        // Start the node agent anyway, because only the service mesh needs the built-in proxy image.
        Err(error) => tracing::error!(%error, "failed to create the proxy image"),
    }

    config.ready = notify::ready();
    run_agent(config, renewal, shutdown).await
}

/// Runs the agent. If its Node is deleted and it cannot join again, stops the containers, because their pods are gone and
/// may be running elsewhere.
async fn run_agent(
    config: AgentConfig,
    mut renewal: Renewal,
    shutdown: CancellationToken,
) -> Result<()> {
    let containers = trireme_container::Cgroup::new(config.cgroup_root.clone());
    let client = config.client.subscribe();
    let token_key_id = config.token_key_id.clone();
    let stop = shutdown.child_token();
    let stop_agent = stop.clone();
    let mut renewing = AbortOnDropHandle::new(tokio::spawn(async move {
        renewal.run(client, token_key_id).await;
        stop_agent.cancel();
        renewal
    }));

    let ended = trireme_agent::run(config, stop.clone()).await;
    ended.context("the node agent failed")?;
    if shutdown.is_cancelled() || !stop.is_cancelled() {
        return Ok(());
    }

    tracing::error!(
        "this node's Node was deleted; stopping its containers until it can join again"
    );
    containers.kill();
    let mut renewal = (&mut renewing).await?;
    match shutdown
        .run_until_cancelled(renewal.wait_until_rejoined())
        .await
    {
        Some(()) => bail!("the node has joined the cluster again, and its agent must restart"),
        None => Ok(()),
    }
}

/// Returns true if the node has left the cluster, and the flags offer no new way to join.
fn is_removed(options: &Options, directory: &Directory) -> Result<bool> {
    let has_marker = directory.path(removal::MARKER_FILE).exists();
    if !has_marker || NodeRecord::load(directory)?.is_some() {
        return Ok(false);
    }
    let token = match options.join.is_empty() {
        true => None,
        false => read_token(options.token.clone(), options.token_file.clone(), false)?,
    };
    removal::forbids_join(directory, token.as_ref())
}

/// Does nothing until shutdown. If the process exited, systemd would restart it every second.
async fn stay_removed(directory: &Directory, shutdown: &CancellationToken) {
    tracing::warn!(
        "this node has left the cluster and does not rejoin by itself; to join again, delete the file {} or \
         configure --join with a new token, and restart the node agent",
        directory.path(removal::MARKER_FILE).display()
    );
    notify::ready().notify_one();
    shutdown.cancelled().await;
}

/// Fails if the flags describe another node than the one that has joined with this data directory.
fn check_same_node(record: &NodeRecord, options: &Options) -> Result<()> {
    if let Some(name) = &options.name
        && *name != record.name
    {
        bail!(
            "{} belongs to node {:?} (use another --data)",
            options.data.display(),
            record.name
        );
    }
    Ok(())
}

/// Joins the cluster. Without `--join`, the node joins through the server on this machine, and `options.join` is set to
/// that server.
async fn first_start(
    options: &mut Options,
    directory: &Directory,
    address: Option<IpAddr>,
    secondary: Option<IpAddr>,
    shutdown: &CancellationToken,
) -> Result<NodeRecord> {
    let name = match options.name.clone() {
        Some(name) => name,
        None => host_name()?,
    };
    let address = address
        .context("--address is required: the IP address at which other machines reach this node")?;
    check_address(address)?;

    if options.join.is_empty() {
        let Some(server) = local_server::address(address) else {
            bail!("--join HOST:PORT is required: the address of any server of the cluster");
        };
        options.token = Some(local_server::create_token().await?.into());
        options.join = vec![server];
    }
    let token = read_token(options.token.clone(), options.token_file.clone(), false)?
        .context("a join token is required: set --token or --token-file")?;

    if let Err(error) = crate::image::share_with_node(&name, &options.data).await {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to import locally built images"
        );
    }
    let applicant = Applicant {
        directory: directory.clone(),
        name,
        address,
    };
    applicant
        .join(secondary, &options.join, &token, shutdown)
        .await
}

fn shares_machine_with_server(node: &NodeRecord) -> bool {
    let has_node_address = |server: &String| {
        let address = server.parse::<SocketAddr>();
        address.is_ok_and(|address| address.ip() == node.address)
    };
    local_server::address(node.address).is_some()
        || node.servers.servers.iter().any(has_node_address)
}

/// Rewrites `node.json` whenever the cluster's set of servers changes, until the returned handle is dropped.
fn keep_servers_saved(
    directory: &Directory,
    joined: &NodeRecord,
    saved: watch::Receiver<KnownServers>,
) -> AbortOnDropHandle<()> {
    let directory = directory.clone();
    let joined = joined.clone();
    let save = move |saved: &KnownServers| {
        let mut joined = joined.clone();
        joined.servers.update(saved);
        tracing::info!(servers = %joined.servers.servers.join(","), "updated the server list");
        let text = serde_json::to_string_pretty(&joined)?;
        let written = directory.write(node_record::FILE, &text);
        written.map_err(std::io::Error::other)
    };
    AbortOnDropHandle::new(tokio::spawn(persist_servers(saved, save)))
}

/// Splits `--address` into the primary and secondary address: at most one per IP family.
fn addresses(input: &[IpAddr]) -> Result<(Option<IpAddr>, Option<IpAddr>)> {
    match input {
        [] => Ok((None, None)),
        [address] => Ok((Some(*address), None)),
        [address, secondary] if address.is_ipv4() != secondary.is_ipv4() => {
            Ok((Some(*address), Some(*secondary)))
        }
        _ => {
            bail!("--address takes one address, optionally followed by one of the other IP family")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_at_most_one_address_per_ip_family() {
        let input = |text: &str| -> Vec<IpAddr> {
            let parts = text.split(',').filter(|part| !part.is_empty());
            parts.map(|part| part.parse().unwrap()).collect()
        };
        let ipv4: IpAddr = "10.0.0.5".parse().unwrap();
        let ipv6: IpAddr = "fd00::5".parse().unwrap();
        assert_eq!(addresses(&input("")).unwrap(), (None, None));
        assert_eq!(addresses(&input("10.0.0.5")).unwrap(), (Some(ipv4), None));
        assert_eq!(
            addresses(&input("10.0.0.5,fd00::5")).unwrap(),
            (Some(ipv4), Some(ipv6))
        );
        assert_eq!(addresses(&input("fd00::5")).unwrap(), (Some(ipv6), None));
        assert_eq!(
            addresses(&input("fd00::5,10.0.0.5")).unwrap(),
            (Some(ipv6), Some(ipv4))
        );
        for invalid in [
            "fd00::5,fd00::6",
            "10.0.0.5,10.0.0.6",
            "10.0.0.5,fd00::5,fd00::6",
        ] {
            assert!(addresses(&input(invalid)).is_err(), "{invalid}");
        }
    }
}
