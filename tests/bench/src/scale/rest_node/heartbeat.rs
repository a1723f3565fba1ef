//! The heartbeats of Trireme's agent, sent over a REST node's connection.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::{Frame, Incoming};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use trireme_client::v1::HeartbeatReply;
use trireme_model::heartbeat;

use super::LEASES;
use crate::scale::client::Client;
use crate::scale::hollow_node::HollowNode;

/// A gRPC frame with an empty message: a compression flag and a length.
const EMPTY_GRPC_FRAME: &[u8] = &[0; 5];

/// The requests and replies of a `Heartbeats/Send` call.
type HeartbeatStream = (mpsc::Sender<()>, Incoming);

/// Sends heartbeats, and renews the Lease as often as the server requests. Returns only on a permanent error.
pub async fn run(client: &Client, node: &HollowNode) -> anyhow::Result<()> {
    let mut ticks = node.ticks(heartbeat::INTERVAL);
    let path = format!("{LEASES}/{}", node.name);
    let mut renewed: Option<Instant> = None;
    let mut stream = None;
    loop {
        let now = ticks.tick().await;
        let mut reply = send(client, &mut stream).await;
        if reply.is_none() {
            reply = send(client, &mut stream).await;
        }
        let Some(interval) = reply else {
            continue;
        };
        if interval > heartbeat::INTERVAL {
            ticks.reset_after(heartbeat::PAUSE);
        }
        if !interval.is_zero() && renewed.is_none_or(|at| now >= at + interval) {
            let lease = heartbeat::lease(&node.name, interval, trireme_client::now());
            client.patch(&path, &lease).await?;
            renewed = Some(now);
        }
    }
}

/// Sends one heartbeat, and returns the interval at which the Lease must be renewed, or zero if it is unknown. After a
/// failure, the next call opens a new stream.
async fn send(client: &Client, stream: &mut Option<HeartbeatStream>) -> Option<Duration> {
    let (requests, mut replies) = match stream.take() {
        Some(open) => open,
        None => {
            let (requests, mut receiver) = mpsc::channel(1);
            let frames = futures_util::stream::poll_fn(move |context| {
                let frame = |()| Ok(Frame::data(Bytes::from_static(EMPTY_GRPC_FRAME)));
                receiver.poll_recv(context).map(|next| next.map(frame))
            });
            let path = "/trireme.v1.Heartbeats/Send";
            let body = StreamBody::new(frames).boxed_unsync();
            let response = client
                .send(&Method::POST, path, "application/grpc", body)
                .await
                .ok()?;
            if let Some(status) = tonic::Status::from_header_map(response.headers()) {
                return (status.code() == tonic::Code::Unimplemented)
                    .then_some(heartbeat::INTERVAL);
            }
            (requests, response.into_body())
        }
    };
    requests.send(()).await.ok()?;
    let frame = replies.frame().await?.ok()?.into_data().ok()?;
    let reply = HeartbeatReply::decode(frame.get(EMPTY_GRPC_FRAME.len()..)?).ok()?;
    *stream = Some((requests, replies));
    Some(Duration::from_secs(reply.lease_renew_seconds.into()))
}
