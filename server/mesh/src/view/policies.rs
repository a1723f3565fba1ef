//! What says who is heard, who may, and what is told of it.

use k8s_openapi::api::core::v1 as core;
use serde_json::Value;
use trireme_controllers::ObjectKey;
use trireme_model::istio::{Object, Targeted};
use trireme_model::kinds::Kind;

use super::{MeshError, Typed, View, changed, read, selects};
use crate::gateway::api::Served;
use crate::keys::{Fetched, SECRET_TYPE};
use crate::mesh_config::NAMESPACE;
use crate::stale::{Stale, Types};
use crate::workload::Workload;

/// Who takes what, and what others send there.
const BOTH_ENDS: Types = Types::LISTENERS.and(Types::ENDPOINTS).and(Types::CLUSTERS);

pub fn in_namespace<'a, T>(objects: &'a Typed<T>, namespace: &str) -> impl Iterator<Item = &'a T> {
    let from = objects.range(ObjectKey::new(namespace, "")..);
    from.take_while(move |(key, _)| key.namespace == namespace)
        .map(|(_, it)| it.as_ref())
}

impl View {
    /// Those of the root namespace and of its own that are for a workload.
    pub(crate) fn targeting<'a, S: Default + Targeted>(
        &self,
        objects: &'a Typed<Object<S>>,
        workload: &Workload,
    ) -> Vec<&'a Object<S>> {
        let mut near: Vec<_> = in_namespace(objects, &self.mesh.root_namespace).collect();
        if workload.namespace != self.mesh.root_namespace {
            near.extend(in_namespace(objects, &workload.namespace));
        }
        near.retain(|it| match it.spec.targets().as_slice() {
            [] => it
                .spec
                .labels()
                .is_none_or(|it| selects(it, &workload.labels)),
            targets => targets.iter().any(|target| {
                let gateway = Served::named(self, &ObjectKey::new(it.namespace(), &target.name));
                gateway.is_some_and(|it| it.is_run_by(self, workload))
            }),
        });
        near
    }

    pub(super) fn update_policy(
        &mut self,
        kind: &Kind,
        key: &ObjectKey,
        value: Option<Value>,
    ) -> Result<Stale, MeshError> {
        macro_rules! keep {
            ($objects:ident, $types:expr) => {
                Stale::when(
                    changed(&mut self.$objects, key, read(kind, key, value)?),
                    $types,
                )
            };
        }
        Ok(match kind.kind() {
            "PeerAuthentication" => keep!(peer_authentications, BOTH_ENDS),
            "Policy" | "MeshPolicy" => keep!(authentication_policies, BOTH_ENDS),
            "RequestAuthentication" => keep!(request_authentications, Types::LISTENERS),
            "AuthorizationPolicy" => keep!(authorization_policies, Types::LISTENERS),
            "ClusterRbacConfig" => keep!(rbac_configs, Types::LISTENERS),
            "ServiceRole" => keep!(roles, Types::LISTENERS),
            "ServiceRoleBinding" => keep!(role_bindings, Types::LISTENERS),
            "Telemetry" => keep!(telemetries, Types::LISTENERS),
            _ => Stale::default(),
        })
    }

    /// Takes in a Secret, if it has or had the keys of an issuer.
    pub(super) fn update_keys(
        &mut self,
        key: &ObjectKey,
        secret: Option<&core::Secret>,
    ) -> Option<Stale> {
        if key.namespace != NAMESPACE {
            return None;
        }
        let before = self.issuer_keys.remove(&key.name);
        let Some(secret) = secret.filter(|it| it.type_.as_deref() == Some(SECRET_TYPE)) else {
            return before.map(|_| Stale::when(true, Types::LISTENERS));
        };
        let text = |name: &str| {
            let bytes = secret.data.as_ref().and_then(|it| it.get(name));
            bytes
                .map(|it| String::from_utf8_lossy(&it.0).into_owned())
                .unwrap_or_default()
        };
        let after = Fetched {
            url: text("url"),
            keys: text("keys"),
            error: text("error"),
            failing_since: text("failingSince"),
        };
        let are_new = before.is_none_or(|it| it.keys != after.keys || it.url != after.url);
        self.issuer_keys.insert(key.name.clone(), after);
        Some(Stale {
            conditions: true,
            ..Stale::when(are_new, Types::LISTENERS)
        })
    }
}
