//! MetalLB's `IPAddressPool` and `L2Advertisement` APIs for Services of type LoadBalancer. Manifests written for
//! MetalLB apply unchanged.

pub mod bgp;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::Value;

use crate::selector::LabelSelector;
use crate::{cidr, meta};

/// API group of MetalLB's `IPAddressPool` and `L2Advertisement` kinds.
pub const GROUP: &str = crate::kinds::metallb::GROUP;
/// The name and field manager of the built-in load balancer controller.
pub const CONTROLLER: &str = "service-load-balancer-controller";
/// The type of the standard Kubernetes Service condition that reports ports that a load balancer could not expose.
pub const PORTS_ERROR: &str = "LoadBalancerPortsError";

/// The Service condition that reports whether the Service has an address from a pool. The condition is true if and only
/// if the addresses in the Service's status are reserved for that Service.
pub const ADDRESS_FROM_POOL: &str = "AddressFromPool";

/// MetalLB annotations on a Service. Each constant holds the current name of an annotation, followed by its legacy
/// name.
const ADDRESSES: [&str; 2] = [
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
];
const POOL: [&str; 2] = [
    "metallb.io/address-pool",
    "metallb.universe.tf/address-pool",
];
const SHARED: [&str; 2] = [
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];

/// A pool of addresses that can be assigned to Services.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IpAddressPool {
    pub metadata: ObjectMeta,
    pub spec: IpAddressPoolSpec,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IpAddressPoolSpec {
    /// Address ranges, each in the syntax of [`AddressRange`].
    pub addresses: Vec<String>,
    /// Controls whether the pool's addresses are also assigned to Services that do not request this pool. `None` counts
    /// as true.
    pub auto_assign: Option<bool>,
    /// Skips addresses that end in 0 or 255, which some old routers treat as broadcast addresses.
    #[serde(rename = "avoidBuggyIPs")]
    pub avoid_buggy_ips: bool,
    pub service_allocation: Option<ServiceAllocation>,
}

/// Restricts a pool to certain namespaces and Services.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceAllocation {
    /// Allocation priority of the address pool. Pools with a lower value are tried first, but a pool with priority 0 is
    /// tried last.
    pub priority: i64,
    pub namespaces: Vec<String>,
    pub namespace_selectors: Vec<Value>,
    pub service_selectors: Vec<Value>,
}

/// Selects the nodes and interfaces that announce the addresses of certain pools.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct L2Advertisement {
    pub metadata: ObjectMeta,
    pub spec: L2AdvertisementSpec,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct L2AdvertisementSpec {
    #[serde(rename = "ipAddressPools")]
    pub pools: Vec<String>,
    #[serde(rename = "ipAddressPoolSelectors")]
    pub pool_selectors: Vec<Value>,
    pub node_selectors: Vec<Value>,
    /// Network interfaces on which a node announces a load balancer address. If the list is empty, the node uses the
    /// interface that is on the address's subnet.
    pub interfaces: Vec<String>,
}

/// Empty label set, for objects without labels.
static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();

/// Returns true if any selector matches the labels. An invalid selector matches nothing.
fn any_selector_matches(selectors: &[Value], labels: Option<&BTreeMap<String, String>>) -> bool {
    let labels = labels.unwrap_or(&NO_LABELS);
    let matches =
        |selector| LabelSelector::from_json(selector).is_ok_and(|parsed| parsed.matches(labels));
    selectors.iter().any(matches)
}

/// Returns true if a BGPPeer or an advertisement applies to a node with these labels.
pub fn selects_node(object: &Value, labels: &BTreeMap<String, String>) -> bool {
    let selectors = crate::json::items(&object["spec"]["nodeSelectors"]);
    selectors.is_empty() || any_selector_matches(selectors, Some(labels))
}

