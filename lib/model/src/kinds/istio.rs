//! The kinds of Istio's API groups. All API versions of a kind share the same stored objects.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub(crate) const GROUP: &str = "networking.istio.io";
pub(crate) const SECURITY_GROUP: &str = "security.istio.io";
pub(crate) const TELEMETRY_GROUP: &str = "telemetry.istio.io";
pub(crate) const AUTHENTICATION_GROUP: &str = "authentication.istio.io";
pub(crate) const RBAC_GROUP: &str = "rbac.istio.io";

/// All API groups that configure the mesh.
pub(crate) const GROUPS: [&str; 6] = [
    GROUP,
    SECURITY_GROUP,
    TELEMETRY_GROUP,
    AUTHENTICATION_GROUP,
    RBAC_GROUP,
    super::gateway_api::GROUP,
];

/// The kind, resource names, short names and storage prefix of an Istio kind.
struct Names {
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    short: &'static [&'static str],
    storage: &'static str,
}

const fn row(names: &Names, version: &'static str, package: &'static str, rules: RuleSet) -> Row {
    Row {
        version,
        short_names: names.short,
        categories: &["istio-io", "networking-istio-io"],
        subresources: &[STATUS],
        ..grouped(
            GROUP,
            package,
            names.kind,
            names.plural,
            names.singular,
            names.storage,
            rules,
        )
    }
}

/// Builds the API metadata (`Row`), such as names, version and subresources, for one version of a kind in the
/// `security.istio.io` group.
const fn security(
    names: &Names,
    version: &'static str,
    package: &'static str,
    stored: Option<&'static Row>,
    rules: RuleSet,
) -> Row {
    Row {
        group: SECURITY_GROUP,
        categories: &["istio-io", "security-istio-io"],
        stored,
        ..row(names, version, package, rules)
    }
}

/// Builds the API metadata (`Row`), such as names, version and subresources, for a kind in Istio 1.4's
/// `authentication.istio.io` group.
const fn authentication(names: &Names, rules: RuleSet) -> Row {
    Row {
        group: AUTHENTICATION_GROUP,
        categories: &["istio-io", "authentication-istio-io"],
        ..row(names, "v1alpha1", "io.istio.authentication.v1alpha1", rules)
    }
}

/// Builds the API metadata (`Row`), such as names, version and subresources, for a kind in Istio 1.4's `rbac.istio.io`
/// group.
const fn rbac(names: &Names, rules: RuleSet) -> Row {
    Row {
        group: RBAC_GROUP,
        categories: &["istio-io", "rbac-istio-io"],
        ..row(names, "v1alpha1", "io.istio.rbac.v1alpha1", rules)
    }
}

const fn v1(names: &Names, rules: RuleSet) -> Row {
    row(names, "v1", "io.istio.networking.v1", rules)
}

const fn v1beta1(names: &Names, rules: RuleSet, stored: &'static Row) -> Row {
    Row {
        stored: Some(stored),
        ..row(names, "v1beta1", "io.istio.networking.v1beta1", rules)
    }
}

const fn v1alpha3(names: &Names, rules: RuleSet, stored: &'static Row) -> Row {
    Row {
        stored: Some(stored),
        ..row(names, "v1alpha3", "io.istio.networking.v1alpha3", rules)
    }
}

const fn telemetry(name: &'static str, package: &'static str, stored: Option<&'static Row>) -> Row {
    Row {
        group: TELEMETRY_GROUP,
        categories: &["istio-io", "telemetry-istio-io"],
        stored,
        ..row(&TELEMETRY_NAMES, name, package, RuleSet::Telemetry)
    }
}

const DESTINATION_RULE_NAMES: Names = Names {
    kind: "DestinationRule",
    plural: "destinationrules",
    singular: "destinationrule",
    short: &["dr"],
    storage: "/registry/networking.istio.io/destinationrules",
};
pub static DESTINATION_RULE: Row = v1(&DESTINATION_RULE_NAMES, RuleSet::DestinationRule);

const GATEWAY_NAMES: Names = Names {
    kind: "Gateway",
    plural: "gateways",
    singular: "gateway",
    short: &["gw"],
    storage: "/registry/networking.istio.io/gateways",
};
pub static GATEWAY: Row = v1(&GATEWAY_NAMES, RuleSet::Gateway);

const SERVICE_ENTRY_NAMES: Names = Names {
    kind: "ServiceEntry",
    plural: "serviceentries",
    singular: "serviceentry",
    short: &["se"],
    storage: "/registry/networking.istio.io/serviceentries",
};
pub static SERVICE_ENTRY: Row = v1(&SERVICE_ENTRY_NAMES, RuleSet::ServiceEntry);

