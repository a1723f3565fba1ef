//! Diagnosis rules for a Service and its mesh configuration.

use serde_json::Value;
use trireme_model::meta;

use super::evidence::{Disruption, Evidence};
use crate::finding::Findings;
use crate::inference::is_data_store;
use crate::json::items;
use crate::manifests::Service;
use crate::mesh::{
    self, ACTIVE_OVERFLOWS, EJECTED_HOSTS, HOST_ERRORS, PENDING_OVERFLOWS, RETRY_OVERFLOWS,
    TIMEOUTS,
};
use crate::{FaultType, Manifests, Rule, SymptomKind, Workload};

/// Retries count as a storm from this many attempts per request, within `STORM_WINDOW_S`.
const STORM_AMPLIFICATION: f64 = 2.0;
const STORM_WINDOW_S: usize = 5;
/// Envoy's default for `max_ejection_percent`.
const DEFAULT_MAX_EJECTION_PERCENT: u64 = 10;

/// The fields of a DestinationRule's `connectionPool.http`, each with the statistic that counts its rejections.
const CIRCUIT_BREAKERS: [(&str, &str); 3] = [
    ("http1MaxPendingRequests", PENDING_OVERFLOWS),
    ("http2MaxRequests", ACTIVE_OVERFLOWS),
    ("maxRetries", RETRY_OVERFLOWS),
];

/// Applies all rules to the Service with this ID.
pub(super) fn diagnose(evidence: &Evidence, service: &str, findings: &mut Findings) {
    let rules = ServiceRules {
        evidence,
        service,
        workloads: evidence.manifests.workloads_behind(service),
    };
    rules.check_routes(findings);
    rules.check_circuit_breakers(findings);
    rules.check_outlier_detection(findings);
    rules.check_total_ejection(findings);
}

struct ServiceRules<'a> {
    evidence: &'a Evidence<'a>,
    service: &'a str,
    /// The workloads behind the Service.
    workloads: Vec<Workload<'a>>,
}

/// One setting of a DestinationRule's traffic policy.
pub(super) struct PolicySetting<'a> {
    pub(super) rule: &'a Value,
    pub(super) path: String,
    /// `Null` if the rule does not have the setting.
    pub(super) value: &'a Value,
}

impl<'a> ServiceRules<'a> {
    /// Checks the retries and the timeout of each VirtualService route to the Service.
    fn check_routes(&self, findings: &mut Findings) {
        let service = self.service;
        let peak_amplification = self.peak_retry_amplification();
        let timeouts = self.evidence.mesh_total(service, &[TIMEOUTS]);

        for virtual_service in self.manifests().of_kind("VirtualService") {
            for (index, route) in items(&virtual_service["spec"]["http"]).iter().enumerate() {
                if !self.is_destination_of(virtual_service, route) {
                    continue;
                }

                if let Some(attempts @ 1..) = route["retries"]["attempts"].as_u64()
                    && peak_amplification >= STORM_AMPLIFICATION
                {
                    // A window can contain the retries of earlier requests.
                    let factor = peak_amplification.min(attempts as f64 + 1.0);
                    findings.add(
                        Rule::RetryStorm,
                        virtual_service,
                        &format!("spec.http[{index}].retries.attempts"),
                        &format!("With attempts: {attempts}, retries multiplied the load on {service} by up to {factor:.1} while it was already failing."),
                        "Lower attempts, or cap concurrent retries with connectionPool.http.maxRetries in a DestinationRule.",
                    );
                }

                if let Some(timeout) = route["timeout"].as_str()
                    && timeouts > 0
                {
                    findings.add(
                        Rule::MeshLimit,
                        virtual_service,
                        &format!("spec.http[{index}].timeout"),
                        &format!("{timeouts} requests to {service} reached the timeout of {timeout}."),
                        "Raise it, or set a shorter retries.perTryTimeout so that another pod is tried in time.",
                    );
                }
            }
        }
    }

