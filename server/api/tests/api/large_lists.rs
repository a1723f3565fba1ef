//! Tests for collections that are too large to hold in memory: streamed lists, initial watch events and
//! deletecollection.

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use trireme_api::Body;
use trireme_proto::v1;
use trireme_proto::v1::resources_client::ResourcesClient;
use trireme_rules::protobuf;
use trireme_state::Command;

use crate::cluster::{CONFIG_MAPS, Cluster, admin, config_map};
use crate::transport::{resource, serve_cluster};

/// The objects total 3 MiB, which the server reads in four chunks.
const OBJECTS: usize = 20;
const OBJECT_BYTES: usize = 150 << 10;
const JSON: &str = "application/json";

fn name(index: usize) -> String {
    format!("c{index:02}")
}

fn all_names() -> Vec<String> {
    (0..OBJECTS).map(name).collect()
}

/// Starts a cluster with a large collection of ConfigMaps. The first 13 have the label `early=true`.
pub async fn large_collection() -> Cluster {
    let cluster = Cluster::start().await;
    for index in 0..OBJECTS {
        let mut object = config_map(&name(index), &"x".repeat(OBJECT_BYTES));
        object["data"]["text"] = "a: \"b\"\n  c\n\n".into();
        object["metadata"]["labels"] = json!({"early": (index < 13).to_string()});
        cluster.call("POST", CONFIG_MAPS, object).await.ok();
    }
    cluster
}

pub async fn open(cluster: &Cluster, path: &str, accept: &str) -> Response<Body> {
    let request = Request::get(path).header("accept", accept);
    let request = request.body(Bytes::new()).unwrap();
    let response = cluster.raw(Some(admin()), request).await;
    assert_eq!(response.status(), 200, "{path} {accept}");
    response
}

fn is_streamed(response: &Response<Body>) -> bool {
    response.body().size_hint().exact().is_none()
}

/// Decodes a list. Drops the cells of a Table's age column, which depend on the time of the request.
async fn decode(response: Response<Body>) -> Value {
    let (head, body) = response.into_parts();
    let bytes = body.collect().await.unwrap().to_bytes();
    let mut list: Value = match head.headers["content-type"].to_str().unwrap() {
        JSON => serde_json::from_slice(&bytes).unwrap(),
        "application/yaml" => trireme_yaml::from_str(str::from_utf8(&bytes).unwrap()).unwrap(),
        _ => protobuf::decode(&bytes).unwrap(),
    };
    let rows = list.get_mut("rows").and_then(Value::as_array_mut);
    for row in rows.into_iter().flatten() {
        row["cells"].as_array_mut().unwrap().pop();
    }
    list
}

fn names(list: &Value) -> Vec<String> {
    let items = list["items"].as_array().unwrap().iter();
    let name = |item: &Value| item["metadata"]["name"].as_str().unwrap().to_owned();
    items.map(name).collect()
}

/// Reads a list in pages that are too small to be streamed, and joins them.
async fn list_in_small_pages(cluster: &Cluster, path: &str, accept: &str) -> Value {
    let mut token = String::new();
    let mut elements = Vec::new();
    loop {
        let page = open(cluster, &format!("{path}&limit=5&continue={token}"), accept).await;
        assert!(!is_streamed(&page));
        let mut page = decode(page).await;
        let field = if page["kind"] == "Table" {
            "rows"
        } else {
            "items"
        };
        elements.extend(page[field].as_array().into_iter().flatten().cloned());
        token = page["metadata"]["continue"].as_str().unwrap_or("").into();
        if token.is_empty() {
            page[field] = elements.into();
            return page;
        }
    }
}

async fn write_and_compact(cluster: &Cluster) {
    let object = config_map("new", "1");
    cluster.call("POST", CONFIG_MAPS, object).await.ok();
    let revision = cluster.replica.revision();
    let compact = Command::Compact { revision };
    cluster.replica.propose(compact).await.unwrap();
}

#[tokio::test]
async fn a_streamed_list_equals_its_pages_in_every_format() {
    let cluster = large_collection().await;
    let meta = |shape: &str, version: &str| format!(";as={shape};g=meta.k8s.io;v={version}");
    for (accept, query) in [
        (JSON.to_owned(), ""),
        (JSON.to_owned(), "labelSelector=early=true"),
        (
            JSON.to_owned() + &meta("Table", "v1"),
            "includeObject=Object",
        ),
        (JSON.to_owned() + &meta("Table", "v1beta1"), ""),
        (
            JSON.to_owned() + &meta("PartialObjectMetadataList", "v1"),
            "",
        ),
        ("application/yaml".to_owned(), "labelSelector=early=true"),
        ("application/yaml".to_owned() + &meta("Table", "v1"), ""),
        (protobuf::MEDIA_TYPE.to_owned(), ""),
    ] {
        let path = format!("{CONFIG_MAPS}?{query}");
        let expected = list_in_small_pages(&cluster, &path, &accept).await;
        let response = open(&cluster, &path, &accept).await;
        assert!(is_streamed(&response), "{accept} {query}");
        // `assert_eq!` would print megabytes.
        assert!(decode(response).await == expected, "{accept} {query}");
    }

    let pretty = open(&cluster, &format!("{CONFIG_MAPS}?pretty=true"), JSON).await;
    let pretty = pretty.into_body().collect().await.unwrap().to_bytes();
    assert!(pretty.starts_with(b"{\n  \"kind\": \"ConfigMapList\",\n"));
    assert!(pretty.ends_with(b"\n    }\n  ]\n}"));
}

