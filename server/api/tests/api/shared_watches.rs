//! Many watches of one resource: each gets what a single watch gets, in few writes.

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use trireme_state::Command;

use crate::cluster::{CONFIG_MAPS, Cluster, WatchEvents, admin, config_map, version};

/// More than the number from which watches share a log.
const WATCHES: usize = 40;
const SELECTORS: [&str; 2] = ["", "tier%3Da"];

type Events = Vec<(String, u64)>;

fn watch_path(selector: &str, after: u64) -> String {
    format!("{CONFIG_MAPS}?watch=1&resourceVersion={after}&labelSelector={selector}")
}

async fn open_watches(cluster: &Cluster, count: usize, after: u64) -> Vec<WatchEvents> {
    let mut watches = Vec::new();
    for _ in 0..count {
        watches.push(cluster.watch(&watch_path("", after)).await);
    }
    watches
}

async fn create(cluster: &Cluster, name: &str, value: &str) -> Value {
    let mut object = config_map(name, value);
    object["metadata"]["labels"] = json!({"tier": "a"});
    cluster.call("POST", CONFIG_MAPS, object).await.body
}

/// Returns the type and the revision of each event before the creation of the object `last`.
async fn events_before_last(mut watch: WatchEvents) -> Events {
    let mut events = Vec::new();
    loop {
        match watch.next().await.unwrap() {
            (_, object) if object["metadata"]["name"] == "last" => return events,
            (event_type, object) => events.push((event_type, version(&object))),
        }
    }
}

/// Creates, relabels or deletes a random object. A request that does not fit the object's state fails.
async fn change_an_object(cluster: &Cluster, random: &mut StdRng) {
    let name = format!("object-{}", random.random_range(0..8));
    let path = format!("{CONFIG_MAPS}/{name}");
    let tier = if random.random_bool(0.5) { "a" } else { "b" };
    let labels = json!({"tier": tier, "step": random.random::<u32>().to_string()});
    let patch = json!({"metadata": {"labels": labels}});
    match random.random_range(0..6) {
        0 => drop(cluster.call("DELETE", &path, Value::Null).await),
        1 | 2 => drop(create(cluster, &name, "1").await),
        _ => drop(cluster.patch(&path, "merge-patch+json", patch).await),
    }
}

#[tokio::test]
async fn each_of_many_watches_equals_a_single_watch() {
    let cluster = Cluster::start().await;
    let mut random = StdRng::seed_from_u64(1);
    let start = cluster.replica.revision();

    // The watches join one by one, so that some start before the log and some behind it.
    let mut readers = Vec::new();
    for number in 0..WATCHES * 2 {
        let selector = number % SELECTORS.len();
        let after = random.random_range(start..=cluster.replica.revision());
        let watch = cluster.watch(&watch_path(SELECTORS[selector], after)).await;
        readers.push((selector, after, tokio::spawn(events_before_last(watch))));
        for _ in 0..4 {
            change_an_object(&cluster, &mut random).await;
        }
    }
    create(&cluster, "last", "1").await;
    let mut received = Vec::new();
    for (selector, after, reader) in readers {
        received.push((selector, after, reader.await.unwrap()));
    }

    for (selector, after, events) in received {
        let single = cluster.watch(&watch_path(SELECTORS[selector], after)).await;
        assert_eq!(events, events_before_last(single).await, "after {after}");
    }
}

#[tokio::test]
async fn stalled_watches_delay_no_other_and_lose_nothing() {
    let cluster = Cluster::start().await;
    let start = cluster.replica.revision();
    let mut stalled = open_watches(&cluster, WATCHES, start).await;
    let mut live = cluster.watch(&watch_path("", start)).await;
    create(&cluster, "first", "1").await;
    assert_eq!(live.next_summary().await, "ADDED first");
    for watch in &mut stalled {
        assert_eq!(watch.next_summary().await, "ADDED first");
    }

    // Together, these objects exceed the size of the log.
    let large = "x".repeat(1_000_000);
    let names = (0..9).map(|number| format!("large-{number}"));
    for name in names.clone() {
        create(&cluster, &name, &large).await;
        assert_eq!(live.next_summary().await, format!("ADDED {name}"));
    }
    for name in names {
        assert_eq!(stalled[0].next_summary().await, format!("ADDED {name}"));
    }
    create(&cluster, "last", "1").await;
    assert_eq!(stalled[0].next_summary().await, "ADDED last");

    let revision = cluster.replica.revision();
    let compaction = cluster.replica.propose(Command::Compact { revision });
    compaction.await.unwrap();
    let (event_type, status) = stalled[1].next().await.unwrap();
    assert_eq!(
        (event_type.as_str(), &status["code"]),
        ("ERROR", &json!(410))
    );
}

#[tokio::test]
async fn one_write_carries_all_waiting_events_in_protobuf() {
    let cluster = Cluster::start().await;
    let start = cluster.replica.revision();
    let request = Request::builder()
        .uri(watch_path("", start))
        .header("accept", "application/vnd.kubernetes.protobuf");
    let request = request.body(Bytes::new()).unwrap();
    let mut body = cluster.raw(Some(admin()), request).await.into_body();
    let mut others = open_watches(&cluster, WATCHES, start).await;

    let mut expected = Vec::new();
    for name in ["a", "b", "c"] {
        let event = json!({"type": "ADDED", "object": create(&cluster, name, "1").await});
        expected.extend(trireme_rules::protobuf::encode_event(&event).unwrap());
        assert_eq!(others[0].next_summary().await, format!("ADDED {name}"));
    }
    let frame = body.frame().await.unwrap().unwrap();
    assert_eq!(frame.into_data().unwrap(), expected);
}
