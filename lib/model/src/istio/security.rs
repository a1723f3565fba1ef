//! What workloads want of those who connect to them.

use std::collections::BTreeMap;

use super::{Duration, MatchLabelsSelector, Object, TelemetrySpec};

/// API group of these kinds.
pub const SECURITY_GROUP: &str = "security.istio.io";

pub type PeerAuthentication = Object<PeerAuthenticationSpec>;

message! {
    pub struct PeerAuthenticationSpec {
        /// Absent means every workload of the namespace; in the root namespace, of the mesh.
        pub selector: Option<MatchLabelsSelector>,
        pub mtls: Option<MutualTls>,
        /// By the pod's own ports.
        pub port_level_mtls: BTreeMap<u32, MutualTls>,
    }

    pub struct MutualTls {
        pub mode: MutualTlsMode,
    }
}

choice! {
    pub enum MutualTlsMode {
        /// What holds for more says.
        Unset = "UNSET",
        Disable = "DISABLE",
        Permissive = "PERMISSIVE",
        Strict = "STRICT",
    }
}

pub type AuthorizationPolicy = Object<AuthorizationPolicySpec>;

message! {
    pub struct AuthorizationPolicySpec {
        /// Absent means every workload of the namespace; in the root namespace, of the mesh.
        pub selector: Option<MatchLabelsSelector>,
        pub target_ref: Option<PolicyTargetReference>,
        pub target_refs: Vec<PolicyTargetReference>,
        pub rules: Vec<AuthorizationRule>,
        pub action: AuthorizationAction,
        pub provider: Option<ExtensionProvider>,
    }

    /// Something else than pods that a policy is for.
    pub struct PolicyTargetReference {
        pub group: String,
        pub kind: String,
        pub name: String,
        pub namespace: String,
    }

    pub struct ExtensionProvider {
        pub name: String,
    }

    /// Any of these sources, any of these operations, and all of these conditions.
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

    /// All that is given, each by any of its values.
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

    /// All that is given, each by any of its values.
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
        /// Somebody else decides.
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

    /// Whose tokens are believed, and where requests have them.
    pub struct JwtRule {
        pub issuer: String,
        pub audiences: Vec<String>,
        /// Without this and `jwks`, the issuer is asked where its keys are.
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

/// What is for some workloads: those with certain labels, those of Gateways, or else all of a namespace.
pub trait Targeted {
    /// The labels, unless there are none.
    fn labels(&self) -> Option<&BTreeMap<String, String>>;
    fn targets(&self) -> Vec<&PolicyTargetReference>;
}

macro_rules! targeted {
    ($($spec:ty),*) => {$(
        impl Targeted for $spec {
            fn labels(&self) -> Option<&BTreeMap<String, String>> {
                let labels = self.selector.as_ref().map(|it| &it.match_labels);
                labels.filter(|it| !it.is_empty())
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