impl IpAddressPool {
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn ranges(&self) -> impl Iterator<Item = AddressRange> + '_ {
        let ranges = self.spec.addresses.iter();
        ranges.filter_map(|range| range.parse::<AddressRange>().ok())
    }

    /// Returns true if the pool can assign this address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.is_usable(address) && self.ranges().any(|range| range.contains(address))
    }

    /// Returns the length of the route that advertises an address of this pool. It is `aggregation_length`, or longer if
    /// that route would cover addresses outside the pool.
    pub fn route_length(&self, address: Ipv4Addr, aggregation_length: u8) -> Option<u8> {
        let numbers = self
            .ranges()
            .filter_map(|range| range.numbers())
            .find(|numbers| numbers.contains(&address.into()))?;
        (aggregation_length..=32).find(|length| {
            let host_mask = u32::MAX.checked_shr((*length).into()).unwrap_or(0);
            let number = u32::from(address);
            numbers.contains(&(number & !host_mask)) && numbers.contains(&(number | host_mask))
        })
    }

    fn is_usable(&self, address: IpAddr) -> bool {
        let IpAddr::V4(address) = address else {
            return true;
        };
        !(self.spec.avoid_buggy_ips && matches!(address.octets()[3], 0 | 255))
    }

    /// Returns the pool's usable IPv4 addresses, in order.
    pub fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> + '_ {
        let all = self.ranges().filter_map(|range| range.numbers()).flatten();
        all.map(Ipv4Addr::from)
            .filter(move |address| self.is_usable(IpAddr::V4(*address)))
    }

    /// Returns true if addresses are assigned to Services that do not request this pool.
    pub fn auto_assigns(&self) -> bool {
        self.spec.auto_assign != Some(false)
    }

    /// Returns the sort key that decides the order in which address pools are tried. Pools with a `serviceAllocation`
    /// come first, ordered by priority.
    pub fn rank(&self) -> (bool, bool, i64) {
        let allocation = self.spec.service_allocation.as_ref();
        let priority = allocation.map_or(0, |allocation| allocation.priority);
        (allocation.is_none(), priority <= 0, priority)
    }

    /// Returns true if a Service with this namespace and these labels may use the pool.
    pub fn serves(
        &self,
        namespace: &str,
        namespace_labels: Option<&BTreeMap<String, String>>,
        labels: Option<&BTreeMap<String, String>>,
    ) -> bool {
        let Some(allocation) = &self.spec.service_allocation else {
            return true;
        };
        let all_namespaces =
            allocation.namespaces.is_empty() && allocation.namespace_selectors.is_empty();
        let namespace_matches = all_namespaces
            || allocation
                .namespaces
                .iter()
                .any(|allowed| allowed == namespace)
            || any_selector_matches(&allocation.namespace_selectors, namespace_labels);
        namespace_matches
            && (allocation.service_selectors.is_empty()
                || any_selector_matches(&allocation.service_selectors, labels))
    }
}

impl L2Advertisement {
    /// Returns true if the advertisement applies to the pool. With no pool names or selectors, it applies to all pools.
    pub fn covers(&self, pool: &IpAddressPool) -> bool {
        let L2AdvertisementSpec {
            pools,
            pool_selectors,
            ..
        } = &self.spec;
        pools.is_empty() && pool_selectors.is_empty()
            || pools.iter().any(|name| name == pool.name())
            || any_selector_matches(pool_selectors, pool.metadata.labels.as_ref())
    }

    /// Returns true if a node with these labels may announce the addresses. If the advertisement has no node selectors,
    /// every node is allowed.
    pub fn allows(&self, node: &BTreeMap<String, String>) -> bool {
        let selectors = &self.spec.node_selectors;
        selectors.is_empty() || any_selector_matches(selectors, Some(node))
    }
}

/// An inclusive range of IP addresses: `192.0.2.0/28` or `192.0.2.10-192.0.2.20`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

impl AddressRange {
    pub fn contains(&self, address: IpAddr) -> bool {
        // Every IPv4 address sorts before every IPv6 address, so an address of the other IP family is never within the
        // range.
        self.first <= address && address <= self.last
    }

    pub fn is_ipv4(&self) -> bool {
        self.first.is_ipv4()
    }

