//! Istio 1.4's authentication Policy: selects the Policy for a port and converts its trigger rules to path matchers.

use std::collections::BTreeMap;

use trireme_model::istio::v1alpha1_security::{
    Origin, PathMatch, Policy, SINGLETON_NAME, Target, TriggerRule,
};
use trireme_reconcile::ObjectKey;

use crate::proto::route::HeaderMatcher;
use crate::proto::{escape_regex, path_header};
use crate::service::{self, Port, Service, TargetPort};
use crate::view::{Pod, View, in_namespace};
use crate::workload::Workload;

/// One port of a workload.
#[derive(Clone, Copy)]
pub struct WorkloadPort<'a> {
    pub namespace: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    /// The workload's pod, used to resolve named target ports.
    pub pod: Option<&'a Pod>,
    pub port: u32,
}

impl<'a> WorkloadPort<'a> {
    pub fn of(view: &'a View, workload: &'a Workload, port: u32) -> WorkloadPort<'a> {
        let pod = view.pods.get(&workload.key()).map(|it| it.as_ref());
        WorkloadPort {
            namespace: &workload.namespace,
            labels: &workload.labels,
            pod,
            port,
        }
    }

    /// Returns the Service ports that target this workload port.
    pub fn services(self, view: &View) -> Vec<(&Service, &Port)> {
        let services = view
            .registry
            .services_selecting(self.namespace, self.labels)
            .into_iter();
        let all = services.flat_map(|it| it.ports.iter().map(move |port| (it.as_ref(), port)));
        let matching = all.filter(|(_, port)| match &port.target {
            TargetPort::Number(number) => *number == self.port,
            TargetPort::Name(name) => {
                self.pod.and_then(|it| it.ports.get(name)) == Some(&self.port)
            }
        });
        matching.collect()
    }

    /// Returns the effective authentication Policy. In order of preference, this is the oldest Policy that targets a
    /// Service on this port, the namespace-wide Policy, or the MeshPolicy. Policies are not merged.
    pub fn policy(self, view: &View) -> Option<&Policy> {
        let all = &view.authentication_policies;
        if all.is_empty() {
            return None;
        }
        let services = self.services(view);
        let targets_port = |target: &Target| {
            services
                .iter()
                .any(|(service, port)| target_matches(target, service, port))
        };
        let targeted =
            in_namespace(all, self.namespace).filter(|it| it.spec.targets.iter().any(targets_port));
        let namespace_default = |namespace: &str| {
            all.get(&ObjectKey::new(namespace, SINGLETON_NAME))
                .map(|it| it.as_ref())
        };
        targeted
            .min_by_key(|&it| it.creation_order())
            .or_else(|| namespace_default(self.namespace))
            .or_else(|| namespace_default(""))
    }
}

/// Returns true if a Policy target selects this port of a Service in the Policy's namespace.
pub fn target_matches(target: &Target, service: &Service, port: &Port) -> bool {
    let mut ports = target.ports.iter();
    let has_port = target.ports.is_empty()
        || ports
            .any(|it| it.number == port.number || (!it.name.is_empty() && it.name == port.name));
    service.origin == service::Origin::Kubernetes && service.name == target.name && has_port
}

/// Determines which of a Policy's `origins` (JWT issuers) apply to which requests, based on their trigger rules. Each
/// returned pair holds request matchers and the indexes of the origins that they trigger. The first pair that matches a
/// request lists all origins that apply to that request.
pub fn triggers(origins: &[Origin]) -> Vec<(Vec<HeaderMatcher>, Vec<usize>)> {
    let mut all: Vec<(Vec<HeaderMatcher>, Vec<usize>)> = vec![Default::default()];
    for (index, origin) in origins.iter().enumerate() {
        let rules = &origin.jwt.trigger_rules;
        for (headers, triggered) in std::mem::take(&mut all) {
            let with = [triggered.clone(), vec![index]].concat();
            all.extend(
                rules
                    .iter()
                    .map(|rule| ([headers.clone(), paths(rule)].concat(), with.clone())),
            );
            all.push((headers, if rules.is_empty() { with } else { triggered }));
        }
    }
    all
}

fn paths(rule: &TriggerRule) -> Vec<HeaderMatcher> {
    let excluded = rule
        .excluded_paths
        .iter()
        .map(|it| path_header(&pattern(it), false));
    let included: Vec<String> = rule.included_paths.iter().map(pattern).collect();
    let included = (!included.is_empty()).then(|| path_header(&included.join("|"), true));
    excluded.chain(included).collect()
}

fn pattern(paths: &PathMatch) -> String {
    match paths {
        PathMatch {
            exact: Some(path), ..
        } => escape_regex(path),
        PathMatch {
            prefix: Some(start),
            ..
        } => format!("{}[^?]*", escape_regex(start)),
        PathMatch {
            suffix: Some(end), ..
        } => format!("[^?]*{}", escape_regex(end)),
        PathMatch { regex, .. } => exclude_query(regex.as_deref().unwrap_or_default()),
    }
}

/// Rewrites a path regex so that its wildcards cannot match the query string. For example, `/admin?.png` must not match
/// a pattern for `.png` files.
fn exclude_query(regex: &str) -> String {
    let mut rewritten = String::new();
    let mut in_class = false;
    let mut chars = regex.chars().peekable();
    while let Some(ch) = chars.next() {
        match (ch, in_class) {
            ('\\', _) => match chars.next() {
                Some(class @ ('S' | 'D' | 'W')) if !in_class => {
                    rewritten += &format!(r"[^?\{}]", class.to_ascii_lowercase())
                }
                next => rewritten.extend([ch].into_iter().chain(next)),
            },
            ('.', false) => rewritten += "[^?]",
            ('$', false) => rewritten += r"(?:\?.*)?$",
            ('[', false) => {
                in_class = true;
                // Add `?` to a negated character class. Write it as the range `?-?`, so that a leading dash in the
                // original class remains a literal.
                rewritten += chars.next_if_eq(&'^').map_or("[", |_| "[^?-?");
            }
            _ => {
                in_class &= ch != ']';
                rewritten.push(ch);
            }
        }
    }
    format!("(?:{rewritten})")
}
