//! Indexes DestinationRules for xDS generation. The DestinationRules that one namespace defines for a host are merged
//! into one rule. The index then selects the merged rule that applies to a given client.

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_model::istio::{PortTrafficPolicy, Subset, TrafficPolicy};
use trireme_reconcile::ObjectKey;

use crate::host;
use crate::reference;
use crate::service::{Service, Visibility};
use crate::view::View;

/// The merged DestinationRules of one namespace for one host. The traffic policy comes from the oldest rule that
/// defines a traffic policy. The subsets of all rules are combined.
#[derive(Debug, Clone)]
pub struct Rule {
    pub keys: Vec<ObjectKey>,
    pub host: String,
    pub namespace: String,
    pub visibility: Visibility,
    /// The DestinationRule's `workloadSelector`, which selects the client workloads that the rule applies to. An empty
    /// selector selects all clients.
    pub selector: BTreeMap<String, String>,
    pub policy: Option<TrafficPolicy>,
    pub subsets: Vec<Subset>,
    /// The API path of the oldest of the merged DestinationRules. Generated clusters record it in their xDS metadata.
    pub reference: String,
}

impl Rule {
    pub fn subset(&self, name: &str) -> Option<&Subset> {
        self.subsets.iter().find(|subset| subset.name == name)
    }

    /// Returns the traffic policy that this DestinationRule specifies for `port`. If `subset` is set, the subset's
    /// settings override the rule's top-level settings.
    pub fn policy(&self, port: u32, subset: Option<&Subset>) -> TrafficPolicy {
        let mut policy = port_policy(self.policy.as_ref(), port);
        if let Some(specific) = subset.and_then(|subset| subset.traffic_policy.as_ref()) {
            overlay(&mut policy, specific, port);
        }
        policy
    }
}

/// Returns the policy for a port. Port-level settings replace the load balancer, connection pool, outlier detection and
/// TLS settings, without inheriting any of them.
fn port_policy(policy: Option<&TrafficPolicy>, port: u32) -> TrafficPolicy {
    let mut policy = policy.cloned().unwrap_or_default();
    if let Some(specific) = port_settings(&policy, port).cloned() {
        replace_port_settings(&mut policy, specific);
    }
    policy.port_level_settings.clear();
    policy
}

fn port_settings(policy: &TrafficPolicy, port: u32) -> Option<&PortTrafficPolicy> {
    let mut settings = policy.port_level_settings.iter();
    settings.find(|setting| {
        setting
            .port
            .as_ref()
            .is_some_and(|selector| selector.number == port)
    })
}

fn replace_port_settings(policy: &mut TrafficPolicy, specific: PortTrafficPolicy) {
    policy.load_balancer = specific.load_balancer;
    policy.connection_pool = specific.connection_pool;
    policy.outlier_detection = specific.outlier_detection;
    policy.tls = specific.tls;
}

/// Overrides a DestinationRule's top-level traffic `policy` with each setting that the `subset` policy specifies,
/// including the subset's settings for `port`.
fn overlay(policy: &mut TrafficPolicy, subset: &TrafficPolicy, port: u32) {
    fn or<T: Clone>(base: &mut Option<T>, replacement: &Option<T>) {
        if replacement.is_some() {
            base.clone_from(replacement);
        }
    }
    or(&mut policy.load_balancer, &subset.load_balancer);
    or(&mut policy.connection_pool, &subset.connection_pool);
    or(&mut policy.outlier_detection, &subset.outlier_detection);
    or(&mut policy.tls, &subset.tls);
    or(&mut policy.tunnel, &subset.tunnel);
    or(&mut policy.proxy_protocol, &subset.proxy_protocol);
    or(&mut policy.retry_budget, &subset.retry_budget);
    if let Some(specific) = port_settings(subset, port).cloned() {
        replace_port_settings(policy, specific);
    }
}

/// Index of all merged DestinationRules.
#[derive(Debug, Default)]
pub struct RuleIndex {
    exact: BTreeMap<(String, String), Vec<Arc<Rule>>>,
    /// The DestinationRules whose host is a wildcard, keyed by namespace. Each list is sorted with the most specific
    /// host first.
    wildcards: BTreeMap<String, Vec<Arc<Rule>>>,
    pub uses_workload_selector: bool,
}

