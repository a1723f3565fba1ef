//! A pod's network: a namespace, and a point-to-point veth pair to the node.
//! No bridge: the pod has a /32, routes everything to 169.254.1.1, whose
//! hardware address is the node's end; the node has a /32 route to the pod.
//! Of IPv6, the pod has a /128 and routes to fe80::1.
//! Who is at the other end is written down on both sides, so nobody has to ask
//! for neighbours, and no address waits until it is known to be the only one.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use netlink_packet_route::address::AddressScope;

use crate::namespace::{self, run_in, set_sysctl};
use crate::netlink::{Link, Netlink, Route, RouteDetail, VethEnd};
use crate::{Address, Addresses, Cidr, NetworkError};

/// The gateway every pod sees; no interface carries it.
pub const POD_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// And the one for IPv6.
pub(crate) const POD_GATEWAY_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The interface's name inside the pod.
pub const POD_INTERFACE: &str = "eth0";

/// The node's end of every pair: a fixed address, so the pod's static
/// neighbour never goes stale. Point-to-point links cannot clash.
const NODE_MAC: [u8; 6] = [0xee; 6];

/// Names of the node's ends: this and twelve digits.
pub(crate) const LINK_PREFIX: &str = "tp";

/// Marks the node's end of a finished pod network, in the interface's alias:
/// this, the pod's uid, and its addresses.
const ALIAS_PREFIX: &str = "trireme-pod";

#[derive(Debug, Clone)]
pub struct PodNetworkConfig {
    /// Where the namespaces are mounted, one file a pod, named by its uid.
    pub directory: PathBuf,
    /// The node's address of IPv4: the source of its own packets to pods. Unspecified, the kernel chooses one.
    pub node_ip: Ipv4Addr,
    /// The largest packet; `None` takes that of the interface which has the
    /// default route, or 1500.
    pub mtu: Option<u32>,
}

/// Makes and removes pod networks in the current network namespace.
#[derive(Debug, Clone)]
pub struct PodNetwork {
    config: PodNetworkConfig,
    mtu: u32,
}

/// A pod network found on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAttachment {
    pub pod_uid: String,
    pub netns: PathBuf,
    /// `None` when it was left half made: `setup` makes it again, `teardown`
    /// removes it.
    pub address: Option<Addresses>,
}

impl PodNetwork {
    /// Turns on forwarding and relaxes source checks as far as pods need.
    pub fn new(config: PodNetworkConfig) -> Result<PodNetwork, NetworkError> {
        fs::create_dir_all(&config.directory).map_err(|source| NetworkError::Namespace {
            path: config.directory.clone(),
            operation: "create the directory",
            source,
        })?;
        set_sysctl("net/ipv4/ip_forward", "1")?;
        // Strict source checks (1) drop what comes back over another path
        // than it would leave by, as VXLAN and multi-homed nodes do.
        if fs::read_to_string("/proc/sys/net/ipv4/conf/all/rp_filter")
            .is_ok_and(|value| value.trim() == "1")
        {
            set_sysctl("net/ipv4/conf/all/rp_filter", "2")?;
        }
        let mtu = match config.mtu {
            Some(mtu) => mtu,
            None => uplink_mtu()?.unwrap_or(1500),
        };
        Ok(PodNetwork { config, mtu })
    }

    /// Turns on forwarding of IPv6, for pods that have addresses of it.
    pub fn forward_ipv6() -> Result<(), NetworkError> {
        const FORWARDING: &str = "net/ipv6/conf/all/forwarding";
        let read = |name: &str| fs::read_to_string(Path::new("/proc/sys").join(name));
        if read(FORWARDING).is_ok_and(|value| value.trim() == "1") {
            return Ok(());
        }
        // Who forwards no longer listens to routers, unless he is told to: the machine would lose the way out that it has
        // from them.
        for interface in fs::read_dir("/proc/sys/net/ipv6/conf")
            .into_iter()
            .flatten()
        {
            let name = interface.map(|interface| interface.file_name());
            let name = name.map_or_else(|_| String::new(), |name| name.to_string_lossy().into());
            let accept_ra = format!("net/ipv6/conf/{name}/accept_ra");
            if !["all", "default"].contains(&&*name)
                && !name.starts_with(LINK_PREFIX)
                && read(&accept_ra).is_ok_and(|value| value.trim() == "1")
            {
                set_sysctl(&accept_ra, "2")?;
            }
        }
        set_sysctl(FORWARDING, "1")
    }

    /// Where the pod's namespace is or would be mounted.
    pub fn path(&self, pod_uid: &str) -> PathBuf {
        self.config.directory.join(pod_uid)
    }

    /// Makes the pod's network and returns the path of its namespace. Returns
    /// at once when it is there already with that address; whatever else is
    /// found of the pod is removed first.
    pub fn setup(
        &self,
        pod_uid: &str,
        addresses: impl Into<Addresses>,
    ) -> Result<PathBuf, NetworkError> {
        self.setup_in(pod_uid, addresses, None)
    }

