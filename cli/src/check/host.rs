//! Checks of this machine. Each check returns what it found, or an error that names the fix.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use nix::ifaddrs::InterfaceAddress;
use tokio::net::{TcpStream, UdpSocket};
use trireme_model::cidr::IpRange;

use super::Report;
use crate::host::{self, ClusterCidrs};
use crate::join::server_address;

const NETWORK_TIMEOUT: Duration = Duration::from_secs(3);
const KUBELET_PORT: u16 = 10250;
const NODE_HEALTH_PORT: u16 = 10256;
/// The directory whose disk is tested if `--data` is not set.
const DEFAULT_DATA_DIRECTORY: &str = "/var/lib/trireme";
/// etcd's recommendation, which also suits this Raft log.
const MAX_SYNC_LATENCY: Duration = Duration::from_millis(10);
const SYNC_SAMPLES: usize = 100;
/// On a slow disk, the test ends after this time with fewer samples.
const DISK_TEST_TIME: Duration = Duration::from_secs(5);
/// IPv6's minimum MTU, plus the overhead of any tunnel.
const MIN_MTU: u32 = 1360;
/// The major and minor version of the first Linux release with openat2.
const MIN_KERNEL_VERSION: [u32; 2] = [5, 6];
const KERNEL_MODULES: [&str; 6] = [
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
    #[arg(long, default_value = host::DEFAULT_CLUSTER_CIDR)]
    cluster_cidr: String,
    /// Service CIDR of the cluster
    #[arg(long, default_value = host::DEFAULT_SERVICE_CIDR)]
    service_cidr: String,
    /// Port for the Kubernetes and gRPC APIs
    #[arg(long, default_value_t = 6443)]
    api_port: u16,
    /// Port for Raft traffic between servers
    #[arg(long, default_value_t = 6444)]
    peer_port: u16,
}

pub(super) async fn check(flags: &HostFlags, data: Option<&Path>, report: &mut Report) {
    let data = data.unwrap_or(Path::new(DEFAULT_DATA_DIRECTORY));
    let ports = [
        flags.api_port,
        flags.peer_port,
        KUBELET_PORT,
        NODE_HEALTH_PORT,
    ];
    let cidrs = ClusterCidrs {
        pods: &flags.cluster_cidr,
        services: &flags.service_cidr,
    };

    report.require("root", described(host::check_root(), "running as root"));
    report.require(
        "cgroups",
        described(
            host::check_cgroups(),
            "all required controllers are available",
        ),
    );
    report.require("nftables", described(host::check_nftables(), "nft works"));
    report.advise("kernel", check_kernel());
    report.require("ports", check_ports(&ports));
    report.advise("firewall", check_firewall());
    report.advise("clock", check_clock());
    report.advise("dns", check_dns().await);
    report.advise("disk", check_disk(data));
    report.advise("mtu", check_mtu());
    report.require("cidrs", check_cidrs(cidrs));

    for address in &flags.address {
        let result = host::check_address(*address);
        report.require("address", described(result, &address.to_string()));
    }
    for server in &flags.join {
        report.require("server", check_server(server).await);
    }
}

/// Adds the text to report on success to the result of a check that has none of its own.
fn described(result: Result<()>, finding: &str) -> Result<String> {
    result.map(|()| finding.to_owned())
}

fn read_or_empty(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the paths in a directory. Errors are ignored, because processes and their files come and go.
fn list_or_empty(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Vec::new();
    };
    entries.flatten().map(|entry| entry.path()).collect()
}

fn check_kernel() -> Result<String> {
    let release = read_or_empty("/proc/sys/kernel/osrelease");
    let release = release.trim();
    let version: Vec<u32> = release.split('.').take(2).flat_map(str::parse).collect();
    ensure!(
        version[..] >= MIN_KERNEL_VERSION[..],
        "Linux {release} has no openat2, which unpacking images needs; upgrade the kernel"
    );

    let missing = missing_kernel_modules(release);
    ensure!(
        missing.is_empty(),
        "found no kernel modules {}; unless they are built in, install the modules of Linux {release}",
        missing.join(", ")
    );
    Ok(format!("Linux {release}"))
}

