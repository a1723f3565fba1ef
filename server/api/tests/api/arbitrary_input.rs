//! Fuzz test: any body, with any content type, on any path must yield either success or a 4xx Status.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use trireme_model::kinds::Kinds;
use trireme_rules::protobuf;

use crate::cluster::{Cluster, DEPLOYMENTS, PODS, admin, deployment, pod};

const ROUNDS: u64 = 6000;
const METHODS_AND_TYPES: [(&str, &str); 12] = [
    ("POST", "application/json"),
    ("POST", "application/yaml"),
    ("POST", protobuf::MEDIA_TYPE),
    ("POST", "text/;=,"),
    ("PUT", "application/json"),
    ("PUT", "application/yaml"),
    ("PATCH", "application/json-patch+json"),
    ("PATCH", "application/merge-patch+json"),
    ("PATCH", "application/strategic-merge-patch+json"),
    ("PATCH", "application/apply-patch+yaml"),
    ("DELETE", "application/json"),
    ("OPTIONS", ""),
];

/// Returns each kind's collection, object and subresource paths. The `proxy` subresource is left out, because it
/// forwards requests to other hosts.
fn paths() -> Vec<String> {
    let mut paths =
        Vec::from(["/", "/apis/%ff", "/api/v1/%2e%2e/a", "/openapi/v3/a"].map(str::to_owned));
    for kind in Kinds::built_in().all() {
        let root = if kind.group().is_empty() {
            "api"
        } else {
            "apis"
        };
        let within = if kind.is_namespaced() {
            "namespaces/default/"
        } else {
            ""
        };
        let all = format!("/{root}/{}/{within}{}", kind.api_version(), kind.plural());
        let parts = kind
            .subresources()
            .iter()
            .filter(|part| part.name != "proxy");
        paths.extend(parts.map(|part| format!("{all}/a/{}", part.name)));
        paths.extend([format!("{all}/a"), all]);
    }
    paths
}

fn bodies() -> Vec<Vec<u8>> {
    // A YAML alias bomb: each line expands to nine times the previous one.
    let alias_bomb =
        (1..12).map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9)));
    let texts = [
        pod("a").to_string(),
        deployment("a").to_string(),
        json!({"metadata": {"name": "a"}, "spec": {}, "status": {}}).to_string(),
        json!({"metadata": 1, "spec": [], "status": "a"}).to_string(),
        json!({"spec": {"$setElementOrder/containers": [1, {}], "containers": [{"$patch": "replace"}]}}).to_string(),
        json!([{"op": "move", "from": "/spec", "path": "/metadata"}]).to_string(),
        "a: 1\na: 2\n? [b]\n: !c d".to_owned(),
        format!("a0: &a0 x\n{}", alias_bomb.collect::<String>()),
        "{\"a\":[".repeat(200),
        "null".to_owned(),
        "7".to_owned(),
        String::new(),
    ];
    let mut bodies = Vec::from(texts.map(String::into_bytes));
    bodies.push(protobuf::encode(&pod("a")).unwrap());
    bodies
}

#[tokio::test]
async fn arbitrary_input_never_causes_a_server_error() {
    let cluster = Cluster::start().await;
    cluster.call("POST", PODS, pod("a")).await.ok();
    cluster
        .call("POST", DEPLOYMENTS, deployment("a"))
        .await
        .ok();

    let paths = paths();
    let bodies = bodies();
    let exists = |path: &&String| path.starts_with(PODS) || path.starts_with(DEPLOYMENTS);
    let existing: Vec<String> = paths.iter().filter(exists).cloned().collect();
    let mut accepted = 0;
    let mut failures = Vec::new();
    for seed in 0..ROUNDS {
        let random = &mut SmallRng::seed_from_u64(seed);
        let among = if seed % 2 == 0 { &paths } else { &existing };
        let path = format!(
            "{}?dryRun=All&fieldManager=a",
            among.choose(random).unwrap()
        );
        let (method, content_type) = *METHODS_AND_TYPES.choose(random).unwrap();
        let mut body = bodies.choose(random).unwrap().clone();
        while !body.is_empty() && random.random_bool(0.5) {
            let at = random.random_range(0..body.len());
            match random.random_range(0..4) {
                0 => body.truncate(at),
                1 => body.insert(at, body[at / 2]),
                _ => body[at] = random.random(),
            }
        }

        let headers = [("content-type", content_type)];
        let response = cluster
            .send(Some(admin()), method, &path, &headers, body)
            .await;
        match response.code {
            200..300 => accepted += 1,
            400..500
                if response.body["kind"] == "Status" && response.body["code"] == response.code => {}
            code => failures.push(format!(
                "seed {seed}: {method} {path}: {code} {}",
                response.body
            )),
        }
    }
    assert_eq!(failures, [""; 0]);
    assert!(accepted > 20, "only {accepted} requests passed all checks");
}
