//! `trireme node`: joins once, then runs the agent.

mod renewal;
mod servers;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_client::{JoinToken, KnownServers, persist_servers, tcp_dialer};
use trireme_identity::{Credential, certificate_request};
use trireme_node::{AgentConfig, sysctl};
use trireme_proto::v1::{JoinRequest, join_request};
use trireme_server::Directory;

use crate::hello;
use crate::notify;
use crate::server::{host_name, read_token, server_address};
use crate::shim;
use crate::up::state::lock;
use renewal::Renewal;
use servers::SavedServers;

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub struct Options {
    /// Servers of the cluster, or a load balancer: HOST:PORT[,HOST:PORT...]. The node discovers the other servers
    #[arg(long, value_delimiter = ',', value_parser = server_address)]
    join: Vec<String>,
    /// The join token; `trireme token` on a server prints it
    #[arg(long, env = "TRIREME_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// A file that holds the join token
    #[arg(long, conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// This node's name; the machine's host name where not given
    #[arg(long)]
    name: Option<String>,
    /// The address that other machines reach this one at, of the cluster's first family; one of the second may follow after a comma
    #[arg(long, value_delimiter = ',')]
    address: Vec<IpAddr>,
    /// Where pods, images and credentials are kept
    #[arg(long, default_value = "/var/lib/trireme/node")]
    data: PathBuf,
    /// A directory of static pods: files that hold a pod each, which runs whether servers answer or not; manifests in --data
    /// where not given
    #[arg(long, value_name = "DIR")]
    manifests: Option<PathBuf>,
    /// Registry mirrors and credentials, k3s's registries.yaml
    #[arg(long)]
    registries: Option<PathBuf>,
    /// Which resolvers to ask about names outside the cluster
    #[arg(long, default_value = "/etc/resolv.conf")]
    resolv_conf: PathBuf,
    /// Labels of the node: KEY=VALUE
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Taints of the node: KEY=VALUE:EFFECT
    #[arg(long = "taint", value_name = "KEY=VALUE:EFFECT")]
    taints: Vec<String>,
    /// Kernel settings that pods may change beside the safe ones, as the kubelet's option: NAME or PREFIX*, separated by
    /// commas
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    allowed_unsafe_sysctls: Vec<String>,
    /// When pods have to leave this node, as the kubelet's option: memory.available<100Mi, nodefs.available<10%,
    /// nodefs.inodesFree<5% and pid.available<10% where not given
    #[arg(long, value_delimiter = ',', value_name = "SIGNAL<AMOUNT")]
    eviction_hard: Vec<String>,
    /// The most processes and threads that a pod may have; half of what the machine can have where not given
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pod_max_pids: Option<u64>,
    /// Parent of this node's cgroups, where several nodes share a machine
    #[arg(long)]
    cgroup_root: Option<String>,
}

/// What joining taught the node; kept, so that the token is needed once.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Joined {
    name: String,
    address: IpAddr,
    #[serde(flatten)]
    servers: SavedServers,
    service_cidr: String,
    cluster_cidr: String,
    cluster_domain: String,
    cluster_dns: String,
    /// What `--address` names behind the comma, which may change.
    #[serde(default, rename = "ipv6")]
    second: Option<IpAddr>,
}