/// Returns the required modules that are neither built in, installed nor loaded.
fn missing_kernel_modules(release: &str) -> Vec<&'static str> {
    let built_in = read_or_empty(format!("/lib/modules/{release}/modules.builtin"));
    let installed = read_or_empty(format!("/lib/modules/{release}/modules.dep"));
    let is_available = |module: &str| {
        let file = format!("/{module}.ko");
        built_in.contains(&file)
            || installed.contains(&file)
            || Path::new("/sys/module").join(module).exists()
    };

    KERNEL_MODULES
        .into_iter()
        .filter(|module| !is_available(module))
        .collect()
}

fn check_ports(ports: &[u16]) -> Result<String> {
    for &port in ports {
        let is_free = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok();
        ensure!(
            is_free || is_used_by_trireme(port),
            "TCP port {port} is in use; stop the program that `ss -ltnp sport {port}` shows"
        );
    }
    Ok("free, or used by Trireme".to_owned())
}

/// Returns true if a `trireme` process listens on a TCP port.
fn is_used_by_trireme(port: u16) -> bool {
    let sockets = listening_sockets(port);
    list_or_empty(Path::new("/proc"))
        .into_iter()
        .filter(|process| read_or_empty(process.join("comm")) == "trireme\n")
        .flat_map(|process| list_or_empty(&process.join("fd")))
        .flat_map(std::fs::read_link)
        .any(|open_file| sockets.contains(&open_file))
}

/// Returns the sockets that listen on a TCP port, as the links in `/proc/PID/fd` name them.
fn listening_sockets(port: u16) -> Vec<PathBuf> {
    const STATE_LISTEN: &str = "0A";

    let table = read_or_empty("/proc/net/tcp") + &read_or_empty("/proc/net/tcp6");
    let port_suffix = format!(":{port:04X}");
    let mut sockets = Vec::new();
    for line in table.lines() {
        let columns: Vec<_> = line.split_whitespace().collect();
        if let [_, local_address, _, STATE_LISTEN, _, _, _, _, _, inode, ..] = columns[..]
            && local_address.ends_with(&port_suffix)
        {
            sockets.push(PathBuf::from(format!("socket:[{inode}]")));
        }
    }
    sockets
}

fn check_firewall() -> Result<String> {
    let chains = trireme_network::firewall::input_filters()?;
    ensure!(
        chains.is_empty(),
        "{} filters incoming traffic; between the machines, allow TCP 6443, 6444 and 10250, and UDP 6444, 8472, 10250 and 10256",
        chains.join(", ")
    );
    Ok("no chain drops incoming traffic by default".to_owned())
}

fn check_clock() -> Result<String> {
    // SAFETY: `timex` consists of integers, and with `modes` set to zero the call only fills it in.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    ensure!(
        state != -1 && state != libc::TIME_ERROR,
        "the clock is not synchronized; enable systemd-timesyncd or chrony"
    );
    Ok("synchronized".to_owned())
}

async fn check_dns() -> Result<String> {
    let configuration = read_or_empty("/etc/resolv.conf");
    for resolver in trireme_network::dns::upstreams(&configuration, Ipv4Addr::UNSPECIFIED) {
        if let Ok(Ok(())) = tokio::time::timeout(NETWORK_TIMEOUT, query_resolver(resolver)).await {
            return Ok(format!("{} responds", resolver.ip()));
        }
    }
    bail!("no resolver responds, so pods can resolve only cluster names; correct /etc/resolv.conf")
}

/// Sends a DNS query and waits for a response. Any response shows that the resolver is reachable.
async fn query_resolver(resolver: SocketAddr) -> std::io::Result<()> {
    /// A recursive query for the root zone's name servers.
    const QUERY: [u8; 17] = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];

    let local_address = match resolver {
        SocketAddr::V4(_) => "0.0.0.0:0",
        SocketAddr::V6(_) => "[::]:0",
    };
    let socket = UdpSocket::bind(local_address).await?;
    socket.connect(resolver).await?;
    socket.send(&QUERY).await?;
    socket.recv(&mut [0; 512]).await?;
    Ok(())
}

