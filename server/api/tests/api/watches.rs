//! Tests for watches: ordering, no gaps or duplicates, selectors and bookmarks.

use serde_json::{Value, json};
use trireme_state::Command;

use crate::cluster::{CONFIG_MAPS, Cluster, PODS, admin, config_map, pod, version};

#[tokio::test]
async fn watch_resumes_from_list_resource_version() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("before", "1"))
        .await
        .ok();
    let list = cluster.get(CONFIG_MAPS).await.ok();
    let created = cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    let mut watch = cluster
        .watch(&format!(
            "{CONFIG_MAPS}?watch=true&resourceVersion={}",
            version(&list)
        ))
        .await;
    let (event_type, object) = watch.next().await.unwrap();
    assert_eq!((event_type.as_str(), &object), ("ADDED", &created));
    cluster
        .patch(
            &format!("{CONFIG_MAPS}/a"),
            "merge-patch+json",
            json!({"data": {"key": "2"}}),
        )
        .await
        .ok();
    let (event_type, changed) = watch.next().await.unwrap();
    assert_eq!(
        (event_type.as_str(), &changed["data"]["key"]),
        ("MODIFIED", &json!("2"))
    );
    cluster
        .call("DELETE", &format!("{CONFIG_MAPS}/a"), Value::Null)
        .await
        .ok();
    let (event_type, deleted) = watch.next().await.unwrap();
    assert_eq!(event_type, "DELETED");
    assert_eq!(deleted["data"], changed["data"]);
    assert!(version(&deleted) > version(&changed));

    // A watch from an intermediate resourceVersion replays the remaining events.
    let mut again = cluster
        .watch(&format!(
            "{CONFIG_MAPS}?watch=true&resourceVersion={}",
            version(&changed)
        ))
        .await;
    assert_eq!(again.next().await.unwrap(), ("DELETED".to_owned(), deleted));
}

#[tokio::test]
async fn watch_without_version_starts_with_existing_objects() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    let mut watch = cluster.watch(&format!("{CONFIG_MAPS}?watch=1")).await;
    assert_eq!(watch.next_summary().await, "ADDED a");
    cluster
        .call("POST", CONFIG_MAPS, config_map("b", "1"))
        .await
        .ok();
    assert_eq!(watch.next_summary().await, "ADDED b");
}

#[tokio::test]
async fn initial_events_end_with_a_bookmark() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    let options = "watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut watch = cluster.watch(&format!("{CONFIG_MAPS}?{options}")).await;
    assert_eq!(watch.next_summary().await, "ADDED a");
    let (event_type, bookmark) = watch.next().await.unwrap();
    assert_eq!(event_type, "BOOKMARK");
    assert_eq!(bookmark["kind"], "ConfigMap");
    assert_eq!(
        bookmark["metadata"]["annotations"]["k8s.io/initial-events-end"],
        "true"
    );
    cluster
        .call("POST", CONFIG_MAPS, config_map("b", "1"))
        .await
        .ok();
    assert_eq!(watch.next_summary().await, "ADDED b");
    cluster
        .get(&format!("{CONFIG_MAPS}?watch=true&sendInitialEvents=true"))
        .await
        .assert_error(
            422,
            "Invalid",
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        );
}

#[tokio::test]
async fn selector_transitions_become_added_and_deleted_events() {
    let cluster = Cluster::start().await;
    let list = cluster.get(PODS).await.ok();
    let path = format!(
        "{PODS}?watch=true&labelSelector=app=web&resourceVersion={}",
        version(&list)
    );
    let mut watch = cluster.watch(&path).await;
    let on_node = format!(
        "{PODS}?watch=true&fieldSelector=spec.nodeName=n1&resourceVersion={}",
        version(&list)
    );
    let mut node = cluster.watch(&on_node).await;

    let mut other = pod("a");
    other["metadata"]["labels"] = json!({"app": "other"});
    cluster.call("POST", PODS, other).await.ok();
    let relabel = |label: &str| json!({"metadata": {"labels": {"app": label}}});
    let path = format!("{PODS}/a");
    cluster
        .patch(&path, "merge-patch+json", relabel("web"))
        .await
        .ok();
    cluster
        .patch(
            &path,
            "merge-patch+json",
            json!({"metadata": {"annotations": {"x": "y"}}}),
        )
        .await
        .ok();
    cluster
        .patch(&path, "merge-patch+json", relabel("other"))
        .await
        .ok();
    assert_eq!(watch.next_summary().await, "ADDED a");
    assert_eq!(watch.next_summary().await, "MODIFIED a");
    let (event_type, last) = watch.next().await.unwrap();
    assert_eq!(
        (
            event_type.as_str(),
            last["metadata"]["labels"]["app"].as_str()
        ),
        ("DELETED", Some("web"))
    );

    let binding = json!({"target": {"kind": "Node", "name": "n1"}});
    cluster
        .call("POST", &format!("{path}/binding"), binding)
        .await
        .ok();
    assert_eq!(node.next_summary().await, "ADDED a");
    cluster
        .call("DELETE", &path, json!({"gracePeriodSeconds": 0}))
        .await
        .ok();
    assert_eq!(node.next_summary().await, "DELETED a");
}

