//! The methods of the API: their paths, their messages and their handlers.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use trireme_proto_etcd::{self as pb, Request};

use crate::grpc::decode;
use crate::server::{Answer, Session};
use crate::{Messages, Result};

pub struct Route {
    pub method: Method,
    pub grpc: &'static str,
    /// The path in the JSON gateway, after `/v3/`.
    pub gateway: &'static str,
    pub request: &'static str,
    pub response: &'static str,
}

macro_rules! routes {
    ($($service:literal { $($method:ident $gateway:literal $request:ident -> $response:ident,)* })*) => {
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub enum Method { $($($method,)*)* }

        pub const ROUTES: &[Route] = &[$($(Route {
            method: Method::$method,
            grpc: concat!("/", $service, "/", stringify!($method)),
            gateway: $gateway,
            request: concat!("etcd.", stringify!($request)),
            response: concat!("etcd.", stringify!($response)),
        },)*)*];
    };
}

routes! {
    "etcdserverpb.KV" {
        Put "kv/put" PutRequest -> PutResponse,
        Range "kv/range" RangeRequest -> RangeResponse,
        Txn "kv/txn" TxnRequest -> TxnResponse,
        DeleteRange "kv/deleterange" DeleteRangeRequest -> DeleteRangeResponse,
        Compact "kv/compaction" CompactionRequest -> HeaderResponse,
    }
    "etcdserverpb.Watch" {
        Watch "watch" WatchRequest -> WatchResponse,
    }
    "etcdserverpb.Lease" {
        LeaseGrant "lease/grant" LeaseGrantRequest -> LeaseResponse,
        LeaseRevoke "lease/revoke" LeaseId -> HeaderResponse,
        LeaseKeepAlive "lease/keepalive" LeaseId -> LeaseResponse,
        LeaseTimeToLive "lease/timetolive" LeaseTimeToLiveRequest -> LeaseTimeToLiveResponse,
        LeaseLeases "lease/leases" Empty -> LeaseLeasesResponse,
    }
    "v3lockpb.Lock" {
        Lock "lock/lock" CampaignRequest -> LockResponse,
        Unlock "lock/unlock" UnlockRequest -> HeaderResponse,
    }
    "v3electionpb.Election" {
        Campaign "election/campaign" CampaignRequest -> CampaignResponse,
        Proclaim "election/proclaim" ProclaimRequest -> HeaderResponse,
        Leader "election/leader" CampaignRequest -> LeaderResponse,
        Observe "election/observe" CampaignRequest -> LeaderResponse,
        Resign "election/resign" ProclaimRequest -> HeaderResponse,
    }
    "etcdserverpb.Cluster" {
        MemberList "cluster/member/list" MemberListRequest -> MemberListResponse,
    }
    "etcdserverpb.Maintenance" {
        Alarm "maintenance/alarm" AlarmRequest -> AlarmResponse,
        Status "maintenance/status" Empty -> StatusResponse,
        Defragment "maintenance/defragment" Empty -> HeaderResponse,
        Hash "maintenance/hash" Empty -> HashResponse,
        HashKV "maintenance/hashkv" HashRequest -> HashResponse,
        Snapshot "maintenance/snapshot" Empty -> SnapshotResponse,
        MoveLeader "maintenance/transfer-leadership" MoveLeaderRequest -> HeaderResponse,
    }
    "etcdserverpb.Auth" {
        AuthEnable "auth/enable" Empty -> HeaderResponse,
        AuthDisable "auth/disable" Empty -> HeaderResponse,
        AuthStatus "auth/status" Empty -> AuthStatusResponse,
        Authenticate "auth/authenticate" PasswordRequest -> AuthenticateResponse,
        UserAdd "auth/user/add" UserAddRequest -> HeaderResponse,
        UserGet "auth/user/get" NameRequest -> RolesResponse,
        UserList "auth/user/list" Empty -> UsersResponse,
        UserDelete "auth/user/delete" NameRequest -> HeaderResponse,
        UserChangePassword "auth/user/changepw" PasswordRequest -> HeaderResponse,
        UserGrantRole "auth/user/grant" UserGrantRoleRequest -> HeaderResponse,
        UserRevokeRole "auth/user/revoke" UserRevokeRoleRequest -> HeaderResponse,
        RoleAdd "auth/role/add" NameRequest -> HeaderResponse,
        RoleGet "auth/role/get" RoleRequest -> RoleResponse,
        RoleList "auth/role/list" Empty -> RolesResponse,
        RoleDelete "auth/role/delete" RoleRequest -> HeaderResponse,
        RoleGrantPermission "auth/role/grant" GrantPermissionRequest -> HeaderResponse,
        RoleRevokePermission "auth/role/revoke" RevokePermissionRequest -> HeaderResponse,
    }
}

