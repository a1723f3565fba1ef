//! Istio security resources: PeerAuthentication, AuthorizationPolicy and RequestAuthentication.

use std::collections::BTreeMap;

use super::{Duration, MatchLabelsSelector, Object, TelemetrySpec};

/// The API group of Istio's security resources.
pub const SECURITY_GROUP: &str = crate::kinds::istio::SECURITY_GROUP;

pub type PeerAuthentication = Object<PeerAuthenticationSpec>;

message! {
    pub struct PeerAuthenticationSpec {
        /// If absent, the policy applies to every workload in its namespace, or to the whole mesh if it is in the root
        /// namespace.
        pub selector: Option<MatchLabelsSelector>,
        pub mtls: Option<MutualTls>,
        /// mTLS overrides, keyed by the workload's port and not the Service port.
        pub port_level_mtls: BTreeMap<u32, MutualTls>,
    }

    pub struct MutualTls {
        pub mode: MutualTlsMode,
    }
}

choice! {
    pub enum MutualTlsMode {
        /// Inherits the mode from the namespace-wide or mesh-wide policy.
        Unset = "UNSET",
        Disable = "DISABLE",
        Permissive = "PERMISSIVE",
        Strict = "STRICT",
    }
}

pub type AuthorizationPolicy = Object<AuthorizationPolicySpec>;

message! {
    pub struct AuthorizationPolicySpec {
        /// If absent, the policy applies to every workload in its namespace, or to the whole mesh if it is in the root
        /// namespace.
        pub selector: Option<MatchLabelsSelector>,
        pub target_ref: Option<PolicyTargetReference>,
        pub target_refs: Vec<PolicyTargetReference>,
        pub rules: Vec<AuthorizationRule>,
        pub action: AuthorizationAction,
        pub provider: Option<ExtensionProvider>,
    }

    /// A resource, such as a Gateway, that a policy attaches to instead of selecting pods.
    pub struct PolicyTargetReference {
        pub group: String,
        pub kind: String,
        pub name: String,
        pub namespace: String,
    }

    pub struct ExtensionProvider {
        pub name: String,
    }

    /// A rule of an AuthorizationPolicy. A request matches the rule if it matches any source in `from`, any operation
    /// in `to`, and every condition in `when`.
    pub struct AuthorizationRule {
        pub from: Vec<RuleFrom>,
        pub to: Vec<RuleTo>,
        pub when: Vec<AuthorizationCondition>,
    }

    pub struct RuleFrom {
        pub source: Option<AuthorizationSource>,
    }

    pub struct RuleTo {
        pub operation: Option<AuthorizationOperation>,
    }

    /// A source matches if all of its set fields match. A field matches if any of its values does.
    pub struct AuthorizationSource {
        pub principals: Vec<String>,
        pub not_principals: Vec<String>,
        pub request_principals: Vec<String>,
        pub not_request_principals: Vec<String>,
        pub namespaces: Vec<String>,
        pub not_namespaces: Vec<String>,
        pub service_accounts: Vec<String>,
        pub not_service_accounts: Vec<String>,
        pub ip_blocks: Vec<String>,
        pub not_ip_blocks: Vec<String>,
        pub remote_ip_blocks: Vec<String>,
        pub not_remote_ip_blocks: Vec<String>,
    }

    /// An operation matches if all of its set fields match. A field matches if any of its values does.
    pub struct AuthorizationOperation {
        pub hosts: Vec<String>,
        pub not_hosts: Vec<String>,
        pub ports: Vec<String>,
        pub not_ports: Vec<String>,
        pub methods: Vec<String>,
        pub not_methods: Vec<String>,
        pub paths: Vec<String>,
        pub not_paths: Vec<String>,
    }

    pub struct AuthorizationCondition {
        pub key: String,
        pub values: Vec<String>,
        pub not_values: Vec<String>,
    }
}

choice! {
    pub enum AuthorizationAction {
        Allow = "ALLOW",
        Deny = "DENY",
        Audit = "AUDIT",
        /// Delegates the decision to an ext_authz provider.
        Custom = "CUSTOM",
    }
}

pub type RequestAuthentication = Object<RequestAuthenticationSpec>;

message! {
    pub struct RequestAuthenticationSpec {
        pub selector: Option<MatchLabelsSelector>,
        pub target_ref: Option<PolicyTargetReference>,
        pub target_refs: Vec<PolicyTargetReference>,
        pub jwt_rules: Vec<JwtRule>,
    }

    /// A trusted JWT issuer, and where to find its tokens in a request.
    pub struct JwtRule {
        pub issuer: String,
        pub audiences: Vec<String>,
        /// The JWKS URL. If both `jwks_uri` and `jwks` are empty, the URL is found through OIDC discovery.
        pub jwks_uri: String,
        pub jwks: String,
        pub from_headers: Vec<JwtHeader>,
        pub from_params: Vec<String>,
        pub from_cookies: Vec<String>,
        pub output_payload_to_header: String,
        pub forward_original_token: bool,
        pub output_claim_to_headers: Vec<ClaimToHeader>,
        pub timeout: Option<Duration>,
        pub space_delimited_claims: Vec<String>,
    }

    pub struct JwtHeader {
        pub name: String,
        pub prefix: String,
    }

    pub struct ClaimToHeader {
        pub header: String,
        pub claim: String,
    }
}

/// An Istio policy that selects the workloads that it applies to. It selects them either by label or by referring to
/// their Gateway. A policy with neither a selector nor a reference applies to its whole namespace.
pub trait Targeted {
    /// Returns the selector's labels, or `None` if there are none.
    fn labels(&self) -> Option<&BTreeMap<String, String>>;
    fn targets(&self) -> Vec<&PolicyTargetReference>;
}

macro_rules! targeted {
    ($($spec:ty),*) => {$(
        impl Targeted for $spec {
            fn labels(&self) -> Option<&BTreeMap<String, String>> {
                let labels = self.selector.as_ref().map(|selector| &selector.match_labels);
                labels.filter(|labels| !labels.is_empty())
            }

            fn targets(&self) -> Vec<&PolicyTargetReference> {
                self.target_ref.iter().chain(&self.target_refs).collect()
            }
        }
    )*};
}

targeted!(
    AuthorizationPolicySpec,
    RequestAuthenticationSpec,
    TelemetrySpec
);
