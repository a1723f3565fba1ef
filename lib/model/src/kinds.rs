//! The kinds that the API serves, and their kind-specific behaviour.
//!
//! A [`Kind`] is a cheap handle to two things. The first is the kind's metadata (a `Row`): its names, scope, verbs and
//! subresources. The second is its [`Rules`], which implement defaulting, validation, create and update handling, table
//! columns, field selectors and default RBAC permissions.
//!
//! Each built-in kind has one file below this module and one line in [`built_in!`]. Custom kinds come from CRDs
//! ([`custom`]). Kinds are never looked up by name alone, because two groups can use the same name.
//!
//! [`Kinds`] is an immutable snapshot of all served kinds. A request uses one snapshot for its whole duration. When
//! CRDs change, a new snapshot replaces the current one.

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
pub mod custom;
mod discovery;
mod events;
mod flowcontrol;
mod istio;
mod metallb;
mod metrics;
mod networking;
mod node;
mod policy;
mod rbac;
mod resource;
mod row;
mod rules;
mod scheduling;
mod storage;
mod table;
mod unsupported;
mod versions;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use serde_json::Value;

pub use self::apiextensions::customresourcedefinition::{
    CLEANUP_FINALIZER as DEFINITION_FINALIZER, set_condition as set_definition_condition,
};
pub use self::core::node::may_label_itself;
pub use self::coscheduling::podgroup::LABEL as POD_GROUP_LABEL;
pub use self::flowcontrol::flowschema::DANGLING as FLOW_SCHEMA_DANGLING;
pub use self::networking::ingress::CLASS_ANNOTATION as INGRESS_CLASS_ANNOTATION;
pub use self::networking::ingressclass::DEFAULT_ANNOTATION as DEFAULT_INGRESS_CLASS_ANNOTATION;
pub use self::networking::networkpolicy::policy_references_pods;
pub use self::resource::pod::check as check_pod_claims;
pub use self::scheduling::priorityclass::SYSTEM_CLASSES;
pub use self::storage::storageclass::{DEFAULT_CLASS_ANNOTATIONS, is_default_class};
pub use self::unsupported::alternative_for;
use crate::meta::map_mut;
use crate::schema::{Schema, tree};
use custom::Custom;
pub use row::{Row, Subresource, Type};
pub use rules::{Errors, Grants, Rules};
pub use table::{Kinds, KindsError};

/// A kind in one API version. Two `Kind` values are equal if they have the same group, version and kind name.
#[derive(Clone)]
pub struct Kind(Origin);

