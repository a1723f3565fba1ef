//! Pod networking: a network namespace connected to the node by a point-to-point veth pair, without a bridge.
//!
//! The pod has a /32 address and a default route via 169.254.1.1, which resolves to the MAC address of the node's end.
//! The node has a /32 route to the pod. For IPv6, the pod has a /128 and routes via `fe80::1`. Both sides have static
//! neighbor entries, so ARP, NDP and duplicate address detection are unnecessary.

mod interface;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use netlink_packet_route::address::AddressScope;

use crate::namespace::{self, run_in};
use crate::netlink::{Link, Netlink, Route, RouteDetail};
use crate::{Address, Addresses, Cidr, NetworkError, Repair, sysctl};
use interface::PodInterface;
use trireme_sync::lock;

/// The IPv4 default gateway of every pod. It is not assigned to any interface.
pub const POD_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// The IPv6 default gateway of every pod.
pub(crate) const POD_GATEWAY_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// Name of the network interface inside the pod.
pub const POD_INTERFACE: &str = "eth0";

/// MAC address of the node's end of every veth pair. The address is fixed so that the pod's static neighbor entry never
/// goes stale. Using it on many interfaces causes no conflict, because each link is point-to-point.
const NODE_MAC: [u8; 6] = [0xee; 6];

/// Prefix of the node-side veth names, which is followed by twelve hex digits.
pub(crate) const LINK_PREFIX: &str = "tp";

/// Prefix of the interface alias that is set on the node-side veth once a pod's network is completely set up. In the
/// alias, the prefix is followed by the pod's UID and addresses.
const ALIAS_PREFIX: &str = "trireme-pod";

#[derive(Debug, Clone)]
pub struct PodNetworkConfig {
    /// Directory of the pods' namespace files, each named by pod UID.
    pub directory: PathBuf,
    /// The node's IPv4 address, used as the source of its packets to pods. If it is `0.0.0.0`, the kernel chooses one.
    pub node_ip: Ipv4Addr,
    /// MTU of pod interfaces. Defaults to the MTU of the default route's interface, or 1500.
    pub mtu: Option<u32>,
}

/// Creates and removes pod networks in the current network namespace.
#[derive(Debug, Clone)]
pub struct PodNetwork {
    config: PodNetworkConfig,
    mtu: u32,
    /// The cluster's MTU for new pods, or 0.
    mtu_override: Arc<AtomicU32>,
    /// The complete pod networks, by pod UID.
    interfaces: Arc<Mutex<BTreeMap<String, PodInterface>>>,
}

/// An existing pod network on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAttachment {
    pub pod_uid: String,
    pub netns: PathBuf,
    /// The pod's IP addresses, or `None` if the setup of its network was not completed. `PodNetwork::setup` recreates
    /// such an incomplete network, and `PodNetwork::teardown` removes it.
    pub address: Option<Addresses>,
}

impl PodNetwork {
    /// Creates the manager of this node's pod networks. It enables IPv4 forwarding on the node, and changes strict
    /// reverse-path filtering to loose mode.
    pub fn new(config: PodNetworkConfig) -> Result<PodNetwork, NetworkError> {
        fs::create_dir_all(&config.directory).map_err(|source| NetworkError::Namespace {
            path: config.directory.clone(),
            operation: "create the directory",
            source,
        })?;
        sysctl::keep("net/ipv4/ip_forward", "1")?;
        // Strict reverse-path filtering (1) drops asymmetrically routed packets, which occur with VXLAN and on
        // multi-homed nodes.
        sysctl::avoid("net/ipv4/conf/all/rp_filter", "1", "2")?;
        let mtu = match config.mtu {
            Some(mtu) => mtu,
            None => uplink_mtu()?.unwrap_or(1500),
        };
        Ok(PodNetwork {
            config,
            mtu,
            mtu_override: Arc::default(),
            interfaces: Arc::default(),
        })
    }

    /// Sets the MTU of new pods, or restores the default.
    pub fn set_mtu(&self, mtu: Option<u32>) {
        self.mtu_override.store(mtu.unwrap_or(0), Ordering::Relaxed);
    }

    fn mtu(&self) -> u32 {
        match self.mtu_override.load(Ordering::Relaxed) {
            0 => self.mtu,
            configured => configured,
        }
    }

