//! The kinds of the API group `networking.k8s.io`.

use serde_json::Value;

use super::RuleSet;
use super::row::{Row, STATUS, grouped};
use crate::json::items;

pub static INGRESS_CLASS: Row = Row {
    namespaced: false,
    ..grouped(
        "networking.k8s.io",
        "io.k8s.api.networking.v1",
        "IngressClass",
        "ingressclasses",
        "ingressclass",
        "/registry/networking.k8s.io/ingressclasses",
        RuleSet::IngressClass,
    )
};

pub static INGRESS: Row = Row {
    short_names: &["ing"],
    subresources: &[STATUS],
    ..grouped(
        "networking.k8s.io",
        "io.k8s.api.networking.v1",
        "Ingress",
        "ingresses",
        "ingress",
        "/registry/networking.k8s.io/ingresses",
        RuleSet::Ingress,
    )
};

pub static IP_ADDRESS: Row = Row {
    short_names: &["ip"],
    namespaced: false,
    ..grouped(
        "networking.k8s.io",
        "io.k8s.api.networking.v1",
        "IPAddress",
        "ipaddresses",
        "ipaddress",
        "/registry/networking.k8s.io/ipaddresses",
        RuleSet::IpAddress,
    )
};

pub static NETWORK_POLICY: Row = Row {
    short_names: &["netpol"],
    ..grouped(
        "networking.k8s.io",
        "io.k8s.api.networking.v1",
        "NetworkPolicy",
        "networkpolicies",
        "networkpolicy",
        "/registry/networking.k8s.io/networkpolicies",
        RuleSet::NetworkPolicy,
    )
};

pub static SERVICE_CIDR: Row = Row {
    namespaced: false,
    subresources: &[STATUS],
    ..grouped(
        "networking.k8s.io",
        "io.k8s.api.networking.v1",
        "ServiceCIDR",
        "servicecidrs",
        "servicecidr",
        "/registry/networking.k8s.io/servicecidrs",
        RuleSet::ServiceCidr,
    )
};

pub static INGRESS_V1BETA1: Row = Row {
    version: "v1beta1",
    short_names: &["ing"],
    subresources: &[STATUS],
    stored: Some(&INGRESS),
    ..grouped(
        "networking.k8s.io",
        "io.k8s.api.networking.v1beta1",
        "Ingress",
        "ingresses",
        "ingress",
        "/registry/networking.k8s.io/ingresses",
        RuleSet::IngressV1beta1,
    )
};

/// The legacy annotation that predates `spec.ingressClassName`.
pub const INGRESS_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// The annotation that marks the default IngressClass, which applies to Ingresses that do not specify a class.
pub const DEFAULT_INGRESS_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

/// Returns true if a NetworkPolicy refers to other pods, either by a selector or by a named egress port. To enforce
/// such a policy, a node must watch all pods in the cluster.
pub fn policy_references_pods(policy: &Value) -> bool {
    let rule_items = |direction: &str, field: &'static str| {
        let rules = items(&policy["spec"][direction]).iter();
        rules.flat_map(move |rule| items(&rule[field]))
    };
    let mut peers = rule_items("ingress", "from").chain(rule_items("egress", "to"));
    peers.any(|peer| peer["ipBlock"].is_null())
        || rule_items("egress", "ports").any(|port| port["port"].is_string())
}
