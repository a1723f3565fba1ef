//! The lists and watches that every node uses: they equal a scan, and cost only what they return.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use trireme_proto::v1;
use trireme_proto::v1::resources_client::ResourcesClient;
use trireme_state::Command;

use crate::cluster::{
    CONFIG_MAPS, Cluster, PODS, TEST_TIMEOUT, WatchEvents, config_map, pod, version,
};
use crate::transport::{resource, serve_cluster};

const INDEXED: &str = "fieldSelector=spec.nodeName%3Da";
/// Selects the same pods as `INDEXED` on the nodes `a` and `b`, but cannot use the index.
const SCANNED: &str = "fieldSelector=spec.nodeName!%3Db,spec.nodeName!%3D";

async fn create_on(cluster: &Cluster, name: &str, node: &str) -> Value {
    let mut pod = pod(name);
    pod["spec"]["nodeName"] = node.into();
    cluster.call("POST", PODS, pod).await.ok()
}

async fn watch(cluster: &Cluster, query: &str, after: u64) -> WatchEvents {
    cluster
        .watch(&format!("{PODS}?watch=1&resourceVersion={after}&{query}"))
        .await
}

/// Returns the events before the creation of the pod `last`.
async fn events_before_last(mut watch: WatchEvents) -> Vec<(String, Value)> {
    let mut events = Vec::new();
    loop {
        match watch.next().await.unwrap() {
            (_, pod) if pod["metadata"]["name"] == "last" => return events,
            event => events.push(event),
        }
    }
}

async fn counter(cluster: &Cluster, name: &str) -> usize {
    let metrics = cluster.get("/metrics").await.ok();
    let value = metrics
        .as_str()
        .unwrap()
        .lines()
        .find_map(|line| line.strip_prefix(name));
    value.unwrap().trim().parse().unwrap()
}

/// Creates, binds, changes or deletes a random pod. A request that does not fit the pod's state fails.
async fn change_a_pod(cluster: &Cluster, random: &mut StdRng) {
    let name = format!("pod-{}", random.random_range(0..12));
    let path = format!("{PODS}/{name}");
    let node = if random.random_bool(0.8) { "a" } else { "b" };
    let binding = json!({"metadata": {"name": name}, "target": {"name": node}});
    let labels = json!({"metadata": {"labels": {"nodeName": node, "step": random.random::<u32>().to_string()}}});
    match random.random_range(0..20) {
        0 => {
            cluster
                .call(
                    "DELETE",
                    &format!("{path}?gracePeriodSeconds=0"),
                    Value::Null,
                )
                .await
        }
        1..5 => cluster.call("POST", PODS, pod(&name)).await,
        5..9 => {
            cluster
                .call("POST", &format!("{path}/binding"), binding)
                .await
        }
        _ => cluster.patch(&path, "merge-patch+json", labels).await,
    };
}

