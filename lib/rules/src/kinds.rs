//! The kind-specific behaviour: defaulting, validation, create and update handling, table columns and default RBAC
//! permissions.
//!
//! Each built-in kind has one file below this module, and one line in `built_in`. [`KindRules::rules`] returns the
//! [`Rules`] of any kind.

mod admissionregistration;
mod apiextensions;
mod apiregistration;
mod apps;
mod authentication;
mod authorization;
mod autoscaling;
mod batch;
mod certificates;
mod chaos;
mod coordination;
mod core;
mod coscheduling;
mod custom;
mod discovery;
mod events;
mod flowcontrol;
mod istio;
mod metallb;
mod metrics;
mod multus;
mod networking;
mod node;
mod policy;
mod rbac;
mod resource;
mod rules;
mod scheduling;
mod storage;
mod unsupported;

use serde_json::Value;
use trireme_model::kinds::{Kind, Origin, RuleSet};
use trireme_model::meta::map_mut;

pub use self::resource::pod::check as check_pod_claims;
pub use self::scheduling::priorityclass::SYSTEM_CLASSES;
pub use self::unsupported::alternative_for;
use admissionregistration as admission;
use rules::Plain;
pub use rules::{Grants, Rules};

/// The methods of [`Kind`] that use its [`Rules`].
pub trait KindRules {
    /// Returns the hooks that implement this kind's own behaviour, such as defaulting, validation and table columns.
    fn rules(&self) -> &dyn Rules;

    /// Converts an object from this kind's API version to the version in which the server modifies and validates it
    /// ([`Kind::working_version`]).
    fn to_stored(&self, object: &mut Value);

    /// Converts an object to this kind's API version. The input is in the version in which the server modifies and
    /// validates objects ([`Kind::working_version`]).
    fn to_served(&self, object: &mut Value);
}

impl KindRules for Kind {
    fn rules(&self) -> &dyn Rules {
        match self.origin() {
            Origin::BuiltIn(row) => built_in(row.rules),
            Origin::Custom(custom) => custom,
        }
    }

    fn to_stored(&self, object: &mut Value) {
        let working = self.working_version();
        if working != *self {
            self.rules().to_stored(object);
            map_mut(object).insert("apiVersion".to_owned(), working.api_version().into());
        }
    }

    fn to_served(&self, object: &mut Value) {
        if self.working_version() != *self || self.is_gateway_api() {
            self.rules().to_served(object);
            map_mut(object).insert("apiVersion".to_owned(), self.api_version().into());
        }
    }
}