impl Route {
    pub fn streams_requests(&self) -> bool {
        matches!(self.method, Method::Watch | Method::LeaseKeepAlive)
    }

    pub fn streams_responses(&self) -> bool {
        self.streams_requests() || matches!(self.method, Method::Observe | Method::Snapshot)
    }

    /// Returns false if the method ignores the token, which may have expired.
    pub fn needs_user(&self) -> bool {
        !matches!(
            self.method,
            Method::Authenticate | Method::MemberList | Method::Status
        )
    }
}

pub(crate) enum Answers {
    One(Answer),
    Many(Messages),
}

/// Boxes a rare handler, so that it does not enlarge the future of every call.
fn one<'a>(
    handler: impl Future<Output = Result<Answer>> + 'a,
) -> LocalBoxFuture<'a, Result<Answers>> {
    Box::pin(async { handler.await.map(Answers::One) })
}

impl Session {
    /// Runs a method with its `request`, or with its stream of `requests`.
    pub async fn call(self, method: Method, request: Bytes, requests: Messages) -> Result<Answers> {
        let request = match method {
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
            Method::LeaseGrant => {
                let mut grant: pb::LeaseGrantRequest = decode(request)?;
                if grant.id == 0 {
                    grant.id = crate::lease::new_id();
                }
                Request::LeaseGrant(grant)
            }
            Method::Unlock => {
                return one(self.unlock(decode::<pb::UnlockRequest>(request)?.key)).await;
            }
            Method::Compact => return one(self.compact(decode(request)?)).await,
            Method::LeaseRevoke => return one(self.revoke(decode(request)?)).await,
            Method::LeaseTimeToLive => return one(self.time_to_live(decode(request)?)).await,
            Method::Lock => return one(self.lock(decode(request)?)).await,
            Method::Campaign => return one(self.campaign(decode(request)?)).await,
            Method::Proclaim => return one(self.proclaim(decode(request)?)).await,
            Method::Leader => return one(self.leader(decode(request)?)).await,
            Method::Resign => return one(self.resign(decode(request)?)).await,
            Method::MemberList => return one(self.members(decode(request)?)).await,
            Method::HashKV => return one(self.hash(decode(request)?)).await,
            Method::MoveLeader => return one(self.move_leader(decode(request)?)).await,
            Method::Authenticate => return one(self.authenticate(decode(request)?)).await,
            Method::UserAdd => return one(self.add_user(decode(request)?)).await,
            Method::UserChangePassword => return one(self.change_password(decode(request)?)).await,
            Method::Status => return Ok(Answers::One(self.server.status())),
            Method::Defragment => return one(self.defragment()).await,
            Method::Hash => return one(self.hash(Default::default())).await,
            Method::Watch => return Ok(Answers::Many(self.watch(requests))),
            Method::LeaseKeepAlive => return Ok(Answers::Many(self.keep_alive(requests))),
            Method::Observe => return Ok(Answers::Many(self.observe(decode(request)?))),
            Method::Snapshot => return self.snapshot().await.map(Answers::Many),
        };
        self.execute(request).await.map(Answers::One)
    }
}
