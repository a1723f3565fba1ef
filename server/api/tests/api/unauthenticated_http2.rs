//! Tests for UnauthenticatedHTTP2DOSMitigation.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, TEST_TIMEOUT};
use crate::transport::{Pair, TestServer, serve_cluster};

/// The number of unauthenticated gRPC calls that one connection can make.
const GRPC_BUDGET: usize = 100;

struct Connection {
    sender: SendRequest<Empty<Bytes>>,
    closed: JoinHandle<hyper::Result<()>>,
}

impl Connection {
    async fn open(server: &TestServer, certificate: Option<&Pair>) -> Connection {
        let io = TokioIo::new(server.dial(certificate, true).await);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
        let closed = tokio::spawn(connection);
        Connection { sender, closed }
    }

    /// Requests a public path, reads the whole response, and returns its status code.
    async fn get_version(&mut self, token: Option<&str>) -> u16 {
        let request = http::Request::get("https://127.0.0.1/version");
        self.send(request, token).await
    }

    /// Calls a public gRPC method, and ignores its gRPC status.
    async fn call_grpc(&mut self, token: Option<&str>) {
        let request = http::Request::post("https://127.0.0.1/grpc.health.v1.Health/Check")
            .header("content-type", "application/grpc");
        assert_eq!(self.send(request, token).await, 200);
    }

    async fn send(&mut self, mut request: http::request::Builder, token: Option<&str>) -> u16 {
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(Empty::new()).unwrap();
        let response = self.sender.send_request(request).await.unwrap();
        let code = response.status().as_u16();
        response.into_body().collect().await.unwrap();
        code
    }
}

#[tokio::test]
async fn unauthenticated_connection_is_closed_after_the_response() {
    let server = serve_cluster(Cluster::start().await).await;
    for (token, code) in [(None, 200), (Some("invalid"), 401)] {
        let mut connection = Connection::open(&server, None).await;
        assert_eq!(connection.get_version(token).await, code);
        let closed = tokio::time::timeout(TEST_TIMEOUT, &mut connection.closed).await;
        assert!(closed.is_ok(), "the connection is still open");
    }
}

#[tokio::test]
async fn unauthenticated_grpc_connection_is_closed_after_its_budget() {
    let server = serve_cluster(Cluster::start().await).await;
    for token in [None, Some("invalid")] {
        let mut connection = Connection::open(&server, None).await;
        for _ in 0..GRPC_BUDGET {
            connection.call_grpc(token).await;
        }
        let closed = tokio::time::timeout(TEST_TIMEOUT, &mut connection.closed).await;
        assert!(closed.is_ok(), "the connection is still open");
    }
}

#[tokio::test]
async fn authenticated_connection_stays_open() {
    let cluster = Cluster::start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"metadata": {"name": "robot"}});
    cluster.call("POST", accounts, account).await.ok();
    let path = format!("{accounts}/robot/token");
    let issued = cluster.call("POST", &path, json!({"spec": {}})).await.ok();
    let token = issued["status"]["token"].as_str();

    let server = serve_cluster(cluster).await;
    let admin = server.ca.issue("root", "system:masters");
    for (certificate, token) in [(Some(&admin), None), (None, token)] {
        let mut connection = Connection::open(&server, certificate).await;
        for _ in 0..GRPC_BUDGET {
            connection.call_grpc(token).await;
        }
        for _ in 0..5 {
            assert_eq!(connection.get_version(token).await, 200);
        }
    }
}