    pub fn overlaps(&self, other: &AddressRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Returns the prefix length of the largest CIDR within an IPv4 range.
    pub fn shortest_prefix(&self) -> Option<u8> {
        let numbers = self.numbers()?;
        (0..=32).find(|length| {
            let size = 1_u64 << (32 - length);
            let start = u64::from(*numbers.start()).next_multiple_of(size);
            start + size - 1 <= u64::from(*numbers.end())
        })
    }

    fn numbers(&self) -> Option<RangeInclusive<u32>> {
        match (self.first, self.last) {
            (IpAddr::V4(first), IpAddr::V4(last)) => Some(u32::from(first)..=u32::from(last)),
            _ => None,
        }
    }
}

impl std::fmt::Display for AddressRange {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}-{}", self.first, self.last)
    }
}

impl FromStr for AddressRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<AddressRange, Self::Err> {
        const INVALID: &str =
            "must be a CIDR (e.g. 192.0.2.0/28) or an address range (e.g. 192.0.2.10-192.0.2.20)";
        if let Some((first, last)) = text.split_once('-') {
            let address = |text: &str| text.trim().parse::<IpAddr>().map_err(|_| INVALID);
            let first = address(first)?;
            let last = address(last)?;
            if first.is_ipv4() != last.is_ipv4() {
                return Err("the first and last addresses must be of the same IP family");
            }
            if first > last {
                return Err("the first address must not be greater than the last address");
            }
            return Ok(AddressRange { first, last });
        }
        let block: cidr::IpRange = text.parse().map_err(|_| INVALID)?;
        Ok(AddressRange {
            first: block.at(0),
            last: block.at(block.last()),
        })
    }
}

/// Returns the value of an annotation under its current or legacy name.
fn annotation<'a>(service: &'a Service, names: &[&str]) -> Option<&'a str> {
    let annotations = service.metadata.annotations.as_ref()?;
    let value = names.iter().find_map(|name| annotations.get(*name))?;
    Some(value.trim()).filter(|value| !value.is_empty())
}

/// Returns the name of the pool that a Service requests.
pub fn requested_pool(service: &Service) -> Option<&str> {
    annotation(service, &POOL)
}

/// The reason that the load balancer addresses requested by a Service are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressRequestError {
    #[error("annotation {} and spec.loadBalancerIP are mutually exclusive: remove one of them", ADDRESSES[0])]
    Conflict,
    #[error("{field}: {address:?} is not an IP address")]
    InvalidAddress {
        field: &'static str,
        address: String,
    },
}

/// Returns the specific addresses that a Service requests.
pub fn requested_addresses(service: &Service) -> Result<Vec<IpAddr>, AddressRequestError> {
    let spec = service.spec.as_ref();
    let field = spec.and_then(|spec| spec.load_balancer_ip.as_deref());
    let field = field.filter(|text| !text.is_empty());
    let requested = annotation(service, &ADDRESSES);
    let (name, text) = match (requested, field) {
        (None, None) => return Ok(Vec::new()),
        (Some(_), Some(_)) => return Err(AddressRequestError::Conflict),
        (Some(text), None) => (ADDRESSES[0], text),
        (None, Some(text)) => ("spec.loadBalancerIP", text),
    };
    let addresses = text.split(',').map(|address| {
        let address = address.trim();
        address
            .parse()
            .map_err(|_| AddressRequestError::InvalidAddress {
                field: name,
                address: address.to_owned(),
            })
    });
    addresses.collect()
}

/// Returns a warning for each MetalLB annotation on the Service that Trireme ignores.
pub fn warnings(service: &Value) -> Vec<String> {
    let sharing_annotations = SHARED.iter();
    let sharing_annotations =
        sharing_annotations.filter(|name| meta::annotation(service, name).is_some());
    sharing_annotations
        .map(|name| {
            format!(
                "metadata.annotations[{name}]: ignored, because Services cannot share an IP address"
            )
        })
        .collect()
}

/// Returns the pool addresses allocated to a stored Service. No other Service may use them.
pub fn allocated_ips(service: &Value) -> Vec<&str> {
    let status = &service["status"];
    let conditions = status["conditions"].as_array();
    if !conditions.into_iter().flatten().any(is_allocated) {
        return Vec::new();
    }
    let ingress = status["loadBalancer"]["ingress"].as_array();
    let addresses = ingress.into_iter().flatten();
    addresses.filter_map(|entry| entry["ip"].as_str()).collect()
}