/// Whether a kind is compiled in or defined by a CRD.
#[derive(Clone)]
enum Origin {
    BuiltIn(&'static Row),
    Custom(Custom),
}

/// Declares a constant for each built-in kind, and a table of all built-in kinds. The order of the entries matters: API
/// discovery lists groups, versions and resources in this order. The first version of a group is its preferred version.
macro_rules! built_in {
    ($($name:ident: $row:path,)*) => {
        $(pub const $name: &Kind = &Kind(Origin::BuiltIn(&$row));)*
        static BUILT_IN: &[&Row] = &[$(&$row,)*];
    };
}

built_in! {
    BINDING: core::binding::ROW,
    COMPONENT_STATUS: core::componentstatus::ROW,
    CONFIG_MAP: core::configmap::ROW,
    ENDPOINTS: core::endpoints::ROW,
    EVENT: core::event::ROW,
    LIMIT_RANGE: core::limitrange::ROW,
    NAMESPACE: core::namespace::ROW,
    NODE: core::node::ROW,
    PERSISTENT_VOLUME_CLAIM: core::persistentvolumeclaim::ROW,
    PERSISTENT_VOLUME: core::persistentvolume::ROW,
    POD: core::pod::ROW,
    POD_TEMPLATE: core::podtemplate::ROW,
    REPLICATION_CONTROLLER: core::replicationcontroller::ROW,
    RESOURCE_QUOTA: core::resourcequota::ROW,
    SECRET: core::secret::ROW,
    SERVICE_ACCOUNT: core::serviceaccount::ROW,
    SERVICE: core::service::ROW,
    API_SERVICE: apiregistration::apiservice::ROW,
    CONTROLLER_REVISION: apps::controllerrevision::ROW,
    DAEMON_SET: apps::daemonset::ROW,
    DEPLOYMENT: apps::deployment::ROW,
    REPLICA_SET: apps::replicaset::ROW,
    STATEFUL_SET: apps::statefulset::ROW,
    EVENTS_EVENT: events::event::ROW,
    SELF_SUBJECT_REVIEW: authentication::selfsubjectreview::ROW,
    TOKEN_REVIEW: authentication::tokenreview::ROW,
    LOCAL_SUBJECT_ACCESS_REVIEW: authorization::localsubjectaccessreview::ROW,
    SELF_SUBJECT_ACCESS_REVIEW: authorization::selfsubjectaccessreview::ROW,
    SELF_SUBJECT_RULES_REVIEW: authorization::selfsubjectrulesreview::ROW,
    SUBJECT_ACCESS_REVIEW: authorization::subjectaccessreview::ROW,
    HORIZONTAL_POD_AUTOSCALER: autoscaling::horizontalpodautoscaler::ROW,
    HORIZONTAL_POD_AUTOSCALER_V1: autoscaling::horizontalpodautoscaler_v1::ROW,
    CRON_JOB: batch::cronjob::ROW,
    JOB: batch::job::ROW,
    CERTIFICATE_SIGNING_REQUEST: certificates::certificatesigningrequest::ROW,
    INGRESS_CLASS: networking::ingressclass::ROW,
    INGRESS: networking::ingress::ROW,
    IP_ADDRESS: networking::ipaddress::ROW,
    NETWORK_POLICY: networking::networkpolicy::ROW,
    SERVICE_CIDR: networking::servicecidr::ROW,
    INGRESS_V1BETA1: networking::ingress_v1beta1::ROW,
    POD_DISRUPTION_BUDGET: policy::poddisruptionbudget::ROW,
    CLUSTER_ROLE_BINDING: rbac::clusterrolebinding::ROW,
    CLUSTER_ROLE: rbac::clusterrole::ROW,
    ROLE_BINDING: rbac::rolebinding::ROW,
    ROLE: rbac::role::ROW,
    RUNTIME_CLASS: node::runtimeclass::ROW,
    CSI_DRIVER: storage::csidriver::ROW,
    CSI_NODE: storage::csinode::ROW,
    CSI_STORAGE_CAPACITY: storage::csistoragecapacity::ROW,
    STORAGE_CLASS: storage::storageclass::ROW,
    VOLUME_ATTACHMENT: storage::volumeattachment::ROW,
    VOLUME_ATTRIBUTES_CLASS: storage::volumeattributesclass::ROW,
    MUTATING_ADMISSION_POLICY: admissionregistration::mutatingadmissionpolicy::ROW,
    MUTATING_ADMISSION_POLICY_BINDING: admissionregistration::mutatingadmissionpolicybinding::ROW,
    MUTATING_WEBHOOK_CONFIGURATION: admissionregistration::mutatingwebhookconfiguration::ROW,
    VALIDATING_ADMISSION_POLICY: admissionregistration::validatingadmissionpolicy::ROW,
    VALIDATING_ADMISSION_POLICY_BINDING: admissionregistration::validatingadmissionpolicybinding::ROW,
    VALIDATING_WEBHOOK_CONFIGURATION: admissionregistration::validatingwebhookconfiguration::ROW,
    MUTATING_ADMISSION_POLICY_V1BETA1: admissionregistration::mutatingadmissionpolicy_v1beta1::ROW,
    MUTATING_ADMISSION_POLICY_BINDING_V1BETA1: admissionregistration::mutatingadmissionpolicybinding_v1beta1::ROW,
    CUSTOM_RESOURCE_DEFINITION: apiextensions::customresourcedefinition::ROW,
    FLOW_SCHEMA: flowcontrol::flowschema::ROW,
    PRIORITY_LEVEL_CONFIGURATION: flowcontrol::prioritylevelconfiguration::ROW,
    PRIORITY_CLASS: scheduling::priorityclass::ROW,
    POD_GROUP: scheduling::podgroup::ROW,
    WORKLOAD: scheduling::workload::ROW,
    COSCHEDULING_POD_GROUP: coscheduling::podgroup::ROW,
    LEASE: coordination::lease::ROW,
    ENDPOINT_SLICE: discovery::endpointslice::ROW,
    DEVICE_CLASS: resource::deviceclass::ROW,
    RESOURCE_CLAIM: resource::resourceclaim::ROW,
    RESOURCE_CLAIM_TEMPLATE: resource::resourceclaimtemplate::ROW,
    RESOURCE_SLICE: resource::resourceslice::ROW,
    NODE_METRICS: metrics::nodemetrics::ROW,
    POD_METRICS: metrics::podmetrics::ROW,
    DESTINATION_RULE: istio::destinationrule::V1,
    GATEWAY: istio::gateway::V1,
    SERVICE_ENTRY: istio::serviceentry::V1,
    SIDECAR: istio::sidecar::V1,
    VIRTUAL_SERVICE: istio::virtualservice::V1,
    WORKLOAD_ENTRY: istio::workloadentry::V1,
    DESTINATION_RULE_V1BETA1: istio::destinationrule::V1BETA1,
    GATEWAY_V1BETA1: istio::gateway::V1BETA1,
    PROXY_CONFIG: istio::proxyconfig::V1BETA1,
    SERVICE_ENTRY_V1BETA1: istio::serviceentry::V1BETA1,
    SIDECAR_V1BETA1: istio::sidecar::V1BETA1,
    VIRTUAL_SERVICE_V1BETA1: istio::virtualservice::V1BETA1,
    WORKLOAD_ENTRY_V1BETA1: istio::workloadentry::V1BETA1,
    DESTINATION_RULE_V1ALPHA3: istio::destinationrule::V1ALPHA3,
    ENVOY_FILTER: istio::envoyfilter::V1ALPHA3,
    GATEWAY_V1ALPHA3: istio::gateway::V1ALPHA3,
    SERVICE_ENTRY_V1ALPHA3: istio::serviceentry::V1ALPHA3,
    SIDECAR_V1ALPHA3: istio::sidecar::V1ALPHA3,
    VIRTUAL_SERVICE_V1ALPHA3: istio::virtualservice::V1ALPHA3,
    WORKLOAD_ENTRY_V1ALPHA3: istio::workloadentry::V1ALPHA3,
    AUTHORIZATION_POLICY: istio::authorizationpolicy::V1,
    AUTHORIZATION_POLICY_V1BETA1: istio::authorizationpolicy::V1BETA1,
    PEER_AUTHENTICATION: istio::peerauthentication::V1,
    PEER_AUTHENTICATION_V1BETA1: istio::peerauthentication::V1BETA1,
    REQUEST_AUTHENTICATION: istio::requestauthentication::V1,
    REQUEST_AUTHENTICATION_V1BETA1: istio::requestauthentication::V1BETA1,
    TELEMETRY: istio::telemetry::V1,
    TELEMETRY_V1ALPHA1: istio::telemetry::V1ALPHA1,
    MESH_POLICY: istio::meshpolicy::V1ALPHA1,
    AUTHENTICATION_POLICY: istio::policy::V1ALPHA1,
    CLUSTER_RBAC_CONFIG: istio::clusterrbacconfig::V1ALPHA1,
    SERVICE_ROLE_BINDING: istio::servicerolebinding::V1ALPHA1,
    SERVICE_ROLE: istio::servicerole::V1ALPHA1,
    GATEWAY_CLASS: istio::gateway_api::CLASS,
    KUBERNETES_GATEWAY: istio::gateway_api::GATEWAY,
    GRPC_ROUTE: istio::gateway_api::GRPC_ROUTE,
    HTTP_ROUTE: istio::gateway_api::HTTP_ROUTE,
    REFERENCE_GRANT: istio::gateway_api::GRANT,
    TCP_ROUTE: istio::gateway_api::TCP_ROUTE,
    TLS_ROUTE: istio::gateway_api::TLS_ROUTE,
    GATEWAY_CLASS_V1BETA1: istio::gateway_api::CLASS_V1BETA1,
    KUBERNETES_GATEWAY_V1BETA1: istio::gateway_api::GATEWAY_V1BETA1,
    HTTP_ROUTE_V1BETA1: istio::gateway_api::HTTP_ROUTE_V1BETA1,
    REFERENCE_GRANT_V1BETA1: istio::gateway_api::GRANT_V1BETA1,
    TCP_ROUTE_V1ALPHA2: istio::gateway_api::TCP_ROUTE_V1ALPHA2,
    TLS_ROUTE_V1ALPHA2: istio::gateway_api::TLS_ROUTE_V1ALPHA2,
    IP_ADDRESS_POOL: metallb::ipaddresspool::ROW,
    L2_ADVERTISEMENT: metallb::l2advertisement::ROW,
    BGP_ADVERTISEMENT: metallb::bgpadvertisement::ROW,
    BGP_PEER: metallb::bgppeer::ROW,
    HTTP_CHAOS: chaos::HTTP,
    NETWORK_CHAOS: chaos::NETWORK,
    POD_CHAOS: chaos::POD,
    STRESS_CHAOS: chaos::STRESS,
}

impl PartialEq for Kind {
    #[inline]
    fn eq(&self, other: &Kind) -> bool {
        match (&self.0, &other.0) {
            // Each built-in kind has exactly one static metadata record (`Row`), so two built-in kinds are equal if
            // they point to the same record.
            (Origin::BuiltIn(one), Origin::BuiltIn(other)) => std::ptr::eq(*one, *other),
            _ => self.identity() == other.identity(),
        }
    }
}
impl Eq for Kind {}
impl PartialOrd for Kind {
    fn partial_cmp(&self, other: &Kind) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Kind {
    fn cmp(&self, other: &Kind) -> Ordering {
        self.identity().cmp(&other.identity())
    }
}
impl Hash for Kind {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}
impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.api_version(), self.kind())
    }
}

