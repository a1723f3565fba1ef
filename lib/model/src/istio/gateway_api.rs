//! The Kubernetes Gateway API (standard channel), limited to the fields that the mesh reads. Stored objects already
//! have their defaults applied.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Duration, Object};

pub use crate::kinds::gateway_api::is_experimental_crd;

pub const GROUP: &str = crate::kinds::gateway_api::GROUP;
/// The controller name of GatewayClasses that Trireme implements.
pub const CONTROLLER: &str = "trireme.io/gateway-controller";
/// The GatewayClass of Istio's waypoints. It has no proxies: the proxy of each destination enforces their policies.
pub const WAYPOINT_CLASS: &str = "istio-waypoint";
/// Label on the pods of a Gateway. Its value is the Gateway's name.
pub const NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

pub type GatewayClass = Object<ClassSpec, Value>;
pub type Gateway = Object<GatewaySpec, Value>;
/// An HTTPRoute, GRPCRoute or TLSRoute. GRPCRoute and TLSRoute use a subset of the HTTPRoute structure.
pub type Route = Object<RouteSpec, Value>;
pub type ReferenceGrant = Object<GrantSpec, Value>;

message! {
    pub struct ClassSpec {
        pub controller_name: String,
        pub parameters_ref: Option<Reference>,
    }

    /// A reference to one or more objects. Each Gateway API reference type uses a subset of these fields.
    pub struct Reference {
        pub group: String,
        pub kind: String,
        pub namespace: String,
        pub name: String,
        pub section_name: String,
        pub port: Option<u32>,
    }

    pub struct GatewaySpec {
        pub gateway_class_name: String,
        pub listeners: Vec<Listener>,
        pub addresses: Vec<TypedValue>,
        pub infrastructure: Infrastructure,
        pub allowed_listeners: Allowed,
        pub tls: Option<Value>,
    }

    pub struct Infrastructure {
        pub labels: BTreeMap<String, String>,
        pub annotations: BTreeMap<String, String>,
        pub parameters_ref: Option<Reference>,
    }

    pub struct Listener {
        pub name: String,
        pub hostname: String,
        pub port: u32,
        pub protocol: String,
        pub tls: Option<ListenerTls>,
        pub allowed_routes: Allowed,
    }

    pub struct ListenerTls {
        /// `Terminate` or `Passthrough`.
        pub mode: String,
        pub certificate_refs: Vec<Reference>,
        pub options: BTreeMap<String, String>,
    }

    pub struct Allowed {
        pub namespaces: Namespaces,
        pub kinds: Vec<Reference>,
    }

    pub struct Namespaces {
        pub from: String,
        pub selector: Value,
    }

    /// A Gateway API `type` and `value` pair. This one struct represents a Gateway address, a path match, a header
    /// match or a query parameter match. Only header and query parameter matches set `name`.
    pub struct TypedValue {
        pub r#type: String,
        pub name: String,
        pub value: String,
    }

    pub struct RouteSpec {
        pub parent_refs: Vec<Reference>,
        pub hostnames: Vec<String>,
        pub rules: Vec<Rule>,
    }

    pub struct Rule {
        pub name: String,
        pub matches: Vec<Match>,
        pub filters: Vec<Filter>,
        pub backend_refs: Vec<Backend>,
        pub timeouts: Timeouts,
        pub retry: Option<Value>,
        pub session_persistence: Option<Value>,
    }

    pub struct Match {
        pub path: Option<TypedValue>,
        pub method: Option<Method>,
        pub headers: Vec<TypedValue>,
        pub query_params: Vec<TypedValue>,
    }

    pub struct GrpcMethod {
        pub r#type: String,
        pub service: String,
        pub method: String,
    }

    pub struct Backend {
        #[serde(flatten)]
        pub to: Reference,
        pub weight: u32,
        pub filters: Vec<Filter>,
    }

    pub struct Timeouts {
        pub request: Option<Duration>,
        pub backend_request: Option<Duration>,
    }

    /// A route filter. Only the field that corresponds to `type` is set.
    pub struct Filter {
        pub r#type: String,
        pub request_header_modifier: Option<HeaderModifier>,
        pub response_header_modifier: Option<HeaderModifier>,
        pub request_mirror: Option<Mirror>,
        pub request_redirect: Option<Location>,
        pub url_rewrite: Option<Location>,
        pub cors: Option<Cors>,
        pub extension_ref: Option<Reference>,
    }

    pub struct HeaderModifier {
        pub set: Vec<TypedValue>,
        pub add: Vec<TypedValue>,
        pub remove: Vec<String>,
    }

    pub struct Mirror {
        pub backend_ref: Reference,
        pub percent: Option<u32>,
        pub fraction: Option<Fraction>,
    }

    pub struct Fraction {
        pub numerator: u32,
        pub denominator: u32,
    }

    /// The settings of a `RequestRedirect` or `URLRewrite` route filter. A URL rewrite uses only `hostname` and `path`.
    pub struct Location {
        pub scheme: String,
        pub hostname: String,
        pub path: Option<PathModifier>,
        pub port: Option<u32>,
        pub status_code: u32,
    }

    pub struct PathModifier {
        pub r#type: String,
        pub replace_full_path: Option<String>,
        pub replace_prefix_match: Option<String>,
    }

    pub struct Cors {
        pub allow_origins: Vec<String>,
        pub allow_methods: Vec<String>,
        pub allow_headers: Vec<String>,
        pub expose_headers: Vec<String>,
        pub allow_credentials: bool,
        pub max_age: u32,
    }

    pub struct GrantSpec {
        pub from: Vec<Reference>,
        pub to: Vec<Reference>,
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Method {
    Http(String),
    Grpc(GrpcMethod),
}

impl Reference {
    /// Returns the referenced namespace, or `default` if the reference has no namespace. Callers pass the namespace of
    /// the referring object as `default`.
    pub fn namespace_or<'a>(&'a self, default: &'a str) -> &'a str {
        match self.namespace.as_str() {
            "" => default,
            other => other,
        }
    }

    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }

    /// Returns true for a reference to a Service. Mesh manifests also spell the core group as `core`.
    pub fn is_service(&self) -> bool {
        self.is("", "Service") || self.is("core", "Service")
    }
}
