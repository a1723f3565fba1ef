//! Tests of watches over WebSocket, with tungstenite as the client.

use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};
use trireme_api::MASTERS;

use crate::cluster::{CONFIG_MAPS, Cluster, TEST_TIMEOUT, config_map};
use crate::transport::{TestServer, serve_cluster};

type Socket = WebSocketStream<tokio_rustls::client::TlsStream<tokio::net::TcpStream>>;

async fn watch(server: &TestServer, group: &str, query: &str) -> Result<Socket, Error> {
    let stream = server
        .dial(Some(&server.ca.issue("user", group)), false)
        .await;
    let url = format!("wss://127.0.0.1{CONFIG_MAPS}?watch=true&{query}");
    let (socket, _) = tokio_tungstenite::client_async(url.into_client_request()?, stream).await?;
    Ok(socket)
}

async fn next(socket: &mut Socket) -> Message {
    let received = tokio::time::timeout(TEST_TIMEOUT, socket.next()).await;
    received.unwrap().unwrap().unwrap()
}

async fn next_object(socket: &mut Socket) -> Value {
    let Message::Text(text) = next(socket).await else {
        panic!("expected a text message");
    };
    serde_json::from_str::<Value>(&text).unwrap()["object"].take()
}

async fn close_code(socket: &mut Socket) -> CloseCode {
    match next(socket).await {
        Message::Close(Some(frame)) => frame.code,
        other => panic!("expected a close frame, got {other}"),
    }
}

#[tokio::test]
async fn each_event_is_a_message_until_the_server_stops() {
    let server = serve_cluster(Cluster::start().await).await;
    let large = "é".repeat(200_000);
    for (name, value) in [("a", large.as_str()), ("b", "small")] {
        server
            .cluster
            .call("POST", CONFIG_MAPS, config_map(name, value))
            .await
            .ok();
    }

    let mut socket = watch(&server, MASTERS, "").await.unwrap();
    assert_eq!(
        next_object(&mut socket).await["data"],
        config_map("a", &large)["data"]
    );
    assert_eq!(next_object(&mut socket).await["metadata"]["name"], "b");
    server
        .cluster
        .call("POST", CONFIG_MAPS, config_map("c", "later"))
        .await
        .ok();
    assert_eq!(next_object(&mut socket).await["metadata"]["name"], "c");

    socket.send(Message::Ping("alive".into())).await.unwrap();
    assert_eq!(next(&mut socket).await, Message::Pong("alive".into()));

    server.shutdown.cancel();
    assert!(matches!(
        close_code(&mut socket).await,
        CloseCode::Away | CloseCode::Normal
    ));
}

#[tokio::test]
async fn a_watch_that_times_out_closes_normally() {
    let server = serve_cluster(Cluster::start().await).await;
    let mut socket = watch(&server, MASTERS, "timeoutSeconds=1").await.unwrap();
    assert_eq!(close_code(&mut socket).await, CloseCode::Normal);
}

#[tokio::test]
async fn a_forbidden_watch_is_not_upgraded() {
    let server = serve_cluster(Cluster::start().await).await;
    let Err(Error::Http(response)) = watch(&server, "guests", "").await else {
        panic!("expected an HTTP error");
    };
    assert_eq!(response.status(), 403);
}

#[tokio::test]
async fn the_close_code_says_why_a_watch_ends() {
    let server = serve_cluster(Cluster::start().await).await;
    // The masking keys are zero.
    let cases: [(&str, &[u8], CloseCode); 7] = [
        ("close frame", b"\x88\x82\0\0\0\0\x03\xe9", CloseCode::Away),
        ("unmasked frame", b"\x82\x00", CloseCode::Protocol),
        ("reserved bit", b"\xc2\x80\0\0\0\0", CloseCode::Protocol),
        ("reserved opcode", b"\x83\x80\0\0\0\0", CloseCode::Protocol),
        ("fragmented ping", b"\x09\x80\0\0\0\0", CloseCode::Protocol),
        ("not UTF-8", b"\x81\x81\0\0\0\0\xff", CloseCode::Invalid),
        ("large frame", b"\x82\xfe\xff\xff\0\0\0\0", CloseCode::Size),
    ];
    for (case, frame, expected) in cases {
        let mut socket = watch(&server, MASTERS, "").await.unwrap();
        socket.get_mut().write_all(frame).await.unwrap();
        socket.get_mut().flush().await.unwrap();
        assert_eq!(close_code(&mut socket).await, expected, "{case}");
    }
}