pub async fn run(options: Options, shutdown: CancellationToken) -> Result<()> {
    // Another part of the process may have installed it already; it is the same one.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let labels = options
        .labels
        .iter()
        .map(|label| {
            label
                .split_once('=')
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .with_context(|| format!("invalid --label {label:?}: expected KEY=VALUE"))
        })
        .collect::<Result<BTreeMap<_, _>>>()?;
    let missing = trireme_container::missing_controllers();
    if !missing.is_empty() {
        bail!(
            "cgroup controllers that containers require are not available: no mounted hierarchy has {}; mount \
             cgroup v2 at /sys/fs/cgroup (as systemd does) and start the node again",
            missing.join(", ")
        );
    }
    let (address, secondary) = addresses(&options.address)?;
    if let Some(secondary) = secondary {
        check_address(secondary)?;
    }
    let directory = Directory::open(&options.data)?;
    let Ok(_lock) = lock(&options.data) else {
        bail!(
            "another node is already running with data directory {}",
            options.data.display()
        );
    };
    let known: Option<Joined> = directory
        .read("node.json")?
        .map(|text| {
            serde_json::from_str(&text).context("failed to parse node.json in the data directory")
        })
        .transpose()?;
    let joined = match known {
        Some(mut joined) => {
            if options
                .name
                .as_ref()
                .is_some_and(|name| *name != joined.name)
            {
                bail!(
                    "{} belongs to node {:?} (use another --data)",
                    options.data.display(),
                    joined.name
                );
            }
            if address.is_some_and(|it| it != joined.address) {
                bail!(
                    "{} belongs to node {:?} at {}, and its certificate is only valid for that address: to change \
                     the address, join again with another --data",
                    options.data.display(),
                    joined.name,
                    joined.address
                );
            }
            if address.is_some() && joined.second != secondary {
                joined.second = secondary;
                directory.write("node.json", &serde_json::to_string_pretty(&joined)?)?;
            }
            joined
        }
        None => {
            let name = match options.name.clone() {
                Some(name) => name,
                None => host_name()?,
            };
            let address = address.context(
                "--address is required: the IP address at which other machines reach this node",
            )?;
            check_address(address)?;
            if options.join.is_empty() {
                bail!("--join HOST:PORT is required: the address of any server of the cluster");
            }
            let token = read_token(options.token, options.token_file, false)?
                .context("a join token is required: set --token or --token-file")?;
            if let Err(error) = crate::image::share_with_node(&name, &options.data).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to import locally built images"
                );
            }
            let (address, servers) = ((address, secondary), &options.join);
            join(&directory, &name, address, servers, &token, &shutdown).await?
        }
    };
    let configured = match options.join.is_empty() {
        true => joined.servers.servers.iter().take(1).cloned().collect(),
        false => options.join,
    };
    let known_servers = watch::Sender::new(joined.servers.known());
    let _saving = keep_servers_saved(&directory, &joined, known_servers.subscribe());
    let renewal = Renewal::open(&directory, &configured, known_servers.subscribe())?;
    renewal.renew_if_expired(&shutdown).await?;
    let (identity, trust) = (renewal.identity(), renewal.trust());
    tokio::spawn(renewal.run(shutdown.clone()));
    let mut config = AgentConfig::new(&joined.name, &options.data, joined.address, identity, trust);
    config.version = crate::version::semver();
    config.second_ip = joined.second;
    config.servers = configured;
    config.known_servers = known_servers;
    if let Some(manifests) = options.manifests {
        config.manifests = manifests;
    }
    config.registries = options.registries;
    config.resolv_conf = options.resolv_conf;
    config.cluster_dns = joined
        .cluster_dns
        .parse()
        .context("invalid cluster DNS address")?;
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
    if let Some(root) = options.cgroup_root {
        if !root.starts_with('/') {
            bail!(
                "invalid --cgroup-root {root:?}: it must be an absolute path within the cgroup filesystem"
            );
        }
        config.cgroup_root = root;
    }
    config.builtin_images = vec![hello::image()?];
    let executable =
        std::env::current_exe().context("failed to get the path of the current executable")?;
    (config.shim_binary, config.shim_args) = shim::program(&executable);
    match trireme_node::proxy_image(&executable) {
        Ok(image) => config.builtin_images.push(image),
        // Everything but the mesh works without it.
        Err(error) => tracing::error!(%error, "failed to create the proxy image"),
    }
    config.ready = notify::ready();
    trireme_node::run(config, shutdown)
        .await
        .context("the node agent failed")
}

/// Rewrites `node.json` whenever the members change, until the handle is dropped.
fn keep_servers_saved(
    directory: &Directory,
    joined: &Joined,
    known: watch::Receiver<KnownServers>,
) -> AbortOnDropHandle<()> {
    let (directory, joined) = (directory.clone(), joined.clone());
    let save = move |known: &KnownServers| {
        let mut joined = joined.clone();
        joined.servers.update(known);
        tracing::info!(servers = %joined.servers.servers.join(","), "updated the server list");
        let text = serde_json::to_string_pretty(&joined)?;
        let written = directory.write("node.json", &text);
        written.map_err(std::io::Error::other)
    };
    AbortOnDropHandle::new(tokio::spawn(persist_servers(known, save)))
}

/// Of the node that keeps its state there, if one does.
pub fn name_in(data: &std::path::Path) -> Result<Option<String>> {
    if !data.exists() {
        return Ok(None);
    }
    let text = Directory::open(data)?.read("node.json")?;
    let joined: Option<Joined> = text
        .map(|text| {
            serde_json::from_str(&text).context("failed to parse node.json in the data directory")
        })
        .transpose()?;
    Ok(joined.map(|joined| joined.name))
}

