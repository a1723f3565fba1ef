//! The mesh control plane's in-memory copies of Ingresses, IngressClasses and the load balancer addresses of the
//! ingress gateway.

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1 as networking;
use trireme_model::ingress::classes::Class;
use trireme_model::kinds::DEFAULT_INGRESS_CLASS_ANNOTATION;
use trireme_reconcile::ObjectKey;

use super::{ConfigEq, Credential, View, store_object};
use crate::invalidation::{Invalidation, Types};
use crate::mesh_config::NAMESPACE;

/// Name of the ingress gateway's Service in [`NAMESPACE`].
pub const INGRESS_GATEWAY_SERVICE: &str = "istio-ingressgateway";
/// The xDS resource types that become stale when an Ingress or a Gateway API object changes.
pub(super) const GATEWAY_TYPES: Types = Types::ROUTES.union(Types::LISTENERS).union(Types::SECRETS);

impl ConfigEq for networking::Ingress {
    fn config_eq(&self, other: &Self) -> bool {
        self.spec == other.spec
            && self.metadata.uid == other.metadata.uid
            && self.metadata.annotations == other.metadata.annotations
            && self.metadata.creation_timestamp == other.metadata.creation_timestamp
    }
}

fn to_ingress_address(
    service_address: &core::LoadBalancerIngress,
) -> networking::IngressLoadBalancerIngress {
    networking::IngressLoadBalancerIngress {
        ip: service_address.ip.clone(),
        hostname: service_address.hostname.clone(),
        ports: None,
    }
}

pub fn is_ingress_gateway(service: &ObjectKey) -> bool {
    service.namespace == NAMESPACE && service.name == INGRESS_GATEWAY_SERVICE
}

impl View {
    pub(super) fn update_ingress(
        &mut self,
        key: &ObjectKey,
        ingress: Option<networking::Ingress>,
    ) -> Invalidation {
        let status = |view: &View| {
            view.ingresses
                .get(key)
                .and_then(|ingress| ingress.status.clone())
        };
        let before = status(self);
        let changed = store_object(&mut self.ingresses, key, ingress);
        Invalidation {
            types: if changed { GATEWAY_TYPES } else { Types::NONE },
            conditions: changed || before != status(self),
            ..Invalidation::default()
        }
    }

    pub(super) fn update_ingress_class(
        &mut self,
        name: &str,
        class: Option<networking::IngressClass>,
    ) -> Invalidation {
        let after = class.map(|class| Class {
            is_default: class.metadata.annotations.is_some_and(|all| {
                all.get(DEFAULT_INGRESS_CLASS_ANNOTATION)
                    .is_some_and(|value| value == "true")
            }),
            controller: class
                .spec
                .and_then(|spec| spec.controller)
                .unwrap_or_default(),
        });
        let classes = &mut self.ingress_classes.present;
        let changed = classes.remove(name) != after;
        classes.extend(after.map(|class| (name.to_owned(), class)));
        Invalidation {
            types: if changed { GATEWAY_TYPES } else { Types::NONE },
            conditions: changed,
            ..Invalidation::default()
        }
    }

    /// Records the addresses of the ingress gateway's Service. Returns true if they changed.
    pub(super) fn update_ingress_addresses(
        &mut self,
        key: &ObjectKey,
        service: Option<&core::Service>,
    ) -> bool {
        if !is_ingress_gateway(key) {
            return false;
        }
        let status = service.and_then(|service| service.status.as_ref()?.load_balancer.as_ref());
        let addresses = status.and_then(|status| status.ingress.as_ref());
        let addresses: Vec<_> = addresses
            .into_iter()
            .flatten()
            .map(to_ingress_address)
            .collect();
        let changed = self.ingress_addresses != addresses;
        self.ingress_addresses = addresses;
        changed
    }

    /// Returns the TLS certificate, private key and CA bundle that are stored in `secret`. Returns `None` if the Secret
    /// does not exist or contains no certificate.
    pub fn certificate(&self, secret: &ObjectKey) -> Option<&Credential> {
        let found = self
            .credentials
            .get(secret)
            .map(|credential| credential.as_ref());
        found.filter(|credential| !credential.certificate.is_empty())
    }

    /// Returns true if some Ingress uses the Secret for TLS.
    pub(super) fn is_ingress_secret(&self, secret: &ObjectKey) -> bool {
        let in_namespace = self.ingresses.iter();
        let mut in_namespace = in_namespace.filter(|(key, _)| key.namespace == secret.namespace);
        in_namespace.any(|(_, ingress)| {
            let tls = ingress.spec.as_ref().and_then(|spec| spec.tls.as_ref());
            tls.into_iter()
                .flatten()
                .any(|tls| tls.secret_name.as_ref() == Some(&secret.name))
        })
    }
}
