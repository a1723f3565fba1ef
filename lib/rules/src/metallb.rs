//! The checks of MetalLB's validating webhook that go beyond the syntax of single fields.
//!
//! They run when an object's spec changes, and report only problems that involve that object. Objects that an earlier
//! release accepted therefore stay in effect, and do not block unrelated changes.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::kinds::{BGP_ADVERTISEMENT, BGP_PEER, IP_ADDRESS_POOL, Kind};
use trireme_model::meta;
use trireme_model::metallb::bgp::{Advertisement, Peer};
use trireme_model::metallb::{AddressRange, IpAddressPool};
use trireme_model::status::{Errors, FieldError};
use trireme_model::typed::Typed;

/// The lists whose entries must be unique, as JSON pointers into the spec.
const UNIQUE_LISTS: [&str; 8] = [
    "/communities",
    "/ipAddressPools",
    "/ipAddressPoolSelectors",
    "/nodeSelectors",
    "/peers",
    "/serviceAllocation/namespaces",
    "/serviceAllocation/namespaceSelectors",
    "/serviceAllocation/serviceSelectors",
];

/// The stored objects, except the one that is being written.
pub struct Configuration<'a> {
    pub pools: &'a [Value],
    pub advertisements: &'a [Value],
    pub peers: &'a [Value],
    /// Returns true if some node matches the `nodeSelectors` of both objects.
    pub share_a_node: &'a dyn Fn(&Value, &Value) -> bool,
}

/// Returns the reasons for which MetalLB would reject a pool, an advertisement or a peer.
pub fn check(kind: &Kind, object: &Value, others: &Configuration<'_>) -> Errors {
    let mut errors = Errors::new();
    for pointer in UNIQUE_LISTS {
        let list = object["spec"].pointer(pointer).unwrap_or(&Value::Null);
        check_unique(
            list,
            &format!("spec{}", pointer.replace('/', ".")),
            &mut errors,
        );
    }

    if *kind == *IP_ADDRESS_POOL {
        check_pool(object, others, &mut errors);
    } else if *kind == *BGP_ADVERTISEMENT {
        check_advertisement(object, others, &mut errors);
    } else if *kind == *BGP_PEER {
        check_peer(object, others, &mut errors);
    }
    errors
}

/// Reports the repeated entries of a list, and those within its label selectors.
fn check_unique(list: &Value, path: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, entry) in items(list).iter().enumerate() {
        let path = format!("{path}[{index}]");
        if !seen.insert(entry.to_string()) {
            errors.push(FieldError::duplicate(path.clone(), entry.clone()));
        }
        for field in ["matchExpressions", "values"] {
            if let Some(nested) = entry.get(field) {
                check_unique(nested, &format!("{path}.{field}"), errors);
            }
        }
    }
}

fn read_pools(objects: &[Value]) -> impl Iterator<Item = IpAddressPool> {
    objects.iter().cloned().flat_map(IpAddressPool::read)
}

fn check_pool(object: &Value, others: &Configuration<'_>, errors: &mut Errors) {
    let Ok(pool) = IpAddressPool::read(object.clone()) else {
        return;
    };
    let invalid = |detail| {
        let addresses = object["spec"]["addresses"].clone();
        FieldError::invalid("spec.addresses", addresses, detail)
    };

    let mut ranges: Vec<AddressRange> = pool.ranges().collect();
    ranges.sort();
    if let Some(pair) = ranges.windows(2).find(|pair| pair[0].overlaps(&pair[1])) {
        errors.push(invalid(format!("{} overlaps with {}", pair[0], pair[1])));
        return;
    }
    for other in read_pools(others.pools) {
        let overlapping = other.ranges().find(|theirs| {
            // The ranges are sorted and disjoint, so only the first one that is not below `theirs` can overlap it.
            let below = ranges.partition_point(|own| own < theirs && !own.overlaps(theirs));
            ranges.get(below).is_some_and(|own| own.overlaps(theirs))
        });
        errors.extend(overlapping.map(|range| {
            invalid(format!(
                "overlaps with {range} of the pool {:?}",
                other.name()
            ))
        }));
    }

    for (index, advertisement) in others.advertisements.iter().enumerate() {
        let earlier = &others.advertisements[..index];
        if let Some((_, detail)) = conflict(advertisement, &pool, earlier, others) {
            let name = meta::name(advertisement);
            errors.push(invalid(format!("BGPAdvertisement {name:?}: {detail}")));
        }
    }
}