    fn peak_retry_amplification(&self) -> f64 {
        let seconds = &self.evidence.timeline.seconds;
        seconds
            .windows(STORM_WINDOW_S)
            .filter_map(|window| mesh::retry_amplification(window, self.service))
            .fold(1.0, f64::max)
    }

    fn check_circuit_breakers(&self, findings: &mut Findings) {
        let Some(pool) = policy_setting(self.manifests(), self.service, "connectionPool") else {
            return;
        };

        let service = self.service;
        for (field, statistic) in CIRCUIT_BREAKERS {
            let rejected = self.evidence.mesh_total(service, &[statistic]);
            if let Some(limit) = pool.value["http"][field].as_u64()
                && rejected > 0
            {
                findings.add(
                    Rule::MeshLimit,
                    pool.rule,
                    &format!("{}.http.{field}", pool.path),
                    &format!("The circuit breaker {field}: {limit} rejected {rejected} attempts to reach {service}."),
                    "Raise the limit if the pods have spare capacity.",
                );
            }
        }
    }

    fn check_outlier_detection(&self, findings: &mut Findings) {
        let service = self.service;
        let hosts: u64 = self.workloads.iter().map(Workload::replicas).sum();
        let Some(Disruption { fault, impact }) = self.worst_ejectable_disruption(hosts) else {
            return;
        };
        let failing = impact.lost;
        let symptom = format!(
            "During the {fault}, requests still went to {failing} of the {hosts} pods of {service}."
        );

        let detection = policy_setting(self.manifests(), service, "outlierDetection")
            .filter(|setting| setting.value.is_object());
        let Some(detection) = detection else {
            self.suggest_outlier_detection(&symptom, findings);
            return;
        };

        let percent = match detection.value["maxEjectionPercent"].as_u64() {
            None | Some(0) => DEFAULT_MAX_EJECTION_PERCENT,
            Some(percent) => percent,
        };
        let ejectable = percent * hosts / 100;
        if ejectable < failing {
            let effect = match ejectable {
                0 => "can never eject a host".into(),
                _ => format!("can eject only {ejectable}"),
            };
            findings.add(
                Rule::OutlierDetection,
                detection.rule,
                &format!("{}.maxEjectionPercent", detection.path),
                &format!("maxEjectionPercent: {percent} with {hosts} replicas {effect}. {symptom}"),
                &format!("Set it to at least {}.", (100 * failing).div_ceil(hosts)),
            );
        } else if self.evidence.mesh_total(service, &[EJECTED_HOSTS]) == 0 {
            let errors = self.evidence.mesh_total(service, &HOST_ERRORS);
            findings.add(
                Rule::OutlierDetection,
                detection.rule,
                &format!("{}.consecutive5xxErrors", detection.path),
                &format!("{symptom} The proxies counted {errors} errors and ejected no host."),
                "Lower the threshold, and set a route timeout so that slow responses count as errors.",
            );
        }
    }

    fn check_total_ejection(&self, findings: &mut Findings) {
        let service = self.service;
        let hosts: u64 = self.workloads.iter().map(Workload::replicas).sum();
        let mut seconds = self.evidence.timeline.seconds.chunks(1);
        if seconds.any(|second| mesh::total(second, service, &[EJECTED_HOSTS]) >= hosts.max(1))
            && let Some(detection) = policy_setting(self.manifests(), service, "outlierDetection")
        {
            findings.add(
                Rule::OutlierDetection,
                detection.rule,
                &format!("{}.maxEjectionPercent", detection.path),
                &format!("All {hosts} pods of {service} were ejected, and got no requests after they had recovered."),
                "Lower it to 50, or set minHealthPercent.",
            );
        }
    }

