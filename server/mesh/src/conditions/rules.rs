//! Analyzes DestinationRules for unknown hosts, empty or duplicate subsets, and settings that have no effect.

use std::collections::BTreeMap;

use trireme_model::istio::{ClientTlsMode, Subset, TrafficPolicy};
use trireme_reconcile::ObjectKey;

use super::gateways::check_selector;
use super::{Concern, Finding, Findings, service};
use crate::endpoint::endpoints;
use crate::host;
use crate::mesh::Mesh;
use crate::service::{Origin, Service};
use crate::transport_socket::CA_SECRET_SUFFIX;
use crate::view::{View, selects};

pub fn findings(mesh: &Mesh) -> Vec<Finding> {
    let view = mesh.view();
    let mut found = Vec::new();
    // DestinationRules by namespace and host, oldest first.
    let mut rules_by_host: BTreeMap<(String, String), Vec<&ObjectKey>> = BTreeMap::new();
    let mut in_order: Vec<_> = view.destination_rules.iter().collect();
    in_order.sort_by_key(|(key, object)| {
        let created = object
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0);
        (created, key.name.clone())
    });

    let mut subsets: BTreeMap<(String, String, String), &ObjectKey> = BTreeMap::new();
    for (key, object) in in_order {
        let mut object_findings = Findings::of("DestinationRule", key);
        let host = host::resolve(&object.spec.host, &key.namespace);
        let matched: Vec<_> = match host::is_wildcard(&host) {
            true => {
                let all = view
                    .registry
                    .all()
                    .filter(|(name, _)| host::covers(&host, name));
                all.flat_map(|(_, services)| services)
                    .map(|service| service.as_ref())
                    .collect()
            }
            false => service(mesh, &host, &key.namespace).into_iter().collect(),
        };
        if matched.is_empty() {
            object_findings.add(
                Concern::Unresolved,
                "IST0174",
                "UnknownDestinationRuleHost",
                format!("Host {host} does not match any service in the mesh"),
            );
        }

        for subset in &object.spec.subsets {
            let slot = (key.namespace.clone(), host.clone(), subset.name.clone());
            match subsets.get(&slot) {
                Some(before) => object_findings.add(
                    Concern::Shadowed,
                    "",
                    "SubsetTaken",
                    match *before == key {
                        true => format!("Subset {} is defined more than once; the first definition is used", subset.name),
                        false => format!(
                            "Subset {} of host {host} is already defined by the older DestinationRule {before}",
                            subset.name
                        ),
                    },
                ),
                None => drop(subsets.insert(slot, key)),
            }

            let selects_some = matched
                .iter()
                .any(|service| has_subset(view, service, subset));
            if !matched.is_empty() && !selects_some {
                object_findings.add(
                    Concern::Unresolved,
                    "IST0173",
                    "DestinationRuleSubsetNotSelectPods",
                    format!(
                        "Subset {} selects no pods, so requests to it fail with 503 UH",
                        subset.name
                    ),
                );
            }
        }

        let rule = rules_by_host
            .entry((key.namespace.clone(), host.clone()))
            .or_default();
        if let Some(first) = rule.first()
            && object.spec.traffic_policy.is_some()
            && view
                .destination_rules
                .get(first)
                .is_some_and(|rule| rule.spec.traffic_policy.is_some())
            && object.spec.workload_selector.is_none()
        {
            object_findings.add(
                Concern::Conflict,
                "",
                "TrafficPolicyTaken",
                format!("Host {host} uses the traffic policy of the older DestinationRule {first}; only the subsets of \
                     this rule are used"),
            );
        }

        rule.push(key);
        if let Some(selector) = &object.spec.workload_selector {
            check_selector(
                mesh,
                &selector.match_labels,
                Some(&key.namespace),
                &mut object_findings,
            );
        }
        let top_level = object.spec.traffic_policy.iter();
        let subset_policies = object
            .spec
            .subsets
            .iter()
            .filter_map(|subset| subset.traffic_policy.as_ref());
        for policy in top_level.chain(subset_policies) {
            transport(view, policy, &host, &mut object_findings);
            if object.spec.workload_selector.is_some() {
                credentials(view, policy, &mut object_findings);
            }
        }
        found.append(&mut object_findings.found);
    }
    found
}

/// Returns true if at least one pod or endpoint of `service` has the labels of the DestinationRule subset. Readiness is
/// ignored, because a DestinationRule is not misconfigured just because its pods are still starting.
fn has_subset(view: &View, service: &Service, subset: &Subset) -> bool {
    if service.origin == Origin::Kubernetes && !service.selector.is_empty() {
        let mut pods = view.pods.iter();
        return pods.any(|(key, pod)| {
            key.namespace == service.namespace
                && selects(&service.selector, &pod.labels)
                && selects(&subset.labels, &pod.labels)
        });
    }
    let mut ports = service.ports.iter();
    ports.any(|port| {
        let mut all = endpoints(view, service, port).into_iter();
        all.any(|endpoint| selects(&subset.labels, &endpoint.labels))
    })
}

/// Reports the missing Secrets of a rule with a workload selector, whose workloads are in the rule's namespace.
fn credentials(view: &View, policy: &TrafficPolicy, found: &mut Findings<'_>) {
    let port_settings = policy
        .port_level_settings
        .iter()
        .filter_map(|settings| settings.tls.as_ref());
    let names = policy
        .tls
        .iter()
        .chain(port_settings)
        .map(|settings| &settings.credential_name);
    for name in names.filter(|name| !name.is_empty()) {
        let exists = |name: &str| {
            view.credentials
                .contains_key(&ObjectKey::new(&found.key.namespace, name))
        };
        if !exists(name) && !exists(&format!("{name}{CA_SECRET_SUFFIX}")) {
            found.missing(
                "credentialName (a Secret with ca.crt, or tls.crt and tls.key)",
                name,
            );
        }
    }
}

fn transport(view: &View, policy: &TrafficPolicy, host: &str, found: &mut Findings<'_>) {
    let load_balancer = policy.load_balancer.as_ref();
    let ignored = [
        (policy.tunnel.is_some(), "tunnel"),
        (
            load_balancer.is_some_and(|settings| settings.zone_aware_lb_setting.is_some()),
            "loadBalancer.zoneAwareLbSetting",
        ),
    ];
    for (_, field) in ignored.into_iter().filter(|(is_set, _)| *is_set) {
        found.add(
            Concern::Limited,
            "",
            "FieldHasNoEffect",
            format!("{field} for host {host} has no effect in this version"),
        );
    }

    let port_settings = policy
        .port_level_settings
        .iter()
        .filter_map(|settings| settings.tls.as_ref());
    for settings in policy.tls.iter().chain(port_settings) {
        if settings.mode == ClientTlsMode::IstioMutual && view.signing_ca().is_none() {
            found.add(
                Concern::Limited,
                "",
                "IdentitiesNotIssued",
                format!("Traffic to {host} is plaintext because TLS mode ISTIO_MUTUAL requires the mesh CA (Secret \
                     istio-system/istio-ca-secret), which does not exist"),
            );
        }
    }
}
