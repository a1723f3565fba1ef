//! Tests of load balancer IP assignment in small clusters.

use super::*;
use crate::network::feed::local::LocalFeed;
use serde_json::{Value, json};
use trireme_model::kinds;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);

/// A test cluster with the nodes n1 to n9 at 192.0.2.1 to 192.0.2.9. Each node has its own `rack` label. n9 is treated
/// as being on a different network from the others.
struct Cluster {
    feed: LocalFeed,
    candidates: Candidates,
    config: L2Config,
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
        let mut feed = LocalFeed::default();
        let web = service("web", "192.0.2.200", "Cluster");
        feed.upsert(kinds::SERVICE, web);
        for number in 1..=9 {
            feed.upsert(kinds::NODE, node(number));
        }
        let on_link = (1..9).map(|number| (Ipv4Addr::new(192, 0, 2, number), 2));
        Cluster {
            candidates: candidates(&feed.view().nodes),
            feed,
            config: L2Config {
                pools: BTreeMap::from([("lan".into(), serde_json::from_value(pool).unwrap())]),
                ..L2Config::default()
            },
            links: Links {
                on_link: on_link.chain([(ADDRESS, 2)]).collect(),
                by_name: BTreeMap::from([("eth1".into(), 3)]),
            },
        }
    }

    fn advertise(&mut self, spec: Value) {
        let advertisement = json!({"metadata": {"name": "it"}, "spec": spec});
        let advertisement = serde_json::from_value(advertisement).unwrap();
        self.config
            .advertisements
            .insert("it".into(), advertisement);
    }

    fn assignment_of(&self, node_name: &str, address: Ipv4Addr) -> Option<Assignment> {
        let owners = owners(self.feed.services());
        let mut links = self.links.clone();
        if node_name == "n9" {
            links.on_link.clear();
        }
        let mut assigned = assignments(
            &owners,
            self.feed.services(),
            &self.candidates,
            &self.config,
            &links,
            node_name,
        );
        assigned.remove(&address)
    }

    /// Returns the names of the nodes that can announce the load balancer IP `ADDRESS`, with the preferred announcer
    /// first.
    fn ranking(&self) -> Vec<String> {
        let mut found: Vec<(u8, String)> = Vec::new();
        for name in self.candidates.keys() {
            if let Some(assignment) = self.assignment_of(name, ADDRESS) {
                assert_eq!(assignment.predecessors.len(), usize::from(assignment.rank));
                found.push((assignment.rank, name.clone()));
            }
        }
        found.sort();
        let ranks = found.iter().map(|(rank, _)| usize::from(*rank));
        assert!(ranks.eq(0..found.len()), "{found:?}");
        found.into_iter().map(|(_, name)| name).collect()
    }
}

#[test]
fn assigns_three_nodes_and_promotes_on_loss() {
    let mut cluster = Cluster::new();
    let ranking = cluster.ranking();
    assert_eq!(ranking.len(), 3);
    assert!(!ranking.contains(&"n9".to_owned()), "{ranking:?}");
    assert_eq!(
        cluster.assignment_of(&ranking[0], ADDRESS).unwrap().links,
        [2]
    );
    cluster.candidates.remove(&ranking[0]);
    assert_eq!(cluster.ranking()[..2], ranking[1..]);
}

#[test]
fn addresses_spread_over_the_nodes() {
    let mut cluster = Cluster::new();
    let mut primaries: BTreeMap<String, usize> = BTreeMap::new();
    let count = 55;
    for last in 200..200 + count {
        let text = format!("192.0.2.{last}");
        let address: Ipv4Addr = text.parse().unwrap();
        cluster.links.on_link.insert(address, 2);
        let web = service("web", &text, "Cluster");
        cluster.feed.upsert(kinds::SERVICE, web);
        for name in cluster.candidates.keys() {
            let assignment = cluster.assignment_of(name, address);
            if assignment.is_some_and(|assignment| assignment.rank == 0) {
                *primaries.entry(name.clone()).or_default() += 1;
            }
        }
    }
    assert_eq!(primaries.values().sum::<usize>(), count);
    // The load balancer IPs must be spread over eight nodes. The average is seven per node, and no node may get more
    // than 16.
    assert_eq!(primaries.len(), 8, "{primaries:?}");
    assert!(
        primaries.values().all(|node_name| *node_name <= 16),
        "{primaries:?}"
    );
}

#[test]
fn local_policy_selects_nodes_with_endpoints() {
    let mut cluster = Cluster::new();
    let web = service("web", "192.0.2.200", "Local");
    cluster.feed.upsert(kinds::SERVICE, web);
    assert!(cluster.ranking().is_empty());
    cluster.feed.upsert(
        kinds::ENDPOINT_SLICE,
        json!({
            "metadata": {"namespace": "default", "name": "web-1",
                         "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"port": 8080}],
            "endpoints": [{"addresses": ["10.42.0.5"], "nodeName": "n5"},
                {"addresses": ["10.42.0.6"], "nodeName": "n6", "conditions": {"ready": false}}],
        }),
    );
    assert_eq!(cluster.ranking(), ["n5"]);
}

#[test]
fn advertisements_select_nodes_and_interfaces() {
    let mut cluster = Cluster::new();
    cluster.advertise(json!({"nodeSelectors": [
        {"matchExpressions": [{"key": "rack", "operator": "In", "values": ["r2", "r7"]}]}]}));
    let mut ranking = cluster.ranking();
    ranking.sort();
    assert_eq!(ranking, ["n2", "n7"]);
    // An interface listed by name is used regardless of the address's subnet.
    cluster.advertise(json!({"interfaces": ["eth1"],
        "nodeSelectors": [{"matchLabels": {"rack": "r9"}}]}));
    assert_eq!(cluster.assignment_of("n9", ADDRESS).unwrap().links, [3]);
    cluster.advertise(json!({"interfaces": ["eth7"]}));
    assert!(cluster.ranking().is_empty());
    // An advertisement for another pool has no effect.
    cluster.advertise(json!({"ipAddressPools": ["wan"], "interfaces": ["eth7"]}));
    assert_eq!(cluster.ranking().len(), 3);
}

#[test]
fn unready_or_excluded_node_is_not_a_candidate() {
    let read = |change: fn(&mut Value)| {
        let mut node = node(1);
        change(&mut node);
        Candidate::of(&LocalFeed::node(node))
    };
    let candidate = read(|_| {}).unwrap();
    assert_eq!(candidate.address, "192.0.2.1:10250".parse().unwrap());
    assert!(read(|node| node["status"]["conditions"][0]["status"] = "Unknown".into()).is_none());
    assert!(read(|node| node["metadata"]["labels"][EXCLUDED_LABEL] = "".into()).is_none());
    assert!(read(|node| node["status"]["addresses"] = json!([])).is_none());
}