#[tokio::test]
async fn indexed_lists_and_watches_equal_a_scan() {
    let cluster = Cluster::start().await;
    let mut random = StdRng::seed_from_u64(1);
    let start = cluster.replica.revision();
    let live = tokio::spawn(events_before_last(watch(&cluster, INDEXED, start).await));
    let stalled = watch(&cluster, INDEXED, start).await;
    let mut revisions = Vec::new();
    for _ in 0..12 {
        for _ in 0..100 {
            change_a_pod(&cluster, &mut random).await;
        }
        let expected = cluster.get(&format!("{PODS}?{SCANNED}")).await.ok();
        assert_eq!(
            cluster.get(&format!("{PODS}?{INDEXED}")).await.ok(),
            expected
        );
        let mut paged = Vec::new();
        let mut token = Some(String::new());
        while let Some(next) = token {
            let page = cluster
                .get(&format!("{PODS}?{INDEXED}&limit=2&continue={next}"))
                .await
                .ok();
            paged.extend_from_slice(page["items"].as_array().unwrap());
            token = page["metadata"]["continue"].as_str().map(str::to_owned);
        }
        assert_eq!(json!(paged), expected["items"]);
        revisions.push(version(&expected));
    }
    // Push the events out of the replica's buffer.
    for number in 0..9 {
        let large = config_map(&format!("large-{number}"), &"x".repeat(1_000_000));
        cluster.call("POST", CONFIG_MAPS, large).await.ok();
    }
    create_on(&cluster, "last", "a").await;

    let expected = events_before_last(watch(&cluster, SCANNED, start).await).await;
    assert!(
        expected.len() > 256,
        "{} events fit in the index",
        expected.len()
    );
    assert_eq!(live.await.unwrap(), expected);
    assert_eq!(events_before_last(stalled).await, expected);
    for after in revisions {
        let resumed = events_before_last(watch(&cluster, INDEXED, after).await).await;
        let first = expected.partition_point(|(_, pod)| version(pod) <= after);
        assert_eq!(resumed, expected[first..], "after {after}");
    }
    let elsewhere = format!("/api/v1/namespaces/kube-system/pods?{INDEXED}");
    assert_eq!(cluster.get(&elsewhere).await.ok()["items"], json!([]));
}

#[tokio::test]
async fn an_idle_watch_gets_bookmarks_and_survives_compaction() {
    let cluster = Cluster::start().await;
    let start = cluster.replica.revision();
    let mut idle = watch(&cluster, INDEXED, start).await;
    let revision = version(&create_on(&cluster, "other", "b").await);
    let query = format!("{INDEXED}&allowWatchBookmarks=true&timeoutSeconds=1");
    let (event_type, bookmark) = watch(&cluster, &query, start).await.next().await.unwrap();
    assert_eq!(
        (event_type.as_str(), version(&bookmark)),
        ("BOOKMARK", revision)
    );

    cluster
        .replica
        .propose(Command::Compact { revision })
        .await
        .unwrap();
    create_on(&cluster, "own", "a").await;
    assert_eq!(idle.next_summary().await, "ADDED own");
    let (_, status) = watch(&cluster, INDEXED, start).await.next().await.unwrap();
    assert_eq!(status["code"], 410);
}

#[tokio::test]
async fn the_work_per_pod_does_not_grow_with_the_number_of_watches() {
    const NODES: usize = 100;
    let cluster = Cluster::start().await;
    let start = cluster.replica.revision();
    let names: Vec<String> = (0..NODES).map(|number| format!("n{number}")).collect();
    let mut watches = Vec::new();
    for name in &names {
        for field in ["spec.nodeName", "metadata.name"] {
            let query = format!("fieldSelector={field}%3D{name}");
            watches.push((watch(&cluster, &query, start).await, name, query));
        }
    }
    for name in &names {
        create_on(&cluster, name, name).await;
    }
    let listed_before = counter(&cluster, "trireme_list_evaluated_objects_total").await;
    for (watch, name, query) in &mut watches {
        assert_eq!(watch.next_summary().await, format!("ADDED {name}"));
        let list = cluster.get(&format!("{PODS}?{query}")).await.ok();
        assert_eq!(list["items"][0]["metadata"]["name"], **name);
    }
    assert_eq!(
        counter(&cluster, "trireme_watch_evaluated_events_total").await,
        2 * NODES
    );
    assert_eq!(
        counter(&cluster, "trireme_list_evaluated_objects_total").await - listed_before,
        2 * NODES
    );
}