#[tokio::test]
async fn streamed_pages_show_one_revision_and_continue_where_they_end() {
    let cluster = large_collection().await;
    let mut opened = Vec::new();
    for (accept, selector, remaining, total) in [
        (JSON, "", json!(8), OBJECTS),
        (protobuf::MEDIA_TYPE, "", json!(8), OBJECTS),
        (JSON, "early=true", Value::Null, 13),
    ] {
        let path = format!("{CONFIG_MAPS}?labelSelector={selector}&limit=12");
        let response = open(&cluster, &path, accept).await;
        assert!(is_streamed(&response));
        opened.push((response, path, remaining, total));
    }
    let revision = cluster.replica.revision().to_string();
    let deleted = format!("{CONFIG_MAPS}/c11");
    cluster.call("DELETE", &deleted, Value::Null).await.ok();
    let created = config_map("c10a", "1");
    cluster.call("POST", CONFIG_MAPS, created).await.ok();
    for (response, path, remaining, total) in opened {
        let first = decode(response).await;
        assert_eq!(names(&first), all_names()[..12]);
        assert_eq!(first["metadata"]["resourceVersion"], revision);
        assert_eq!(first["metadata"]["remainingItemCount"], remaining);
        let token = first["metadata"]["continue"].as_str().unwrap();
        let rest = cluster.get(&format!("{path}&continue={token}")).await.ok();
        assert_eq!(names(&rest), all_names()[12..total]);
        assert_eq!(rest["metadata"], json!({"resourceVersion": revision}));
    }
}

#[tokio::test]
async fn a_streamed_list_shows_one_revision_wherever_the_collection_changes() {
    // These positions include both ends of a chunk, and the end of the collection.
    for index in [0, OBJECTS - 3, OBJECTS - 2, OBJECTS - 1] {
        let cluster = large_collection().await;
        let path = format!("{CONFIG_MAPS}/{}", name(index));
        for (method, path, body) in [
            (
                "PUT",
                path.as_str(),
                config_map(&name(index), &"y".repeat(OBJECT_BYTES)),
            ),
            ("DELETE", &path, Value::Null),
            ("POST", CONFIG_MAPS, config_map(&name(index), "new")),
        ] {
            let expected = decode(open(&cluster, CONFIG_MAPS, JSON).await).await;
            let response = open(&cluster, CONFIG_MAPS, JSON).await;
            cluster.call(method, path, body).await.ok();
            assert!(decode(response).await == expected, "{method} {index}");
        }
    }
}

#[tokio::test]
async fn compaction_during_a_list_or_the_initial_events_is_an_error() {
    let cluster = large_collection().await;
    let mut lists = Vec::new();
    for accept in [JSON, "application/yaml", protobuf::MEDIA_TYPE] {
        lists.push(open(&cluster, CONFIG_MAPS, accept).await);
    }
    let path = format!(
        "{CONFIG_MAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"
    );
    let mut watch = cluster.watch(&path).await;
    write_and_compact(&cluster).await;
    for list in lists {
        let error = list.into_body().collect().await.expect_err("an error");
        assert!(error.to_string().contains("too old resource version"));
    }
    let (event_type, status) = loop {
        let event = watch.next().await.unwrap();
        if event.0 != "ADDED" {
            break event;
        }
    };
    assert_eq!(
        (event_type.as_str(), &status["code"]),
        ("ERROR", &json!(410))
    );
    assert_eq!(watch.next_summary().await, "end");
}

#[tokio::test]
async fn a_watch_sends_all_initial_objects_before_later_events() {
    let cluster = large_collection().await;
    let mut watch = cluster.watch(&format!("{CONFIG_MAPS}?watch=1")).await;
    let last = format!("{CONFIG_MAPS}/c19");
    cluster.call("DELETE", &last, Value::Null).await.ok();
    for name in all_names() {
        assert_eq!(watch.next_summary().await, format!("ADDED {name}"));
    }
    assert_eq!(watch.next_summary().await, "DELETED c19");
}

#[tokio::test]
async fn stored_events_are_read_in_pages_of_bounded_size() {
    let cluster = large_collection().await;
    let start = b"/registry/configmaps/default/";
    let end = b"/registry/configmaps/default0";
    let mut after = 0;
    let mut sizes = Vec::new();
    while after < cluster.replica.revision() {
        cluster.replica.with_state(&mut |view| {
            let page = trireme_state::events(view, start, end, after, 1000).unwrap();
            sizes.push(page.revisions.len());
            after = page.through;
        });
    }
    assert_eq!(sizes, [7, 7, 6]);
}

