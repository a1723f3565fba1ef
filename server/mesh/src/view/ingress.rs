//! Ingresses, their classes, and where they are reached.

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1 as networking;
use trireme_controllers::ObjectKey;
use trireme_model::ingress::classes::Class;
use trireme_model::kinds::DEFAULT_INGRESS_CLASS_ANNOTATION;

use super::{Credential, Essence, View, changed};
use crate::mesh_config::NAMESPACE;
use crate::stale::{Stale, Types};

/// The Service, in [`NAMESPACE`], of the gateway that serves them.
pub const ENTRANCE: &str = "istio-ingressgateway";
/// What they are part of.
pub(super) const SERVING: Types = Types::ROUTES.and(Types::LISTENERS).and(Types::SECRETS);

impl Essence for networking::Ingress {
    fn same(&self, other: &Self) -> bool {
        self.spec == other.spec
            && self.metadata.uid == other.metadata.uid
            && self.metadata.annotations == other.metadata.annotations
            && self.metadata.creation_timestamp == other.metadata.creation_timestamp
    }
}

fn point(of_service: &core::LoadBalancerIngress) -> networking::IngressLoadBalancerIngress {
    networking::IngressLoadBalancerIngress {
        ip: of_service.ip.clone(),
        hostname: of_service.hostname.clone(),
        ports: None,
    }
}

pub fn is_entrance(service: &ObjectKey) -> bool {
    service.namespace == NAMESPACE && service.name == ENTRANCE
}

impl View {
    pub(super) fn update_ingress(
        &mut self,
        key: &ObjectKey,
        ingress: Option<networking::Ingress>,
    ) -> Stale {
        let status = |view: &View| view.ingresses.get(key).and_then(|it| it.status.clone());
        let before = status(self);
        let changed = changed(&mut self.ingresses, key, ingress);
        Stale {
            types: if changed { SERVING } else { Types::NONE },
            conditions: changed || before != status(self),
            ..Stale::default()
        }
    }

    pub(super) fn update_ingress_class(
        &mut self,
        name: &str,
        class: Option<networking::IngressClass>,
    ) -> Stale {
        let after = class.map(|it| Class {
            is_default: it.metadata.annotations.is_some_and(|all| {
                all.get(DEFAULT_INGRESS_CLASS_ANNOTATION)
                    .is_some_and(|it| it == "true")
            }),
            controller: it.spec.and_then(|it| it.controller).unwrap_or_default(),
        });
        let classes = &mut self.ingress_classes.present;
        let changed = classes.remove(name) != after;
        classes.extend(after.map(|it| (name.to_owned(), it)));
        Stale {
            types: if changed { SERVING } else { Types::NONE },
            conditions: changed,
            ..Stale::default()
        }
    }

    /// Takes the addresses of the gateway's Service; whether they are others than before.
    pub(super) fn update_entrance(
        &mut self,
        key: &ObjectKey,
        service: Option<&core::Service>,
    ) -> bool {
        if !is_entrance(key) {
            return false;
        }
        let status = service.and_then(|it| it.status.as_ref()?.load_balancer.as_ref());
        let points = status.and_then(|it| it.ingress.as_ref());
        let points: Vec<_> = points.into_iter().flatten().map(point).collect();
        let changed = self.entrance != points;
        self.entrance = points;
        changed
    }

    /// A Secret that has a certificate to show.
    pub fn certificate(&self, secret: &ObjectKey) -> Option<&Credential> {
        let found = self.credentials.get(secret).map(|it| it.as_ref());
        found.filter(|it| !it.certificate.is_empty())
    }

    /// Whether some Ingress is to show the certificate of a Secret.
    pub(super) fn is_shown(&self, secret: &ObjectKey) -> bool {
        let beside = self.ingresses.iter();
        let mut beside = beside.filter(|(key, _)| key.namespace == secret.namespace);
        beside.any(|(_, it)| {
            let tls = it.spec.as_ref().and_then(|it| it.tls.as_ref());
            tls.into_iter()
                .flatten()
                .any(|it| it.secret_name.as_ref() == Some(&secret.name))
        })
    }
}