    /// Enables IPv6 forwarding, for pods with IPv6 addresses.
    pub fn forward_ipv6() -> Result<(), NetworkError> {
        const FORWARDING: &str = "net/ipv6/conf/all/forwarding";
        let is_enabled = |name: &str| sysctl::read(name).is_some_and(|value| value == "1");
        if is_enabled(FORWARDING) {
            return sysctl::keep(FORWARDING, "1");
        }
        // With IPv6 forwarding enabled, the kernel ignores router advertisements unless `accept_ra` is 2. Set
        // `accept_ra` before enabling forwarding, or the host loses its default route.
        for interface in fs::read_dir("/proc/sys/net/ipv6/conf")
            .into_iter()
            .flatten()
        {
            let name = interface.map(|interface| interface.file_name());
            let name = name.map_or_else(|_| String::new(), |name| name.to_string_lossy().into());
            let accept_ra = format!("net/ipv6/conf/{name}/accept_ra");
            if !["all", "default"].contains(&&*name)
                && !name.starts_with(LINK_PREFIX)
                && is_enabled(&accept_ra)
            {
                sysctl::set(&accept_ra, "2")?;
            }
        }
        sysctl::keep(FORWARDING, "1")
    }

    /// Returns the path of the pod's network namespace file, whether or not it exists.
    pub fn path(&self, pod_uid: &str) -> PathBuf {
        self.config.directory.join(pod_uid)
    }

    /// Creates the pod's network and returns its namespace path. Does nothing if the network already exists with the
    /// same addresses. Otherwise, any leftovers of an earlier network of this pod are removed first.
    pub fn setup(
        &self,
        pod_uid: &str,
        addresses: impl Into<Addresses>,
    ) -> Result<PathBuf, NetworkError> {
        self.setup_in(pod_uid, addresses, None)
    }

    /// Creates the pod's network like `setup`, and returns its namespace path. If `external` is set, it is the path of
    /// an existing network namespace that is used instead of a new one. The caller remains responsible for that
    /// namespace.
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

        self.replace_namespace(pod_uid, external)?;
        match self.attach(&mut node, pod_uid, addresses) {
            Ok(()) => Ok(path),
            Err(error) => {
                if let Err(cleanup_error) = self.teardown(pod_uid) {
                    tracing::warn!(pod_uid, error = %cleanup_error, "failed to remove a partially created pod network");
                }
                Err(error)
            }
        }
    }

    /// Like `setup_in`, but creates only the namespace and its loopback interface. A CNI plugin adds the rest.
    pub fn setup_empty(
        &self,
        pod_uid: &str,
        external: Option<&Path>,
    ) -> Result<PathBuf, NetworkError> {
        let path = self.replace_namespace(pod_uid, external)?;
        run_in(&path, || {
            allow_unprivileged_sockets()?;
            let mut pod = Netlink::open()?;
            let loopback = pod.link("lo")?;
            pod.set_up(loopback.index)
        })??;
        Ok(path)
    }

    fn replace_namespace(
        &self,
        pod_uid: &str,
        external: Option<&Path>,
    ) -> Result<PathBuf, NetworkError> {
        self.teardown(pod_uid)?;
        let path = self.path(pod_uid);
        match external {
            Some(external) => {
                namespace::bind(external, &path)?;
                run_in(&path, remove_interface)??;
            }
            None => namespace::create(&path)?,
        }
        Ok(path)
    }

    fn attach(
        &self,
        node: &mut Netlink,
        pod_uid: &str,
        addresses: Addresses,
    ) -> Result<(), NetworkError> {
        let interface = self.interface(pod_uid, addresses, new_link_name(), self.mtu());
        run_in(&interface.netns, allow_unprivileged_sockets)??;
        interface
            .create(node)
            .inspect_err(|_| sysctl::forget_interface(&interface.name))?;
        lock(&self.interfaces).insert(pod_uid.to_owned(), interface);
        Ok(())
    }

    fn interface(
        &self,
        pod_uid: &str,
        addresses: Addresses,
        name: String,
        mtu: u32,
    ) -> PodInterface {
        PodInterface {
            pod_uid: pod_uid.to_owned(),
            netns: self.path(pod_uid),
            addresses,
            name,
            mtu,
            node_ip: self.config.node_ip,
        }
    }

    /// Takes responsibility for the complete pod networks that an earlier process has set up.
    pub fn adopt(&self) -> Result<(), NetworkError> {
        for link in Netlink::open()?.links()? {
            if let Some((uid, addresses)) = read_alias(&link)
                && namespace::exists(&self.path(uid))
            {
                let interface = self.interface(uid, addresses, link.name.clone(), link.mtu);
                interface.keep_sysctls()?;
                lock(&self.interfaces).insert(uid.to_owned(), interface);
            }
        }
        Ok(())
    }

    /// Restores the pods' interfaces, routes and neighbour entries on the node, and adds them to `repairs`.
    pub fn restore(&self, repairs: &mut Vec<Repair>) -> Result<(), NetworkError> {
        let interfaces = lock(&self.interfaces);
        if interfaces.is_empty() {
            return Ok(());
        }
        let mut node = Netlink::open()?;
        let inventory = node.inventory()?;
        let mut result = Ok(());
        for interface in interfaces.values() {
            result = result.and(interface.restore(&mut node, &inventory, repairs));
        }
        result
    }

    /// Removes the pod's network, even if it is incomplete. Succeeds if it does not exist.
    pub fn teardown(&self, pod_uid: &str) -> Result<(), NetworkError> {
        let path = self.checked_path(pod_uid)?;
        if let Some(interface) = lock(&self.interfaces).remove(pod_uid) {
            sysctl::forget_interface(&interface.name);
        }
        let mut node = Netlink::open()?;
        for link in node.links()? {
            if read_alias(&link).is_some_and(|(uid, _)| uid == pod_uid) {
                node.delete_link(link.index)?;
            }
        }
        // Delete the pod's network namespace. If the agent crashed before it set the veth's alias, the pod's veth pair
        // could not be found and deleted by alias. Deleting the namespace then destroys the pair too, because no
        // process can be keeping the namespace of an incomplete setup alive.
        namespace::delete(&path)
    }

    /// Returns every pod network on this node, including incomplete ones, for adoption after an agent restart.
    pub fn list(&self) -> Result<Vec<PodAttachment>, NetworkError> {
        let links = Netlink::open()?.links()?;
        let mut found = BTreeMap::new();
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
                // A pod network is incomplete if its namespace file is missing, even if its veth has the alias that
                // marks it as complete. This happens, for example, after a containerized node restarts.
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

/// Removes the pod interface `eth0` from the current network namespace, if it exists. An interrupted setup may have
/// left it in a namespace that was created outside this module.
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
        sysctl::set(&format!("net/ipv6/conf/{POD_INTERFACE}/disable_ipv6"), "0")?;
        // Disable duplicate address detection, so that the link-local address is also usable immediately.
        sysctl::set(&format!("net/ipv6/conf/{POD_INTERFACE}/accept_dad"), "0")?;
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
    Ok(())
}

