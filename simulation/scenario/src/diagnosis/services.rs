//! Diagnosis rules for a Service and its mesh configuration.

use serde_json::Value;
use trireme_model::istio::{
    ClientTlsSettings, ConnectionPoolSettings, HttpRoute, OutlierDetection, TrafficPolicy,
    VirtualServiceSpec,
};

use super::evidence::Evidence;
use super::suspect::{Disruption, Suspect};
use crate::finding::Findings;
use crate::inference::is_data_store;
use crate::json;
use crate::manifests::{Service, VirtualService};
use crate::mesh::{
    self, ACTIVE_OVERFLOWS, EJECTED_HOSTS, HOST_ERRORS, PENDING_OVERFLOWS, RETRY_OVERFLOWS,
    TIMEOUTS,
};
use crate::{FaultType, Manifests, Rule, SymptomKind};

/// Retries count as a storm from this many attempts per request, within `STORM_WINDOW_S`.
const STORM_AMPLIFICATION: f64 = 2.0;
const STORM_WINDOW_S: usize = 5;
/// Envoy's default for `max_ejection_percent`.
const DEFAULT_MAX_EJECTION_PERCENT: u64 = 10;

/// Applies all rules to the Service with this ID.
pub(super) fn diagnose(evidence: &Evidence, service: &str, findings: &mut Findings) {
    let workloads: Vec<Suspect> = evidence.workloads_behind(service).collect();
    let rules = ServiceRules {
        evidence,
        service,
        hosts: workloads.iter().map(|workload| workload.replicas()).sum(),
        workloads,
        policies: traffic_policies(evidence.manifests, service),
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
    workloads: Vec<Suspect<'a>>,
    /// The number of their pods.
    hosts: u64,
    policies: Vec<Policy<'a>>,
}

/// The settings that the traffic policies of a host, a subset and a port have in common.
pub(super) struct Policy<'a> {
    /// The DestinationRule.
    pub(super) rule: &'a Value,
    /// The path of the policy in the rule.
    pub(super) path: String,
    connection_pool: Option<&'a ConnectionPoolSettings>,
    outlier_detection: Option<&'a OutlierDetection>,
    pub(super) tls: Option<&'a ClientTlsSettings>,
}

