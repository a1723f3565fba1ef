//! The mesh control plane's in-memory copies of Gateway API objects, and of the Deployments, Services and
//! ServiceAccounts that it generates for Gateways.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use trireme_model::istio::gateway_api::{Gateway, GatewayClass, ReferenceGrant, Route};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_reconcile::ObjectKey;

use super::ingress::GATEWAY_TYPES;
use super::{MeshError, Typed, View, read, store_object};
use crate::invalidation::Invalidation;
use crate::waypoint_label;

/// An annotation on the Deployment, Service and ServiceAccount that are generated for a Gateway. It holds a digest of
/// the object's desired state.
pub const DIGEST_ANNOTATION: &str = "gateway.trireme.io/digest";

#[derive(Debug, Default)]
pub struct GatewayApi {
    pub classes: Typed<GatewayClass>,
    pub gateways: Typed<Gateway>,
    pub grants: Typed<ReferenceGrant>,
    http_routes: Typed<Route>,
    grpc_routes: Typed<Route>,
    tls_routes: Typed<Route>,
    tcp_routes: Typed<Route>,
    /// All Deployments, Services and ServiceAccounts in the cluster. They are tracked to detect whether the name of an
    /// object to be generated for a Gateway is already taken. The value is the full object if it was generated for a
    /// Gateway, and `None` otherwise.
    pub objects: BTreeMap<(Kind, ObjectKey), Option<Value>>,
    /// The external addresses of each Service of type LoadBalancer.
    pub load_balancers: BTreeMap<ObjectKey, Vec<String>>,
}

impl GatewayApi {
    /// Returns all routes, each with its kind.
    pub fn routes(&self) -> Vec<(&'static Kind, &Arc<Route>)> {
        let all = [
            (kinds::HTTP_ROUTE, &self.http_routes),
            (kinds::GRPC_ROUTE, &self.grpc_routes),
            (kinds::TLS_ROUTE, &self.tls_routes),
            (kinds::TCP_ROUTE, &self.tcp_routes),
        ];
        all.into_iter()
            .flat_map(|(kind, routes)| routes.values().map(move |route| (kind, route)))
            .collect()
    }

    /// Returns true if some listener refers to the Secret.
    pub(super) fn references_secret(&self, secret: &ObjectKey) -> bool {
        self.gateways.values().any(|gateway| {
            let tls = gateway
                .spec
                .listeners
                .iter()
                .filter_map(|listener| listener.tls.as_ref());
            let mut references = tls.flat_map(|tls| &tls.certificate_refs);
            references.any(|reference| {
                reference.name == secret.name
                    && reference.namespace_or(gateway.namespace()) == secret.namespace
            })
        })
    }

    pub(super) fn update(
        &mut self,
        kind: &Kind,
        key: &ObjectKey,
        value: Option<Value>,
    ) -> Result<Invalidation, MeshError> {
        let changed = match kind.kind() {
            "GatewayClass" => store_object(&mut self.classes, key, read(kind, key, value)?),
            "Gateway" => store_object(&mut self.gateways, key, read(kind, key, value)?),
            "ReferenceGrant" => store_object(&mut self.grants, key, read(kind, key, value)?),
            "HTTPRoute" => store_object(&mut self.http_routes, key, read(kind, key, value)?),
            "GRPCRoute" => store_object(&mut self.grpc_routes, key, read(kind, key, value)?),
            "TLSRoute" => store_object(&mut self.tls_routes, key, read(kind, key, value)?),
            "TCPRoute" => store_object(&mut self.tcp_routes, key, read(kind, key, value)?),
            _ => false,
        };
        // Always recompute conditions, because `observedGeneration` must follow any change to the spec.
        Ok(Invalidation {
            conditions: true,
            ..Invalidation::when(changed, GATEWAY_TYPES)
        })
    }

    /// Records a Service, Deployment or ServiceAccount and ignores other kinds. Returns true if the change may affect a
    /// Gateway's status.
    pub(super) fn update_object(
        &mut self,
        kind: &Kind,
        key: &ObjectKey,
        value: Option<&Value>,
    ) -> bool {
        if ![kinds::SERVICE, kinds::DEPLOYMENT, kinds::SERVICE_ACCOUNT].contains(&kind) {
            return false;
        }
        if kind == kinds::SERVICE {
            self.load_balancers.remove(key);
            if let Some(service) = value.filter(|service| service["spec"]["type"] == "LoadBalancer")
            {
                let addresses = service["status"]["loadBalancer"]["ingress"]
                    .as_array()
                    .into_iter()
                    .flatten();
                let addresses = addresses
                    .filter_map(|address| address["ip"].as_str().or(address["hostname"].as_str()));
                self.load_balancers
                    .insert(key.clone(), addresses.map(str::to_owned).collect());
            }
        }

        let slot = (kind.clone(), key.clone());
        let before = self.objects.remove(&slot);
        let after = value.map(|object| {
            let metadata = &object["metadata"];
            let is_generated = metadata["annotations"][DIGEST_ANNOTATION].is_string()
                && metadata["ownerReferences"][0]["kind"] == "Gateway";
            is_generated.then(|| object.clone())
        });
        let differs = before != after || kind == kinds::SERVICE;
        self.objects.extend(after.map(|object| (slot, object)));
        differs && !self.gateways.is_empty()
    }
}

impl View {
    /// Applies a Namespace change. Namespaces matter because Gateway listeners select routes by namespace labels, and
    /// policies refer to namespaces by name.
    pub(super) fn update_namespace(
        &mut self,
        name: &str,
        namespace: Option<&Value>,
    ) -> Invalidation {
        let before = self.namespaces.remove(name);
        let after = namespace.map(meta::labels);
        let conditions = before != after;
        let waypoint = |labels: &Option<_>| waypoint_label::named_in(labels.as_ref()?, name);
        let affects_listeners =
            (conditions && !self.api.gateways.is_empty()) || waypoint(&before) != waypoint(&after);
        self.namespaces
            .extend(after.map(|labels| (name.to_owned(), labels)));
        Invalidation {
            conditions,
            ..Invalidation::when(affects_listeners, GATEWAY_TYPES)
        }
    }
}