/// Allows unprivileged containers to bind low ports and use ping, as other runtimes do. This only affects the pod's own
/// namespace.
fn allow_unprivileged_sockets() -> Result<(), NetworkError> {
    sysctl::set("net/ipv4/ip_unprivileged_port_start", "0")?;
    sysctl::set("net/ipv4/ping_group_range", "0\t2147483647")
}

/// Returns a host route to `address` over `link`.
fn host_route<A: Address>(address: A, link: u32) -> Route<A> {
    Route {
        destination: Cidr::single(address),
        gateway: None,
        link,
    }
}

/// Adds a static neighbor entry for `gateway`, and the pod's default route unless a secondary network has that.
fn add_default_route<A: Address>(
    pod: &mut Netlink,
    link: u32,
    gateway: A,
) -> Result<(), NetworkError> {
    pod.add_neighbour(link, gateway, NODE_MAC, false)?;
    let default_destination = Cidr::new(A::from_number(0), 0).expect("0 is a valid prefix length");
    let route = Route {
        destination: default_destination,
        gateway: Some(gateway),
        link,
    };
    match crate::cni::restore_pinned_routes(pod, &route)? {
        true => Ok(()),
        false => pod.add_route(&route, RouteDetail::default()),
    }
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

/// Returns a new, unique interface name. The name is not derived from the pod UID, because the kernel keeps the name of
/// a deleted veth reserved for about 30 ms. Recreating a pod's network within that time would fail with a name
/// conflict.
fn new_link_name() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let now_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |now| now.as_millis() as u64);
    // Build the interface name from a timestamp and a counter. The 32-bit millisecond timestamp wraps after 50 days.
    // The 16-bit counter wraps after one agent process has created 65,536 pods.
    format!("{LINK_PREFIX}{:08x}{:04x}", now_ms as u32, count as u16)
}

/// Returns the MTU of the interface that has the default route.
pub fn uplink_mtu() -> Result<Option<u32>, NetworkError> {
    let mut netlink = Netlink::open()?;
    // Find the default route by looking up the route to an address in the ranges reserved for documentation (RFC 5737
    // and RFC 3849). No local network should use these ranges, so the lookup returns the default route.
    let link = match netlink.route_to(Ipv4Addr::new(198, 51, 100, 1))? {
        Some(route) => route.link,
        None => match netlink.route_to(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)) {
            Ok(Some(route)) => route.link,
            // The lookup fails on a kernel without IPv6.
            Ok(None) | Err(_) => return Ok(None),
        },
    };
    Ok(netlink
        .link_by_index(link)?
        .map(|link| link.mtu)
        .filter(|mtu| (1280..=9000).contains(mtu)))
}
