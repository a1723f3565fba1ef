//! After any history of writes, batches and failovers, a node's view equals what a full list gives.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};
use trireme_model::json::items;
use trireme_model::kinds::{Kind, NAMESPACE, NETWORK_POLICY, NODE, POD, SERVICE};
use trireme_model::meta;
use trireme_model::selector::LabelSelector;
use trireme_network_feed::policy::PeerSet;
use trireme_network_feed::{ObjectKey, Publisher};

use crate::fixture::{self, Follower, Object, key, publisher_of};

const NAMESPACES: [&str; 3] = ["a", "b", "c"];
const NAMES: [&str; 3] = ["x", "y", "z"];
/// So few that pods often have the same IP.
const IPS: [&str; 4] = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1"];
const SERVERS: usize = 2;

#[derive(Clone, Debug)]
enum Step {
    Put(Object),
    Delete(Object),
    Publish(usize),
    /// A server lists all objects again, as it does after a compaction.
    Reload(usize),
    Poll,
    Connect(usize),
    SetNamespaces(BTreeSet<&'static str>),
}

fn labels() -> impl Strategy<Value = Value> {
    select(vec![
        json!({}),
        json!({"tier": "web"}),
        json!({"tier": "db"}),
    ])
}

fn selector() -> impl Strategy<Value = Value> {
    let not_web =
        json!({"matchExpressions": [{"key": "tier", "operator": "NotIn", "values": ["web"]}]});
    prop_oneof![
        labels().prop_map(|labels| json!({"matchLabels": labels})),
        Just(not_web)
    ]
}

fn pod() -> impl Strategy<Value = Object> {
    let phases = select(vec!["Running", "Running", "Running", "Succeeded"]);
    let fields = (
        select(&NAMESPACES),
        select(&NAMES),
        labels(),
        select(&IPS),
        phases,
        80..83,
        prop::bool::weighted(0.1),
    );
    fields.prop_map(
        |(namespace, name, labels, ip, phase, port, is_host_network)| {
            let (kind, mut pod) = fixture::pod(namespace, name, labels, ip);
            pod["status"]["phase"] = json!(phase);
            pod["spec"]["hostNetwork"] = json!(is_host_network);
            if port > 80 {
                pod["spec"]["containers"][0]["ports"] =
                    json!([{"name": "http", "containerPort": port}]);
            }
            (kind, pod)
        },
    )
}

fn policy() -> impl Strategy<Value = Object> {
    let peer = prop_oneof![
        selector().prop_map(|pods| json!({"podSelector": pods})),
        selector().prop_map(|namespaces| json!({"namespaceSelector": namespaces})),
        (selector(), selector()).prop_map(
            |(namespaces, pods)| json!({"namespaceSelector": namespaces, "podSelector": pods})
        ),
        Just(json!({"ipBlock": {"cidr": "10.0.0.0/8"}})),
    ];
    let ports = select(vec![json!([]), json!([{"port": "http"}])]);
    (select(&NAMESPACES), select(&NAMES), peer, ports)
        .prop_map(|(namespace, name, peer, ports)| fixture::policy(namespace, name, peer, ports))
}

fn slice() -> impl Strategy<Value = Object> {
    let endpoint =
        (select(&IPS), any::<bool>()).prop_map(|(ip, is_ready)| fixture::endpoint(ip, is_ready));
    (
        select(&NAMES),
        select(&NAMES),
        prop::collection::vec(endpoint, 0..4),
    )
        .prop_map(|(name, service, endpoints)| fixture::slice("a", name, service, endpoints))
}

fn object() -> impl Strategy<Value = Object> {
    let node = |(name, labels)| (NODE, json!({"metadata": {"name": name, "labels": labels}}));
    let service = |(name, ip)| {
        (
            SERVICE,
            json!({"metadata": {"namespace": "a", "name": name}, "spec": {"clusterIP": ip}}),
        )
    };
    prop_oneof![
        4 => pod(),
        2 => policy(),
        2 => slice(),
        2 => (select(&NAMESPACES), labels()).prop_map(|(name, labels)| fixture::namespace(name, labels)),
        1 => (select(&NAMES), labels()).prop_map(node),
        1 => (select(&NAMES), select(&IPS)).prop_map(service),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => object().prop_map(Step::Put),
        5 => object().prop_map(Step::Delete),
        5 => (0..SERVERS).prop_map(Step::Publish),
        1 => (0..SERVERS).prop_map(Step::Reload),
        4 => Just(Step::Poll),
        1 => (0..SERVERS).prop_map(Step::Connect),
        2 => prop::collection::btree_set(select(&NAMESPACES), 0..3).prop_map(Step::SetNamespaces),
    ]
}

type Store = BTreeMap<(&'static Kind, ObjectKey), Value>;

fn of_kind<'a>(store: &'a Store, kind: &'a Kind) -> impl Iterator<Item = &'a Value> {
    let objects = store.iter().filter(move |((own, _), _)| *own == kind);
    objects.map(|(_, object)| object)
}

#[derive(Default)]
struct Server {
    publisher: Publisher,
    /// The store at the time of the last batch.
    published: Store,
}

impl Server {
    /// Publishes the objects that differ from the last batch. Like a real server, it reads pods only while they are needed.
    fn publish(&mut self, store: &Store) {
        let had_pods = self.publisher.needs_pods();
        let keys: BTreeSet<_> = self.published.keys().chain(store.keys()).collect();
        for key in keys {
            let object = store.get(key);
            if object != self.published.get(key) && (key.0 != POD || had_pods) {
                self.publisher
                    .update(key.0, key.1.clone(), object.cloned())
                    .unwrap();
            }
        }
        if !had_pods && self.publisher.needs_pods() {
            for pod in of_kind(store, POD) {
                self.publisher
                    .update(POD, key(pod), Some(pod.clone()))
                    .unwrap();
            }
        }
        self.publisher.publish();
        self.published = store.clone();
    }
}

/// Evaluates a peer set over the JSON of all pods, without the feed's index.
fn expected_members(store: &Store, policy: &Value, set: &PeerSet) -> BTreeSet<(String, u16)> {
    let peer = &policy["spec"]["egress"][0]["to"][0];
    let selects = |field: &str, object: &Value| {
        peer[field].is_null()
            || LabelSelector::from_json(&peer[field])
                .unwrap()
                .matches_object(object)
    };
    let is_in_selected_namespace = |pod: &Value| match peer["namespaceSelector"].is_null() {
        true => meta::namespace(pod) == meta::namespace(policy),
        false => of_kind(store, NAMESPACE).any(|namespace| {
            meta::name(namespace) == meta::namespace(pod) && selects("namespaceSelector", namespace)
        }),
    };

    let mut members = BTreeSet::new();
    for pod in of_kind(store, POD) {
        if pod["status"]["phase"] != "Running" || pod["spec"]["hostNetwork"] == true {
            continue;
        }
        let ip = pod["status"]["podIP"].as_str().unwrap();
        if let PeerSet::WithPort(_) = set {
            for port in items(&pod["spec"]["containers"][0]["ports"]) {
                members.insert((
                    ip.to_owned(),
                    port["containerPort"].as_u64().unwrap() as u16,
                ));
            }
        } else if is_in_selected_namespace(pod) && selects("podSelector", pod) {
            members.insert((ip.to_owned(), 0));
        }
    }
    members
}

fn check(follower: &Follower, store: &Store) {
    let listed = publisher_of(
        store
            .iter()
            .map(|((kind, _), object)| (*kind, object.clone())),
    );
    let namespaces: Vec<&str> = follower.namespaces.iter().map(String::as_str).collect();
    let expected = Follower::start(&listed, &namespaces).view;
    let view = &follower.view;
    assert_eq!(view.nodes, expected.nodes);
    assert_eq!(view.services, expected.services);
    assert_eq!(view.policies, expected.policies);

    let needed: Vec<&Value> = of_kind(store, NETWORK_POLICY)
        .filter(|policy| namespaces.contains(&meta::namespace(policy)))
        .collect();
    assert_eq!(view.policies.policies.len(), needed.len());
    for policy in needed {
        for set in view.policies.policies[&key(policy)].peer_sets() {
            let members = view.policies.members(&set);
            let members: BTreeSet<_> = members
                .map(|member| (member.address.to_string(), member.port))
                .collect();
            assert_eq!(members, expected_members(store, policy, &set), "{set:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_view_equals_a_full_list_after_every_update(steps in prop::collection::vec(step(), 1..150)) {
        let mut store = Store::new();
        let mut servers: [Server; SERVERS] = Default::default();
        let mut current = 0;
        let mut follower = Follower::start(&servers[current].publisher, &["a"]);
        for step in steps {
            match step {
                Step::Put((kind, object)) => _ = store.insert((kind, key(&object)), object),
                Step::Delete((kind, object)) => _ = store.remove(&(kind, key(&object))),
                Step::Publish(server) => servers[server].publish(&store),
                Step::Reload(server) => {
                    servers[server] = Server::default();
                    servers[server].publish(&store);
                    follower.reconnect(&servers[current].publisher);
                    check(&follower, &servers[current].published);
                }
                Step::Poll => {
                    follower.poll(&servers[current].publisher);
                    check(&follower, &servers[current].published);
                }
                Step::Connect(server) => {
                    current = server;
                    follower.reconnect(&servers[current].publisher);
                    check(&follower, &servers[current].published);
                }
                Step::SetNamespaces(namespaces) => {
                    follower.namespaces = namespaces.into_iter().map(String::from).collect();
                    follower.subscription.set_namespaces(follower.namespaces.clone());
                }
            }
        }
    }
}
