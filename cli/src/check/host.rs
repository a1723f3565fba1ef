//! Checks of this machine. Servers and nodes run the fatal ones when they start.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use trireme_model::cidr::IpRange;

use super::Report;
use crate::server::server_address;

pub const DEFAULT_CIDRS: [&str; 2] = ["10.42.0.0/16", "10.43.0.0/16"];
const NETWORK_TIMEOUT: Duration = Duration::from_secs(3);
/// etcd's recommendation, which also suits this Raft log.
const MAX_SYNC_LATENCY: Duration = Duration::from_millis(10);
const SYNC_SAMPLES: usize = 100;
const DISK_TEST_TIME: Duration = Duration::from_secs(5);
/// IPv6's minimum MTU, plus the overhead of any tunnel.
const MIN_MTU: u32 = 1360;
const MODULES: [&str; 6] = [
    "overlay",
    "veth",
    "vxlan",
    "nf_tables",
    "nf_conntrack",
    "nf_nat",
];

#[derive(Args, Debug)]
pub struct HostFlags {
    /// IP addresses at which other machines will reach this one
    #[arg(long, value_delimiter = ',')]
    address: Vec<IpAddr>,
    /// Servers that this machine must reach, as HOST:PORT[,HOST:PORT...]
    #[arg(long, value_delimiter = ',', value_parser = server_address)]
    join: Vec<String>,
    /// Pod CIDR of the cluster
    #[arg(long, default_value = DEFAULT_CIDRS[0])]
    cluster_cidr: String,
    /// Service CIDR of the cluster
    #[arg(long, default_value = DEFAULT_CIDRS[1])]
    service_cidr: String,
    /// Port for the Kubernetes and gRPC APIs
    #[arg(long, default_value_t = 6443)]
    api_port: u16,
    /// Port for Raft traffic between servers
    #[arg(long, default_value_t = 6444)]
    peer_port: u16,
}

pub(super) async fn check(flags: &HostFlags, data: Option<&Path>, report: &mut Report) {
    report.require("root", root());
    report.require("cgroups", cgroups());
    report.require("nftables", nftables());
    report.advise("kernel", kernel());
    report.require(
        "ports",
        ports([flags.api_port, flags.peer_port, 10250, 10256]),
    );
    report.advise("firewall", firewall());
    report.advise("clock", clock());
    report.advise("dns", dns().await);
    report.advise("disk", disk(data.unwrap_or(Path::new("/var/lib/trireme"))));
    report.advise("mtu", mtu());
    report.require("cidrs", cidrs([&flags.cluster_cidr, &flags.service_cidr]));
    for address in &flags.address {
        report.require(
            "address",
            crate::node::check_address(*address).map(|()| address.to_string()),
        );
    }

    for server in &flags.join {
        let connected =
            tokio::time::timeout(NETWORK_TIMEOUT, tokio::net::TcpStream::connect(server))
                .await
                .unwrap_or_else(|it| Err(it.into()));
        report.require(
            "server",
            connected
                .map(|_| format!("{server} accepts connections"))
                .with_context(|| {
                    format!(
                        "cannot reach {server} (check the address, the routes and its firewall)"
                    )
                }),
        );
    }
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

pub fn root() -> Result<String> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "a node must run as root, to create containers and networks; use sudo"
    );
    Ok("running as root".to_owned())
}

pub fn cgroups() -> Result<String> {
    let missing = trireme_container::missing_controllers();
    ensure!(
        missing.is_empty(),
        "cgroup controllers that containers require are not available: no mounted hierarchy has {}; mount \
         cgroup v2 at /sys/fs/cgroup (as systemd does) and start the node again",
        missing.join(", ")
    );
    Ok("all required controllers are available".to_owned())
}