#[tokio::test]
async fn delete_collection_has_deleted_everything_when_its_response_starts() {
    let cluster = large_collection().await;
    let request = Request::delete(format!("{CONFIG_MAPS}?labelSelector=early=true"));
    let request = request.body(Bytes::new()).unwrap();
    let response = cluster.raw(Some(admin()), request).await;
    assert!(is_streamed(&response));
    let left = cluster.get(CONFIG_MAPS).await.ok();
    assert_eq!(names(&left), all_names()[13..]);
    assert_eq!(names(&decode(response).await), all_names()[..13]);
}

#[tokio::test]
async fn delete_collection_survives_compaction_and_spares_newer_objects() {
    let cluster = large_collection().await;
    let revision = cluster.replica.revision();
    let path = format!("{CONFIG_MAPS}?watch=1&resourceVersion={revision}");
    let mut watch = cluster.watch(&path).await;
    let request = Request::delete(CONFIG_MAPS).body(Bytes::new()).unwrap();
    let mut deleting = Box::pin(cluster.raw(Some(admin()), request));

    // The request makes no progress while it is not polled.
    tokio::select! {
        biased;
        event = watch.next_summary() => assert_eq!(event, "DELETED c00"),
        _ = &mut deleting => panic!("the deletion ended before its first event"),
    }
    write_and_compact(&cluster).await;
    let response = deleting.await;
    assert_eq!(response.status(), 200);

    let revision = cluster.replica.revision();
    let compact = Command::Compact { revision };
    cluster.replica.propose(compact).await.unwrap();
    assert_eq!(names(&decode(response).await), all_names());
    assert_eq!(names(&cluster.get(CONFIG_MAPS).await.ok()), ["new"]);
}

#[tokio::test]
async fn delete_collection_deletes_the_objects_that_its_response_leaves_out() {
    let cluster = Cluster::start().await;
    for index in 0..10 {
        let object = config_map(&name(index), &"x".repeat(1_000_000));
        cluster.call("POST", CONFIG_MAPS, object).await.ok();
    }
    let deleted = cluster.call("DELETE", CONFIG_MAPS, Value::Null).await.ok();
    assert!((6..=8).contains(&names(&deleted).len()));
    assert!(names(&cluster.get(CONFIG_MAPS).await.ok()).is_empty());
}

#[tokio::test]
async fn custom_resources_are_converted_chunk_by_chunk() {
    let cluster = Cluster::start().await;
    let webhook = crate::conversion_webhook::webhook().await;
    let crd = crate::conversion_webhook::crd(&webhook.config);
    cluster.create_crd(crd).await;
    let create = async |name: &str| {
        let mut tab = crate::conversion_webhook::tab(name, 7);
        tab["metadata"]["annotations"] = json!({"padding": "x".repeat(OBJECT_BYTES)});
        let path = "/apis/example.com/v1/tabs";
        cluster.call("POST", path, tab).await.ok();
    };
    for name in all_names() {
        create(&name).await;
    }
    let converted = "/apis/example.com/v2/tabs";
    let list = cluster.get(converted).await.ok();
    assert_eq!(names(&list), all_names());
    assert_eq!(list["items"][OBJECTS - 1]["spec"], json!({"replicas": 7}));
    assert_eq!(*webhook.calls.lock().unwrap(), [2, 7, 7, 4]);

    // The webhook fails for this object, which is in the last chunk.
    create("odd").await;
    let body = open(&cluster, converted, JSON).await.into_body();
    let error = body.collect().await.expect_err("an error");
    assert!(error.to_string().contains("no odd ones"), "{error}");
}

#[tokio::test]
async fn grpc_replies_are_streamed_as_one_message() {
    let server = serve_cluster(large_collection().await).await;
    let executor = std::sync::Arc::new(trireme_api::BlockingPool);
    server.cluster.api.offload_to(executor);
    let admin = server.ca.issue("admin", trireme_api::MASTERS);
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let item_names = |reply: &v1::ListReply| {
        let parse = |item: &v1::Object| serde_json::from_slice(&item.json).unwrap();
        names(&json!({"items": reply.items.iter().map(parse).collect::<Vec<Value>>()}))
    };
    let list = v1::ListRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        ..Default::default()
    };
    let reply = client.list(list).await.unwrap().into_inner();
    assert_eq!(item_names(&reply), all_names());
    let revision = server.cluster.replica.revision().to_string();
    assert_eq!(
        (reply.resource_version, reply.r#continue),
        (revision, String::new())
    );

    let table = v1::TableRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        ..Default::default()
    };
    let table = client.table(table).await.unwrap().into_inner();
    let table: Value = serde_json::from_slice(&table.json).unwrap();
    assert_eq!(table["rows"][OBJECTS - 1]["cells"][0], "c19");

    let delete = v1::DeleteCollectionRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        ..Default::default()
    };
    let reply = client.delete_collection(delete).await.unwrap().into_inner();
    assert_eq!(item_names(&reply), all_names());
    assert!(names(&server.cluster.get(CONFIG_MAPS).await.ok()).is_empty());
}