/// Declares string getters on `Kind`. Each getter reads its value from the static metadata of a built-in kind, or from
/// the CRD of a custom kind.
macro_rules! named {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        $($(#[$doc])* pub fn $name(&self) -> &str {
            match &self.0 {
                Origin::BuiltIn(row) => row.$name,
                Origin::Custom(custom) => custom.$name(),
            }
        })*
    };
}

impl Kind {
    const fn built_in(row: &'static Row) -> Kind {
        Kind(Origin::BuiltIn(row))
    }

    fn custom(custom: Custom) -> Kind {
        Kind(Origin::Custom(custom))
    }

    named! {
        /// Returns the API group, which is empty for the core group.
        group,
        version,
        kind,
        /// Returns the plural resource name, as used in URL paths and RBAC rules.
        plural,
        singular,
        /// Returns the prefix of this kind's keys in the datastore, such as `/registry/pods`, without a trailing slash.
        /// Kinds with the same prefix share the same stored objects. The prefix is empty for kinds that are never
        /// stored.
        storage,
        /// Returns the package of the type in Kubernetes' OpenAPI, such as `io.k8s.api.core.v1`.
        package,
    }

    pub fn short_names(&self) -> Vec<&str> {
        match &self.0 {
            Origin::BuiltIn(row) => row.short_names.to_vec(),
            Origin::Custom(custom) => custom.short_names().iter().map(String::as_str).collect(),
        }
    }

