//! Logs and exec. The server reads them from the node as kubectl would, and converts them to gRPC messages.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use futures_util::{FutureExt, SinkExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};
use tokio_util::task::AbortOnDropHandle;
use trireme_model::status::Status;
use trireme_proto::v2::exec_reply::Output;
use trireme_proto::v2::exec_request::{Input, Start};
use trireme_proto::{v1, v2};

use super::{Call, Replies, Reply, failure, shorten};
use crate::egress::node_client::{self, NodeClient};
use crate::endpoints::stream_proxy;
use crate::request::errors;
use crate::request::params::Params;

/// The channels of `v5.channel.k8s.io`. Each WebSocket message starts with one.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const RESULT: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;
/// kubectl's chunk size.
const STDIN_CHUNK_BYTES: usize = 32 << 10;

type Opened<T> = Result<BoxStream<'static, Result<T, Status>>, Status>;

fn broken(cause: impl std::fmt::Display) -> Status {
    errors::unavailable(format!("the connection to the node failed: {cause}"))
}

pub fn respond<T: 'static>(mut call: Call, opened: Opened<T>) -> Reply<Replies<T>> {
    let audit_guard = call.begin_stream(&opened);
    call.verb = "connect";
    call.into_response(opened.map_err(shorten).map(|messages| {
        messages
            .map(move |message| {
                let _open = &audit_guard;
                message.map_err(failure)
            })
            .boxed()
    }))
}

async fn open(
    call: &mut Call,
    [namespace, pod, subresource]: [&str; 3],
    query: Vec<(&str, String)>,
    request: http::request::Builder,
) -> Result<(http::Response<Incoming>, NodeClient), Status> {
    let resource = v1::Resource {
        group: String::new(),
        version: "v1".into(),
        resource: "pods".into(),
        subresource: subresource.into(),
    };
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(query)
        .finish();
    // As with REST, the audit log shows the command in the URI.
    call.path = format!("{}?{query}", call.path).into();
    let target = call.object(&Some(resource), namespace, pod).await?;
    let (response, node, warnings) = stream_proxy::forward(
        &call.caller(),
        &target,
        &Params::parse(Some(&query)),
        request.body(Bytes::new()).map_err(broken)?,
    )
    .await?;
    call.warnings = warnings;
    Ok((response, node))
}

pub async fn logs(call: &mut Call, request: v2::LogsRequest) -> Opened<v2::LogChunk> {
    let mut query = vec![("container", request.container)];
    query.extend(
        [
            ("follow", request.follow),
            ("previous", request.previous),
            ("timestamps", request.timestamps),
        ]
        .map(|(name, value)| (name, value.to_string())),
    );
    query.extend(
        [
            ("tailLines", request.tail_lines),
            ("sinceSeconds", request.since_seconds),
            ("limitBytes", request.limit_bytes),
        ]
        .iter()
        .filter_map(|(name, value)| Some((*name, value.as_ref()?.to_string()))),
    );

    let (response, node) = open(
        call,
        [&request.namespace, &request.pod, "log"],
        query,
        http::Request::builder(),
    )
    .await?;
    let chunks = node_client::stream_body(response.into_body(), node).into_data_stream();
    Ok(chunks
        .map(|chunk| chunk.map(|data| v2::LogChunk { data }).map_err(broken))
        .boxed())
}

fn frame(channel: u8, data: &[u8]) -> Message {
    Message::binary([&[channel], data].concat())
}

fn frames(request: v2::ExecRequest) -> Result<Vec<Message>, Status> {
    match request.input {
        Some(Input::Stdin(data)) => Ok(data
            .chunks(STDIN_CHUNK_BYTES)
            .map(|chunk| frame(STDIN, chunk))
            .collect()),
        Some(Input::Resize(size)) => Ok(vec![frame(
            RESIZE,
            json!({"Width": size.width, "Height": size.height})
                .to_string()
                .as_bytes(),
        )]),
        _ => Err(Status::bad_request(
            "after the first request, expected stdin or resize",
        )),
    }
}

fn exit_code(result: &[u8]) -> Result<i32, Status> {
    let result: Value = serde_json::from_slice(result).map_err(broken)?;
    let cause = result["details"]["causes"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|cause| cause["reason"] == "ExitCode");
    let code = cause
        .and_then(|cause| cause["message"].as_str()?.parse().ok())
        .or((result["status"] == "Success").then_some(0));
    code.ok_or_else(|| Status::internal(result["message"].as_str().unwrap_or("the command failed")))
}

async fn next_output(
    messages: &mut (impl Stream<Item = Result<Message, Status>> + Unpin),
) -> Result<Output, Status> {
    loop {
        let Message::Binary(data) = messages
            .next()
            .await
            .unwrap_or_else(|| Err(broken("it closed")))?
        else {
            continue;
        };
        match data[..] {
            [STDOUT, _, ..] => return Ok(Output::Stdout(data.slice(1..))),
            [STDERR, _, ..] => return Ok(Output::Stderr(data.slice(1..))),
            [RESULT, _, ..] => return exit_code(&data[1..]).map(Output::ExitCode),
            _ => {}
        }
    }
}

pub async fn exec(
    call: &mut Call,
    start: Start,
    mut requests: tonic::Streaming<v2::ExecRequest>,
) -> Opened<v2::ExecReply> {
    let mut query: Vec<_> = start
        .command
        .into_iter()
        .map(|argument| ("command", argument))
        .chain([("container", start.container)])
        .collect();
    query.extend(
        [
            ("stdin", start.stdin),
            ("stdout", true),
            ("stderr", !start.tty),
            ("tty", start.tty),
        ]
        .map(|(name, value)| (name, value.to_string())),
    );

    let upgrade = http::Request::builder()
        .header("connection", "Upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", generate_key())
        .header("sec-websocket-protocol", "v5.channel.k8s.io");
    let (response, _node) =
        open(call, [&start.namespace, &start.pod, "exec"], query, upgrade).await?;
    let socket = TokioIo::new(hyper::upgrade::on(response).await.map_err(broken)?);
    let (mut sink, source) = WebSocketStream::from_raw_socket(socket, Role::Client, None)
        .await
        .split();

    // A task of its own keeps the input flowing while the client does not read.
    let sending = AbortOnDropHandle::new(tokio::spawn(async move {
        // Sending fails once the command has exited, which the output reports.
        while let Some(request) = requests
            .message()
            .await
            .map_err(|status| Status::bad_request(status.message()))?
        {
            for frame in frames(request)? {
                sink.send(frame).await.ok();
            }
        }
        sink.send(frame(CLOSE, &[STDIN])).await.ok();
        Ok(())
    }));

    let rejected = sending
        .into_stream()
        .filter_map(|sent| async { sent.ok()?.err().map(Err) });
    let closed = stream::iter([Err(broken("it closed before the command exited"))]);
    let messages = stream::select(
        source.map(|message| message.map_err(broken)).chain(closed),
        rejected,
    )
    .boxed();
    Ok(stream::try_unfold(Some(messages), |messages| async {
        let Some(mut messages) = messages else {
            return Ok(None);
        };
        let output = next_output(&mut messages).await?;
        let rest = (!matches!(output, Output::ExitCode(_))).then_some(messages);
        Ok(Some((
            v2::ExecReply {
                output: Some(output),
            },
            rest,
        )))
    })
    .boxed())
}
