//! The steps that all calls share, whatever their protocol: admission, authentication and the leader requirement.

use std::future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::AUTHORIZATION;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use trireme_http_codec::Headers;
use trireme_state::etcd::Error;

use crate::handlers::{self, Responses};
use crate::message::MessageStream;
use crate::method::{Method, Route};
use crate::server::Server;
use crate::{Result, auth};

/// The time allowed for receiving a unary request. It is enough for the largest request at 1 Mbit/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// A stream that requires a leader fails if there is none at two checks in a row.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(1500);
/// The headers with which gRPC and gateway clients require a leader (`clientv3.WithRequireLeader`).
const REQUIRE_LEADER_HEADERS: [&str; 2] = ["hasleader", "grpc-metadata-hasleader"];

/// The client that a certificate identifies.
pub struct Identity {
    /// The etcd user as whom the client acts unless it sends a token.
    pub user: String,
    /// True for an administrator of the cluster, as opposed to etcd's root user. Only an administrator can import.
    pub is_administrator: bool,
}

/// Runs a call, and returns its framed responses.
pub async fn run(
    server: &Arc<Server>,
    route: &Route,
    identity: Option<&Identity>,
    headers: &Headers,
    requests: MessageStream,
) -> Result<MessageStream> {
    let call = server.calls.start(route);
    call.observe(admit_and_handle(server, route, identity, headers, requests).await)
}

async fn admit_and_handle(
    server: &Arc<Server>,
    route: &Route,
    identity: Option<&Identity>,
    headers: &Headers,
    mut requests: MessageStream,
) -> Result<MessageStream> {
    let call_permit = server.limits.admit_call()?;

    // Read the request to its end first. An earlier response resets the stream, which some clients treat as an error.
    let request = if route.streams_requests() {
        Bytes::new()
    } else {
        let upload = timeout(UPLOAD_TIMEOUT, read_single_request(&mut requests));
        upload.await.unwrap_or(Err(Error::TIMEOUT))?
    };

    let identity = identity.ok_or(Error::FOREIGN_CERTIFICATE)?;
    let generation = check_import(server, route, identity).await?;
    server.check_finalized().await?;
    let requires_leader = requires_leader(headers);
    if requires_leader && !server.has_leader() {
        return Err(Error::NO_LEADER);
    }

    let token = token(headers).filter(|_| route.uses_token());
    let session = auth::open_session(server, &identity.user, token).await?;

    match handlers::handle(session, route.method, request, requests).await? {
        Responses::Unary(response) => {
            let frame = server.frame(response)?;
            Ok(stream::iter([Ok(frame)]).boxed_local())
        }
        Responses::Streaming(responses) => Ok(supervise_stream(
            server.clone(),
            responses,
            call_permit,
            requires_leader,
            generation,
        )),
    }
}

/// Rejects imports by guests, and other calls during an import. Returns the generation of the key space.
async fn check_import(server: &Server, route: &Route, identity: &Identity) -> Result<u64> {
    let mut state = server.replica.etcd_state();
    match route.method {
        Method::Import if !identity.is_administrator => return Err(Error::IMPORT_FORBIDDEN),
        Method::Import | Method::Status => {}
        _ if state.is_importing() => {
            // This replica may not have applied the end of the import yet.
            server.read_barrier().await?;
            state = server.replica.etcd_state();
            if state.is_importing() {
                return Err(Error::IMPORTING);
            }
        }
        _ => {}
    }
    Ok(state.generation)
}

/// Reads the requests of a call that must have exactly one.
pub async fn read_single_request(requests: &mut MessageStream) -> Result<Bytes> {
    let request = requests.next().await.unwrap_or(Err(Error::MALFORMED))?;
    match requests.next().await {
        None => Ok(request),
        Some(_) => Err(Error::MALFORMED),
    }
}

fn requires_leader(headers: &Headers) -> bool {
    REQUIRE_LEADER_HEADERS
        .iter()
        .any(|name| headers.get(*name).is_some_and(|value| value == "true"))
}

/// Returns the authentication token. gRPC clients send it as `token`, and gateway clients as `Authorization`.
fn token(headers: &Headers) -> Option<&[u8]> {
    let token = headers.get("token").or(headers.get(AUTHORIZATION))?;
    (!token.is_empty()).then(|| token.as_bytes())
}

/// Keeps the permit of a call for as long as its response stream is open. If the client requires a leader, the stream fails
/// when the leader is lost. It also fails when an import ends the `generation` in which it was authorized.
fn supervise_stream(
    server: Arc<Server>,
    responses: MessageStream,
    call_permit: OwnedSemaphorePermit,
    requires_leader: bool,
    generation: u64,
) -> MessageStream {
    let source = server.clone();
    let responses = responses.map(move |response| {
        if source.generation() == generation {
            response
        } else {
            Err(Error::KEY_SPACE_REPLACED)
        }
    });

    let leader_loss = stream::once(async move {
        let _call_permit = call_permit;
        if requires_leader {
            wait_for_leader_loss(&server).await;
        } else {
            future::pending::<()>().await;
        }
        Some(Err(Error::NO_LEADER))
    });

    // `select` ends only when both streams do, and `leader_loss` may never end. So `None` marks the end of the responses.
    let responses = responses.map(Some).chain(stream::iter([None]));
    stream::select(responses, leader_loss)
        .scan((), |(), response| future::ready(response))
        .boxed_local()
}

/// Returns when two checks in a row find no leader, so that an ordinary election does not end any stream.
async fn wait_for_leader_loss(server: &Server) {
    let mut had_leader = true;
    loop {
        let has_leader = server.has_leader();
        if !had_leader && !has_leader {
            return;
        }
        had_leader = has_leader;
        sleep(LEADER_CHECK_INTERVAL).await;
    }
}
