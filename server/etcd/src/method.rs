//! The methods of the API, with their paths and message types.

/// The paths and message types of a method.
pub struct Route {
    pub method: Method,
    /// The path of the gRPC call: `/SERVICE/METHOD`.
    pub grpc_path: &'static str,
    /// The path in the JSON gateway, after `/v3/`.
    pub gateway_path: &'static str,
    /// The full protobuf name of the request message.
    pub request_type: &'static str,
    /// The full protobuf name of the response message.
    pub response_type: &'static str,
}

/// Defines [`Method`] and [`ROUTES`] from lines of the form `Method "gateway/path" RequestType -> ResponseType`.
macro_rules! routes {
    ($($service:literal { $($method:ident $gateway:literal $request:ident -> $response:ident,)* })*) => {
        /// A method of the etcd API, under its gRPC name.
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub enum Method { $($($method,)*)* }

        /// The routes of all methods that the server implements.
        pub const ROUTES: &[Route] = &[$($(Route {
            method: Method::$method,
            grpc_path: concat!("/", $service, "/", stringify!($method)),
            gateway_path: $gateway,
            request_type: concat!("etcd.", stringify!($request)),
            response_type: concat!("etcd.", stringify!($response)),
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
    "trireme.etcd.Migration" {
        Import "trireme/import" ImportRequest -> ImportResponse,
    }
}

impl Route {
    /// Returns true if the client sends a stream of requests instead of one.
    pub fn streams_requests(&self) -> bool {
        matches!(self.method, Method::Watch | Method::LeaseKeepAlive)
    }

    /// Returns true if the server sends a stream of responses instead of one.
    pub fn streams_responses(&self) -> bool {
        self.streams_requests() || matches!(self.method, Method::Observe | Method::Snapshot)
    }

    /// Returns false if the method ignores the authentication token, so that it also works with an expired one.
    pub fn uses_token(&self) -> bool {
        !matches!(
            self.method,
            Method::Authenticate | Method::MemberList | Method::Status | Method::Import
        )
    }
}
