//! Reads on the local replica, within the memory limit.
//!
//! The size of a response is not known in advance. A read first runs on the calling thread, and then on a blocking thread,
//! each time with a small limit. If it exceeds both, it is measured, and waits for that much memory before it runs again.

use std::sync::Arc;

use trireme_proto_etcd::{self as pb, Request};
use trireme_state::etcd::{Error, MAX_RESPONSE_BYTES, Store};

use crate::Result;
use crate::message::RpcResponse;
use crate::server::Server;

/// A read that exceeds this cost, which is about 1,000 keys, starts again on a blocking thread.
pub const MAX_INLINE_COST: u64 = 4 << 20;
/// A blocking thread builds a response of up to this size without reserving its memory first.
const MAX_UNRESERVED_BYTES: usize = 8 << 20;
/// The room for the writes that are applied while a large read waits for memory.
const GROWTH_ALLOWANCE_BYTES: usize = 4 << 20;

/// Runs a read-only command.
pub async fn execute(server: &Arc<Server>, command: pb::Command) -> Result<RpcResponse> {
    match server.read_with_cost_limit(MAX_INLINE_COST, |store| respond(store, &command)) {
        Err(error) if error == Error::TOO_EXPENSIVE => {
            Box::pin(execute_blocking(server, Arc::new(command))).await
        }
        result => result,
    }
}

/// Like [`Server::read`], but on a blocking thread.
pub async fn blocking<T: Send + 'static>(
    server: &Arc<Server>,
    read: impl FnMut(&mut Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let reader = server.clone();
    server.limits.run_blocking(move || reader.read(read)).await
}

fn respond(store: &mut Store, command: &pb::Command) -> Result<RpcResponse> {
    let body = store.execute(command)?;
    Ok(RpcResponse::encoded(store.state.revision, body.into()))
}

async fn execute_blocking(server: &Arc<Server>, command: Arc<pb::Command>) -> Result<RpcResponse> {
    let mut result = execute_unreserved(server, command.clone()).await;
    if !is_too_large(&result) {
        return result;
    }

    let expected_bytes = measure(server, command.clone()).await? + GROWTH_ALLOWANCE_BYTES;
    let mut bytes = expected_bytes.min(MAX_RESPONSE_BYTES);
    loop {
        result = execute_reserved(server, command.clone(), bytes).await;
        if !is_too_large(&result) || bytes == MAX_RESPONSE_BYTES {
            return result;
        }
        bytes = MAX_RESPONSE_BYTES.min(2 * bytes);
    }
}

fn is_too_large(result: &Result<RpcResponse>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| *error == Error::RESPONSE_TOO_LARGE)
}

async fn execute_unreserved(
    server: &Arc<Server>,
    command: Arc<pb::Command>,
) -> Result<RpcResponse> {
    blocking(server, move |store| {
        store.limit_response(MAX_UNRESERVED_BYTES);
        respond(store, &command)
    })
    .await
}

async fn measure(server: &Arc<Server>, command: Arc<pb::Command>) -> Result<usize> {
    blocking(server, move |store| {
        store.measure_response(command.request.as_ref().ok_or(Error::MALFORMED)?)
    })
    .await
}

/// Reserves the memory for a response of at most `bytes`, and builds it.
async fn execute_reserved(
    server: &Arc<Server>,
    command: Arc<pb::Command>,
    bytes: usize,
) -> Result<RpcResponse> {
    let copies = match &command.request {
        Some(Request::Range(range)) if range.is_in_key_order() => 1,
        // The keys are collected before they are encoded.
        _ => 2,
    };
    // The thread owns the reservation, because it continues if the client cancels the call.
    let mut memory = Some(server.limits.admit_large_read(copies * bytes).await?);
    blocking(server, move |store| {
        store.expect_response(bytes);
        let mut response = respond(store, &command)?;
        response.memory = memory.take();
        Ok(response)
    })
    .await
}
