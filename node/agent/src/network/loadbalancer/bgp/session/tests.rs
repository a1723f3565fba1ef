//! Sessions with a scripted router, for the errors that a real router does not make. BIRD is the peer in the end-to-end tests.

use super::*;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = (19 + body.len() as u16).to_be_bytes();
    [&[0xff; 16][..], &length, &[kind], body].concat()
}

fn open(version: u8, asn: u8, hold_time_s: u8, identifier: u8, parameters: &[u8]) -> Vec<u8> {
    let length = parameters.len() as u8;
    let fields = [version, 0, asn, 0, hold_time_s, 0, 0, 0, identifier, length];
    frame(OPEN, &[&fields, parameters].concat())
}

fn greeting(hold_time_s: u8) -> Vec<u8> {
    [open(4, 2, hold_time_s, 1, &[]), frame(KEEPALIVE, &[])].concat()
}

fn route(text: &str) -> Routes {
    Routes::from([(text.parse().unwrap(), Attributes::default())])
}

/// Starts a router that sends `script`. Its task returns the type and the body of each message that it receives.
async fn router(script: Vec<u8>) -> (Peer, tokio::task::JoinHandle<Vec<(u8, Vec<u8>)>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let spec = json!({"myASN": 1, "peerASN": 2, "peerAddress": "127.0.0.1", "peerPort": port});
    let task = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&script).await.unwrap();
        let mut received = Vec::new();
        let mut header = [0; 19];
        while stream.read_exact(&mut header).await.is_ok() {
            let mut body = vec![0; usize::from(u16::from_be_bytes([header[16], header[17]])) - 19];
            stream.read_exact(&mut body).await.unwrap();
            received.push((header[18], body));
        }
        received
    });
    (Peer::parse(&json!({"spec": spec})).unwrap(), task)
}

/// Runs a session until it fails, and returns the messages that the router received.
async fn messages_until_failure(script: Vec<u8>) -> Vec<(u8, Vec<u8>)> {
    let (peer, router) = router(script).await;
    let (_sender, mut routes) = watch::channel(route("192.0.2.1/32"));
    if let Ok(connection) = connect(&peer).await {
        let _ = exchange(connection, &peer, &mut routes, |_| {}).await;
    }
    router.await.unwrap()
}

#[tokio::test]
async fn every_error_is_answered_with_its_notification() {
    let after_greeting = |message: Vec<u8>| [greeting(90), message].concat();
    let mut unsynchronized = frame(KEEPALIVE, &[]);
    unsynchronized[0] = 0;
    for (script, expected) in [
        (unsynchronized, vec![1, 1]),
        (frame(KEEPALIVE, &[0]), vec![1, 2, 0, 20]),
        (frame(9, &[]), vec![1, 3, 9]),
        (open(4, 2, 90, 1, &[2, 9]), vec![2, 0]),
        (open(3, 2, 90, 1, &[]), vec![2, 1, 0, 4]),
        (open(4, 3, 90, 1, &[]), vec![2, 2]),
        (open(4, 2, 90, 0, &[]), vec![2, 3]),
        (open(4, 2, 90, 1, &[1, 0]), vec![2, 4]),
        (open(4, 2, 2, 1, &[]), vec![2, 6]),
        (after_greeting(frame(UPDATE, &[0, 9, 0, 0])), vec![3, 1]),
        (frame(KEEPALIVE, &[]), vec![5, 1]),
        (open(4, 2, 90, 1, &[]).repeat(2), vec![5, 2]),
        (after_greeting(open(4, 2, 90, 1, &[])), vec![5, 3]),
    ] {
        let received = messages_until_failure(script).await;
        assert_eq!(received.last(), Some(&(NOTIFICATION, expected)));
    }
}

#[tokio::test]
async fn a_silent_peer_gets_keepalives_until_the_shorter_hold_time_expires() {
    let received = messages_until_failure(greeting(3)).await;
    let keepalives = received.iter().filter(|(kind, _)| *kind == KEEPALIVE);
    assert!((2..=4).contains(&keepalives.count()), "{received:?}");
    assert_eq!(received.last(), Some(&(NOTIFICATION, vec![4, 0])));
}

#[tokio::test]
async fn a_resumed_session_withdraws_stale_routes_and_ends_with_cease() {
    let (peer, router) = router(greeting(0)).await;
    let connection = connect(&peer).await.unwrap();
    let (published, mut latest) = watch::channel(connection.clone());
    let (_sender, mut routes) = watch::channel(route("192.0.2.1/32"));
    let publish = |connection: &Connection| drop(published.send_replace(connection.clone()));
    tokio::select! {
        _ = exchange(connection, &peer, &mut routes, publish) => panic!("the session failed"),
        _ = latest.changed() => {}
    }

    let connection = latest.borrow().clone();
    let (_, mut routes) = watch::channel(route("192.0.2.2/32"));
    let _ = exchange(connection, &peer, &mut routes, |_| {}).await;

    // With a hold time of 0, the only KEEPALIVE is the one that confirms the OPEN message.
    let received = router.await.unwrap();
    let kinds: Vec<u8> = received.iter().map(|(kind, _)| *kind).collect();
    assert_eq!(
        kinds,
        [OPEN, KEEPALIVE, UPDATE, UPDATE, UPDATE, NOTIFICATION]
    );
    assert_eq!(received[4].1, [0, 5, 32, 192, 0, 2, 1, 0, 0]);
    assert_eq!(received[5].1, [6, 3]);
}