    /// The same in a namespace that somebody else has made and keeps, where one is `lent`.
    pub fn setup_in(
        &self,
        pod_uid: &str,
        addresses: impl Into<Addresses>,
        external: Option<&Path>,
    ) -> Result<PathBuf, NetworkError> {
        let addresses = addresses.into();
        let path = self.checked_path(pod_uid)?;
        let mut node = Netlink::open()?;
        if namespace::exists(&path)
            && external.is_none_or(|external| namespace::is_same(external, &path))
        {
            let alias = alias(pod_uid, &addresses);
            if node
                .links()?
                .iter()
                .any(|link| link.alias.as_deref() == Some(alias.as_str()))
            {
                return Ok(path);
            }
        }
        self.teardown(pod_uid)?;
        match external {
            Some(external) => {
                namespace::bind(external, &path)?;
                run_in(&path, remove_interface).and_then(|removed| removed)?;
            }
            None => namespace::create(&path)?,
        }
        match self.attach(&mut node, &path, pod_uid, &addresses) {
            Ok(()) => Ok(path),
            Err(error) => {
                if let Err(cleanup_error) = self.teardown(pod_uid) {
                    tracing::warn!(pod_uid, error = %cleanup_error, "failed to remove a partially created pod network");
                }
                Err(error)
            }
        }
    }

    fn attach(
        &self,
        node: &mut Netlink,
        path: &Path,
        pod_uid: &str,
        addresses: &Addresses,
    ) -> Result<(), NetworkError> {
        let name = fresh_link_name();
        let number = addresses.ipv4().map(Address::number);
        let number = number.or(addresses.ipv6().map(Address::number));
        let [.., a, b, c, d] = number.unwrap_or_default().to_be_bytes();
        // Locally administered, and different for every pod address of a node.
        let pod_mac = [0x02, 0x54, a, b, c, d];
        let file = namespace::open(path)?;
        node.add_veth(
            &VethEnd {
                name: &name,
                hardware: Some(NODE_MAC),
                mtu: Some(self.mtu),
            },
            &VethEnd {
                name: POD_INTERFACE,
                hardware: Some(pod_mac),
                mtu: Some(self.mtu),
            },
            Some(&file),
        )?;
        let link = node.link(&name)?;
        let configured = run_in(path, || configure_pod(addresses))
            .and_then(|inside| inside)
            .and_then(|()| {
                if let Some(ip) = addresses.ipv4() {
                    node.add_neighbour(link.index, ip, pod_mac, false)?;
                    let detail = RouteDetail {
                        source: Some(self.config.node_ip).filter(|ip| !ip.is_unspecified()),
                        ..RouteDetail::default()
                    };
                    node.add_route(&host_route(ip, link.index), detail)?;
                }
                if let Some(ip) = addresses.ipv6() {
                    set_sysctl(&format!("net/ipv6/conf/{name}/disable_ipv6"), "0")?;
                    // A pod is no router, whatever it says.
                    set_sysctl(&format!("net/ipv6/conf/{name}/accept_ra"), "0")?;
                    node.add_neighbour(link.index, ip, pod_mac, false)?;
                    node.add_route(&host_route(ip, link.index), RouteDetail::default())?;
                }
                // Last: the alias says that everything above is done.
                node.set_alias(link.index, &alias(pod_uid, addresses))
            });
        configured.inspect_err(|_| {
            let _ = node.delete_link(link.index);
        })
    }

    /// Removes the pod's network, whole or half made; succeeds when there is
    /// none.
    pub fn teardown(&self, pod_uid: &str) -> Result<(), NetworkError> {
        let path = self.checked_path(pod_uid)?;
        let mut node = Netlink::open()?;
        for link in node.links()? {
            if read_alias(&link).is_some_and(|(uid, _)| uid == pod_uid) {
                node.delete_link(link.index)?;
            }
        }
        // A pair without its alias (a crash before the last step) goes with
        // the namespace: no process is in it yet.
        namespace::delete(&path)
    }

    /// Every pod network on this node, finished or not, for adoption after a
    /// restart of the agent.
    pub fn list(&self) -> Result<Vec<PodAttachment>, NetworkError> {
        let links = Netlink::open()?.links()?;
        let mut found = std::collections::BTreeMap::new();
        let failed = |source: io::Error| NetworkError::Namespace {
            path: self.config.directory.clone(),
            operation: "list the directory",
            source,
        };
        for entry in fs::read_dir(&self.config.directory).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if let Ok(pod_uid) = entry.file_name().into_string() {
                found.insert(pod_uid, None);
            }
        }
        for link in &links {
            if let Some((uid, address)) = read_alias(link) {
                // Without its namespace (after a reboot of a container host,
                // say) a pair is half made, whatever its alias says.
                let usable = namespace::exists(&self.path(uid));
                found.insert(uid.to_owned(), usable.then_some(address));
            }
        }
        Ok(found
            .into_iter()
            .map(|(pod_uid, address)| PodAttachment {
                netns: self.path(&pod_uid),
                pod_uid,
                address,
            })
            .collect())
    }

    fn checked_path(&self, pod_uid: &str) -> Result<PathBuf, NetworkError> {
        let valid = !pod_uid.is_empty()
            && pod_uid.len() <= 128
            && pod_uid
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
        if !valid {
            return Err(NetworkError::Namespace {
                path: self.config.directory.join(pod_uid),
                operation: "use the pod UID as a file name",
                source: io::Error::from(io::ErrorKind::InvalidInput),
            });
        }
        Ok(self.path(pod_uid))
    }
}

