//! The handler of each method.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use trireme_proto_etcd::{self as pb, Request};

use crate::message::{MessageStream, RpcResponse, decode};
use crate::method::Method;
use crate::session::Session;
use crate::{Result, auth, compaction, election, import, lease, maintenance, snapshot, watch};

/// The output of a handler.
pub enum Responses {
    Unary(RpcResponse),
    /// A stream of responses that are already framed.
    Streaming(MessageStream),
}

/// Runs a method. A method with a request stream reads `requests`, and any other method decodes `request`.
pub async fn handle(
    session: Session,
    method: Method,
    request: Bytes,
    requests: MessageStream,
) -> Result<Responses> {
    let store_request = match method {
        // The store implements these methods by itself.
        Method::Put => Request::Put(decode(request)?),
        Method::Range => Request::Range(decode(request)?),
        Method::Txn => Request::Txn(decode(request)?),
        Method::DeleteRange => Request::DeleteRange(decode(request)?),
        Method::Alarm => Request::Alarm(decode(request)?),
        Method::AuthEnable => Request::AuthEnable(decode(request)?),
        Method::AuthDisable => Request::AuthDisable(decode(request)?),
        Method::AuthStatus => Request::AuthStatus(decode(request)?),
        Method::UserGet => Request::UserGet(decode(request)?),
        Method::UserList => Request::UserList(decode(request)?),
        Method::UserDelete => Request::UserDelete(decode(request)?),
        Method::UserGrantRole => Request::UserGrantRole(decode(request)?),
        Method::UserRevokeRole => Request::UserRevokeRole(decode(request)?),
        Method::RoleAdd => Request::RoleAdd(decode(request)?),
        Method::RoleGet => Request::RoleGet(decode(request)?),
        Method::RoleList => Request::RoleList(decode(request)?),
        Method::RoleDelete => Request::RoleDelete(decode(request)?),
        Method::RoleGrantPermission => Request::RoleGrantPermission(decode(request)?),
        Method::RoleRevokePermission => Request::RoleRevokePermission(decode(request)?),
        Method::LeaseLeases => Request::LeaseList(decode(request)?),

        Method::LeaseGrant => lease::grant_request(decode(request)?),

        // Unary methods that have a handler.
        Method::Compact => return unary(compaction::compact(&session, decode(request)?)).await,
        Method::Defragment => return unary(compaction::defragment(&session)).await,
        Method::LeaseRevoke => return unary(lease::revoke(&session, decode(request)?)).await,
        Method::LeaseTimeToLive => {
            return unary(lease::time_to_live(&session, decode(request)?)).await;
        }
        Method::Lock => return unary(election::lock(&session, decode(request)?)).await,
        Method::Unlock => return unary(election::unlock(&session, decode(request)?)).await,
        Method::Campaign => return unary(election::campaign(&session, decode(request)?)).await,
        Method::Proclaim => return unary(election::proclaim(&session, decode(request)?)).await,
        Method::Leader => return unary(election::leader(&session, decode(request)?)).await,
        Method::Resign => return unary(election::resign(&session, decode(request)?)).await,
        Method::MemberList => {
            return unary(maintenance::list_members(&session.server, decode(request)?)).await;
        }
        Method::Status => return Ok(Responses::Unary(maintenance::status(&session.server))),
        Method::Hash => {
            return unary(maintenance::hash(&session, pb::HashRequest::default())).await;
        }
        Method::HashKV => return unary(maintenance::hash(&session, decode(request)?)).await,
        Method::MoveLeader => {
            return unary(maintenance::move_leader(&session, decode(request)?)).await;
        }
        Method::Authenticate => {
            return unary(auth::authenticate(&session.server, decode(request)?)).await;
        }
        Method::Import => return unary(import::run_step(&session.server, decode(request)?)).await,
        Method::UserAdd => return unary(auth::add_user(&session, decode(request)?)).await,
        Method::UserChangePassword => {
            return unary(auth::change_password(&session, decode(request)?)).await;
        }

        // Methods with a response stream.
        Method::Watch => return Ok(Responses::Streaming(watch::watch(session, requests))),
        Method::LeaseKeepAlive => {
            return Ok(Responses::Streaming(lease::keep_alive(session, requests)));
        }
        Method::Observe => {
            return Ok(Responses::Streaming(election::observe(
                session,
                decode(request)?,
            )));
        }
        Method::Snapshot => return snapshot::snapshot(&session).await.map(Responses::Streaming),
    };
    session.execute(store_request).await.map(Responses::Unary)
}

/// Boxes the handler of an infrequent method, so that it does not enlarge the future of every call.
fn unary<'a>(
    handler: impl Future<Output = Result<RpcResponse>> + 'a,
) -> LocalBoxFuture<'a, Result<Responses>> {
    Box::pin(async { handler.await.map(Responses::Unary) })
}
