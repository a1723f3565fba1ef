//! The kinds that the API serves.
//!
//! A [`Kind`] is a cheap handle to a kind's metadata: its names, scope, verbs, subresources and selectable fields.
//! `trireme-rules` adds its defaulting, validation, table columns and default RBAC permissions.
//!
//! Each built-in kind has a [`Row`] in the file of its API group, a [`RuleSet`] and one line in `built_in!`. Custom
//! kinds come from CRDs ([`custom`]). Kinds are never looked up by name alone, because two groups can use the same
//! name.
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
pub(crate) mod gateway_api;
pub(crate) mod istio;
mod memo;
pub(crate) mod metallb;
mod metrics;
mod multus;
mod networking;
mod node;
mod policy;
mod rbac;
pub(crate) mod resource;
mod row;
mod rule_set;
mod scheduling;
mod selectable;
mod storage;
mod table;
mod versions;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use serde_json::Value;

pub use self::apiextensions::{DEFINITION_FINALIZER, set_definition_condition};
pub use self::core::may_label_itself;
pub use self::coscheduling::POD_GROUP_LABEL;
pub use self::flowcontrol::FLOW_SCHEMA_DANGLING;
pub use self::networking::{
    DEFAULT_INGRESS_CLASS_ANNOTATION, INGRESS_CLASS_ANNOTATION, policy_references_pods,
};
pub use self::storage::{DEFAULT_CLASS_ANNOTATIONS, is_default_class};
use custom::Custom;
pub use memo::Memo;
pub use row::{Row, Subresource, Type};
pub use rule_set::RuleSet;
pub use table::{Kinds, KindsError};

/// A kind in one API version. Two `Kind` values are equal if they have the same group, version and kind name.
#[derive(Clone)]
pub struct Kind(Origin);