fn is_allocated(condition: &Value) -> bool {
    condition["type"] == ADDRESS_FROM_POOL && condition["status"] == "True"
}

/// Returns the load balancer addresses that were allocated to a Service from an `IPAddressPool`. Takes a `Service`
/// struct instead of JSON.
pub fn allocated_ips_typed(service: &Service) -> Vec<IpAddr> {
    let Some(status) = &service.status else {
        return Vec::new();
    };
    let mut conditions = status.conditions.iter().flatten();
    if !conditions
        .any(|condition| condition.type_ == ADDRESS_FROM_POOL && condition.status == "True")
    {
        return Vec::new();
    }
    let ingress = status.load_balancer.iter();
    let ingress = ingress.flat_map(|balancer| balancer.ingress.iter().flatten());
    ingress
        .filter_map(|entry| entry.ip.as_ref()?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pool(spec: Value) -> IpAddressPool {
        let pool = json!({"metadata": {"name": "lan", "labels": {"at": "edge"}}, "spec": spec});
        serde_json::from_value(pool).unwrap()
    }

    #[test]
    fn parses_cidrs_and_address_ranges() {
        let range = |text: &str| text.parse::<AddressRange>();
        let has =
            |text: &str, address: &str| range(text).unwrap().contains(address.parse().unwrap());
        assert!(has("192.0.2.17/28", "192.0.2.16"));
        assert!(has("192.0.2.17/28", "192.0.2.31"));
        assert!(!has("192.0.2.17/28", "192.0.2.32"));
        assert!(has("192.0.2.5/32", "192.0.2.5"));
        assert!(has("0.0.0.0/0", "255.255.255.255"));
        assert!(has("192.0.2.10 - 192.0.2.20", "192.0.2.20"));
        assert!(has("2001:db8::/64", "2001:db8::7"));
        assert!(!has("0.0.0.0/0", "2001:db8::7"));
        assert!(!has("2001:db8::/64", "192.0.2.7"));
        for invalid in [
            "",
            "192.0.2.5",
            "192.0.2.0/33",
            "2001:db8::/129",
            "192.0.2.0/x",
            "192.0.2.20-192.0.2.10",
            "192.0.2.1-2001:db8::1",
            "192.0.2.1-",
        ] {
            assert!(range(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn pool_yields_addresses_in_order() {
        let ranges = json!(["192.0.2.254-192.0.3.1", "2001:db8::/64", "198.51.100.7/32"]);
        let addresses = |pool: &IpAddressPool| {
            let all = pool.addresses().map(|address| address.to_string());
            all.collect::<Vec<_>>()
        };
        let mixed_pool = pool(json!({ "addresses": ranges }));
        assert_eq!(
            addresses(&mixed_pool),
            [
                "192.0.2.254",
                "192.0.2.255",
                "192.0.3.0",
                "192.0.3.1",
                "198.51.100.7"
            ]
        );
        let avoiding_buggy_ips = pool(json!({"addresses": ranges, "avoidBuggyIPs": true}));
        assert_eq!(
            addresses(&avoiding_buggy_ips),
            ["192.0.2.254", "192.0.3.1", "198.51.100.7"]
        );
        assert!(mixed_pool.contains("192.0.2.255".parse().unwrap()));
        assert!(!avoiding_buggy_ips.contains("192.0.2.255".parse().unwrap()));
    }

    #[test]
    fn no_route_covers_an_address_outside_its_pool() {
        let ragged = pool(json!({"addresses": ["192.0.2.3-192.0.2.40"]}));
        for address in ragged.addresses() {
            for aggregation_length in 0..=32 {
                let length = ragged.route_length(address, aggregation_length).unwrap();
                let route: AddressRange = format!("{address}/{length}").parse().unwrap();
                assert!(length >= aggregation_length);
                assert!(ragged.contains(route.first) && ragged.contains(route.last));
            }
        }
        assert_eq!(
            ragged.route_length(Ipv4Addr::new(192, 0, 2, 20), 8),
            Some(28)
        );
    }

    #[test]
    fn service_allocation_restricts_a_pool() {
        let of = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            let pairs = pairs
                .iter()
                .map(|(key, value)| ((*key).into(), (*value).into()));
            pairs.collect()
        };
        let shop = of(&[("team", "shop")]);
        let plain = of(&[]);
        let by_namespace = pool(json!({"serviceAllocation": {
            "priority": 5, "namespaces": ["a"], "namespaceSelectors": [{"matchLabels": {"team": "shop"}}]}}));
        assert!(by_namespace.serves("a", Some(&plain), None));
        assert!(by_namespace.serves("b", Some(&shop), None));
        assert!(!by_namespace.serves("b", Some(&plain), None));
        let by_label = pool(json!({"serviceAllocation": {
            "serviceSelectors": [{"matchExpressions": [{"key": "team", "operator": "Exists"}]}]}}));
        assert!(by_label.serves("b", None, Some(&shop)));
        assert!(!by_label.serves("b", None, None));
        let open = pool(json!({}));
        assert!(open.serves("b", None, None));
        assert!(by_namespace.rank() < by_label.rank());
        assert!(by_label.rank() < open.rank());
    }

    #[test]
    fn advertisement_selects_pools_and_nodes() {
        let read = |spec: Value| -> L2Advertisement {
            serde_json::from_value(json!({"metadata": {"name": "a"}, "spec": spec})).unwrap()
        };
        let lan = pool(json!({}));
        assert!(read(json!({})).covers(&lan));
        assert!(read(json!({"ipAddressPools": ["lan"]})).covers(&lan));
        assert!(!read(json!({"ipAddressPools": ["wan"]})).covers(&lan));
        let by_label = json!({"ipAddressPoolSelectors": [{"matchLabels": {"at": "edge"}}]});
        assert!(read(by_label).covers(&lan));
        let some = read(json!({"nodeSelectors": [{"matchLabels": {"rack": "1"}}]}));
        assert!(some.allows(&BTreeMap::from([("rack".to_owned(), "1".to_owned())])));
        assert!(!some.allows(&BTreeMap::new()));
    }

    #[test]
    fn service_requests_addresses_or_a_pool() {
        let service = |value: Value| -> Service { serde_json::from_value(value).unwrap() };
        let addresses = |value: Value| {
            let requested = requested_addresses(&service(value));
            requested.map(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>())
        };
        let by = |name: &str, text: &str| json!({"metadata": {"annotations": {name: text}}});
        for name in ADDRESSES {
            assert_eq!(
                addresses(by(name, "192.0.2.7")),
                Ok(vec!["192.0.2.7".into()])
            );
        }
        let field = json!({"spec": {"loadBalancerIP": "192.0.2.8"}});
        assert_eq!(addresses(field.clone()), Ok(vec!["192.0.2.8".into()]));
        let mut both = by(ADDRESSES[0], "192.0.2.7");
        both["spec"] = field["spec"].clone();
        assert!(addresses(both).is_err());
        assert!(addresses(by(ADDRESSES[0], "192.0.2")).is_err());
        assert_eq!(addresses(json!({})), Ok(Vec::new()));
        assert_eq!(requested_pool(&service(by(POOL[1], "wan"))), Some("wan"));
        assert_eq!(warnings(&by(SHARED[1], "key")).len(), 1);
        assert!(warnings(&by(POOL[1], "wan")).is_empty());
    }

    #[test]
    fn addresses_are_allocated_while_the_condition_is_true() {
        let mut service = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7"}]}}});
        let typed = |service: &Value| -> Vec<IpAddr> {
            allocated_ips_typed(&serde_json::from_value(service.clone()).unwrap())
        };
        assert!(allocated_ips(&service).is_empty() && typed(&service).is_empty());
        service["status"]["conditions"] = json!([{"type": ADDRESS_FROM_POOL, "status": "True",
            "reason": "Assigned", "message": "", "lastTransitionTime": "2030-01-01T00:00:00Z"}]);
        assert_eq!(allocated_ips(&service), ["192.0.2.7"]);
        assert_eq!(typed(&service), ["192.0.2.7".parse::<IpAddr>().unwrap()]);
        service["status"]["conditions"][0]["status"] = "False".into();
        assert!(allocated_ips(&service).is_empty() && typed(&service).is_empty());
    }
}
