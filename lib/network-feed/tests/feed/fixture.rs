//! Objects, and a node that follows a publisher.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::{Value, json};
use trireme_model::kinds::{ENDPOINT_SLICE, Kind, NAMESPACE, NETWORK_POLICY, POD};
use trireme_model::meta;
use trireme_network_feed::{Publisher, Subscription, Update, View};

pub type Object = (&'static Kind, Value);

pub fn namespace(name: &str, labels: Value) -> Object {
    (
        NAMESPACE,
        json!({"metadata": {"name": name, "labels": labels}}),
    )
}

pub fn pod(namespace: &str, name: &str, labels: Value, ip: &str) -> Object {
    let pod = json!({
        "metadata": {"namespace": namespace, "name": name, "labels": labels},
        "spec": {"containers": [{"name": "app"}]},
        "status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]},
    });
    (POD, pod)
}

/// Returns a policy that allows egress to `peer`, on `ports`.
pub fn policy(namespace: &str, name: &str, peer: Value, ports: Value) -> Object {
    let policy = json!({
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [peer], "ports": ports}]},
    });
    (NETWORK_POLICY, policy)
}

pub fn slice(namespace: &str, name: &str, service: &str, endpoints: Vec<Value>) -> Object {
    let slice = json!({
        "metadata": {"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"port": 8080}],
        "endpoints": endpoints,
    });
    (ENDPOINT_SLICE, slice)
}

pub fn endpoint(ip: &str, is_ready: bool) -> Value {
    json!({"addresses": [ip], "conditions": {"ready": is_ready}, "nodeName": "node-1"})
}

pub fn key(object: &Value) -> (String, String) {
    (meta::namespace(object).into(), meta::name(object).into())
}

/// Publishes the objects as one batch.
pub fn publish(publisher: &mut Publisher, objects: impl IntoIterator<Item = Object>) {
    for (kind, object) in objects {
        publisher.update(kind, key(&object), Some(object)).unwrap();
    }
    publisher.publish();
}

pub fn publisher_of(objects: impl IntoIterator<Item = Object>) -> Publisher {
    let mut publisher = Publisher::default();
    publish(&mut publisher, objects);
    publisher
}

pub fn payload(update: &Update) -> Bytes {
    update.parts.concat().into()
}

pub struct Follower {
    pub view: View,
    pub subscription: Subscription,
    pub namespaces: BTreeSet<String>,
}

impl Follower {
    pub fn start(publisher: &Publisher, namespaces: &[&str]) -> Follower {
        let namespaces: BTreeSet<String> = namespaces.iter().map(|name| name.to_string()).collect();
        let (subscription, update) =
            Subscription::start(publisher, namespaces.clone(), Default::default());
        let mut follower = Follower {
            view: View::default(),
            subscription,
            namespaces,
        };
        follower.apply(&update);
        follower
    }

    /// Starts a new subscription with the current view. Returns the size of the first update.
    pub fn reconnect(&mut self, publisher: &Publisher) -> usize {
        let (subscription, update) =
            Subscription::start(publisher, self.namespaces.clone(), self.view.digests());
        self.subscription = subscription;
        self.apply(&update)
    }

    /// Applies the next update, and returns its size.
    pub fn poll(&mut self, publisher: &Publisher) -> usize {
        let update = self.subscription.poll(publisher).unwrap();
        self.apply(&update)
    }

    fn apply(&mut self, update: &Update) -> usize {
        let payload = payload(update);
        self.view.apply(payload.clone(), update.digest).unwrap();
        payload.len()
    }
}