#[tokio::test]
async fn a_version_that_the_cluster_has_not_reached_is_expired() {
    let cluster = Cluster::start().await;
    let future = cluster.replica.revision() + 1000;
    for collection in [
        format!("{CONFIG_MAPS}?"),
        format!("{PODS}?fieldSelector=spec.nodeName=n1&"),
    ] {
        let path = format!("{collection}watch=true&resourceVersion={future}");
        let mut watch = cluster.watch(&path).await;
        let (event_type, status) = watch.next().await.unwrap();
        assert_eq!(event_type, "ERROR");
        assert_eq!(status["code"], 410);
        assert_eq!(
            status["details"]["causes"][0]["reason"],
            "ResourceVersionTooLarge"
        );
        assert_eq!(watch.next_summary().await, "end");
    }
}

#[tokio::test]
async fn a_compacted_version_is_expired() {
    let cluster = Cluster::start().await;
    let list = cluster.get(CONFIG_MAPS).await.ok();
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();

    let revision = cluster.replica.revision();
    cluster
        .replica
        .propose(Command::Compact { revision })
        .await
        .unwrap();

    let mut watch = cluster
        .watch(&format!(
            "{CONFIG_MAPS}?watch=true&resourceVersion={}",
            version(&list)
        ))
        .await;
    let (event_type, status) = watch.next().await.unwrap();
    assert_eq!(event_type, "ERROR");
    assert_eq!(
        (&status["code"], &status["reason"]),
        (&json!(410), &json!("Expired"))
    );
    assert!(
        status["message"]
            .as_str()
            .unwrap()
            .starts_with("too old resource version")
    );
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn idle_watch_sends_bookmarks_and_times_out() {
    let cluster = Cluster::start().await;
    let list = cluster.get(PODS).await.ok();
    let options = "watch=true&allowWatchBookmarks=true&timeoutSeconds=3";
    let mut watch = cluster
        .watch(&format!(
            "{PODS}?{options}&resourceVersion={}",
            version(&list)
        ))
        .await;
    let other = cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    let (event_type, bookmark) = watch.next().await.unwrap();
    assert_eq!(event_type, "BOOKMARK");
    assert!(version(&bookmark) >= version(&other));
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn tables_are_watched_with_their_columns_once() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    cluster
        .call("POST", CONFIG_MAPS, config_map("b", "1"))
        .await
        .ok();
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let path = format!("{CONFIG_MAPS}?watch=true&timeoutSeconds=1");
    let text = cluster
        .send(Some(admin()), "GET", &path, &accept, "")
        .await
        .body;
    let lines: Vec<Value> = text
        .as_str()
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(lines.len(), 2);
    assert_eq!(lines[0]["object"]["kind"], "Table");
    assert!(lines[0]["object"]["columnDefinitions"].is_array());
    assert!(lines[1]["object"]["columnDefinitions"].is_null());
    assert_eq!(lines[1]["object"]["rows"][0]["cells"][0], "b");
}

#[tokio::test]
async fn tables_and_metadata_use_the_requested_version() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    for (shape, end, inner) in [
        ("Table", "", "/rows/0/object"),
        ("Table", "/a", "/rows/0/object"),
        (
            "Table",
            "?watch=true&timeoutSeconds=1",
            "/object/rows/0/object",
        ),
        ("PartialObjectMetadataList", "", "/items/0"),
        ("PartialObjectMetadata", "/a", ""),
    ] {
        let accept = format!("application/json;as={shape};v=v1beta1;g=meta.k8s.io");
        let path = format!("{CONFIG_MAPS}{end}");
        let accept = [("accept", &*accept)];
        let response = cluster
            .send(Some(admin()), "GET", &path, &accept, "")
            .await
            .ok();
        let inner = response
            .pointer(inner)
            .unwrap_or_else(|| panic!("{response}"));
        assert_eq!(inner["apiVersion"], "meta.k8s.io/v1beta1", "{response}");
        assert!(
            !response.to_string().contains("meta.k8s.io/v1\""),
            "{response}"
        );
    }
}

#[tokio::test]
async fn many_writes_reach_every_watcher_in_order() {
    let cluster = Cluster::start().await;
    let list = cluster.get(CONFIG_MAPS).await.ok();
    let path = format!(
        "{CONFIG_MAPS}?watch=true&resourceVersion={}",
        version(&list)
    );
    let mut one = cluster.watch(&path).await;
    for index in 0..300 {
        cluster
            .call(
                "POST",
                CONFIG_MAPS,
                config_map(&format!("c{index:03}"), "1"),
            )
            .await
            .ok();
    }
    let mut late = cluster.watch(&path).await;
    for index in 0..300 {
        let expected = format!("ADDED c{index:03}");
        assert_eq!(one.next_summary().await, expected);
        assert_eq!(late.next_summary().await, expected);
    }
}