    pub fn categories(&self) -> Vec<&str> {
        match &self.0 {
            Origin::BuiltIn(row) => row.categories.to_vec(),
            Origin::Custom(custom) => custom.categories().iter().map(String::as_str).collect(),
        }
    }

    pub fn is_namespaced(&self) -> bool {
        match &self.0 {
            Origin::BuiltIn(row) => row.namespaced,
            Origin::Custom(custom) => custom.is_namespaced(),
        }
    }

    pub fn verbs(&self) -> &'static [&'static str] {
        match &self.0 {
            Origin::BuiltIn(row) => row.verbs,
            Origin::Custom(_) => row::ALL_VERBS,
        }
    }

    pub fn subresources(&self) -> &'static [Subresource] {
        match &self.0 {
            Origin::BuiltIn(row) => row.subresources,
            Origin::Custom(custom) => custom.subresources(),
        }
    }

    /// Returns the hooks that implement this kind's own behaviour, such as defaulting, validation and table columns.
    pub fn rules(&self) -> &dyn Rules {
        match &self.0 {
            Origin::BuiltIn(row) => row.rules,
            Origin::Custom(custom) => custom,
        }
    }

    /// Returns the schema of the kind's objects.
    pub fn schema(&self) -> Schema<'_> {
        match &self.0 {
            Origin::BuiltIn(_) => match tree::tree().index(&self.openapi_name()) {
                Some(root) => Schema::Type(root),
                None => Schema::Unknown,
            },
            Origin::Custom(custom) => Schema::Structural(custom.schema()),
        }
    }

    fn identity(&self) -> (&str, &str, &str) {
        (self.group(), self.version(), self.kind())
    }

    /// Returns `v1` for the core group and `group/version` otherwise.
    pub fn api_version(&self) -> String {
        group_version(self.group(), self.version())
    }

    /// Returns the storage key of an object. Cluster-scoped kinds ignore `namespace`.
    pub fn key(&self, namespace: &str, name: &str) -> String {
        if self.is_namespaced() {
            format!("{}/{namespace}/{name}", self.storage())
        } else {
            format!("{}/{name}", self.storage())
        }
    }

    /// Returns the storage key prefix of all objects, or of those in one namespace. It ends with a slash.
    pub fn prefix(&self, namespace: Option<&str>) -> String {
        match namespace {
            Some(namespace) if self.is_namespaced() => format!("{}/{namespace}/", self.storage()),
            _ => format!("{}/", self.storage()),
        }
    }

    /// Splits a storage key of this kind into namespace and name. The namespace is empty for cluster-scoped kinds.
    pub fn parse_key<'a>(&self, key: &'a str) -> Option<(&'a str, &'a str)> {
        let rest = key.strip_prefix(self.storage())?.strip_prefix('/')?;
        let (namespace, name) = if self.is_namespaced() {
            rest.split_once('/')?
        } else {
            ("", rest)
        };
        (!name.is_empty() && !name.contains('/')).then_some((namespace, name))
    }

    /// Returns the group-qualified resource, as used in status messages and RBAC: `deployments.apps`, or `pods` for the
    /// core group.
    pub fn group_resource(&self) -> String {
        qualified_name(self.plural(), self.group())
    }

    /// Returns the group-qualified kind, as used in `is invalid` messages: `Deployment.apps`, or `Pod` for the core
    /// group.
    pub fn group_kind(&self) -> String {
        qualified_name(self.kind(), self.group())
    }

    pub fn list_kind(&self) -> Cow<'_, str> {
        match &self.0 {
            Origin::BuiltIn(row) => format!("{}List", row.kind).into(),
            Origin::Custom(custom) => custom.list_kind().into(),
        }
    }

    /// Returns the kind in which this kind's objects are stored. That is usually this kind itself. For a kind that only
    /// presents objects stored in another form, such as an older API version, it is the kind of that stored form.
    pub fn stored(&self) -> Kind {
        match &self.0 {
            Origin::BuiltIn(row) => row.stored.map_or_else(|| self.clone(), Kind::built_in),
            Origin::Custom(custom) => Kind::custom(custom.stored()),
        }
    }

    /// Returns the API version of this kind in which the server modifies and validates objects. For a built-in kind,
    /// this is the storage version. For a custom resource, it is this same version, because each version of a CRD has
    /// its own schema.
    pub fn working_version(&self) -> Kind {
        match self.is_from_crd() {
            true => self.clone(),
            false => self.stored(),
        }
    }

    /// Converts an object from this kind's API version to the version in which the server modifies and validates it
    /// ([`Kind::working_version`]).
    pub fn to_stored(&self, object: &mut Value) {
        let working = self.working_version();
        if working != *self {
            self.rules().to_stored(object);
            map_mut(object).insert("apiVersion".to_owned(), working.api_version().into());
        }
    }

    /// Converts an object to this kind's API version. The input is in the version in which the server modifies and
    /// validates objects ([`Kind::working_version`]).
    pub fn to_served(&self, object: &mut Value) {
        if self.working_version() != *self || self.is_gateway_api() {
            self.rules().to_served(object);
            map_mut(object).insert("apiVersion".to_owned(), self.api_version().into());
        }
    }

    /// Returns true for Istio and Gateway API kinds.
    pub fn is_istio(&self) -> bool {
        crate::istio::GROUPS.contains(&self.group())
    }

    pub fn is_gateway_api(&self) -> bool {
        self.group() == crate::istio::gateway_api::GROUP
    }

    /// Returns true if a CRD defines this kind.
    pub fn is_from_crd(&self) -> bool {
        matches!(self.0, Origin::Custom(_))
    }

    /// Returns the name of the CRD that defines this kind, if any.
    pub fn crd_name(&self) -> Option<&str> {
        match &self.0 {
            Origin::BuiltIn(_) => None,
            Origin::Custom(custom) => Some(custom.definition()),
        }
    }

    /// Returns true if the kind's CRD is being deleted, so that objects cannot be created.
    pub fn is_terminating(&self) -> bool {
        matches!(&self.0, Origin::Custom(custom) if custom.is_terminating())
    }

    /// Returns true if clients treat this kind as a custom resource, and therefore use neither protobuf nor strategic
    /// merge patch for it. This includes built-in kinds that Kubernetes itself does not have, such as Istio's.
    pub fn is_custom(&self) -> bool {
        let is_third_party =
            [chaos::GROUP, coscheduling::GROUP, crate::metallb::GROUP].contains(&self.group());
        self.is_from_crd() || self.is_istio() || self.is_metrics() || is_third_party
    }

    /// Returns true if objects of this kind are never stored, like access reviews and metrics.
    pub fn is_virtual(&self) -> bool {
        self.storage().is_empty()
    }

    /// Returns true if the server computes this kind's objects on each read. This applies to metrics, and to read-only
    /// views of state that Trireme does not store as objects of this kind.
    pub fn is_computed(&self) -> bool {
        self.is_virtual() && self.has_verb("list")
    }

    /// Returns true for the resource metrics kinds (`metrics.k8s.io`), which are computed from node measurements.
    pub fn is_metrics(&self) -> bool {
        self.is_computed() && self.group() == metrics::GROUP
    }

    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources()
            .iter()
            .find(|subresource| subresource.name == name)
    }

    pub fn has_verb(&self, verb: &str) -> bool {
        self.verbs().contains(&verb)
    }

    /// Returns the group, version and kind of the objects that a subresource accepts and returns, such as `Scale` for
    /// `scale`. A subresource without its own type, such as `status`, uses the parent resource's kind.
    pub fn subresource_gvk(&self, subresource: &Subresource) -> (&str, &str, &str) {
        match &subresource.answer {
            Some(other) => (other.group, other.version, other.kind),
            None => self.identity(),
        }
    }

    /// Returns the name of the type in OpenAPI, such as `io.k8s.api.apps.v1.Deployment`.
    pub fn openapi_name(&self) -> String {
        format!("{}.{}", self.package(), self.kind())
    }

    /// Returns the OpenAPI name of the kind's list type.
    pub fn list_openapi_name(&self) -> String {
        format!("{}.{}", self.package(), self.list_kind())
    }

    /// Returns the schema that the CRD specifies for this version, or `None` for a built-in kind.
    pub(crate) fn crd_schema(&self) -> Option<Value> {
        match &self.0 {
            Origin::BuiltIn(_) => None,
            Origin::Custom(custom) => Some(custom.crd_schema()),
        }
    }

    /// Returns true if a reference with this `apiVersion` and `kind`, such as an owner reference, refers to this kind.
    /// Only the group and the kind name are compared, not the version.
    pub fn is_named_by(&self, api_version: &str, kind: &str) -> bool {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        group == self.group() && kind == self.kind()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `working_version`")]
    pub fn worked(&self) -> Kind {
        self.working_version()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `is_from_crd`")]
    pub fn is_defined(&self) -> bool {
        self.is_from_crd()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `crd_name`")]
    pub fn defined_by(&self) -> Option<&str> {
        self.crd_name()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `is_terminating`")]
    pub fn is_ending(&self) -> bool {
        self.is_terminating()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `is_computed`")]
    pub fn is_made(&self) -> bool {
        self.is_computed()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `is_metrics`")]
    pub fn is_measured(&self) -> bool {
        self.is_metrics()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `subresource_gvk`")]
    pub fn answer_of(&self, subresource: &Subresource) -> (&str, &str, &str) {
        self.subresource_gvk(subresource)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `openapi_name`")]
    pub fn definition(&self) -> String {
        self.openapi_name()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `list_openapi_name`")]
    pub fn list_definition(&self) -> String {
        self.list_openapi_name()
    }
}

fn qualified_name(name: &str, group: &str) -> String {
    if group.is_empty() {
        name.to_owned()
    } else {
        format!("{name}.{group}")
    }
}

/// Returns `v1` for the core group and `group/version` otherwise.
pub fn group_version(group: &str, version: &str) -> String {
    if group.is_empty() {
        version.to_owned()
    } else {
        format!("{group}/{version}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_keys_contain_group_namespace_and_name() {
        assert_eq!(POD.key("default", "a"), "/registry/pods/default/a");
        assert_eq!(
            DEPLOYMENT.key("default", "a"),
            "/registry/apps/deployments/default/a"
        );
        assert_eq!(NODE.key("", "a"), "/registry/nodes/a");
        assert_eq!(NODE.prefix(Some("x")), "/registry/nodes/");
        assert_eq!(POD.prefix(Some("x")), "/registry/pods/x/");
        assert_eq!(
            POD.parse_key("/registry/pods/default/a"),
            Some(("default", "a"))
        );
        assert_eq!(POD.parse_key("/registry/podsx/default/a"), None);
        assert_eq!(NODE.parse_key("/registry/nodes/a"), Some(("", "a")));
    }

    #[test]
    fn only_views_of_one_kind_share_storage() {
        let kinds = Kinds::built_in();
        for one in kinds.all() {
            for other in kinds.all() {
                if one != other && one.storage() == other.storage() && !one.is_virtual() {
                    assert_eq!(one.kind(), other.kind());
                    let views = ["Event", "HorizontalPodAutoscaler", "Ingress"];
                    let policy = one.kind().starts_with("MutatingAdmissionPolicy");
                    assert!(views.contains(&one.kind()) || one.is_istio() || policy);
                    assert_eq!(one.stored(), other.stored());
                }
            }
            let own = if one.group().is_empty() || one.kind() == "Event" {
                format!("/registry/{}", one.plural())
            } else {
                format!("/registry/{}/{}", one.group(), one.plural())
            };
            assert!(one.is_virtual() || one.storage() == own, "{one:?}");
        }
        assert_eq!(VIRTUAL_SERVICE_V1ALPHA3.stored(), *VIRTUAL_SERVICE);
        assert_eq!(ENVOY_FILTER.stored(), *ENVOY_FILTER);
        assert_eq!(EVENTS_EVENT.stored(), *EVENT);
    }

    #[test]
    fn references_match_on_group_and_kind() {
        assert!(DEPLOYMENT.is_named_by("apps/v1", "Deployment"));
        assert!(DEPLOYMENT.is_named_by("apps/v1beta2", "Deployment"));
        assert!(!DEPLOYMENT.is_named_by("example.com/v1", "Deployment"));
        assert!(POD.is_named_by("v1", "Pod"));
        assert!(!POD.is_named_by("example.com/v1", "Pod"));
    }
}