fn check_disk(data: &Path) -> Result<String> {
    // The data directory may not exist yet.
    let directory = data
        .ancestors()
        .find(|ancestor| ancestor.is_dir())
        .unwrap_or(Path::new("."));

    let latency = measure_p99_sync_latency(directory)?;
    let finding = format!(
        "the p99 fsync latency in {} is {:.1} ms",
        directory.display(),
        latency.as_secs_f64() * 1e3
    );
    ensure!(
        latency <= MAX_SYNC_LATENCY,
        "{finding}; put a server's data on an SSD"
    );
    Ok(finding)
}

fn measure_p99_sync_latency(directory: &Path) -> Result<Duration> {
    let mut file = tempfile::tempfile_in(directory).with_context(|| {
        format!(
            "cannot write to {} (use sudo, or another --data)",
            directory.display()
        )
    })?;

    let test_start = Instant::now();
    let mut samples = Vec::new();
    loop {
        let write_start = Instant::now();
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        samples.push(write_start.elapsed());

        if samples.len() >= SYNC_SAMPLES || test_start.elapsed() >= DISK_TEST_TIME {
            break;
        }
    }

    samples.sort();
    Ok(samples[(samples.len() - 1) * 99 / 100])
}

fn check_mtu() -> Result<String> {
    let mtu = trireme_network::pod::uplink_mtu()?.context(
        "found no default route, so pods get an MTU of 1500; if the network's is smaller, set --pod-mtu on the servers",
    )?;
    ensure!(
        mtu >= MIN_MTU,
        "the MTU of {mtu} leaves no room for a tunnel; raise it to at least {MIN_MTU}"
    );
    Ok(mtu.to_string())
}

fn check_cidrs(cidrs: ClusterCidrs) -> Result<String> {
    let mut ranges: Vec<IpRange> = Vec::new();
    for text in cidrs.pods.split(',').chain(cidrs.services.split(',')) {
        let range = text.parse().ok();
        ranges.push(range.with_context(|| format!("invalid CIDR {text:?}"))?);
    }
    for (index, range) in ranges.iter().enumerate() {
        ensure!(
            !ranges[..index].iter().any(|other| other.overlaps(range)),
            "--cluster-cidr overlaps --service-cidr; change one of them"
        );
    }

    for interface in nix::ifaddrs::getifaddrs()? {
        // The interfaces of a running node have addresses in the cluster's CIDRs.
        if interface.interface_name.starts_with("trireme-") {
            continue;
        }
        if let Some((address, prefix_length)) = address_and_prefix_length(&interface) {
            cidrs
                .check_excludes_network(address, prefix_length)
                .context(interface.interface_name)?;
        }
    }

    Ok(format!(
        "{} and {} overlap no local subnet",
        cidrs.pods, cidrs.services
    ))
}

/// Returns `None` if the interface address is not an IP address.
fn address_and_prefix_length(interface: &InterfaceAddress) -> Option<(IpAddr, u32)> {
    let address = interface.address?;
    let netmask = interface.netmask?;
    if let Some(ipv4) = address.as_sockaddr_in() {
        let netmask = netmask.as_sockaddr_in()?.ip();
        return Some((ipv4.ip().into(), netmask.to_bits().count_ones()));
    }

    let ipv6 = address.as_sockaddr_in6()?;
    let netmask = netmask.as_sockaddr_in6()?.ip();
    Some((ipv6.ip().into(), netmask.to_bits().count_ones()))
}

async fn check_server(server: &str) -> Result<String> {
    let connected = match tokio::time::timeout(NETWORK_TIMEOUT, TcpStream::connect(server)).await {
        Ok(connected) => connected,
        Err(elapsed) => Err(elapsed.into()),
    };
    connected.with_context(|| {
        format!("cannot reach {server} (check the address, the routes and its firewall)")
    })?;
    Ok(format!("{server} accepts connections"))
}