fn check_advertisement(object: &Value, others: &Configuration<'_>, errors: &mut Errors) {
    let invalid = |field: &str, detail: String| {
        FieldError::invalid(
            format!("spec.{field}"),
            object["spec"][field].clone(),
            detail,
        )
    };
    let ipv6_length = object["spec"]["aggregationLengthV6"].as_i64();
    if ipv6_length.is_some_and(|length| !(0..=128).contains(&length)) {
        let detail = "must be between 0 and 128".to_owned();
        errors.push(invalid("aggregationLengthV6", detail));
    }
    for pool in read_pools(others.pools) {
        let found = conflict(object, &pool, others.advertisements, others);
        errors.extend(found.map(|(field, detail)| invalid(field, detail)));
    }
}

/// Returns the field of a BGPAdvertisement that does not fit a pool or the pool's other advertisements, with the reason.
fn conflict(
    object: &Value,
    pool: &IpAddressPool,
    rivals: &[Value],
    configuration: &Configuration<'_>,
) -> Option<(&'static str, String)> {
    let of_pool = |object| {
        Advertisement::parse(object)
            .ok()
            .filter(|parsed| parsed.scope.covers(pool))
    };
    let own = of_pool(object)?;
    let length = own.prefix_length;
    let name = pool.name();
    let is_too_small = |range: &AddressRange| {
        range
            .shortest_prefix()
            .is_some_and(|shortest| length < shortest)
    };
    if let Some(range) = pool.ranges().find(is_too_small) {
        let detail = format!(
            "a /{length} route would attract traffic for addresses outside {range} of the pool {name:?}"
        );
        return Some(("aggregationLength", detail));
    }

    let rival = rivals.iter().find(|rival| {
        of_pool(rival).is_some_and(|parsed| {
            let share_a_peer = own.peers.is_empty()
                || parsed.peers.is_empty()
                || own.peers.iter().any(|peer| parsed.peers.contains(peer));
            parsed.attributes.local_pref != own.attributes.local_pref
                && parsed.prefix_length == length
                && share_a_peer
                && (configuration.share_a_node)(object, rival)
        })
    })?;
    let detail = format!(
        "BGPAdvertisement {:?} sets another local preference for the same routes of the pool {name:?}",
        meta::name(rival)
    );
    Some(("localPref", detail))
}