impl RuleIndex {
    pub fn build(view: &View) -> RuleIndex {
        let mut objects: Vec<_> = view.destination_rules.values().collect();
        objects.sort_by_key(|object| {
            let created = object
                .metadata
                .creation_timestamp
                .as_ref()
                .map(|time| time.0);
            (
                created,
                object.name().to_owned(),
                object.namespace().to_owned(),
            )
        });

        let mut merged: BTreeMap<(String, String), Vec<Rule>> = BTreeMap::new();
        let mut uses_workload_selector = false;
        for object in objects {
            let namespace = object.namespace().to_owned();
            let host = host::resolve(&object.spec.host, &namespace);
            let export_to = match object.spec.export_to.is_empty() {
                true => &view.mesh.default_destination_rule_export_to,
                false => &object.spec.export_to,
            };
            let visibility = Visibility::read(export_to.iter().map(String::as_str), &namespace);
            let selector = object.spec.workload_selector.as_ref();
            let selector = selector
                .map(|selector| selector.match_labels.clone())
                .unwrap_or_default();
            uses_workload_selector |= !selector.is_empty();

            let key = ObjectKey::of(&object.metadata);
            let rules = merged.entry((namespace.clone(), host.clone())).or_default();
            let mergeable = rules
                .iter_mut()
                .find(|rule| rule.selector == selector && rule.visibility == visibility);
            match mergeable {
                Some(rule) => {
                    rule.keys.push(key);
                    if rule.policy.is_none() {
                        rule.policy.clone_from(&object.spec.traffic_policy);
                    }
                    for subset in &object.spec.subsets {
                        if rule.subset(&subset.name).is_none() {
                            rule.subsets.push(subset.clone());
                        }
                    }
                }
                None => {
                    let mut subsets: Vec<Subset> = Vec::new();
                    for subset in &object.spec.subsets {
                        if subsets.iter().all(|existing| existing.name != subset.name) {
                            subsets.push(subset.clone());
                        }
                    }
                    rules.push(Rule {
                        reference: reference("DestinationRule", &key),
                        keys: vec![key],
                        host,
                        namespace,
                        visibility,
                        selector,
                        policy: object.spec.traffic_policy.clone(),
                        subsets,
                    });
                }
            }
        }

        let mut index = RuleIndex {
            uses_workload_selector,
            ..RuleIndex::default()
        };
        for ((namespace, host), mut rules) in merged {
            // A rule with a workload selector takes precedence over one without.
            rules.sort_by_key(|rule| rule.selector.is_empty());
            let rules: Vec<Arc<Rule>> = rules.into_iter().map(Arc::new).collect();
            match host::is_wildcard(&host) {
                true => index.wildcards.entry(namespace).or_default().extend(rules),
                false => drop(index.exact.insert((namespace, host), rules)),
            }
        }

        for rules in index.wildcards.values_mut() {
            rules.sort_by(|one, other| host::by_specificity(&one.host, &other.host));
        }
        index
    }

    /// Returns the DestinationRule that a client uses for a service. Searches the client's namespace, then the
    /// service's namespace, then the root namespace. In the first namespace that has a matching rule, the rule with the
    /// most specific host wins.
    pub fn find(
        &self,
        service: &Service,
        client_namespace: &str,
        client_labels: &BTreeMap<String, String>,
        root_namespace: &str,
    ) -> Option<&Arc<Rule>> {
        let mut tried: Vec<&str> = Vec::with_capacity(3);
        for namespace in [client_namespace, service.namespace.as_str(), root_namespace] {
            if tried.contains(&namespace) {
                continue;
            }
            tried.push(namespace);
            let applies = |rule: &&Arc<Rule>| {
                // A workload selector applies only to clients in the rule's own namespace.
                let selected = rule.selector.is_empty()
                    || (namespace == client_namespace
                        && crate::view::selects(&rule.selector, client_labels));
                let is_visible =
                    namespace == client_namespace || rule.visibility.includes(client_namespace);
                selected && is_visible && host::covers(&rule.host, &service.host)
            };
            let exact = self
                .exact
                .get(&(namespace.to_owned(), service.host.clone()));
            let exact = exact.into_iter().flatten();
            let wildcards = self.wildcards.get(namespace).into_iter().flatten();
            if let Some(rule) = exact.chain(wildcards).find(applies) {
                return Some(rule);
            }
        }
        None
    }
}
