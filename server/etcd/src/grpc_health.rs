//! The gRPC health checking protocol: <https://github.com/grpc/grpc/blob/master/doc/health-checking.md>.
//!
//! As in etcd, the only service name is the empty one, and its status does not depend on a quorum.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use tokio::time::{sleep, timeout};
use trireme_state::etcd::{Code, Error};

use crate::Result;
use crate::call::read_single_request;
use crate::limits::REQUEST_TIMEOUT;
use crate::message::{self, MessageStream};
use crate::server::Server;

/// The interval at which a watch checks for a new status. The status changes only during an upgrade or an import.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A method of the service `grpc.health.v1.Health`.
pub enum Method {
    Check,
    Watch,
}

impl Method {
    /// Returns the method with this gRPC path.
    pub fn of(path: &str) -> Option<Method> {
        match path {
            "/grpc.health.v1.Health/Check" => Some(Method::Check),
            "/grpc.health.v1.Health/Watch" => Some(Method::Watch),
            _ => None,
        }
    }
}

#[derive(Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

#[derive(Clone, Copy, PartialEq)]
enum Status {
    Serving = 1,
    NotServing = 2,
    ServiceUnknown = 3,
}

/// Runs a call, and returns its framed responses.
pub async fn handle(
    server: &Arc<Server>,
    method: Method,
    mut requests: MessageStream,
) -> Result<MessageStream> {
    let permit = server.limits.admit_call()?;
    let upload = timeout(REQUEST_TIMEOUT, read_single_request(&mut requests));
    let request: HealthCheckRequest =
        message::decode(upload.await.unwrap_or(Err(Error::TIMEOUT))?)?;
    let is_known = request.service.is_empty();

    let statuses = match method {
        Method::Check if is_known => stream::iter([current_status(server)]).boxed_local(),
        Method::Check => return Err(Error::new(Code::NOT_FOUND, "unknown service")),
        Method::Watch if is_known => {
            stream::unfold((server.clone(), None), |(server, reported)| async move {
                let status = next_status(&server, reported).await;
                Some((status, (server, Some(status))))
            })
            .boxed_local()
        }
        Method::Watch => stream::iter([Status::ServiceUnknown])
            .chain(stream::pending())
            .boxed_local(),
    };
    let responses = statuses.map(move |status| {
        let _held_by_stream = &permit;
        let response = HealthCheckResponse {
            status: status as i32,
        };
        Ok(Bytes::from(message::frame(&response, &[])))
    });
    Ok(responses.boxed_local())
}

fn current_status(server: &Server) -> Status {
    if server.is_finalized() && !server.replica.etcd_state().is_importing() {
        Status::Serving
    } else {
        Status::NotServing
    }
}

/// Waits until the status differs from the reported one.
async fn next_status(server: &Server, reported: Option<Status>) -> Status {
    loop {
        let status = current_status(server);
        if reported != Some(status) {
            return status;
        }
        sleep(POLL_INTERVAL).await;
    }
}