pub fn nftables() -> Result<String> {
    let output = std::process::Command::new("nft")
        .args(["list", "tables"])
        .output()
        .context("failed to run nft (install the package nftables)")?;
    ensure!(
        output.status.success(),
        "nft failed (it needs root, and a kernel with CONFIG_NF_TABLES): {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok("nft works".to_owned())
}

fn kernel() -> Result<String> {
    let release = read("/proc/sys/kernel/osrelease").trim().to_owned();
    let version: Vec<u32> = release.split('.').take(2).flat_map(str::parse).collect();
    ensure!(
        version[..] >= [5, 6][..],
        "Linux {release} has no openat2, which unpacking images needs; upgrade the kernel"
    );
    let index = ["builtin", "dep"]
        .map(|it| read(format!("/lib/modules/{release}/modules.{it}")))
        .concat();
    let missing: Vec<_> = MODULES
        .into_iter()
        .filter(|it| {
            !index.contains(&format!("/{it}.ko")) && !Path::new("/sys/module").join(it).exists()
        })
        .collect();
    ensure!(
        missing.is_empty(),
        "found no kernel modules {}; unless they are built in, install the modules of Linux {release}",
        missing.join(", ")
    );
    Ok(format!("Linux {release}"))
}

/// Returns true if a `trireme` process listens on a TCP port.
fn is_own_port(port: u16) -> bool {
    let table = read("/proc/net/tcp") + &read("/proc/net/tcp6");
    let rows = table
        .lines()
        .map(|it| it.split_whitespace().collect::<Vec<_>>());
    let sockets: Vec<_> = rows
        .filter_map(|it| match it[..] {
            [_, local, _, "0A", _, _, _, _, _, inode, ..]
                if local.ends_with(&format!(":{port:04X}")) =>
            {
                Some(format!("socket:[{inode}]"))
            }
            _ => None,
        })
        .collect();
    let entries = |path: &Path| {
        std::fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path())
    };
    let own = entries("/proc".as_ref()).filter(|it| read(it.join("comm")) == "trireme\n");
    own.flat_map(|it| entries(&it.join("fd")))
        .flat_map(std::fs::read_link)
        .any(|link| sockets.iter().any(|it| link == Path::new(it)))
}

fn ports(ports: [u16; 4]) -> Result<String> {
    for port in ports {
        ensure!(
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok() || is_own_port(port),
            "TCP port {port} is in use; stop the program that `ss -ltnp sport {port}` shows"
        );
    }
    Ok("free, or used by Trireme".to_owned())
}

fn firewall() -> Result<String> {
    let chains = trireme_network::firewall::input_filters()?;
    ensure!(
        chains.is_empty(),
        "{} filters incoming traffic; between the machines, allow TCP 6443, 6444 and 10250, and UDP 6444, 8472, 10250 and 10256",
        chains.join(", ")
    );
    Ok("no chain drops incoming traffic by default".to_owned())
}

fn clock() -> Result<String> {
    // SAFETY: `timex` consists of integers, and with `modes` set to zero the call only fills it in.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    ensure!(
        ![-1, libc::TIME_ERROR].contains(&state),
        "the clock is not synchronized; enable systemd-timesyncd or chrony"
    );
    Ok("synchronized".to_owned())
}

async fn dns() -> Result<String> {
    // A recursive query for the root zone's name servers. Any response shows that the resolver is reachable.
    const QUERY: [u8; 17] = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
    for resolver in
        trireme_network::dns::upstreams(&read("/etc/resolv.conf"), Ipv4Addr::UNSPECIFIED)
    {
        let ask = async {
            let socket = tokio::net::UdpSocket::bind(if resolver.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            })
            .await?;
            socket.connect(resolver).await?;
            socket.send(&QUERY).await?;
            socket.recv(&mut [0; 512]).await
        };
        if let Ok(Ok(_)) = tokio::time::timeout(NETWORK_TIMEOUT, ask).await {
            return Ok(format!("{} responds", resolver.ip()));
        }
    }
    bail!("no resolver responds, so pods can resolve only cluster names; correct /etc/resolv.conf")
}

