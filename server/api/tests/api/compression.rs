//! Tests for APIResponseCompression.

use std::io::Read as _;
use std::sync::Arc;

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use serde_json::Value;
use trireme_api::{BlockingPool, Body};

use crate::cluster::{CONFIG_MAPS, Cluster, admin, config_map};

/// Starts a cluster with enough data that a list of its ConfigMaps is streamed.
async fn start() -> Cluster {
    let cluster = Cluster::start().await;
    cluster.api.offload_to(Arc::new(BlockingPool));
    for name in ["a", "b", "c", "d", "e"] {
        let object = config_map(name, &name.repeat(500_000));
        cluster.call("POST", CONFIG_MAPS, object).await.ok();
    }
    cluster
}

async fn get(cluster: &Cluster, path: &str, encodings: &str) -> Response<Body> {
    let request = Request::get(path).header("accept-encoding", encodings);
    let request = request.body(Bytes::new()).unwrap();
    let response = cluster.raw(Some(admin()), request).await;
    assert_eq!(response.status(), 200);
    response
}

#[tokio::test]
async fn large_objects_and_lists_are_compressed() {
    let cluster = start().await;
    for path in [format!("{CONFIG_MAPS}/a"), CONFIG_MAPS.to_owned()] {
        let response = get(&cluster, &path, "deflate, gzip").await;
        assert_eq!(response.headers()["content-encoding"], "gzip");
        assert_eq!(response.headers()["vary"], "Accept-Encoding");

        let compressed = response.into_body().collect().await.unwrap().to_bytes();
        let mut json = Vec::new();
        GzDecoder::new(&compressed[..])
            .read_to_end(&mut json)
            .unwrap();
        let decoded: Value = serde_json::from_slice(&json).unwrap();
        assert!(decoded == cluster.get(&path).await.ok(), "{path}");
    }
}

#[tokio::test]
async fn watches_and_clients_without_gzip_get_no_compression() {
    let cluster = start().await;
    for (query, encodings) in [("?watch=true", "gzip"), ("", "br"), ("", "gzip;q=0")] {
        let response = get(&cluster, &format!("{CONFIG_MAPS}{query}"), encodings).await;
        assert!(!response.headers().contains_key("content-encoding"));
    }
}