const SIDECAR_NAMES: Names = Names {
    kind: "Sidecar",
    plural: "sidecars",
    singular: "sidecar",
    short: &[],
    storage: "/registry/networking.istio.io/sidecars",
};
pub static SIDECAR: Row = v1(&SIDECAR_NAMES, RuleSet::Sidecar);

const VIRTUAL_SERVICE_NAMES: Names = Names {
    kind: "VirtualService",
    plural: "virtualservices",
    singular: "virtualservice",
    short: &["vs"],
    storage: "/registry/networking.istio.io/virtualservices",
};
pub static VIRTUAL_SERVICE: Row = v1(&VIRTUAL_SERVICE_NAMES, RuleSet::VirtualService);

const WORKLOAD_ENTRY_NAMES: Names = Names {
    kind: "WorkloadEntry",
    plural: "workloadentries",
    singular: "workloadentry",
    short: &["we"],
    storage: "/registry/networking.istio.io/workloadentries",
};
pub static WORKLOAD_ENTRY: Row = v1(&WORKLOAD_ENTRY_NAMES, RuleSet::WorkloadEntry);

pub static DESTINATION_RULE_V1BETA1: Row = v1beta1(
    &DESTINATION_RULE_NAMES,
    RuleSet::DestinationRule,
    &DESTINATION_RULE,
);

pub static GATEWAY_V1BETA1: Row = v1beta1(&GATEWAY_NAMES, RuleSet::Gateway, &GATEWAY);

const PROXY_CONFIG_NAMES: Names = Names {
    kind: "ProxyConfig",
    plural: "proxyconfigs",
    singular: "proxyconfig",
    short: &[],
    storage: "/registry/networking.istio.io/proxyconfigs",
};
pub static PROXY_CONFIG: Row = row(
    &PROXY_CONFIG_NAMES,
    "v1beta1",
    "io.istio.networking.v1beta1",
    RuleSet::ProxyConfig,
);

pub static SERVICE_ENTRY_V1BETA1: Row =
    v1beta1(&SERVICE_ENTRY_NAMES, RuleSet::ServiceEntry, &SERVICE_ENTRY);

pub static SIDECAR_V1BETA1: Row = v1beta1(&SIDECAR_NAMES, RuleSet::Sidecar, &SIDECAR);

pub static VIRTUAL_SERVICE_V1BETA1: Row = v1beta1(
    &VIRTUAL_SERVICE_NAMES,
    RuleSet::VirtualService,
    &VIRTUAL_SERVICE,
);

pub static WORKLOAD_ENTRY_V1BETA1: Row = v1beta1(
    &WORKLOAD_ENTRY_NAMES,
    RuleSet::WorkloadEntry,
    &WORKLOAD_ENTRY,
);

pub static DESTINATION_RULE_V1ALPHA3: Row = v1alpha3(
    &DESTINATION_RULE_NAMES,
    RuleSet::DestinationRule,
    &DESTINATION_RULE,
);

const ENVOY_FILTER_NAMES: Names = Names {
    kind: "EnvoyFilter",
    plural: "envoyfilters",
    singular: "envoyfilter",
    short: &[],
    storage: "/registry/networking.istio.io/envoyfilters",
};
pub static ENVOY_FILTER: Row = row(
    &ENVOY_FILTER_NAMES,
    "v1alpha3",
    "io.istio.networking.v1alpha3",
    RuleSet::EnvoyFilter,
);

pub static GATEWAY_V1ALPHA3: Row = v1alpha3(&GATEWAY_NAMES, RuleSet::Gateway, &GATEWAY);

pub static SERVICE_ENTRY_V1ALPHA3: Row =
    v1alpha3(&SERVICE_ENTRY_NAMES, RuleSet::ServiceEntry, &SERVICE_ENTRY);

pub static SIDECAR_V1ALPHA3: Row = v1alpha3(&SIDECAR_NAMES, RuleSet::Sidecar, &SIDECAR);

pub static VIRTUAL_SERVICE_V1ALPHA3: Row = v1alpha3(
    &VIRTUAL_SERVICE_NAMES,
    RuleSet::VirtualService,
    &VIRTUAL_SERVICE,
);

pub static WORKLOAD_ENTRY_V1ALPHA3: Row = v1alpha3(
    &WORKLOAD_ENTRY_NAMES,
    RuleSet::WorkloadEntry,
    &WORKLOAD_ENTRY,
);

const AUTHORIZATION_POLICY_NAMES: Names = Names {
    kind: "AuthorizationPolicy",
    plural: "authorizationpolicies",
    singular: "authorizationpolicy",
    short: &["ap"],
    storage: "/registry/security.istio.io/authorizationpolicies",
};
pub static AUTHORIZATION_POLICY: Row = security(
    &AUTHORIZATION_POLICY_NAMES,
    "v1",
    "io.istio.security.v1",
    None,
    RuleSet::AuthorizationPolicy,
);

