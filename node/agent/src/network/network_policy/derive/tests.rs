//! Checks the compiled NetworkPolicy rules against a reference implementation of the documented semantics.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use trireme_model::cidr::IpRange;
use trireme_model::json::items;
use trireme_model::kinds;
use trireme_rules::kinds::KindRules;

use super::*;
use crate::network::feed::local::LocalFeed;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A cluster's API objects. Pods on node `n1` are local.
#[derive(Debug, Default)]
struct Cluster {
    namespaces: Vec<Value>,
    pods: Vec<Value>,
    policies: Vec<Value>,
}

impl Cluster {
    fn local_pods(&self) -> Vec<PolicyPod> {
        let own = self
            .pods
            .iter()
            .filter(|pod| pod["spec"]["nodeName"] == "n1");
        let subject = |pod: &Value| {
            let addresses = items(&pod["status"]["podIPs"]).iter();
            PolicyPod::at(
                Addresses::read(addresses.map(|entry| text(&entry["ip"])))?,
                pod,
            )
        };
        own.filter_map(subject).collect()
    }

    /// Returns the feed of a node that has `local_pods`.
    fn feed(&self, local_pods: &[PolicyPod]) -> LocalFeed {
        let namespaces = local_pods.iter().map(|pod| pod.profile.namespace.clone());
        let mut feed = LocalFeed::subscribed_to(namespaces.collect());
        for (kind, objects) in [
            (kinds::NAMESPACE, &self.namespaces),
            (kinds::NETWORK_POLICY, &self.policies),
            (kinds::POD, &self.pods),
        ] {
            for object in objects {
                feed.upsert(kind, object.clone());
            }
        }
        feed
    }

    fn rules<A: Address>(&self) -> Policies<A> {
        let local_pods = self.local_pods();
        rules(&self.feed(&local_pods).view().policies, &local_pods)
    }

    fn pod_at(&self, address: IpAddr) -> Option<&Value> {
        let entry = json!({"ip": address});
        let mut pods = self.pods.iter();
        pods.find(|pod| items(&pod["status"]["podIPs"]).contains(&entry))
    }

    /// Reference implementation: decides a connection exactly as the Kubernetes documentation describes.
    fn allows(&self, from: IpAddr, to: IpAddr, protocol: &str, port: u16) -> bool {
        let side = |name: &str, own: IpAddr, peer: IpAddr| {
            let (rules, peers) = match name {
                "Ingress" => ("ingress", "from"),
                _ => ("egress", "to"),
            };
            let Some(pod) = self
                .pod_at(own)
                .filter(|pod| pod["spec"]["nodeName"] == "n1")
            else {
                return true;
            };
            let isolates = |policy: &&Value| {
                let spec = &policy["spec"];
                policy["metadata"]["namespace"] == pod["metadata"]["namespace"]
                    && selects(&spec["podSelector"], pod)
                    && items(&spec["policyTypes"])
                        .iter()
                        .any(|policy_type| policy_type == name)
            };
            let isolating: Vec<&Value> = self.policies.iter().filter(isolates).collect();
            let lets = |policy: &&Value, rule: &Value| {
                let rule_port = items(&rule[peers]);
                let by_peer = rule_port.is_empty()
                    || rule_port
                        .iter()
                        .any(|one| self.is_peer(one, &policy["metadata"]["namespace"], peer));
                let ports = items(&rule["ports"]);
                let is_port = |rule_port: &Value| self.is_port(rule_port, to, protocol, port);
                by_peer && (ports.is_empty() || ports.iter().any(is_port))
            };
            isolating.is_empty()
                || isolating.iter().any(|policy| {
                    let all = items(&policy["spec"][rules]);
                    all.iter().any(|rule| lets(policy, rule))
                })
        };
        from == to || side("Ingress", to, from) && side("Egress", from, to)
    }

    fn is_peer(&self, peer: &Value, own_namespace: &Value, address: IpAddr) -> bool {
        let within = |range: &Value| {
            let range: IpRange = text(range).parse().unwrap();
            range.offset_of(address).is_some()
        };
        if peer.get("ipBlock").is_some() {
            let except = items(&peer["ipBlock"]["except"]);
            return within(&peer["ipBlock"]["cidr"]) && !except.iter().any(within);
        }
        let Some(pod) = self.pod_at(address) else {
            return false;
        };
        let of = &pod["metadata"]["namespace"];
        let namespace = self
            .namespaces
            .iter()
            .find(|namespace| namespace["metadata"]["name"] == *of);
        let by_namespace = match peer.get("namespaceSelector") {
            None => of == own_namespace,
            Some(selector) => namespace.is_some_and(|namespace| selects(selector, namespace)),
        };
        let selector = peer.get("podSelector");
        by_namespace && selector.is_none_or(|selector| selects(selector, pod))
    }

