//! Decides how access policies treat the clients that are not in the manifests: the load and the gateway.

use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicySpec};
use serde_json::{Value, json};
use trireme_model::istio::{AuthorizationPolicySpec, AuthorizationRule, AuthorizationSource};
use trireme_model::meta;

use crate::inference::contains_any;
use crate::json::{items_mut, remove};
use crate::manifests::{Direction, is_empty, parse_selector};
use crate::{Manifests, Workload};

/// Parts of the names of namespaces in which ingress controllers usually run.
const GATEWAY_NAMESPACES: [&str; 4] = ["ingress", "traefik", "gateway", "contour"];

/// A client whose real namespace and labels are unknown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutsideClient {
    /// Any client that a rule allows.
    Load,
    /// A pod in another namespace.
    Gateway,
}

impl Manifests {
    /// Returns a NetworkPolicy of the manifests without the peers of the ingress rules that could match the client.
    pub fn policy_for(&self, client: OutsideClient, policy: &Value) -> Value {
        let decoded = self.get::<NetworkPolicySpec>(&self.id(policy));
        let rules = decoded
            .iter()
            .flat_map(|policy| &policy.spec.ingress)
            .flatten();

        let mut opened = policy.clone();
        for (rule, written) in rules.zip(items_mut(&mut opened, "/spec/ingress")) {
            let mut peers = rule.from.iter().flatten();
            if client == OutsideClient::Load || peers.any(|peer| self.can_be_gateway(peer)) {
                remove(written, "from");
            }
        }
        opened
    }

    fn can_be_gateway(&self, peer: &NetworkPolicyPeer) -> bool {
        if peer.namespace_selector.is_none() {
            // The controller is in the policy's own namespace only if its labels suggest so.
            let labels = json!(peer.pod_selector).to_string();
            return peer.ip_block.is_some() || contains_any(&labels, &GATEWAY_NAMESPACES);
        }

        let is_gateway_namespace = |namespace: &&Value| {
            let name = meta::name(namespace);
            name != self.namespace && contains_any(name, &GATEWAY_NAMESPACES)
        };
        let known: Vec<&Value> = self
            .of_kind("Namespace")
            .filter(is_gateway_namespace)
            .collect();
        let selector = parse_selector(peer.namespace_selector.as_ref());
        known.is_empty()
            || known
                .into_iter()
                .any(|namespace| selector.matches(&namespace_labels(namespace)))
    }

    /// Returns true if a NetworkPolicy allows a workload to connect to other pods, whose addresses it must then look up.
    pub fn has_egress_to_pods(&self, workload: &Workload) -> bool {
        let policies = self.network_policies_of(workload, Direction::Egress);
        let mut rules = policies
            .iter()
            .flat_map(|policy| &policy.spec.egress)
            .flatten();
        rules.any(|rule| {
            is_empty(&rule.to) || rule.to.iter().flatten().any(|peer| peer.ip_block.is_none())
        })
    }

    fn authorization_rules(&self, service: &str) -> Vec<&AuthorizationRule> {
        let workloads = self.workloads_behind(service);
        let policies = workloads
            .iter()
            .flat_map(|workload| self.mesh_policies_of::<AuthorizationPolicySpec>(workload));
        policies.flat_map(|policy| &policy.spec.rules).collect()
    }

    /// Returns true if a Service can deny a request because of its path, its headers or a missing token.
    pub fn authorizes_by_request(&self, service: &str) -> bool {
        self.authorization_rules(service).into_iter().any(|rule| {
            let needs_token = sources(rule).any(|source| {
                !source.request_principals.is_empty() || !source.not_request_principals.is_empty()
            });
            needs_token || !rule.to.is_empty() || !rule.when.is_empty()
        })
    }

    /// Returns true if a Service may allow its real clients although it denies the default load.
    pub fn may_authorize_others(&self, service: &str) -> bool {
        if self
            .entry_point(service)
            .is_some_and(|entry| entry.route_kind == "VirtualService")
        {
            // The simulated gateway has the identity of Istio's.
            let mut rules = self.authorization_rules(service).into_iter();
            return self.authorizes_by_request(service)
                || rules.any(|rule| json!(rule.from).to_string().contains("ingress"));
        }
        self.authorization_rules(service).into_iter().any(|rule| {
            let mut principals = sources(rule)
                .flat_map(|source| &source.principals)
                .peekable();
            principals.peek().is_none()
                || principals.any(|principal| principal.contains("/sa/") || principal.contains('*'))
        })
    }
}

fn sources(rule: &AuthorizationRule) -> impl Iterator<Item = &AuthorizationSource> {
    rule.from.iter().flat_map(|from| &from.source)
}

/// Returns the labels of a Namespace, with the one that the API server adds.
pub fn namespace_labels(namespace: &Value) -> std::collections::BTreeMap<String, String> {
    let mut labels = meta::labels(namespace);
    labels.insert(
        "kubernetes.io/metadata.name".into(),
        meta::name(namespace).into(),
    );
    labels
}