impl<'a> ServiceRules<'a> {
    /// Checks the retries and the timeout of each VirtualService route to the Service.
    fn check_routes(&self, findings: &mut Findings) {
        let service = self.service;
        let peak_amplification = self.peak_retry_amplification();
        let timeouts = self.evidence.mesh_total(service, &[TIMEOUTS]);

        for virtual_service in self.evidence.manifests.all::<VirtualServiceSpec>() {
            for (index, route) in virtual_service.spec.http.iter().enumerate() {
                if !self.is_destination_of(virtual_service, route) {
                    continue;
                }

                if let Some(attempts @ 1..) = route.retries.as_ref().map(|retries| retries.attempts)
                    && peak_amplification >= STORM_AMPLIFICATION
                {
                    // A window can contain the retries of earlier requests.
                    let factor = peak_amplification.min(attempts as f64 + 1.0);
                    let field = format!("spec.http[{index}].retries.attempts");
                    findings
                        .add(Rule::RetryStorm, virtual_service.object, &field)
                        .because(format!("With attempts: {attempts}, retries multiplied the load on {service} by up to {factor:.1} while it was already failing."))
                        .suggest("Lower attempts, or cap concurrent retries with connectionPool.http.maxRetries in a DestinationRule.");
                }

                if route.timeout.is_some() && timeouts > 0 {
                    let field = format!("spec.http[{index}].timeout");
                    let timeout = json::text(json::field(virtual_service.object, &field));
                    findings
                        .add(Rule::MeshLimit, virtual_service.object, &field)
                        .because(format!("{timeouts} requests to {service} reached the timeout of {timeout}."))
                        .suggest("Raise it, or set a shorter retries.perTryTimeout so that another pod is tried in time.");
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
        let service = self.service;
        let mut policies = self.policies.iter();
        let Some(policy) = policies.find(|policy| policy.connection_pool.is_some()) else {
            return;
        };
        let Some(http) = policy.connection_pool.and_then(|pool| pool.http.as_ref()) else {
            return;
        };
        // Each limit has a statistic that counts its rejections.
        let circuit_breakers = [
            (
                "http1MaxPendingRequests",
                http.http1_max_pending_requests,
                PENDING_OVERFLOWS,
            ),
            (
                "http2MaxRequests",
                http.http2_max_requests,
                ACTIVE_OVERFLOWS,
            ),
            ("maxRetries", http.max_retries, RETRY_OVERFLOWS),
        ];

        for (field, limit, statistic) in circuit_breakers {
            let rejected = self.evidence.mesh_total(service, &[statistic]);
            if limit > 0 && rejected > 0 {
                let path = format!("{}.connectionPool.http.{field}", policy.path);
                findings
                    .add(Rule::MeshLimit, policy.rule, &path)
                    .because(format!("The circuit breaker {field}: {limit} rejected {rejected} attempts to reach {service}."))
                    .suggest("Raise the limit if the pods have spare capacity.");
            }
        }
    }

    fn check_outlier_detection(&self, findings: &mut Findings) {
        let ServiceRules { service, hosts, .. } = *self;
        let Some(Disruption { fault, impact }) = self.worst_ejectable_disruption() else {
            return;
        };
        let failing = impact.lost;
        let symptom = format!(
            "During the {fault}, requests still went to {failing} of the {hosts} pods of {service}."
        );

        let Some(Policy {
            rule,
            path,
            outlier_detection: Some(detection),
            ..
        }) = self.ejection_policy()
        else {
            return self.suggest_outlier_detection(&symptom, findings);
        };

        let percent = match detection.max_ejection_percent {
            percent @ 1.. => percent as u64,
            _ => DEFAULT_MAX_EJECTION_PERCENT,
        };
        let ejectable = percent * hosts / 100;
        if ejectable < failing {
            let effect = match ejectable {
                0 => "can never eject a host".into(),
                _ => format!("can eject only {ejectable}"),
            };
            let field = format!("{path}.outlierDetection.maxEjectionPercent");
            let needed_percent = (100 * failing).div_ceil(hosts);
            findings
                .add(Rule::OutlierDetection, rule, &field)
                .because(format!(
                    "maxEjectionPercent: {percent} with {hosts} replicas {effect}. {symptom}"
                ))
                .suggest(format!("Set it to at least {needed_percent}."));
        } else if self.evidence.mesh_total(service, &[EJECTED_HOSTS]) == 0 {
            let errors = self.evidence.mesh_total(service, &HOST_ERRORS);
            let field = format!("{path}.outlierDetection.consecutive5xxErrors");
            findings
                .add(Rule::OutlierDetection, rule, &field)
                .because(format!("{symptom} The proxies counted {errors} errors and ejected no host."))
                .suggest("Lower the threshold, and set a route timeout so that slow responses count as errors.");
        }
    }

    fn check_total_ejection(&self, findings: &mut Findings) {
        let ServiceRules { service, hosts, .. } = *self;
        let mut seconds = self.evidence.timeline.seconds.chunks(1);
        if seconds.any(|second| mesh::total(second, service, &[EJECTED_HOSTS]) >= hosts.max(1))
            && let Some(Policy { rule, path, .. }) = self.ejection_policy()
        {
            let field = format!("{path}.outlierDetection.maxEjectionPercent");
            findings
                .add(Rule::OutlierDetection, rule, &field)
                .because(format!("All {hosts} pods of {service} were ejected, and got no requests after they had recovered."))
                .suggest("Lower it to 50, or set minHealthPercent.");
        }
    }

    fn suggest_outlier_detection(&self, symptom: &str, findings: &mut Findings) {
        let Some(service) = self.evidence.manifests.get(self.service) else {
            return;
        };
        if Service::publishes_unready_pods(&service) {
            let field = "spec.publishNotReadyAddresses";
            return findings
                .add(Rule::UnreadyEndpoints, service.object, field)
                .because(symptom)
                .suggest("Set it only on a headless Service for peer discovery.");
        }

        // A proxy cannot choose another pod for a client that addresses one, and retries only HTTP.
        let is_stateless = |workload: &Suspect| !is_data_store(workload, &workload.application);
        let suggestion = if !service.is_headless() && self.workloads.iter().all(is_stateless) {
            "Add a VirtualService with retries and a perTryTimeout, and a DestinationRule with outlierDetection. Clients must be in the mesh."
        } else {
            "Give the clients a short timeout, after which they try another pod."
        };
        findings
            .add(Rule::OutlierDetection, service.object, "spec.selector")
            .because(format!(
                "{symptom} No outlier detection removes failing endpoints."
            ))
            .suggest(suggestion);
    }

    /// Returns the first policy with outlier detection, or else that of the host.
    fn ejection_policy(&self) -> Option<&Policy<'a>> {
        let mut policies = self.policies.iter();
        let configured = policies.find(|policy| policy.outlier_detection.is_some());
        configured.or(self.policies.last())
    }

    /// Returns the largest disruption against which ejection helps: some of the hosts fail while they are still
    /// endpoints, and others are healthy.
    fn worst_ejectable_disruption(&self) -> Option<Disruption<'a>> {
        let keeps_endpoints = |fault_type: FaultType| {
            fault_type.affects_nodes()
                || matches!(fault_type, FaultType::Errors | FaultType::Latency)
        };
        self.workloads
            .iter()
            .filter(|workload| !workload.has_symptom(&SymptomKind::NoQuorum))
            .flat_map(Suspect::disruptions)
            .filter(|disruption| keeps_endpoints(disruption.fault.fault_type))
            .filter(|disruption| disruption.impact.lost < self.hosts)
            .max_by_key(|disruption| disruption.impact.lost)
    }

    /// Returns true if an HTTP route of a VirtualService sends requests to the Service.
    fn is_destination_of(&self, virtual_service: VirtualService, route: &HttpRoute) -> bool {
        let manifests = self.evidence.manifests;
        let mut hosts = route
            .route
            .iter()
            .map(|weighted| &weighted.destination.host);
        hosts.any(|host| manifests.id_of_host(host, virtual_service.namespace()) == self.service)
    }
}

/// Returns the traffic policies of a Service's DestinationRule: those of its subsets, of its ports, and of the host.
/// A setting is taken from the first policy that has it.
pub(super) fn traffic_policies<'a>(manifests: &'a Manifests, service: &str) -> Vec<Policy<'a>> {
    let Some(&rule) = manifests.destination_rules_of(service).first() else {
        return Vec::new();
    };
    let policy_at = |path, policy: Option<&'a TrafficPolicy>| Policy {
        rule: rule.object,
        path,
        connection_pool: policy.and_then(|policy| policy.connection_pool.as_ref()),
        outlier_detection: policy.and_then(|policy| policy.outlier_detection.as_ref()),
        tls: policy.and_then(|policy| policy.tls.as_ref()),
    };

    let mut policies = Vec::new();
    for (index, subset) in rule.spec.subsets.iter().enumerate() {
        let path = format!("spec.subsets[{index}].trafficPolicy");
        policies.push(policy_at(path, subset.traffic_policy.as_ref()));
    }
    let of_host = rule.spec.traffic_policy.as_ref();
    let ports = of_host.iter().flat_map(|host| &host.port_level_settings);
    policies.extend(ports.enumerate().map(|(index, port)| Policy {
        rule: rule.object,
        path: format!("spec.trafficPolicy.portLevelSettings[{index}]"),
        connection_pool: port.connection_pool.as_ref(),
        outlier_detection: port.outlier_detection.as_ref(),
        tls: port.tls.as_ref(),
    }));
    policies.push(policy_at("spec.trafficPolicy".into(), of_host));
    policies
}