    fn suggest_outlier_detection(&self, symptom: &str, findings: &mut Findings) {
        let is_stateless = |workload: &Workload| {
            !is_data_store(workload, &self.evidence.scenario.application(&workload.id))
        };
        if let Some(service) = self.manifests().get(self.service) {
            if Service::publishes_unready_pods(&service) {
                let suggestion = "Set it only on a headless Service for peer discovery.";
                return findings.add(
                    Rule::UnreadyEndpoints,
                    service.object,
                    "spec.publishNotReadyAddresses",
                    symptom,
                    suggestion,
                );
            }

            // A proxy cannot choose another pod for a client that addresses one, and retries only HTTP.
            let suggestion = match !service.is_headless() && self.workloads.iter().all(is_stateless)
            {
                true => {
                    "Add a VirtualService with retries and a perTryTimeout, and a DestinationRule with outlierDetection. Clients must be in the mesh."
                }
                false => "Give the clients a short timeout, after which they try another pod.",
            };
            findings.add(
                Rule::OutlierDetection,
                service.object,
                "spec.selector",
                &format!("{symptom} No outlier detection removes failing endpoints."),
                suggestion,
            );
        }
    }

    /// Returns the largest disruption against which ejection helps: some of the `hosts` fail while they are still
    /// endpoints, and others are healthy.
    fn worst_ejectable_disruption(&self, hosts: u64) -> Option<Disruption<'a>> {
        let keeps_endpoints = |fault_type: FaultType| {
            fault_type.affects_nodes()
                || matches!(fault_type, FaultType::Errors | FaultType::Latency)
        };
        self.workloads
            .iter()
            .filter(|workload| {
                !self
                    .evidence
                    .has_symptom(&workload.id, &SymptomKind::NoQuorum)
            })
            .flat_map(|workload| self.evidence.disruptions(&workload.id))
            .filter(|disruption| keeps_endpoints(disruption.fault.fault_type))
            .filter(|disruption| disruption.impact.lost < hosts)
            .max_by_key(|disruption| disruption.impact.lost)
    }

    /// Returns true if an HTTP route of a VirtualService sends requests to the Service.
    fn is_destination_of(&self, virtual_service: &Value, route: &Value) -> bool {
        items(&route["route"])
            .iter()
            .any(|weighted| self.is_host(virtual_service, &weighted["destination"]["host"]))
    }

    /// Returns true if `host`, which is a field of `object`, refers to the Service.
    fn is_host(&self, object: &Value, host: &Value) -> bool {
        let host = host.as_str().unwrap_or_default();
        self.manifests().id_of_host(host, meta::namespace(object)) == self.service
    }

    fn manifests(&self) -> &'a Manifests {
        self.evidence.manifests
    }
}

/// Returns a setting of a Service's DestinationRule, or `None` if there is no rule. The setting is taken from
/// the first subset that has it, or else from the first port that has it, or else from the top level.
pub(super) fn policy_setting<'a>(
    manifests: &'a Manifests,
    service: &str,
    name: &str,
) -> Option<PolicySetting<'a>> {
    let rule = *manifests.destination_rules_of(service).first()?;
    let setting_in = |policy_path: &str, policy: &'a Value| PolicySetting {
        rule,
        path: format!("spec.{policy_path}.{name}"),
        value: &policy[name],
    };

    let top_level = &rule["spec"]["trafficPolicy"];
    let in_subsets = items(&rule["spec"]["subsets"])
        .iter()
        .enumerate()
        .map(|(index, subset)| {
            setting_in(
                &format!("subsets[{index}].trafficPolicy"),
                &subset["trafficPolicy"],
            )
        });
    let in_ports = items(&top_level["portLevelSettings"])
        .iter()
        .enumerate()
        .map(|(index, port)| {
            setting_in(&format!("trafficPolicy.portLevelSettings[{index}]"), port)
        });

    let specific = in_subsets
        .chain(in_ports)
        .find(|setting| setting.value.is_object());
    Some(specific.unwrap_or_else(|| setting_in("trafficPolicy", top_level)))
}
