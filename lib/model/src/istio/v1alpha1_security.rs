//! The v1alpha1 authentication and RBAC resources that Istio used up to release 1.4.

use std::collections::BTreeMap;

use super::{AuthorizationCondition, JwtHeader, JwtRule, Object};

pub const AUTHENTICATION_GROUP: &str = crate::kinds::istio::AUTHENTICATION_GROUP;
pub const RBAC_GROUP: &str = crate::kinds::istio::RBAC_GROUP;
/// The name that an Istio 1.4 resource must have if only one can exist per namespace or per mesh, such as a MeshPolicy.
pub const SINGLETON_NAME: &str = "default";

/// An authentication Policy, or the MeshPolicy if it has no namespace.
pub type Policy = Object<PolicySpec>;
pub type ClusterRbacConfig = Object<RbacConfigSpec>;
pub type ServiceRole = Object<ServiceRoleSpec>;
pub type ServiceRoleBinding = Object<ServiceRoleBindingSpec>;

message! {
    pub struct PolicySpec {
        pub targets: Vec<Target>,
        pub peers: Vec<Peer>,
        pub peer_is_optional: bool,
        pub origins: Vec<Origin>,
        pub origin_is_optional: bool,
        pub principal_binding: PrincipalBinding,
    }

    /// A Service that an authentication Policy applies to. It must be in the policy's namespace.
    pub struct Target {
        pub name: String,
        pub ports: Vec<TargetPort>,
    }

    pub struct TargetPort {
        pub number: u32,
        pub name: String,
    }

    /// An entry of an authentication Policy's `peers` list. The YAML entry `- mtls:`, which has no value, is stored as
    /// an empty object.
    pub struct Peer {
        pub mtls: PeerTls,
    }

    pub struct PeerTls {
        pub mode: PeerMode,
    }

    pub struct Origin {
        pub jwt: Jwt,
    }

    pub struct Jwt {
        pub issuer: String,
        pub audiences: Vec<String>,
        pub jwks_uri: String,
        pub jwks: String,
        pub jwt_headers: Vec<String>,
        pub jwt_params: Vec<String>,
        /// A JWT is required for requests that match any of these rules. If the list is empty, a JWT is required for
        /// all requests.
        pub trigger_rules: Vec<TriggerRule>,
    }

    pub struct TriggerRule {
        pub excluded_paths: Vec<PathMatch>,
        pub included_paths: Vec<PathMatch>,
    }

    /// A path matcher. Exactly one field is set.
    pub struct PathMatch {
        pub exact: Option<String>,
        pub prefix: Option<String>,
        pub suffix: Option<String>,
        pub regex: Option<String>,
    }

    pub struct RbacConfigSpec {
        pub mode: RbacMode,
        pub inclusion: Option<RbacTarget>,
        pub exclusion: Option<RbacTarget>,
        pub enforcement_mode: Enforcement,
    }

    pub struct RbacTarget {
        pub services: Vec<String>,
        pub namespaces: Vec<String>,
    }

    pub struct ServiceRoleSpec {
        pub rules: Vec<AccessRule>,
    }

    pub struct AccessRule {
        pub services: Vec<String>,
        pub paths: Vec<String>,
        pub methods: Vec<String>,
        pub constraints: Vec<AuthorizationCondition>,
    }

    pub struct ServiceRoleBindingSpec {
        pub subjects: Vec<Subject>,
        pub role_ref: RoleRef,
        pub mode: Enforcement,
    }

    /// A subject matches if all of its set fields match.
    pub struct Subject {
        pub user: String,
        pub group: String,
        pub properties: BTreeMap<String, String>,
    }

    pub struct RoleRef {
        pub name: String,
    }
}

choice! {
    /// Selects the identity that becomes `request.auth.principal`.
    pub enum PrincipalBinding {
        UsePeer = "USE_PEER",
        UseOrigin = "USE_ORIGIN",
    }

    pub enum PeerMode {
        Strict = "STRICT",
        Permissive = "PERMISSIVE",
    }

    pub enum RbacMode {
        Off = "OFF",
        On = "ON",
        OnWithInclusion = "ON_WITH_INCLUSION",
        OnWithExclusion = "ON_WITH_EXCLUSION",
    }

    pub enum Enforcement {
        Enforced = "ENFORCED",
        /// Dry-run mode: Istio RBAC decisions are counted in metrics, but no request is denied.
        Permissive = "PERMISSIVE",
    }
}

impl Jwt {
    /// Converts the JWT settings to the equivalent RequestAuthentication rule.
    pub fn rule(&self) -> JwtRule {
        let header = |name: &String| JwtHeader {
            name: name.clone(),
            prefix: String::new(),
        };
        JwtRule {
            issuer: self.issuer.clone(),
            audiences: self.audiences.clone(),
            jwks_uri: self.jwks_uri.clone(),
            jwks: self.jwks.clone(),
            from_headers: self.jwt_headers.iter().map(header).collect(),
            from_params: self.jwt_params.clone(),
            forward_original_token: true,
            ..JwtRule::default()
        }
    }
}

/// Returns `NAME` from a constraint key `destination.labels[NAME]`.
pub fn constrained_label(key: &str) -> Option<&str> {
    key.strip_prefix("destination.labels[")?.strip_suffix(']')
}
