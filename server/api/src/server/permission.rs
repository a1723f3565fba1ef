//! Authorization for operations that have no Kubernetes API, such as cluster status, backups and key rotation.
//!
//! Each operation is a verb on a virtual resource in the API group `trireme.io`, which exists only in RBAC rules. The
//! operations are not modelled as `nonResourceURLs`, because monitoring roles commonly grant all non-resource URLs.
//! Only operations that reveal no secret use `get`, so a read-only wildcard role exposes no secrets.
//! `docs/security/authentication.md` lists the rules.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tonic::Request;
use trireme_model::status::Status;

use crate::endpoints::grpc;
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::server::api::Api;

const GROUP: &str = "trireme.io";

/// An administrative operation that has no Kubernetes API, such as a backup. Each operation is granted by its own RBAC
/// rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    ServerStatus,
    AddServer,
    RemoveServer,
    /// Permission to read a server's unfiltered dashboard data. Servers request this data from each other to answer
    /// their users' dashboard queries.
    ProxyDashboard,
    /// Permission to save a backup. It requires the verb `create` rather than `get`, so that read-only roles do not
    /// grant it: a backup contains every Secret.
    Backup,
    EncryptionStatus,
    RotateEncryptionKey,
    RotateCa,
    ListCredentials,
    RecordCredential,
    RevokeCredential,
    /// Permission to reboot and restart machines.
    Maintain,
    /// Permission to report heartbeats on behalf of any node. Followers pass them on to the leader.
    RelayHeartbeats,
    /// Permission to read the network feed. The Node authorizer grants it to all nodes.
    WatchNetworkFeed,
    MeshStatus,
    /// Permission to ask how the mesh routes requests that are sent by the workloads in one namespace.
    ExplainRoute {
        namespace: &'a str,
    },
}

impl<'a> Permission<'a> {
    fn attributes(self) -> Attributes<'a> {
        let (verb, resource) = match self {
            Permission::ServerStatus => ("get", "servers"),
            Permission::AddServer => ("create", "servers"),
            Permission::RemoveServer => ("delete", "servers"),
            Permission::ProxyDashboard => ("proxy", "servers"),
            Permission::Backup => ("create", "backups"),
            Permission::EncryptionStatus => ("get", "encryptionkeys"),
            Permission::RotateEncryptionKey => ("rotate", "encryptionkeys"),
            Permission::RotateCa => ("rotate", "certificateauthorities"),
            Permission::ListCredentials => ("list", "credentials"),
            Permission::RecordCredential => ("create", "credentials"),
            Permission::RevokeCredential => ("delete", "credentials"),
            Permission::Maintain => ("update", "maintenances"),
            Permission::RelayHeartbeats => ("create", "heartbeats"),
            Permission::WatchNetworkFeed => ("watch", "networkfeeds"),
            Permission::MeshStatus => ("get", "proxies"),
            Permission::ExplainRoute { .. } => ("get", "routes"),
        };
        let namespace = match self {
            Permission::ExplainRoute { namespace } if !namespace.is_empty() => Some(namespace),
            _ => None,
        };
        Attributes {
            verb,
            group: GROUP,
            resource,
            namespace,
            ..Attributes::default()
        }
    }

    /// Checks that `user` has this permission.
    ///
    /// # Errors
    /// Returns a 403 that describes the missing rule, or a 401 for an anonymous user.
    pub fn check(self, api: &'a Api, user: &'a Identity) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move { api.authorizer().check(user, &self.attributes()).await })
    }

    /// Checks that the caller of a gRPC method has this permission.
    ///
    /// # Errors
    /// Returns the errors of [`check`](Self::check) as gRPC statuses.
    pub fn require<T>(self, request: &'a Request<T>) -> BoxFuture<'a, Result<(), tonic::Status>> {
        self.require_of(request.extensions())
    }

    fn require_of(
        self,
        extensions: &'a http::Extensions,
    ) -> BoxFuture<'a, Result<(), tonic::Status>> {
        Box::pin(async move {
            let checked = match (extensions.get::<Arc<Api>>(), extensions.get::<Identity>()) {
                (Some(api), Some(user)) => self.check(api, user).await,
                _ => Err(Status::unauthorized()),
            };
            checked.map_err(|status| grpc::status(&status))
        })
    }
}