/// A try that was interrupted may have left it in a namespace that outlives its network.
fn remove_interface() -> Result<(), NetworkError> {
    let mut pod = Netlink::open()?;
    match pod.find_link(POD_INTERFACE)? {
        Some(link) => pod.delete_link(link.index),
        None => Ok(()),
    }
}

fn configure_pod(addresses: &Addresses) -> Result<(), NetworkError> {
    let mut pod = Netlink::open()?;
    let loopback = pod.link("lo")?;
    pod.set_up(loopback.index)?;
    let link = pod.link(POD_INTERFACE)?;
    if let Some(ip) = addresses.ipv4() {
        pod.add_address(link.index, Cidr::single(ip), AddressScope::Universe)?;
    }
    if let Some(ip) = addresses.ipv6() {
        set_sysctl(&format!("net/ipv6/conf/{POD_INTERFACE}/disable_ipv6"), "0")?;
        // The address that the kernel adds for the link itself is to be there at once, too.
        set_sysctl(&format!("net/ipv6/conf/{POD_INTERFACE}/accept_dad"), "0")?;
        pod.add_address(link.index, Cidr::single(ip), AddressScope::Universe)?;
    }
    pod.set_up(link.index)?;
    if addresses.ipv4().is_some() {
        pod.add_route(&host_route(POD_GATEWAY, link.index), RouteDetail::default())?;
        add_default_route(&mut pod, link.index, POD_GATEWAY)?;
    }
    if addresses.ipv6().is_some() {
        add_default_route(&mut pod, link.index, POD_GATEWAY_IPV6)?;
    }
    // A container without capabilities may listen on port 80 and ping, as
    // under other runtimes: the namespace is the pod's alone.
    set_sysctl("net/ipv4/ip_unprivileged_port_start", "0")?;
    set_sysctl("net/ipv4/ping_group_range", "0\t2147483647")
}

/// The route to one address at the other end of a link.
fn host_route<A: Address>(address: A, link: u32) -> Route<A> {
    Route {
        destination: Cidr::single(address),
        gateway: None,
        link,
    }
}

/// Sends all that a pod has no other route for to its node.
fn add_default_route<A: Address>(
    pod: &mut Netlink,
    link: u32,
    gateway: A,
) -> Result<(), NetworkError> {
    pod.add_neighbour(link, gateway, NODE_MAC, false)?;
    let everywhere = Cidr::new(A::from_number(0), 0).expect("0 is a valid prefix length");
    let route = Route {
        destination: everywhere,
        gateway: Some(gateway),
        link,
    };
    pod.add_route(&route, RouteDetail::default())
}

fn alias(pod_uid: &str, addresses: &Addresses) -> String {
    let mut alias = format!("{ALIAS_PREFIX} {pod_uid}");
    for ip in addresses.iter() {
        alias.push_str(&format!(" {ip}"));
    }
    alias
}

fn read_alias(link: &Link) -> Option<(&str, Addresses)> {
    let mut words = link.alias.as_deref()?.split(' ');
    if words.next()? != ALIAS_PREFIX {
        return None;
    }
    Some((words.next()?, Addresses::read(words)?))
}

/// A name not used lately: the kernel keeps a deleted veth's name for some
/// 30 ms, so names of the pod's uid would clash when one is made again.
fn fresh_link_name() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let now_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |now| now.as_millis() as u64);
    // 32 bits of milliseconds repeat after 50 days, the count after 65,536
    // pods of one agent.
    format!("{LINK_PREFIX}{:08x}{:04x}", now_ms as u32, count as u16)
}

/// The largest packet of the interface that has the default route.
pub(crate) fn uplink_mtu() -> Result<Option<u32>, NetworkError> {
    let mut netlink = Netlink::open()?;
    // Any address that is surely elsewhere: these are documentation's.
    let link = match netlink.route_to(Ipv4Addr::new(198, 51, 100, 1))? {
        Some(route) => route.link,
        None => match netlink.route_to(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)) {
            Ok(Some(route)) => route.link,
            // A kernel without IPv6 refuses the question.
            Ok(None) | Err(_) => return Ok(None),
        },
    };
    Ok(netlink
        .link_by_index(link)?
        .map(|link| link.mtu)
        .filter(|mtu| (1280..=9000).contains(mtu)))
}