#[tokio::test]
async fn periodic_node_status_does_not_reach_topology_watches() {
    const NODE: &str = "/api/v1/nodes/a";
    const WATCHES: usize = 20;
    let server = serve_cluster(Cluster::start().await).await;
    let cluster = &server.cluster;
    let admin = server.ca.issue("root", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let start = cluster.replica.revision();
    let mut open = async || {
        let mut request = tonic::Request::new(v1::WatchRequest {
            resource: resource("nodes"),
            resource_version: start.to_string(),
            ..Default::default()
        });
        request
            .metadata_mut()
            .insert(trireme_proto::NODE_TOPOLOGY_HEADER, "true".parse().unwrap());
        client.watch(request).await.unwrap().into_inner()
    };

    let mut watches = Vec::new();
    for _ in 1..WATCHES {
        watches.push(open().await);
    }
    let patch = async |patch: Value| {
        let subresource = if patch["status"].is_null() {
            ""
        } else {
            "/status"
        };
        let path = format!("{NODE}{subresource}");
        version(
            &cluster
                .patch(&path, "strategic-merge-patch+json", patch)
                .await
                .ok(),
        )
    };

    let condition =
        |name, status| json!({"status": {"conditions": [{"type": name, "status": status}]}});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
    let mut expected = vec![version(
        &cluster.call("POST", "/api/v1/nodes", node).await.ok(),
    )];
    for (minute, change) in [
        condition("Ready", "True"),
        condition("Ready", "Unknown"),
        condition("NetworkUnavailable", "True"),
        json!({"metadata": {"labels": {"rack": "1"}}}),
        json!({"spec": {"podCIDR": "10.42.1.0/24", "podCIDRs": ["10.42.1.0/24"]}}),
        json!({"status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.2"}]}}),
        json!({"status": {"daemonEndpoints": {"kubeletEndpoint": {"Port": 10251}}}}),
    ]
    .into_iter()
    .enumerate()
    {
        let changed = patch(change).await;
        expected.push(changed);
        let ready =
            json!({"type": "Ready", "lastHeartbeatTime": format!("2026-01-01T00:0{minute}:00Z")});
        assert!(patch(json!({"status": {"conditions": [ready]}})).await > changed);
    }

    cluster.call("DELETE", NODE, Value::Null).await.ok();
    expected.push(cluster.replica.revision());
    // This watch resumes from the start, as after a failover.
    watches.push(open().await);
    for watch in &mut watches {
        for revision in &expected {
            let event = tokio::time::timeout(TEST_TIMEOUT, watch.message())
                .await
                .unwrap();
            let json = event.unwrap().unwrap().object.unwrap().json;
            assert_eq!(version(&serde_json::from_slice(&json).unwrap()), *revision);
        }
    }

    assert_eq!(
        counter(cluster, "trireme_watch_evaluated_events_total").await,
        WATCHES * expected.len()
    );
}

#[tokio::test]
async fn a_grpc_client_can_omit_managed_fields() {
    fn omitting<T>(message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let key = trireme_proto::OMIT_MANAGED_FIELDS_HEADER;
        request.metadata_mut().insert(key, "true".parse().unwrap());
        request
    }
    let parse = |object: v1::Object| serde_json::from_slice::<Value>(&object.json).unwrap();

    let server = serve_cluster(Cluster::start().await).await;
    let admin = server.ca.issue("root", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let created = create_on(&server.cluster, "web", "a").await;
    let watch = v1::WatchRequest {
        resource: resource("pods"),
        resource_version: version(&created).to_string(),
        ..Default::default()
    };
    let mut whole = client.watch(watch.clone()).await.unwrap().into_inner();
    let mut short = client.watch(omitting(watch)).await.unwrap().into_inner();

    let patch = omitting(v1::PatchRequest {
        resource: resource("pods"),
        namespace: "default".into(),
        name: "web".into(),
        r#type: v1::patch_request::Type::Merge.into(),
        patch: r#"{"metadata": {"labels": {"a": "b"}}}"#.into(),
        ..Default::default()
    });
    let patched = parse(client.patch(patch).await.unwrap().into_inner());

    let mut expected = parse(whole.message().await.unwrap().unwrap().object.unwrap());
    let metadata = expected["metadata"].as_object_mut().unwrap();
    assert!(metadata.remove("managedFields").is_some());
    assert_eq!(patched, expected);
    let event = short.message().await.unwrap().unwrap();
    assert_eq!(parse(event.object.unwrap()), expected);
}