pub static AUTHORIZATION_POLICY_V1BETA1: Row = security(
    &AUTHORIZATION_POLICY_NAMES,
    "v1beta1",
    "io.istio.security.v1beta1",
    Some(&AUTHORIZATION_POLICY),
    RuleSet::AuthorizationPolicy,
);

const PEER_AUTHENTICATION_NAMES: Names = Names {
    kind: "PeerAuthentication",
    plural: "peerauthentications",
    singular: "peerauthentication",
    short: &["pa"],
    storage: "/registry/security.istio.io/peerauthentications",
};
pub static PEER_AUTHENTICATION: Row = security(
    &PEER_AUTHENTICATION_NAMES,
    "v1",
    "io.istio.security.v1",
    None,
    RuleSet::PeerAuthentication,
);

pub static PEER_AUTHENTICATION_V1BETA1: Row = security(
    &PEER_AUTHENTICATION_NAMES,
    "v1beta1",
    "io.istio.security.v1beta1",
    Some(&PEER_AUTHENTICATION),
    RuleSet::PeerAuthentication,
);

const REQUEST_AUTHENTICATION_NAMES: Names = Names {
    kind: "RequestAuthentication",
    plural: "requestauthentications",
    singular: "requestauthentication",
    short: &["ra"],
    storage: "/registry/security.istio.io/requestauthentications",
};
pub static REQUEST_AUTHENTICATION: Row = security(
    &REQUEST_AUTHENTICATION_NAMES,
    "v1",
    "io.istio.security.v1",
    None,
    RuleSet::RequestAuthentication,
);

pub static REQUEST_AUTHENTICATION_V1BETA1: Row = security(
    &REQUEST_AUTHENTICATION_NAMES,
    "v1beta1",
    "io.istio.security.v1beta1",
    Some(&REQUEST_AUTHENTICATION),
    RuleSet::RequestAuthentication,
);

const TELEMETRY_NAMES: Names = Names {
    kind: "Telemetry",
    plural: "telemetries",
    singular: "telemetry",
    short: &[],
    storage: "/registry/telemetry.istio.io/telemetries",
};
pub static TELEMETRY: Row = telemetry("v1", "io.istio.telemetry.v1", None);

pub static TELEMETRY_V1ALPHA1: Row =
    telemetry("v1alpha1", "io.istio.telemetry.v1alpha1", Some(&TELEMETRY));

const MESH_POLICY_NAMES: Names = Names {
    kind: "MeshPolicy",
    plural: "meshpolicies",
    singular: "meshpolicy",
    short: &[],
    storage: "/registry/authentication.istio.io/meshpolicies",
};
pub static MESH_POLICY: Row = Row {
    namespaced: false,
    ..authentication(&MESH_POLICY_NAMES, RuleSet::MeshPolicy)
};

const AUTHENTICATION_POLICY_NAMES: Names = Names {
    kind: "Policy",
    plural: "policies",
    singular: "policy",
    short: &[],
    storage: "/registry/authentication.istio.io/policies",
};
pub static AUTHENTICATION_POLICY: Row =
    authentication(&AUTHENTICATION_POLICY_NAMES, RuleSet::AuthenticationPolicy);

const CLUSTER_RBAC_CONFIG_NAMES: Names = Names {
    kind: "ClusterRbacConfig",
    plural: "clusterrbacconfigs",
    singular: "clusterrbacconfig",
    short: &[],
    storage: "/registry/rbac.istio.io/clusterrbacconfigs",
};
pub static CLUSTER_RBAC_CONFIG: Row = Row {
    namespaced: false,
    ..rbac(&CLUSTER_RBAC_CONFIG_NAMES, RuleSet::ClusterRbacConfig)
};

const SERVICE_ROLE_BINDING_NAMES: Names = Names {
    kind: "ServiceRoleBinding",
    plural: "servicerolebindings",
    singular: "servicerolebinding",
    short: &[],
    storage: "/registry/rbac.istio.io/servicerolebindings",
};
pub static SERVICE_ROLE_BINDING: Row =
    rbac(&SERVICE_ROLE_BINDING_NAMES, RuleSet::ServiceRoleBinding);

const SERVICE_ROLE_NAMES: Names = Names {
    kind: "ServiceRole",
    plural: "serviceroles",
    singular: "servicerole",
    short: &[],
    storage: "/registry/rbac.istio.io/serviceroles",
};
pub static SERVICE_ROLE: Row = rbac(&SERVICE_ROLE_NAMES, RuleSet::ServiceRole);
