//! A client that creates, changes and deletes pods on the nodes `a` and `b`. A pod's name starts with its node's name.
//!
//! The client ignores the responses, because the watchers are checked against the writes that the servers apply.

use std::rc::Rc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use crate::client::Clients;
use crate::connection::{Connection, REQUEST_TIMEOUT, request};
use crate::sim::Exit;

const NAMESPACE: &str = "/api/v1/namespaces/default";
const MAX_THINK_MS: u64 = 400;
const PODS_PER_NODE: u64 = 4;

pub async fn run(clients: Rc<Clients>, seed: u64) -> Exit {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut connection = Connection::default();
    let mut server = 1;
    while !clients.stop.get() {
        let node = if random.random_bool(0.7) { "a" } else { "b" };
        let name = format!("{node}-{}", random.random_range(0..PODS_PER_NODE));
        let path = format!("{NAMESPACE}/pods/{name}");
        let request = match random.random_bool(0.2) {
            true => request("DELETE", &format!("{path}?gracePeriodSeconds=0"), None),
            false => {
                let labels = json!({"value": random.random::<u32>().to_string()});
                let spec = json!({
                    "nodeName": node,
                    "automountServiceAccountToken": false,
                    "containers": [{"name": "app", "image": "app"}],
                });
                let metadata = json!({"name": name, "labels": labels});
                let pod =
                    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
                let mut apply =
                    request("PATCH", &format!("{path}?fieldManager=writer"), Some(&pod));
                let content_type = http::HeaderValue::from_static("application/apply-patch+yaml");
                apply
                    .headers_mut()
                    .insert(http::header::CONTENT_TYPE, content_type);
                apply
            }
        };

        let response = connection.send(server, request, REQUEST_TIMEOUT).await;
        if !response.is_ok_and(|(code, _)| code < 500) {
            server = 1 + server % clients.servers;
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(1..=MAX_THINK_MS))).await;
    }
    Ok(())
}
