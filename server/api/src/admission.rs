//! Admission: what every write meets between the object that it wants and its commit, as one ordered list of stages.
//!
//! A stage is a value with a name that says which requests it is for. There are two sorts:
//! - [`InnerStage`]s go by this server's own state. They are quick and run again on every attempt, so that what they
//!   say is true of the very object that is committed.
//! - [`OuterStage`]s may wait, for a call to somewhere else. They are asked once for a decision, which is kept beside
//!   the write ([`decision`]) and holds for later attempts as long as the request does the same.
//!
//! An attempt runs from beginning to end without waiting. Where it meets an outer stage that has not decided, it ends
//! there with the question; the write waits for the answer with nothing in its hands but its own object, and begins
//! the next attempt with the newest state.
//!
//! Where the rule for something is, the two lists below say; their order is that of Kubernetes' plugins.

mod ambient;
mod certificate;
mod decision;
mod definition;
mod devices;
mod difference;
mod escalation;
mod former_ingress_classes;
mod host_claims;
mod ingress;
mod ingress_class;
pub(crate) mod injection;
mod limits;
pub(crate) mod namespace;
mod node_restriction;
mod pod_security;
mod priority;
mod quota;
mod reference;
mod registered;
mod review;
mod runtime_class;
pub(crate) mod service;
mod service_account;
mod storage;
mod target;
mod token_volume;
mod toleration;

mod validation;

use std::sync::Arc;

use async_trait::async_trait;
use trireme_model::status::Status;

pub(crate) use decision::{Decisions, Halt};
pub(crate) use escalation::covered;
pub(crate) use registered::Registered;
pub use review::{Operation, Review};
pub(crate) use review::{Options, Remarks, Write};
pub(crate) use token_volume::TOKEN_SECONDS;

/// These may change the object. Nothing behind them runs for a request that changes nothing.
const MUTATING: &[&dyn InnerStage] = &[
    &namespace::NamespaceLifecycle,
    &definition::DefinitionLifecycle,
    // A webhook in Istio, and so behind all others; here first, so that the proxy gets what every container gets.
    &injection::SidecarInjection,
    &ambient::Ambient,
    &limits::Defaults,
    &service_account::ServiceAccount,
    &node_restriction::NodeRestriction,
    &priority::Priority,
    &toleration::DefaultTolerationSeconds,
    &storage::DefaultStorageClass,
    &storage::StorageObjectInUseProtection,
    &runtime_class::RuntimeClass,
    &certificate::Requests,
    &ingress_class::DefaultIngressClass,
    &host_claims::HostClaims,
    &reference::Warnings,
    &ingress::Warnings,
    &target::Warnings,
    &quota::Recount,
    &registered::TypeChecking,
    // What users have registered follows, and then the server's other outer stages.
];

/// These see the object as it will be stored, but for the addresses that the first of them gives to Services.
const VALIDATING: &[&dyn InnerStage] = &[
    &service::Addresses,
    &validation::Validation,
    &devices::Devices,
    &pod_security::PodSecurity,
    &escalation::Escalation,
    &limits::Limits,
    &priority::Classes,
    &storage::PersistentVolumeClaimResize,
    &certificate::CertificateApproval,
    &certificate::CertificateSigning,
    &certificate::CertificateSubjectRestriction,
    &host_claims::Settings,
    &former_ingress_classes::FormerIngressClasses,
    &quota::ResourceQuota,
    // What users have registered follows, and then the server's other outer stages.
];

/// A rule that goes by this server's own state.
pub(crate) trait InnerStage: Sync {
    /// Kubernetes' name for it, where it has one.
    fn name(&self) -> &'static str;

    fn concerns(&self, review: &Review<'_>) -> bool;

    /// Completes the object or refuses it, in Kubernetes' words. Runs on every attempt, and once more where an outer
    /// stage has changed the object, so that doing it twice must do no more than doing it once.
    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status>;
}

/// A rule that may wait, such as for a webhook.
///
/// Only the request that it is asked about waits. When that request's client goes away, the answer is dropped at
/// whatever it waits for. How long it waits, and what an answer that does not come means, is its own to decide; the
/// request as a whole ends after [`crate::Limits::request_timeout`].
#[async_trait]
pub trait OuterStage: Send + Sync {
    /// Refusals name it.
    fn name(&self) -> &str;

    /// Asked on every attempt: must be quick.
    fn concerns(&self, review: &Review<'_>) -> bool;

    /// What a decision rests on, and so how long it holds.
    fn ground(&self) -> Ground {
        Ground::Change
    }

    /// Refuses the request, or lets it pass; a mutating stage may change the object.
    async fn admit(&self, review: &mut Review<'_>) -> Result<(), Status>;

    /// A refusal as the client reads it. For stages that speak for several others, which they name themselves.
    fn refusal(&self, mut status: Status) -> Status {
        status.message = format!(
            "admission {:?} denied the request: {}",
            self.name(),
            status.message
        );
        status
    }
}

/// When the decision of an outer stage still holds for an attempt after the one it was made for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ground {
    /// As long as the request changes the same places of the same object from the same values to the same values.
    /// What others changed elsewhere meanwhile was admitted with their own requests. Two changes that are right each by
    /// itself and wrong together can both pass, when they race.
    Change,
    /// As long as the object as a whole is the same. The stage has then seen exactly what is stored, and is asked
    /// again after every lost race.
    Object,
}

/// The outer stages of a server, in their order.
#[derive(Clone, Default)]
pub struct OuterStages {
    pub mutating: Vec<Arc<dyn OuterStage>>,
    /// What these do to the object is not kept.
    pub validating: Vec<Arc<dyn OuterStage>>,
}

enum Stage {
    Inner(&'static dyn InnerStage),
    Outer(Arc<dyn OuterStage>),
}

/// All stages of a server, in their order.
pub(crate) struct Chain {
    mutating: Vec<Stage>,
    validating: Vec<Stage>,
}

impl Chain {
    pub fn new(outer: OuterStages) -> Chain {
        let list = |inner: &[&'static dyn InnerStage],
                    registered: Arc<dyn OuterStage>,
                    outer: Vec<Arc<dyn OuterStage>>| {
            let inner = inner.iter().copied().map(Stage::Inner);
            let outer = std::iter::once(registered).chain(outer);
            inner.chain(outer.map(Stage::Outer)).collect()
        };
        Chain {
            mutating: list(MUTATING, Arc::new(registered::Changes), outer.mutating),
            validating: list(VALIDATING, Arc::new(registered::Checks), outer.validating),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// kube-apiserver's order (`AllOrderedPlugins`) of those that it has, too.
    const KUBERNETES: [&str; 10] = [
        "NamespaceLifecycle",
        "LimitRanger",
        "ServiceAccount",
        "NodeRestriction",
        "Priority",
        "DefaultTolerationSeconds",
        "DefaultStorageClass",
        "StorageObjectInUseProtection",
        "PersistentVolumeClaimResize",
        "ResourceQuota",
    ];

    #[test]
    fn stages_come_in_kubernetes_order() {
        let mut missing = KUBERNETES.to_vec();
        for list in [MUTATING, VALIDATING] {
            let names: Vec<&str> = list.iter().map(|stage| stage.name()).collect();
            let place = |name: &&str| KUBERNETES.iter().position(|known| known == name);
            let places: Vec<usize> = names.iter().filter_map(place).collect();
            assert!(places.is_sorted(), "{names:?}");
            missing.retain(|name| !names.contains(name));
        }
        assert_eq!(missing, [""; 0]);
    }
}