    fn is_port(&self, rule_port: &Value, to: IpAddr, protocol: &str, port: u16) -> bool {
        if rule_port["protocol"] != protocol {
            return false;
        }
        let Some(expected) = rule_port.get("port") else {
            return true;
        };
        if let Some(first) = expected.as_u64() {
            let last = rule_port["endPort"].as_u64().unwrap_or(first);
            return (first..=last).contains(&u64::from(port));
        }
        let containers = self.pod_at(to).map(|pod| items(&pod["spec"]["containers"]));
        let ports = containers.into_iter().flatten();
        ports
            .flat_map(|container| items(&container["ports"]))
            .any(|declared| {
                declared["name"] == *expected
                    && declared["protocol"] == protocol
                    && declared["containerPort"] == port
            })
    }
}

fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    let exact = selector["matchLabels"].as_object().into_iter().flatten();
    exact
        .map(|(key, value)| labels[key] == *value)
        .chain(
            items(&selector["matchExpressions"])
                .iter()
                .map(|expression| {
                    let value = &labels[text(&expression["key"])];
                    let among = items(&expression["values"]).contains(value);
                    match text(&expression["operator"]) {
                        "In" => among,
                        "NotIn" => !among,
                        "Exists" => !value.is_null(),
                        _ => value.is_null(),
                    }
                }),
        )
        .all(|holds| holds)
}

fn choose<T: Clone>(random: &mut StdRng, among: &[T]) -> T {
    among[random.random_range(0..among.len())].clone()
}

fn random_list(
    random: &mut StdRng,
    max_len: usize,
    generate: impl Fn(&mut StdRng) -> Value,
) -> Value {
    let count = random.random_range(0..=max_len);
    (0..count).map(|_| generate(random)).collect()
}

fn selector(random: &mut StdRng) -> Value {
    let expression = |operator: &str| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": ["a", "c"]}]});
    let exists =
        |operator: &str| json!({"matchExpressions": [{"key": "app", "operator": operator}]});
    choose(
        random,
        &[
            json!({}),
            json!({"matchLabels": {"app": "a"}}),
            json!({"matchLabels": {"app": "b"}}),
            expression("In"),
            expression("NotIn"),
            exists("Exists"),
            exists("DoesNotExist"),
        ],
    )
}

fn peer(random: &mut StdRng) -> Value {
    let block =
        |range: &str, except: &[&str]| json!({"ipBlock": {"cidr": range, "except": except}});
    match random.random_range(0..4) {
        0 => json!({"podSelector": selector(random)}),
        1 => json!({"namespaceSelector": selector(random)}),
        2 => json!({"podSelector": selector(random), "namespaceSelector": selector(random)}),
        _ => choose(
            random,
            &[
                block("0.0.0.0/0", &["10.42.0.0/16"]),
                block("10.42.0.0/16", &["10.42.0.2/31", "10.42.0.4/32"]),
                block("192.0.2.0/24", &[]),
                block("::/0", &["fd42::/64"]),
                block("fd42::/64", &["fd42::2/127", "fd42::4/128"]),
            ],
        ),
    }
}

fn port(random: &mut StdRng) -> Value {
    let mut port = choose(
        random,
        &[
            json!({}),
            json!({"port": 80}),
            json!({"port": 79, "endPort": 81}),
            json!({"port": "web"}),
        ],
    );
    port["protocol"] = choose(random, &["TCP", "UDP"]).into();
    port
}

fn policy(random: &mut StdRng, name: usize) -> Value {
    let rule = |random: &mut StdRng, peers: &str| {
        let mut rule = json!({"ports": random_list(random, 2, port)});
        rule[peers] = random_list(random, 2, peer);
        rule
    };
    let mut policy = json!({
        "metadata": {"name": name.to_string(), "namespace": choose(random, &["x", "y"])},
        "spec": {
            "podSelector": selector(random),
            "ingress": random_list(random, 2, |random| rule(random, "from")),
            "egress": random_list(random, 2, |random| rule(random, "to")),
        },
    });
    if random.random_bool(0.5) {
        policy["spec"]["policyTypes"] = json!(["Egress"]);
    }
    kinds::NETWORK_POLICY.rules().default(&mut policy);
    policy
}

fn pod_status(number: usize, phase: &str) -> Value {
    let ipv4 = format!("10.42.0.{number}");
    let ipv6 = format!("fd42::{number}");
    json!({"podIP": ipv4, "podIPs": [{"ip": ipv4}, {"ip": ipv6}], "phase": phase})
}

fn cluster(random: &mut StdRng) -> Cluster {
    let labels = [json!({"app": "a"}), json!({"app": "b"}), json!({})];
    let namespace = |name: &str, random: &mut StdRng| json!({"metadata": {"name": name, "labels": choose(random, &labels)}});
    let pod = |number: usize, random: &mut StdRng| {
        json!({
            "metadata": {
                "name": number.to_string(),
                "uid": number.to_string(),
                "namespace": choose(random, &["x", "y"]),
                "labels": choose(random, &labels),
            },
            "spec": {
                "nodeName": choose(random, &["n1", "n2"]),
                "containers": [{"ports": [{
                    "name": choose(random, &["web", "other"]),
                    "containerPort": choose(random, &[80, 8080]),
                    "protocol": choose(random, &["TCP", "UDP"]),
                }]}],
            },
            "status": pod_status(number + 2, "Running"),
        })
    };
    let policies = random.random_range(0..5);
    Cluster {
        namespaces: vec![namespace("x", random), namespace("y", random)],
        pods: (0..5).map(|number| pod(number, random)).collect(),
        policies: (0..policies).map(|name| policy(random, name)).collect(),
    }
}

