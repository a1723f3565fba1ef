//! Who answers for what, in small clusters.

use super::*;
use serde_json::json;
use trireme_client::Change;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);

/// Nodes n1 to n9 at 192.0.2.1 to .9, each in a rack of its own; the last one is on another network.
struct Cluster {
    services: Services,
    candidates: Candidates,
    wishes: Wishes,
    links: Links,
}

fn node(number: u8) -> Value {
    json!({
        "metadata": {"name": format!("n{number}"), "labels": {"rack": format!("r{number}")}},
        "status": {
            "addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}],
            "conditions": [{"type": "Ready", "status": "True"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        },
    })
}

fn service(name: &str, address: &str, policy: &str) -> Value {
    json!({
        "metadata": {"namespace": "default", "name": name},
        "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "ports": [{"port": 80}]},
        "status": {
            "loadBalancer": {"ingress": [{"ip": address}]},
            "conditions": [{"type": "AddressFromPool", "status": "True", "reason": "Assigned",
                "message": "", "lastTransitionTime": "2030-01-01T00:00:00Z"}],
        },
    })
}

impl Cluster {
    fn new() -> Cluster {
        let pool = json!({"metadata": {"name": "lan"}, "spec": {"addresses": ["192.0.2.192/26"]}});
        let mut services = Services::default();
        let web = service("web", "192.0.2.200", "Cluster");
        services.take_service(Change::Upsert(web));
        let near = (1..9).map(|number| (Ipv4Addr::new(192, 0, 2, number), 2));
        Cluster {
            services,
            candidates: (1..=9)
                .map(|number| {
                    (
                        format!("n{number}"),
                        Candidate::read(&node(number)).unwrap(),
                    )
                })
                .collect(),
            wishes: Wishes {
                pools: BTreeMap::from([("lan".into(), serde_json::from_value(pool).unwrap())]),
                ..Wishes::default()
            },
            links: Links {
                near: near.chain([(ADDRESS, 2)]).collect(),
                named: BTreeMap::from([("eth1".into(), 3)]),
            },
        }
    }

    fn advertise(&mut self, spec: Value) {
        let spoken = json!({"metadata": {"name": "it"}, "spec": spec});
        let spoken = serde_json::from_value(spoken).unwrap();
        self.wishes.advertisements.insert("it".into(), spoken);
    }

    fn order_of(&self, own: &str, address: Ipv4Addr) -> Option<Order> {
        let owners = owners(&self.services);
        let mut links = self.links.clone();
        if own == "n9" {
            links.near.clear();
        }
        let mut orders = orders(
            &owners,
            &self.services,
            &self.candidates,
            &self.wishes,
            &links,
            own,
        );
        orders.remove(&address)
    }

    /// The nodes that have to do with the address, in its order.
    fn turn(&self) -> Vec<String> {
        let mut found: Vec<(u8, String)> = Vec::new();
        for name in self.candidates.keys() {
            if let Some(order) = self.order_of(name, ADDRESS) {
                assert_eq!(order.before.len(), usize::from(order.rank));
                found.push((order.rank, name.clone()));
            }
        }
        found.sort();
        let ranks = found.iter().map(|(rank, _)| usize::from(*rank));
        assert!(ranks.eq(0..found.len()), "{found:?}");
        found.into_iter().map(|(_, name)| name).collect()
    }
}

#[test]
fn three_nodes_have_to_do_with_an_address_and_a_loss_moves_them_up() {
    let mut cluster = Cluster::new();
    let turn = cluster.turn();
    assert_eq!(turn.len(), 3);
    assert!(!turn.contains(&"n9".to_owned()), "{turn:?}");
    assert_eq!(cluster.order_of(&turn[0], ADDRESS).unwrap().links, [2]);
    cluster.candidates.remove(&turn[0]);
    assert_eq!(cluster.turn()[..2], turn[1..]);
}

#[test]
fn addresses_spread_over_the_nodes() {
    let mut cluster = Cluster::new();
    let mut firsts: BTreeMap<String, usize> = BTreeMap::new();
    let count = 55;
    for last in 200..200 + count {
        let text = format!("192.0.2.{last}");
        let address: Ipv4Addr = text.parse().unwrap();
        cluster.links.near.insert(address, 2);
        let web = service("web", &text, "Cluster");
        cluster.services.take_service(Change::Upsert(web));
        for name in cluster.candidates.keys() {
            let order = cluster.order_of(name, address);
            if order.is_some_and(|order| order.rank == 0) {
                *firsts.entry(name.clone()).or_default() += 1;
            }
        }
    }
    assert_eq!(firsts.values().sum::<usize>(), count);
    // Seven each on average.
    assert_eq!(firsts.len(), 8, "{firsts:?}");
    assert!(firsts.values().all(|own| *own <= 16), "{firsts:?}");
}

#[test]
fn only_nodes_with_endpoints_where_nothing_may_leave_them() {
    let mut cluster = Cluster::new();
    let web = service("web", "192.0.2.200", "Local");
    cluster.services.take_service(Change::Upsert(web));
    assert!(cluster.turn().is_empty());
    cluster.services.take_slice(Change::Upsert(json!({
        "metadata": {"namespace": "default", "name": "web-1",
                     "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": [{"port": 8080}],
        "endpoints": [{"addresses": ["10.42.0.5"], "nodeName": "n5"},
            {"addresses": ["10.42.0.6"], "nodeName": "n6", "conditions": {"ready": false}}],
    })));
    assert_eq!(cluster.turn(), ["n5"]);
}

#[test]
fn advertisements_say_who_and_where() {
    let mut cluster = Cluster::new();
    cluster.advertise(json!({"nodeSelectors": [
        {"matchExpressions": [{"key": "rack", "operator": "In", "values": ["r2", "r7"]}]}]}));
    let mut turn = cluster.turn();
    turn.sort();
    assert_eq!(turn, ["n2", "n7"]);
    // By name an interface counts wherever the address' network is.
    cluster.advertise(json!({"interfaces": ["eth1"],
        "nodeSelectors": [{"matchLabels": {"rack": "r9"}}]}));
    assert_eq!(cluster.order_of("n9", ADDRESS).unwrap().links, [3]);
    cluster.advertise(json!({"interfaces": ["eth7"]}));
    assert!(cluster.turn().is_empty());
    // What is about another pool changes nothing.
    cluster.advertise(json!({"ipAddressPools": ["wan"], "interfaces": ["eth7"]}));
    assert_eq!(cluster.turn().len(), 3);
}

#[test]
fn who_is_not_ready_or_not_meant_is_no_candidate() {
    let read = |change: fn(&mut Value)| {
        let mut node = node(1);
        change(&mut node);
        Candidate::read(&node)
    };
    let candidate = read(|_| {}).unwrap();
    assert_eq!(candidate.address, "192.0.2.1:10250".parse().unwrap());
    assert!(read(|node| node["status"]["conditions"][0]["status"] = "Unknown".into()).is_none());
    assert!(read(|node| node["metadata"]["labels"][EXCLUDED_LABEL] = "".into()).is_none());
    assert!(read(|node| node["status"]["addresses"] = json!([])).is_none());
}