/// Returns the implementation of a built-in kind's rules.
fn built_in(rule_set: RuleSet) -> &'static dyn Rules {
    match rule_set {
        RuleSet::Binding => &Plain,
        RuleSet::ComponentStatus => &core::componentstatus::ComponentStatus,
        RuleSet::ConfigMap => &core::configmap::ConfigMap,
        RuleSet::Endpoints => &core::endpoints::Endpoints,
        RuleSet::Event => &core::event::Event,
        RuleSet::LimitRange => &core::limitrange::LimitRange,
        RuleSet::Namespace => &core::namespace::Namespace,
        RuleSet::Node => &core::node::Node,
        RuleSet::PersistentVolumeClaim => &core::persistentvolumeclaim::PersistentVolumeClaim,
        RuleSet::PersistentVolume => &core::persistentvolume::PersistentVolume,
        RuleSet::Pod => &core::pod::Pod,
        RuleSet::PodTemplate => &core::podtemplate::PodTemplate,
        RuleSet::ReplicationController => &core::replicationcontroller::ReplicationController,
        RuleSet::ResourceQuota => &core::resourcequota::ResourceQuota,
        RuleSet::Secret => &core::secret::Secret,
        RuleSet::ServiceAccount => &core::serviceaccount::ServiceAccount,
        RuleSet::Service => &core::service::Service,
        RuleSet::ApiService => &apiregistration::apiservice::ApiService,
        RuleSet::ControllerRevision => &apps::controllerrevision::ControllerRevision,
        RuleSet::DaemonSet => &apps::daemonset::DaemonSet,
        RuleSet::Deployment => &apps::deployment::Deployment,
        RuleSet::ReplicaSet => &apps::replicaset::ReplicaSet,
        RuleSet::StatefulSet => &apps::statefulset::StatefulSet,
        RuleSet::EventsEvent => &events::event::Event,
        RuleSet::SelfSubjectReview => &Plain,
        RuleSet::TokenReview => &authentication::tokenreview::TokenReview,
        RuleSet::LocalSubjectAccessReview => {
            &authorization::localsubjectaccessreview::LocalSubjectAccessReview
        }
        RuleSet::SelfSubjectAccessReview => {
            &authorization::selfsubjectaccessreview::SelfSubjectAccessReview
        }
        RuleSet::SelfSubjectRulesReview => {
            &authorization::selfsubjectrulesreview::SelfSubjectRulesReview
        }
        RuleSet::SubjectAccessReview => &authorization::subjectaccessreview::SubjectAccessReview,
        RuleSet::HorizontalPodAutoscaler => {
            &autoscaling::horizontalpodautoscaler::HorizontalPodAutoscaler
        }
        RuleSet::HorizontalPodAutoscalerV1 => {
            &autoscaling::horizontalpodautoscaler_v1::HorizontalPodAutoscaler
        }
        RuleSet::CronJob => &batch::cronjob::CronJob,
        RuleSet::Job => &batch::job::Job,
        RuleSet::CertificateSigningRequest => {
            &certificates::certificatesigningrequest::CertificateSigningRequest
        }
        RuleSet::IngressClass => &networking::ingressclass::IngressClass,
        RuleSet::Ingress => &networking::ingress::Ingress,
        RuleSet::IpAddress => &networking::ipaddress::IpAddress,
        RuleSet::NetworkPolicy => &networking::networkpolicy::NetworkPolicy,
        RuleSet::ServiceCidr => &networking::servicecidr::ServiceCidr,
        RuleSet::IngressV1beta1 => &networking::ingress_v1beta1::Ingress,
        RuleSet::PodDisruptionBudget => &policy::poddisruptionbudget::PodDisruptionBudget,
        RuleSet::ClusterRoleBinding => &rbac::clusterrolebinding::ClusterRoleBinding,
        RuleSet::ClusterRole => &rbac::clusterrole::ClusterRole,
        RuleSet::RoleBinding => &rbac::rolebinding::RoleBinding,
        RuleSet::Role => &rbac::role::Role,
        RuleSet::RuntimeClass => &node::runtimeclass::RuntimeClass,
        RuleSet::CsiDriver => &storage::csidriver::CsiDriver,
        RuleSet::CsiNode => &storage::csinode::CsiNode,
        RuleSet::CsiStorageCapacity => &storage::csistoragecapacity::CsiStorageCapacity,
        RuleSet::StorageClass => &storage::storageclass::StorageClass,
        RuleSet::VolumeAttachment => &storage::volumeattachment::VolumeAttachment,
        RuleSet::VolumeAttributesClass => &storage::volumeattributesclass::VolumeAttributesClass,
        RuleSet::MutatingAdmissionPolicy => {
            &admission::mutatingadmissionpolicy::MutatingAdmissionPolicy
        }
        RuleSet::MutatingAdmissionPolicyBinding => {
            &admission::mutatingadmissionpolicybinding::MutatingAdmissionPolicyBinding
        }
        RuleSet::MutatingWebhookConfiguration => {
            &admission::mutatingwebhookconfiguration::MutatingWebhookConfiguration
        }
        RuleSet::ValidatingAdmissionPolicy => {
            &admission::validatingadmissionpolicy::ValidatingAdmissionPolicy
        }
        RuleSet::ValidatingAdmissionPolicyBinding => {
            &admission::validatingadmissionpolicybinding::ValidatingAdmissionPolicyBinding
        }
        RuleSet::ValidatingWebhookConfiguration => {
            &admission::validatingwebhookconfiguration::ValidatingWebhookConfiguration
        }
        RuleSet::MutatingAdmissionPolicyV1beta1 => {
            &admission::mutatingadmissionpolicy_v1beta1::MutatingAdmissionPolicy
        }
        RuleSet::MutatingAdmissionPolicyBindingV1beta1 => {
            &admission::mutatingadmissionpolicybinding_v1beta1::MutatingAdmissionPolicyBinding
        }
        RuleSet::CustomResourceDefinition => {
            &apiextensions::customresourcedefinition::CustomResourceDefinition
        }
        RuleSet::FlowSchema => &flowcontrol::flowschema::FlowSchema,
        RuleSet::PriorityLevelConfiguration => {
            &flowcontrol::prioritylevelconfiguration::PriorityLevelConfiguration
        }
        RuleSet::PriorityClass => &scheduling::priorityclass::PriorityClass,
        RuleSet::PodGroup => &scheduling::podgroup::PodGroup,
        RuleSet::Workload => &scheduling::workload::Workload,
        RuleSet::CoschedulingPodGroup => &coscheduling::podgroup::PodGroup,
        RuleSet::Lease => &coordination::lease::Lease,
        RuleSet::EndpointSlice => &discovery::endpointslice::EndpointSlice,
        RuleSet::DeviceClass => &resource::deviceclass::DeviceClass,
        RuleSet::ResourceClaim => &resource::resourceclaim::ResourceClaim,
        RuleSet::ResourceClaimTemplate => &resource::resourceclaimtemplate::ResourceClaimTemplate,
        RuleSet::ResourceSlice => &resource::resourceslice::ResourceSlice,
        RuleSet::NodeMetrics => &metrics::nodemetrics::NodeMetrics,
        RuleSet::PodMetrics => &metrics::podmetrics::PodMetrics,
        RuleSet::DestinationRule => &istio::destinationrule::RULES,
        RuleSet::Gateway => &istio::gateway::RULES,
        RuleSet::ServiceEntry => &istio::serviceentry::RULES,
        RuleSet::Sidecar => &istio::sidecar::RULES,
        RuleSet::VirtualService => &istio::virtualservice::RULES,
        RuleSet::WorkloadEntry => &istio::workloadentry::RULES,
        RuleSet::ProxyConfig => &istio::proxyconfig::RULES,
        RuleSet::EnvoyFilter => &istio::envoyfilter::RULES,
        RuleSet::AuthorizationPolicy => &istio::authorizationpolicy::RULES,
        RuleSet::PeerAuthentication => &istio::peerauthentication::RULES,
        RuleSet::RequestAuthentication => &istio::requestauthentication::RULES,
        RuleSet::Telemetry => &istio::telemetry::RULES,
        RuleSet::MeshPolicy => &istio::meshpolicy::RULES,
        RuleSet::AuthenticationPolicy => &istio::policy::RULES,
        RuleSet::ClusterRbacConfig => &istio::clusterrbacconfig::RULES,
        RuleSet::ServiceRoleBinding => &istio::servicerolebinding::RULES,
        RuleSet::ServiceRole => &istio::servicerole::RULES,
        RuleSet::GatewayClass => &istio::gateway_api::GatewayApiKind::GatewayClass,
        RuleSet::KubernetesGateway => &istio::gateway_api::GatewayApiKind::Gateway,
        RuleSet::GrpcRoute => &istio::gateway_api::GatewayApiKind::GrpcRoute,
        RuleSet::HttpRoute => &istio::gateway_api::GatewayApiKind::HttpRoute,
        RuleSet::ReferenceGrant => &istio::gateway_api::GatewayApiKind::ReferenceGrant,
        RuleSet::TcpRoute => &istio::gateway_api::GatewayApiKind::TcpRoute,
        RuleSet::TlsRoute => &istio::gateway_api::GatewayApiKind::TlsRoute,
        RuleSet::IpAddressPool => &metallb::ipaddresspool::IpAddressPool,
        RuleSet::L2Advertisement => &metallb::l2advertisement::L2Advertisement,
        RuleSet::BgpAdvertisement => &metallb::bgpadvertisement::BgpAdvertisement,
        RuleSet::NetworkAttachmentDefinition => &multus::NetworkAttachmentDefinition,
        RuleSet::BgpPeer => &metallb::bgppeer::BgpPeer,
        RuleSet::ChaosSchedule => &chaos::Schedule,
        RuleSet::DnsChaos => &chaos::Experiment(&["dnschaos"]),
        RuleSet::HttpChaos => &chaos::Experiment(&["httpchaos"]),
        RuleSet::NetworkChaos => &chaos::Experiment(&["networkchaos"]),
        RuleSet::PodChaos => &chaos::Experiment(&["podchaos"]),
        RuleSet::StressChaos => &chaos::Experiment(&["stresschaos"]),
    }
}
