//! The mesh control plane's in-memory copies of authentication policies, authorization policies, Telemetry resources
//! and fetched JWKS.

use k8s_openapi::api::core::v1 as core;
use serde_json::Value;
use trireme_model::kinds::Kind;
use trireme_reconcile::ObjectKey;

use super::{MeshError, Typed, View, read, store_object};
use crate::invalidation::{Invalidation, Types};
use crate::mesh_config::NAMESPACE;

/// The xDS resource types that become stale when mTLS settings change. The settings affect the listeners of the
/// receiving proxy, and the clusters and endpoints of its clients.
const MTLS_TYPES: Types = Types::LISTENERS
    .union(Types::ENDPOINTS)
    .union(Types::CLUSTERS);

pub fn in_namespace<'a, T>(objects: &'a Typed<T>, namespace: &str) -> impl Iterator<Item = &'a T> {
    let from = objects.range(ObjectKey::new(namespace, "")..);
    from.take_while(move |(key, _)| key.namespace == namespace)
        .map(|(_, object)| object.as_ref())
}

impl View {
    pub(super) fn update_policy(
        &mut self,
        kind: &Kind,
        key: &ObjectKey,
        value: Option<Value>,
    ) -> Result<Invalidation, MeshError> {
        macro_rules! keep {
            ($objects:ident, $types:expr) => {
                Invalidation::when(
                    store_object(&mut self.$objects, key, read(kind, key, value)?),
                    $types,
                )
            };
        }
        Ok(match kind.kind() {
            "PeerAuthentication" => keep!(peer_authentications, MTLS_TYPES),
            "Policy" | "MeshPolicy" => keep!(authentication_policies, MTLS_TYPES),
            "RequestAuthentication" => keep!(request_authentications, Types::LISTENERS),
            "AuthorizationPolicy" => keep!(authorization_policies, Types::LISTENERS),
            "ClusterRbacConfig" => keep!(rbac_configs, Types::LISTENERS),
            "ServiceRole" => keep!(roles, Types::LISTENERS),
            "ServiceRoleBinding" => keep!(role_bindings, Types::LISTENERS),
            "Telemetry" => keep!(telemetries, Types::LISTENERS),
            _ => Invalidation::default(),
        })
    }

    /// Applies a change to a Secret in which the leader stores a fetched JWKS. Returns `None` if the Secret is not of
    /// that type, neither before nor after the change.
    pub(super) fn update_jwks(
        &mut self,
        key: &ObjectKey,
        secret: Option<&core::Secret>,
    ) -> Option<Invalidation> {
        if key.namespace != NAMESPACE {
            return None;
        }
        let before = self.jwks.remove(&key.name);
        let Some(secret) = secret.filter(|secret| secret.type_.as_deref() == Some(SECRET_TYPE))
        else {
            return before.map(|_| Invalidation::when(true, Types::LISTENERS));
        };
        let text = |name: &str| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(name));
            bytes
                .map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned())
                .unwrap_or_default()
        };

        let after = CachedJwks {
            url: text("url"),
            keys: text("keys"),
            error: text("error"),
            failing_since: text("failingSince"),
        };
        let has_changed =
            before.is_none_or(|before| before.keys != after.keys || before.url != after.url);
        self.jwks.insert(key.name.clone(), after);
        Some(Invalidation {
            conditions: true,
            ..Invalidation::when(has_changed, Types::LISTENERS)
        })
    }
}

/// The type of the JWKS Secrets, which are stored in `istio-system`.
pub const SECRET_TYPE: &str = "mesh.trireme.io/issuer-keys";

/// A JWKS that the leader has fetched from `url`, as stored in a Secret for all servers to read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CachedJwks {
    pub url: String,
    /// The last valid JWKS, or empty if none has been fetched.
    pub keys: String,
    /// The error of the last fetch, if it failed. `failing_since` is when the failures began.
    pub error: String,
    pub failing_since: String,
}