/// Whether a kind is compiled in or defined by a CRD.
#[derive(Clone)]
pub enum Origin {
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
    BINDING: core::BINDING,
    COMPONENT_STATUS: core::COMPONENT_STATUS,
    CONFIG_MAP: core::CONFIG_MAP,
    ENDPOINTS: core::ENDPOINTS,
    EVENT: core::EVENT,
    LIMIT_RANGE: core::LIMIT_RANGE,
    NAMESPACE: core::NAMESPACE,
    NODE: core::NODE,
    PERSISTENT_VOLUME_CLAIM: core::PERSISTENT_VOLUME_CLAIM,
    PERSISTENT_VOLUME: core::PERSISTENT_VOLUME,
    POD: core::POD,
    POD_TEMPLATE: core::POD_TEMPLATE,
    REPLICATION_CONTROLLER: core::REPLICATION_CONTROLLER,
    RESOURCE_QUOTA: core::RESOURCE_QUOTA,
    SECRET: core::SECRET,
    SERVICE_ACCOUNT: core::SERVICE_ACCOUNT,
    SERVICE: core::SERVICE,
    API_SERVICE: apiregistration::API_SERVICE,
    CONTROLLER_REVISION: apps::CONTROLLER_REVISION,
    DAEMON_SET: apps::DAEMON_SET,
    DEPLOYMENT: apps::DEPLOYMENT,
    REPLICA_SET: apps::REPLICA_SET,
    STATEFUL_SET: apps::STATEFUL_SET,
    EVENTS_EVENT: events::EVENTS_EVENT,
    SELF_SUBJECT_REVIEW: authentication::SELF_SUBJECT_REVIEW,
    TOKEN_REVIEW: authentication::TOKEN_REVIEW,
    LOCAL_SUBJECT_ACCESS_REVIEW: authorization::LOCAL_SUBJECT_ACCESS_REVIEW,
    SELF_SUBJECT_ACCESS_REVIEW: authorization::SELF_SUBJECT_ACCESS_REVIEW,
    SELF_SUBJECT_RULES_REVIEW: authorization::SELF_SUBJECT_RULES_REVIEW,
    SUBJECT_ACCESS_REVIEW: authorization::SUBJECT_ACCESS_REVIEW,
    HORIZONTAL_POD_AUTOSCALER: autoscaling::HORIZONTAL_POD_AUTOSCALER,
    HORIZONTAL_POD_AUTOSCALER_V1: autoscaling::HORIZONTAL_POD_AUTOSCALER_V1,
    CRON_JOB: batch::CRON_JOB,
    JOB: batch::JOB,
    CERTIFICATE_SIGNING_REQUEST: certificates::CERTIFICATE_SIGNING_REQUEST,
    INGRESS_CLASS: networking::INGRESS_CLASS,
    INGRESS: networking::INGRESS,
    IP_ADDRESS: networking::IP_ADDRESS,
    NETWORK_POLICY: networking::NETWORK_POLICY,
    SERVICE_CIDR: networking::SERVICE_CIDR,
    INGRESS_V1BETA1: networking::INGRESS_V1BETA1,
    POD_DISRUPTION_BUDGET: policy::POD_DISRUPTION_BUDGET,
    CLUSTER_ROLE_BINDING: rbac::CLUSTER_ROLE_BINDING,
    CLUSTER_ROLE: rbac::CLUSTER_ROLE,
    ROLE_BINDING: rbac::ROLE_BINDING,
    ROLE: rbac::ROLE,
    RUNTIME_CLASS: node::RUNTIME_CLASS,
    CSI_DRIVER: storage::CSI_DRIVER,
    CSI_NODE: storage::CSI_NODE,
    CSI_STORAGE_CAPACITY: storage::CSI_STORAGE_CAPACITY,
    STORAGE_CLASS: storage::STORAGE_CLASS,
    VOLUME_ATTACHMENT: storage::VOLUME_ATTACHMENT,
    VOLUME_ATTRIBUTES_CLASS: storage::VOLUME_ATTRIBUTES_CLASS,
    MUTATING_ADMISSION_POLICY: admissionregistration::MUTATING_ADMISSION_POLICY,
    MUTATING_ADMISSION_POLICY_BINDING: admissionregistration::MUTATING_ADMISSION_POLICY_BINDING,
    MUTATING_WEBHOOK_CONFIGURATION: admissionregistration::MUTATING_WEBHOOK_CONFIGURATION,
    VALIDATING_ADMISSION_POLICY: admissionregistration::VALIDATING_ADMISSION_POLICY,
    VALIDATING_ADMISSION_POLICY_BINDING: admissionregistration::VALIDATING_ADMISSION_POLICY_BINDING,
    VALIDATING_WEBHOOK_CONFIGURATION: admissionregistration::VALIDATING_WEBHOOK_CONFIGURATION,
    MUTATING_ADMISSION_POLICY_V1BETA1: admissionregistration::MUTATING_ADMISSION_POLICY_V1BETA1,
    MUTATING_ADMISSION_POLICY_BINDING_V1BETA1: admissionregistration::MUTATING_ADMISSION_POLICY_BINDING_V1BETA1,
    CUSTOM_RESOURCE_DEFINITION: apiextensions::CUSTOM_RESOURCE_DEFINITION,
    FLOW_SCHEMA: flowcontrol::FLOW_SCHEMA,
    PRIORITY_LEVEL_CONFIGURATION: flowcontrol::PRIORITY_LEVEL_CONFIGURATION,
    PRIORITY_CLASS: scheduling::PRIORITY_CLASS,
    POD_GROUP: scheduling::POD_GROUP,
    WORKLOAD: scheduling::WORKLOAD,
    COSCHEDULING_POD_GROUP: coscheduling::COSCHEDULING_POD_GROUP,
    LEASE: coordination::LEASE,
    ENDPOINT_SLICE: discovery::ENDPOINT_SLICE,
    DEVICE_CLASS: resource::DEVICE_CLASS,
    RESOURCE_CLAIM: resource::RESOURCE_CLAIM,
    RESOURCE_CLAIM_TEMPLATE: resource::RESOURCE_CLAIM_TEMPLATE,
    RESOURCE_SLICE: resource::RESOURCE_SLICE,
    NODE_METRICS: metrics::NODE_METRICS,
    POD_METRICS: metrics::POD_METRICS,
    DESTINATION_RULE: istio::DESTINATION_RULE,
    GATEWAY: istio::GATEWAY,
    SERVICE_ENTRY: istio::SERVICE_ENTRY,
    SIDECAR: istio::SIDECAR,
    VIRTUAL_SERVICE: istio::VIRTUAL_SERVICE,
    WORKLOAD_ENTRY: istio::WORKLOAD_ENTRY,
    DESTINATION_RULE_V1BETA1: istio::DESTINATION_RULE_V1BETA1,
    GATEWAY_V1BETA1: istio::GATEWAY_V1BETA1,
    PROXY_CONFIG: istio::PROXY_CONFIG,
    SERVICE_ENTRY_V1BETA1: istio::SERVICE_ENTRY_V1BETA1,
    SIDECAR_V1BETA1: istio::SIDECAR_V1BETA1,
    VIRTUAL_SERVICE_V1BETA1: istio::VIRTUAL_SERVICE_V1BETA1,
    WORKLOAD_ENTRY_V1BETA1: istio::WORKLOAD_ENTRY_V1BETA1,
    DESTINATION_RULE_V1ALPHA3: istio::DESTINATION_RULE_V1ALPHA3,
    ENVOY_FILTER: istio::ENVOY_FILTER,
    GATEWAY_V1ALPHA3: istio::GATEWAY_V1ALPHA3,
    SERVICE_ENTRY_V1ALPHA3: istio::SERVICE_ENTRY_V1ALPHA3,
    SIDECAR_V1ALPHA3: istio::SIDECAR_V1ALPHA3,
    VIRTUAL_SERVICE_V1ALPHA3: istio::VIRTUAL_SERVICE_V1ALPHA3,
    WORKLOAD_ENTRY_V1ALPHA3: istio::WORKLOAD_ENTRY_V1ALPHA3,
    AUTHORIZATION_POLICY: istio::AUTHORIZATION_POLICY,
    AUTHORIZATION_POLICY_V1BETA1: istio::AUTHORIZATION_POLICY_V1BETA1,
    PEER_AUTHENTICATION: istio::PEER_AUTHENTICATION,
    PEER_AUTHENTICATION_V1BETA1: istio::PEER_AUTHENTICATION_V1BETA1,
    REQUEST_AUTHENTICATION: istio::REQUEST_AUTHENTICATION,
    REQUEST_AUTHENTICATION_V1BETA1: istio::REQUEST_AUTHENTICATION_V1BETA1,
    TELEMETRY: istio::TELEMETRY,
    TELEMETRY_V1ALPHA1: istio::TELEMETRY_V1ALPHA1,
    MESH_POLICY: istio::MESH_POLICY,
    AUTHENTICATION_POLICY: istio::AUTHENTICATION_POLICY,
    CLUSTER_RBAC_CONFIG: istio::CLUSTER_RBAC_CONFIG,
    SERVICE_ROLE_BINDING: istio::SERVICE_ROLE_BINDING,
    SERVICE_ROLE: istio::SERVICE_ROLE,
    GATEWAY_CLASS: gateway_api::GATEWAY_CLASS,
    KUBERNETES_GATEWAY: gateway_api::KUBERNETES_GATEWAY,
    GRPC_ROUTE: gateway_api::GRPC_ROUTE,
    HTTP_ROUTE: gateway_api::HTTP_ROUTE,
    REFERENCE_GRANT: gateway_api::REFERENCE_GRANT,
    TCP_ROUTE: gateway_api::TCP_ROUTE,
    TLS_ROUTE: gateway_api::TLS_ROUTE,
    GATEWAY_CLASS_V1BETA1: gateway_api::GATEWAY_CLASS_V1BETA1,
    KUBERNETES_GATEWAY_V1BETA1: gateway_api::KUBERNETES_GATEWAY_V1BETA1,
    HTTP_ROUTE_V1BETA1: gateway_api::HTTP_ROUTE_V1BETA1,
    REFERENCE_GRANT_V1BETA1: gateway_api::REFERENCE_GRANT_V1BETA1,
    TCP_ROUTE_V1ALPHA2: gateway_api::TCP_ROUTE_V1ALPHA2,
    TLS_ROUTE_V1ALPHA2: gateway_api::TLS_ROUTE_V1ALPHA2,
    IP_ADDRESS_POOL: metallb::IP_ADDRESS_POOL,
    L2_ADVERTISEMENT: metallb::L2_ADVERTISEMENT,
    BGP_ADVERTISEMENT: metallb::BGP_ADVERTISEMENT,
    BGP_PEER: metallb::BGP_PEER,
    HTTP_CHAOS: chaos::HTTP_CHAOS,
    NETWORK_CHAOS: chaos::NETWORK_CHAOS,
    POD_CHAOS: chaos::POD_CHAOS,
    STRESS_CHAOS: chaos::STRESS_CHAOS,
    DNS_CHAOS: chaos::DNS_CHAOS,
    CHAOS_SCHEDULE: chaos::SCHEDULE,
    NETWORK_ATTACHMENT_DEFINITION: multus::NETWORK_ATTACHMENT_DEFINITION,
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

    /// Returns the metadata of a built-in kind, or the CRD version of a custom kind.
    #[inline]
    pub fn origin(&self) -> &Origin {
        &self.0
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

    /// Returns true for Istio and Gateway API kinds.
    pub fn is_istio(&self) -> bool {
        istio::GROUPS.contains(&self.group())
    }

    pub fn is_gateway_api(&self) -> bool {
        self.group() == gateway_api::GROUP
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
        let is_third_party = [
            chaos::GROUP,
            coscheduling::GROUP,
            metallb::GROUP,
            multus::GROUP,
        ]
        .contains(&self.group());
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
    pub fn crd_schema(&self) -> Option<Value> {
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