fn check_peer(object: &Value, others: &Configuration<'_>, errors: &mut Errors) {
    let Ok(peer) = Peer::parse(object) else {
        return;
    };
    let mut reject = |field: &str, detail: String| {
        let value = object["spec"][field].clone();
        errors.push(FieldError::invalid(format!("spec.{field}"), value, detail));
    };

    if object["spec"]["ebgpMultiHop"] == true && peer.local_asn == peer.peer_asn {
        reject(
            "ebgpMultiHop",
            "must not be set for an iBGP peer".to_owned(),
        );
    }
    if peer.keepalive_time > peer.hold_time {
        reject(
            "keepaliveTime",
            "must not be longer than holdTime".to_owned(),
        );
    }
    let duplicate = others.peers.iter().find(|other| {
        Peer::parse(other)
            .is_ok_and(|parsed| (parsed.address, parsed.source) == (peer.address, peer.source))
            && (others.share_a_node)(object, other)
    });
    if let Some(other) = duplicate {
        let name = meta::name(other);
        reject(
            "peerAddress",
            format!("BGPPeer {name:?} already connects the same nodes to this router"),
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds::L2_ADVERTISEMENT;

    use super::*;

    fn object(spec: Value) -> Value {
        json!({"metadata": {"name": "lan"}, "spec": spec})
    }

    /// Returns the rejected fields, in a cluster with one object of each kind.
    fn rejected(kind: &Kind, spec: Value) -> Vec<String> {
        let others = Configuration {
            pools: &[object(json!({"addresses": ["10.77.5.16/28"]}))],
            advertisements: &[object(
                json!({"localPref": 200, "aggregationLength": 30, "peers": ["a"]}),
            )],
            peers: &[object(
                json!({"myASN": 1, "peerASN": 2, "peerAddress": "192.0.2.1"}),
            )],
            share_a_node: &|one, other| {
                one["spec"]["nodeSelectors"] == other["spec"]["nodeSelectors"]
            },
        };
        let errors = check(kind, &object(spec), &others);
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn routes_must_fit_into_their_pools() {
        let length = |length| rejected(BGP_ADVERTISEMENT, json!({"aggregationLength": length}));
        assert_eq!(length(27), ["spec.aggregationLength"]);
        assert!(length(28).is_empty());
        let other_pool = json!({"aggregationLength": 8, "ipAddressPools": ["wan"]});
        assert!(rejected(BGP_ADVERTISEMENT, other_pool).is_empty());

        let pool = |range| rejected(IP_ADDRESS_POOL, json!({"addresses": [range]}));
        assert_eq!(pool("10.0.0.1-10.0.0.6"), ["spec.addresses"]);
        assert!(pool("10.0.0.1-10.0.0.7").is_empty());
    }

    #[test]
    fn pools_must_not_overlap() {
        let pool = |ranges| rejected(IP_ADDRESS_POOL, json!({"addresses": ranges}));
        assert!(pool(json!(["10.77.5.0/28", "10.77.5.32/28"])).is_empty());
        for ranges in [
            json!(["10.77.5.0-10.77.5.16"]),
            json!(["10.0.0.0/24", "10.77.5.20/30"]),
            json!(["10.0.0.0/8"]),
            json!(["10.1.0.0/24", "10.1.0.0/25"]),
        ] {
            assert_eq!(pool(ranges), ["spec.addresses"]);
        }
    }

    #[test]
    fn one_route_has_one_local_preference() {
        let advertisement = |spec| rejected(BGP_ADVERTISEMENT, spec);
        assert_eq!(
            advertisement(json!({"aggregationLength": 30})),
            ["spec.localPref"]
        );
        for spec in [
            json!({"aggregationLength": 30, "localPref": 200}),
            json!({"aggregationLength": 30, "peers": ["b"]}),
            json!({"aggregationLength": 30, "nodeSelectors": [{"matchLabels": {"rack": "2"}}]}),
            json!({}),
        ] {
            assert!(advertisement(spec).is_empty());
        }
    }

    #[test]
    fn contradictory_peers_are_rejected() {
        let peer = |field: &str, value: Value| {
            let mut spec =
                json!({"myASN": 1, "peerASN": 1, "peerAddress": "192.0.2.2", "holdTime": "9s"});
            spec[field] = value;
            rejected(BGP_PEER, spec)
        };
        assert!(peer("keepaliveTime", json!("9s")).is_empty());
        assert_eq!(peer("keepaliveTime", json!("10s")), ["spec.keepaliveTime"]);
        assert_eq!(peer("ebgpMultiHop", json!(true)), ["spec.ebgpMultiHop"]);
        assert_eq!(
            peer("peerAddress", json!("192.0.2.1")),
            ["spec.peerAddress"]
        );
    }

    #[test]
    fn lists_have_no_duplicates() {
        let selector =
            json!({"matchExpressions": [{"key": "a", "operator": "In", "values": ["x", "x"]}]});
        let spec = json!({"ipAddressPools": ["a", "b", "a"], "nodeSelectors": [selector]});
        assert_eq!(
            rejected(L2_ADVERTISEMENT, spec),
            [
                "spec.ipAddressPools[2]",
                "spec.nodeSelectors[0].matchExpressions[0].values[1]"
            ]
        );
    }
}