/// The addresses that `--address` names: at most one of each family.
fn addresses(given: &[IpAddr]) -> Result<(Option<IpAddr>, Option<IpAddr>)> {
    match given {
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

/// Routes and services need an address that this machine has itself.
fn check_address(address: IpAddr) -> Result<()> {
    let interfaces =
        nix::ifaddrs::getifaddrs().context("failed to list this machine's addresses")?;
    let own = interfaces.filter_map(|interface| match address {
        IpAddr::V4(_) => Some(interface.address?.as_sockaddr_in()?.ip().into()),
        IpAddr::V6(_) => {
            let own = interface.address?.as_sockaddr_in6()?.ip();
            // Others cannot reach one that is the link's own without its name.
            (!own.is_unicast_link_local()).then_some(own.into())
        }
    });
    let own: Vec<IpAddr> = own.filter(|it: &IpAddr| !it.is_loopback()).collect();
    if own.contains(&address) {
        return Ok(());
    }
    let own: Vec<String> = own.iter().map(IpAddr::to_string).collect();
    bail!(
        "--address {address} is not one of this machine's addresses ({})",
        own.join(", ")
    )
}

async fn join(
    directory: &Directory,
    name: &str,
    (address, secondary): (IpAddr, Option<IpAddr>),
    servers: &[String],
    token: &JoinToken,
    shutdown: &CancellationToken,
) -> Result<Joined> {
    let (key_pem, request_pem) = certificate_request()?;
    let mut backoff = INITIAL_BACKOFF;
    let reply = loop {
        let request = JoinRequest {
            token: token.to_string(),
            role: join_request::Role::Node.into(),
            name: name.to_owned(),
            addresses: vec![address.to_string()],
            certificate_request_pem: request_pem.clone(),
            peer_certificate_request_pem: String::new(),
        };
        match trireme_client::join(servers.to_vec(), token, request, tcp_dialer()).await {
            Ok(reply) => break reply,
            Err(error) => {
                let error = trireme_server::JoinError::from(error);
                if !error.is_transient() {
                    return Err(error.into());
                }
                tracing::warn!(%error, "failed to join the cluster; retrying");
            }
        }
        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            () = shutdown.cancelled() => bail!("stopped before joining the cluster"),
        }
        backoff = (backoff * 2).min(MAX_BACKOFF);
    };
    let members = reply.servers.into_iter().map(|server| server.api_address);
    let mut known = KnownServers::configured(servers);
    known.add_members(&members.collect::<Vec<_>>());
    let mut all = SavedServers {
        servers: servers.to_vec(),
        members: Vec::new(),
    };
    all.update(&known);
    directory.write("tls/ca.pem", &reply.ca_pem)?;
    directory.write_credential(
        "node",
        &Credential {
            certificate_pem: reply.certificate_pem,
            key_pem,
        },
    )?;
    let joined = Joined {
        name: name.to_owned(),
        address,
        servers: all,
        service_cidr: reply.service_cidr,
        cluster_cidr: reply.cluster_cidr,
        cluster_domain: reply.cluster_domain,
        cluster_dns: reply.cluster_dns,
        second: secondary,
    };
    directory.write("node.json", &serde_json::to_string_pretty(&joined)?)?;
    Ok(joined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_at_most_one_address_per_ip_family() {
        let given = |text: &str| -> Vec<IpAddr> {
            let parts = text.split(',').filter(|part| !part.is_empty());
            parts.map(|part| part.parse().unwrap()).collect()
        };
        let (ipv4, ipv6): (IpAddr, IpAddr) =
            ("10.0.0.5".parse().unwrap(), "fd00::5".parse().unwrap());
        assert_eq!(addresses(&given("")).unwrap(), (None, None));
        assert_eq!(addresses(&given("10.0.0.5")).unwrap(), (Some(ipv4), None));
        assert_eq!(
            addresses(&given("10.0.0.5,fd00::5")).unwrap(),
            (Some(ipv4), Some(ipv6))
        );
        assert_eq!(addresses(&given("fd00::5")).unwrap(), (Some(ipv6), None));
        assert_eq!(
            addresses(&given("fd00::5,10.0.0.5")).unwrap(),
            (Some(ipv6), Some(ipv4))
        );
        for invalid in [
            "fd00::5,fd00::6",
            "10.0.0.5,10.0.0.6",
            "10.0.0.5,fd00::5,fd00::6",
        ] {
            assert!(addresses(&given(invalid)).is_err(), "{invalid}");
        }
    }

    #[test]
    fn reads_node_json_of_first_release() {
        let written = r#"{"name": "n1", "address": "10.0.0.5", "servers": ["10.0.0.1:6443"],
            "service_cidr": "10.43.0.0/16", "cluster_cidr": "10.42.0.0/16",
            "cluster_domain": "cluster.local", "cluster_dns": "169.254.20.10"}"#;
        let joined: Joined = serde_json::from_str(written).unwrap();
        assert_eq!(joined.second, None);
        assert_eq!(joined.servers.known().others, ["10.0.0.1:6443"]);
    }
}