fn disk(data: &Path) -> Result<String> {
    let directory = data
        .ancestors()
        .find(|it| it.is_dir())
        .unwrap_or(Path::new("."));
    let mut file = tempfile::tempfile_in(directory).with_context(|| {
        format!(
            "cannot write to {} (use sudo, or another --data)",
            directory.display()
        )
    })?;
    let start = Instant::now();
    let mut samples = Vec::new();
    while samples.is_empty() || (samples.len() < SYNC_SAMPLES && start.elapsed() < DISK_TEST_TIME) {
        let before = Instant::now();
        file.write_all(&[1; 4096]).and_then(|()| file.sync_data())?;
        samples.push(before.elapsed());
    }

    samples.sort();
    let latency = samples[(samples.len() - 1) * 99 / 100];
    let found = format!(
        "the p99 fsync latency in {} is {:.1} ms",
        directory.display(),
        latency.as_secs_f64() * 1e3
    );
    ensure!(
        latency <= MAX_SYNC_LATENCY,
        "{found}; put a server's data on an SSD"
    );
    Ok(found)
}

fn mtu() -> Result<String> {
    let mtu = trireme_network::pod::uplink_mtu()?.context("found no default route, so pods get an MTU of 1500; if the network's is smaller, set --pod-mtu on the servers")?;
    ensure!(
        mtu >= MIN_MTU,
        "the MTU of {mtu} leaves no room for a tunnel; raise it to at least {MIN_MTU}"
    );
    Ok(mtu.to_string())
}

/// Fails if the pod or the Service CIDRs overlap a network of the site.
pub fn outside_cidrs(address: IpAddr, prefix: Option<u32>, cidrs: [&str; 2]) -> Result<()> {
    let text = format!(
        "{address}/{}",
        prefix.unwrap_or(if address.is_ipv4() { 32 } else { 128 })
    );
    let network: IpRange = text.parse().map_err(anyhow::Error::msg)?;
    for (flag, list) in ["--cluster-cidr", "--service-cidr"].into_iter().zip(cidrs) {
        if let Some(cidr) = list
            .split(',')
            .flat_map(str::parse::<IpRange>)
            .find(|it| it.overlaps(&network))
        {
            bail!(
                "{flag} {cidr} overlaps the address {text}; create the cluster with a range that the site does not use"
            );
        }
    }
    Ok(())
}

fn cidrs(cidrs: [&str; 2]) -> Result<String> {
    let ranges = cidrs
        .iter()
        .flat_map(|it| it.split(','))
        .map(|it| {
            it.parse()
                .ok()
                .with_context(|| format!("invalid CIDR {it:?}"))
        })
        .collect::<Result<Vec<IpRange>>>()?;
    ensure!(
        ranges
            .iter()
            .all(|one| ranges.iter().filter(|it| it.overlaps(one)).count() == 1),
        "--cluster-cidr overlaps --service-cidr; change one of them"
    );
    for interface in
        nix::ifaddrs::getifaddrs()?.filter(|it| !it.interface_name.starts_with("trireme-"))
    {
        let Some((address, mask)) = interface.address.zip(interface.netmask) else {
            continue;
        };
        let ipv4 = address
            .as_sockaddr_in()
            .zip(mask.as_sockaddr_in())
            .map(|(it, mask)| (it.ip().into(), mask.ip().to_bits().count_ones()));
        let ipv6 = address
            .as_sockaddr_in6()
            .zip(mask.as_sockaddr_in6())
            .map(|(it, mask)| (it.ip().into(), mask.ip().to_bits().count_ones()));
        if let Some((address, prefix)) = ipv4.or(ipv6) {
            outside_cidrs(address, Some(prefix), cidrs).context(interface.interface_name)?;
        }
    }
    Ok(format!("{} overlap no local subnet", cidrs.join(" and ")))
}
