//! The mesh control plane's in-memory copies of authentication policies, authorization policies, Telemetry resources
//! and fetched JWKS.

use k8s_openapi::api::core::v1 as core;
use serde_json::Value;
use trireme_model::istio::{Object, Targeted};
use trireme_model::kinds::Kind;
use trireme_reconcile::ObjectKey;

use super::{MeshError, Typed, View, read, selects, store_object};
use crate::gateway::api::ManagedGateway;
use crate::invalidation::{Invalidation, Types};
use crate::jwks::{CachedJwks, SECRET_TYPE};
use crate::mesh_config::NAMESPACE;
use crate::workload::Workload;

/// The xDS resource types that become stale when mTLS settings change. The settings affect the listeners of the
/// receiving proxy, and the clusters and endpoints of its clients.
const MTLS_TYPES: Types = Types::LISTENERS
    .union(Types::ENDPOINTS)
    .union(Types::CLUSTERS);

pub fn in_namespace<'a, T>(objects: &'a Typed<T>, namespace: &str) -> impl Iterator<Item = &'a T> {
    let from = objects.range(ObjectKey::new(namespace, "")..);
    from.take_while(move |(key, _)| key.namespace == namespace)
        .map(|(_, it)| it.as_ref())
}

impl View {
    /// Returns the policies in `objects` whose selector or target references apply to `workload`. Only the Istio root
    /// namespace and the workload's own namespace are searched.
    pub(crate) fn targeting<'a, S: Default + Targeted>(
        &self,
        objects: &'a Typed<Object<S>>,
        workload: &Workload,
    ) -> Vec<&'a Object<S>> {
        let mut candidates: Vec<_> = in_namespace(objects, &self.mesh.root_namespace).collect();
        if workload.namespace != self.mesh.root_namespace {
            candidates.extend(in_namespace(objects, &workload.namespace));
        }
        candidates.retain(|it| match it.spec.targets().as_slice() {
            [] => it
                .spec
                .labels()
                .is_none_or(|it| selects(it, &workload.labels)),
            targets => targets.iter().any(|target| {
                let gateway =
                    ManagedGateway::lookup(self, &ObjectKey::new(it.namespace(), &target.name));
                gateway.is_some_and(|it| it.is_run_by(self, workload))
            }),
        });
        candidates
    }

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
        let Some(secret) = secret.filter(|it| it.type_.as_deref() == Some(SECRET_TYPE)) else {
            return before.map(|_| Invalidation::when(true, Types::LISTENERS));
        };
        let text = |name: &str| {
            let bytes = secret.data.as_ref().and_then(|it| it.get(name));
            bytes
                .map(|it| String::from_utf8_lossy(&it.0).into_owned())
                .unwrap_or_default()
        };

        let after = CachedJwks {
            url: text("url"),
            keys: text("keys"),
            error: text("error"),
            failing_since: text("failingSince"),
        };
        let has_changed = before.is_none_or(|it| it.keys != after.keys || it.url != after.url);
        self.jwks.insert(key.name.clone(), after);
        Some(Invalidation {
            conditions: true,
            ..Invalidation::when(has_changed, Types::LISTENERS)
        })
    }
}