#[test]
fn rules_match_documented_semantics() {
    let pods = |last: u8| Ipv4Addr::new(10, 42, 0, last);
    assert_matches_reference((2..7).map(pods), Ipv4Addr::new(192, 0, 2, 7));
    let pods = |last: u8| Ipv6Addr::new(0xfd42, 0, 0, 0, 0, 0, 0, last.into());
    let outside = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7);
    assert_matches_reference((2..7).map(pods), outside);
}

fn assert_matches_reference<A: Address>(pods: impl Iterator<Item = A>, outside: A) {
    let addresses: Vec<A> = pods.chain([outside]).collect();
    let mut allowed = 0;
    let mut denied = 0;
    for seed in 0..1000 {
        let cluster = cluster(&mut StdRng::seed_from_u64(seed));
        let rules = cluster.rules::<A>();
        for (from, to) in addresses
            .iter()
            .flat_map(|from| addresses.iter().map(move |to| (*from, *to)))
        {
            for (protocol, port) in [("TCP", 80), ("TCP", 8080), ("UDP", 80), ("UDP", 82)] {
                let expected = cluster.allows(from.into(), to.into(), protocol, port);
                let found = rules.allows(from, to, Protocol::parse(protocol).unwrap(), port);
                assert_eq!(
                    found, expected,
                    "seed {seed}: {from} to {to}, {protocol} {port}: {cluster:#?} {rules:#?}"
                );
                *(if expected { &mut allowed } else { &mut denied }) += 1;
            }
        }
    }
    assert!(
        allowed > 10_000 && denied > 10_000,
        "{allowed} allowed, {denied} denied"
    );
}

#[test]
fn pods_are_set_elements_except_terminated_and_host_network() {
    let pod = |number: u8, node: &str| {
        json!({
            "metadata": {"name": number.to_string(), "namespace": "x", "labels": {"app": "a"}},
            "spec": {"nodeName": node},
            "status": pod_status(number.into(), "Running"),
        })
    };
    let mut policy = json!({
        "metadata": {"name": "p", "namespace": "x"},
        "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "a"}}}]}]},
    });
    kinds::NETWORK_POLICY.rules().default(&mut policy);

    let mut cluster = Cluster {
        pods: vec![pod(2, "n1"), pod(3, "n2")],
        policies: vec![policy],
        ..Cluster::default()
    };
    let rules = Cluster::rules::<Ipv4Addr>;
    let few = rules(&cluster);
    let mut ended = pod(4, "n2");
    ended["status"]["phase"] = "Succeeded".into();

    let mut of_node = pod(5, "n2");
    of_node["spec"]["hostNetwork"] = true.into();
    cluster.pods.extend([ended, of_node]);
    assert_eq!(rules(&cluster), few);
    cluster.pods.extend([pod(6, "n1"), pod(7, "n2")]);

    let more = rules(&cluster);
    assert_eq!((few.groups[0].len(), more.groups[0].len()), (2, 4));
    assert_eq!(more.chains[0].policies[0].pods.len(), 2);
    assert_eq!(
        more.chains[0].policies[0].allowed,
        few.chains[0].policies[0].allowed
    );

    // A policy produces no rules on a node that runs no pod from the policy's namespace.
    cluster.pods.retain(|pod| pod["spec"]["nodeName"] == "n2");
    assert_eq!(rules(&cluster), Policies::default());
}

#[test]
fn a_local_pod_replaces_the_member_that_had_its_address() {
    let pod = |app: &str| {
        json!({
            "metadata": {"name": app, "namespace": "x", "labels": {"app": app}},
            "status": pod_status(2, "Running"),
        })
    };
    let mut policy = json!({
        "metadata": {"name": "p", "namespace": "x"},
        "spec": {"podSelector": {}, "ingress": [{"from": [
            {"podSelector": {"matchLabels": {"app": "old"}}},
            {"podSelector": {"matchLabels": {"app": "new"}}},
        ]}]},
    });
    kinds::NETWORK_POLICY.rules().default(&mut policy);
    let cluster = Cluster {
        pods: vec![pod("old")],
        policies: vec![policy],
        ..Cluster::default()
    };

    let address = Ipv4Addr::new(10, 42, 0, 2);
    let local_pods = [PolicyPod::at(address.into(), &pod("new")).unwrap()];
    let rules = rules::<Ipv4Addr>(&cluster.feed(&local_pods).view().policies, &local_pods);
    assert_eq!(rules.groups, [BTreeSet::new(), BTreeSet::from([address])]);
}
