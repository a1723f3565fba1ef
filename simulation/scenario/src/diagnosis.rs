//! Names the objects and fields behind a failed run. Each rule needs both a setting and its symptom in the timeline.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;
use trireme_model::meta;

use crate::manifests::items;
use crate::timeline::{self, EJECTED, HOST_ERRORS, OVERFLOWS, TIMEOUTS};
use crate::{FaultType, Impact, Manifests, PlannedFault, Scenario, Timeline, Workload, ZONE_LABEL};

/// Retries count as a storm from this many attempts per request, over `STORM_WINDOW_S`.
const STORM_AMPLIFICATION: f64 = 2.0;
const STORM_WINDOW_S: usize = 5;
/// Envoy's default for `max_ejection_percent`.
const DEFAULT_EJECTION_PERCENT: u64 = 10;

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The kind, namespace and name.
    pub object: String,
    pub location: String,
    pub field: String,
    pub explanation: String,
    pub suggestion: String,
}

struct Diagnosis<'a> {
    manifests: &'a Manifests,
    scenario: &'a Scenario,
    faults: &'a [PlannedFault],
    timeline: &'a Timeline,
    findings: Vec<Finding>,
}

/// Returns the findings about the subjects of the failed expectations, and about everything that those call.
pub fn diagnose(
    manifests: &Manifests,
    scenario: &Scenario,
    faults: &[PlannedFault],
    timeline: &Timeline,
) -> Vec<Finding> {
    let mut diagnosis = Diagnosis {
        manifests,
        scenario,
        faults,
        timeline,
        findings: Vec::new(),
    };
    let failed: Vec<_> = scenario
        .expectations
        .iter()
        .zip(scenario.verdicts(timeline))
        .filter(|it| !it.1.passed)
        .map(|it| it.0)
        .collect();

    let mut pending: Vec<_> = failed.iter().filter_map(|it| it.service.clone()).collect();
    let mut services = BTreeSet::new();
    let mut serving = BTreeSet::new();
    while let Some(service) = pending.pop() {
        for workload in manifests
            .behind(&service)
            .into_iter()
            .filter(|it| serving.insert(it.id.clone()))
        {
            let calls = scenario
                .applications
                .get(&workload.id)
                .into_iter()
                .flat_map(|it| &it.calls);
            pending.extend(calls.filter_map(|it| Some(manifests.target(it).ok()?.service)));
        }
        services.insert(service);
    }

    for service in &services {
        diagnosis.reachability(service);
        diagnosis.routes(service);
        diagnosis.circuit_breakers(service);
        diagnosis.outlier_detection(service);
    }

    for workload in manifests.workloads() {
        let needed = failed
            .iter()
            .filter(|it| it.workload.as_ref() == Some(&workload.id))
            .filter_map(|it| it.ready_replicas)
            .max();
        if needed.is_some() || serving.contains(&workload.id) {
            diagnosis.replicas(&workload, needed);
        }
    }

    if diagnosis.findings.is_empty() {
        serving
            .iter()
            .filter_map(|it| manifests.workload(it))
            .for_each(|it| diagnosis.behaviour(&it));
    }
    diagnosis.findings
}

impl<'a> Diagnosis<'a> {
    fn add(&mut self, object: &Value, field: &str, explanation: String, suggestion: &str) {
        let source = self
            .manifests
            .find(meta::kind(object), &self.manifests.id(object));
        let object = format!(
            "{} {}/{}",
            meta::kind(object),
            meta::namespace(object),
            meta::name(object)
        );
        if !self
            .findings
            .iter()
            .any(|it| it.object == object && it.field == field)
        {
            let location = source.map(|it| it.location.clone()).unwrap_or_default();
            self.findings.push(Finding {
                object,
                location,
                field: field.into(),
                explanation,
                suggestion: suggestion.into(),
            });
        }
    }

    fn count(&self, service: &str, names: &[&str]) -> u64 {
        timeline::count(&self.timeline.seconds, service, names)
    }

    fn is_host(&self, object: &Value, host: &Value, service: &str) -> bool {
        self.manifests
            .id_of_host(host.as_str().unwrap_or_default(), meta::namespace(object))
            == service
    }

    /// Returns the DestinationRule that has a traffic policy setting for a Service, with the setting's path and value.
    fn policy(&self, service: &str, setting: &str) -> Option<(&'a Value, String, &'a Value)> {
        let rule = self
            .manifests
            .of_kind("DestinationRule")
            .find(|it| self.is_host(it, &it["spec"]["host"], service))?;
        let top = &rule["spec"]["trafficPolicy"];
        let subsets = items(&rule["spec"]["subsets"])
            .iter()
            .enumerate()
            .map(|(index, it)| {
                (
                    format!("subsets[{index}].trafficPolicy"),
                    &it["trafficPolicy"],
                )
            });
        let ports = items(&top["portLevelSettings"])
            .iter()
            .enumerate()
            .map(|(index, it)| (format!("trafficPolicy.portLevelSettings[{index}]"), it));
        let (path, policy) = subsets
            .chain(ports)
            .find(|it| it.1[setting].is_object())
            .unwrap_or(("trafficPolicy".into(), top));
        Some((rule, format!("spec.{path}.{setting}"), &policy[setting]))
    }

    fn impacts(&self, workload: &str) -> Vec<(&'a PlannedFault, &'a Impact)> {
        let own = self
            .timeline
            .impacts
            .iter()
            .filter(|it| it.workload == workload);
        own.filter_map(|impact| {
            Some((
                self.faults.iter().find(|it| it.number == impact.fault)?,
                impact,
            ))
        })
        .collect()
    }

    /// Covers Services that fail without any fault.
    fn reachability(&mut self, service: &str) {
        let manifests = self.manifests;
        let workloads = self.manifests.behind(service);
        if let Some(source) = manifests
            .find("Service", service)
            .filter(|_| workloads.iter().all(|it| it.replicas() == 0))
        {
            self.add(
                &source.object,
                "spec.selector",
                "The selector matches no workload that has replicas.".into(),
                "Correct it, or add the workload to the input.",
            );
        }

        let selects = |labels: &Value| workloads.iter().any(|it| it.has_labels(labels));
        let requests = self
            .timeline
            .seconds
            .iter()
            .flat_map(|it| it.requests.values());
        let denied: u64 = requests.filter_map(|it| it.statuses.get(&403)).sum();
        for policy in manifests
            .of_kind("AuthorizationPolicy")
            .filter(|it| denied > 0 && selects(&it["spec"]["selector"]["matchLabels"]))
        {
            let explanation = format!(
                "This policy selects the pods of {service}, and {denied} requests were denied."
            );
            self.add(
                policy,
                "spec.rules",
                explanation,
                "Allow the caller, or set the load's serviceAccount to one that is allowed.",
            );
        }
    }

    fn routes(&mut self, service: &str) {
        let windows = self.timeline.seconds.windows(STORM_WINDOW_S);
        let peak = windows
            .filter_map(|it| timeline::amplification(it, service))
            .fold(1.0, f64::max);
        let timeouts = self.count(service, &[TIMEOUTS]);
        for object in self.manifests.of_kind("VirtualService") {
            for (index, route) in items(&object["spec"]["http"]).iter().enumerate() {
                if !items(&route["route"])
                    .iter()
                    .any(|it| self.is_host(object, &it["destination"]["host"], service))
                {
                    continue;
                }

                if let Some(attempts @ 1..) = route["retries"]["attempts"].as_u64()
                    && peak >= STORM_AMPLIFICATION
                {
                    // A window can contain the retries of earlier requests.
                    let peak = peak.min(attempts as f64 + 1.0);
                    let explanation = format!(
                        "With attempts: {attempts}, retries multiplied the load on {service} by up to {peak:.1} while it was already failing."
                    );
                    let suggestion = "Lower attempts, or cap concurrent retries with connectionPool.http.maxRetries in a DestinationRule.";
                    self.add(
                        object,
                        &format!("spec.http[{index}].retries.attempts"),
                        explanation,
                        suggestion,
                    );
                }

                if let (Some(timeout), 1..) = (route["timeout"].as_str(), timeouts) {
                    let explanation = format!(
                        "{timeouts} requests to {service} reached the timeout of {timeout}."
                    );
                    self.add(object, &format!("spec.http[{index}].timeout"), explanation, "Raise it, or set a shorter retries.perTryTimeout so that another pod is tried in time.");
                }
            }
        }
    }

    fn circuit_breakers(&mut self, service: &str) {
        let Some((rule, path, pool)) = self.policy(service, "connectionPool") else {
            return;
        };
        for (statistic, field) in
            OVERFLOWS
                .into_iter()
                .zip(["http1MaxPendingRequests", "http2MaxRequests", "maxRetries"])
        {
            if let (Some(limit), count @ 1..) = (
                pool["http"][field].as_u64(),
                self.count(service, &[statistic]),
            ) {
                let explanation = format!(
                    "The circuit breaker {field}: {limit} rejected {count} attempts to reach {service}."
                );
                self.add(
                    rule,
                    &format!("{path}.http.{field}"),
                    explanation,
                    "Raise the limit if the pods have spare capacity. Otherwise, add replicas.",
                );
            }
        }
    }

    fn outlier_detection(&mut self, service: &str) {
        let workloads = self.manifests.behind(service);
        let hosts: u64 = workloads.iter().map(Workload::replicas).sum();
        // Ejection helps only if some hosts fail while they are still endpoints, and others are healthy.
        let is_silent = |it: &PlannedFault| {
            it.fault_type.affects_nodes()
                || matches!(it.fault_type, FaultType::Errors | FaultType::Latency)
        };
        let impacts = workloads.iter().flat_map(|it| self.impacts(&it.id));
        let Some((fault, impact)) = impacts
            .filter(|(fault, impact)| is_silent(fault) && impact.lost < hosts)
            .max_by_key(|it| it.1.lost)
        else {
            return;
        };

        let retry = "Add a VirtualService with retries and a perTryTimeout, and a DestinationRule with outlierDetection. Clients must be in the mesh.";
        let exposed = format!(
            "During the {fault}, requests still went to {} of the {hosts} pods of {service}.",
            impact.lost
        );
        let Some((rule, path, Value::Object(settings))) = self.policy(service, "outlierDetection")
        else {
            if let Some(source) = self.manifests.find("Service", service) {
                self.add(
                    &source.object,
                    "spec.selector",
                    format!("{exposed} No outlier detection removes failing endpoints."),
                    retry,
                );
            }
            return;
        };

        let percent = settings
            .get("maxEjectionPercent")
            .and_then(Value::as_u64)
            .filter(|it| *it > 0)
            .unwrap_or(DEFAULT_EJECTION_PERCENT);
        let allowed = percent * hosts / 100;
        let errors = self.count(service, &HOST_ERRORS);
        if allowed < impact.lost {
            let effect = if allowed == 0 {
                "can never eject a host".into()
            } else {
                format!("can eject only {allowed}")
            };
            let explanation =
                format!("maxEjectionPercent: {percent} with {hosts} replicas {effect}. {exposed}");
            self.add(
                rule,
                &format!("{path}.maxEjectionPercent"),
                explanation,
                &format!(
                    "Set it to at least {}.",
                    (100 * impact.lost).div_ceil(hosts)
                ),
            );
        } else if self.count(service, &[EJECTED]) == 0 {
            let explanation =
                format!("{exposed} The proxies counted {errors} errors and ejected no host.");
            self.add(rule, &format!("{path}.consecutive5xxErrors"), explanation, "Lower the threshold, and set a route timeout so that slow responses count as errors.");
        }
    }

    /// `needed` is the number of ready replicas that a failed expectation asks for.
    fn replicas(&mut self, workload: &Workload, needed: Option<u64>) {
        let object = workload.object;
        let id = &workload.id;
        for (fault, Impact { lost, ready, .. }) in self.impacts(id) {
            let explanation =
                format!("The {fault} took {lost} of the {ready} ready replicas of {id}.");
            match fault.fault_type {
                FaultType::Rollout => self.rollout(workload, needed),
                FaultType::Latency | FaultType::Errors => {}
                // An earlier fault has taken replicas too.
                _ if *ready < workload.replicas() && *lost == 1 => {}
                _ if ready - lost >= needed.unwrap_or(1) => {}
                kind if kind.affects_nodes()
                    && *lost > ready.div_ceil(kind.targets(self.manifests).len().max(1) as u64) =>
                {
                    let key = if kind == FaultType::ZoneLoss {
                        ZONE_LABEL
                    } else {
                        "kubernetes.io/hostname"
                    };
                    let is_set = |path: &&str| {
                        workload
                            .pod_spec()
                            .pointer(&format!("/{}", path.replace('.', "/")))
                            .is_some_and(|it| !selects_only_platform(it))
                    };
                    let restriction = [
                        "nodeName",
                        "affinity.nodeAffinity",
                        "affinity.podAffinity",
                        "nodeSelector",
                    ]
                    .into_iter()
                    .find(is_set);
                    let first = if restriction.is_some() {
                        "Relax this restriction, and add"
                    } else {
                        "Add"
                    };
                    let suggestion = format!(
                        "{first} a topologySpreadConstraints entry with topologyKey: {key} and maxSkew: 1."
                    );
                    self.add(
                        object,
                        &format!(
                            "spec.template.spec.{}",
                            restriction.unwrap_or("topologySpreadConstraints")
                        ),
                        explanation,
                        &suggestion,
                    );
                }
                _ => self.add(
                    object,
                    "spec.replicas",
                    explanation,
                    &format!(
                        "Run at least {} replicas.",
                        (needed.unwrap_or(1) + lost).max(workload.replicas() + 1)
                    ),
                ),
            }
        }

        if let Some(message) = self
            .timeline
            .unschedulable
            .get(id)
            .filter(|_| !workload.is_daemon_set())
        {
            let field = if message.contains("Insufficient") {
                "spec.template.spec.containers[0].resources.requests"
            } else {
                "spec.template.spec"
            };
            self.add(
                object,
                field,
                format!("A new pod could not be scheduled: {message}"),
                "Keep spare capacity on nodes that the pod may use.",
            );
        }
    }

    fn rollout(&mut self, workload: &Workload, needed: Option<u64>) {
        let object = workload.object;
        let container = &workload.pod_spec()["containers"][0];
        let application = self
            .scenario
            .applications
            .get(&workload.id)
            .cloned()
            .unwrap_or_default();
        if object["spec"]["strategy"]["type"] == "Recreate" {
            self.add(
                object,
                "spec.strategy.type",
                "Recreate stops all pods before it starts new ones.".into(),
                "Use RollingUpdate.",
            );
        } else if needed.is_some() {
            let (field, suggestion) = match meta::kind(object) {
                "Deployment" => (
                    "spec.strategy.rollingUpdate.maxUnavailable",
                    "Set it to 0, with a maxSurge of at least 1.",
                ),
                _ => ("spec.replicas", "Add a replica."),
            };
            if self.faults.len() == 1 {
                self.add(
                    object,
                    field,
                    "The rollout stopped pods before their replacements were ready.".into(),
                    suggestion,
                );
            }
        } else if container["readinessProbe"].is_null()
            && container["startupProbe"].is_null()
            && application.startup.0 > 0
        {
            let explanation = format!(
                "New pods get requests at once, but need {} to start.",
                application.startup
            );
            self.add(
                object,
                "spec.template.spec.containers[0].readinessProbe",
                explanation,
                "Add a readiness probe.",
            );
        } else if container["lifecycle"]["preStop"].is_null() && application.shutdown.0 == 0 {
            let explanation =
                "Old pods stop listening before their clients learn that they are terminating."
                    .into();
            self.add(
                object,
                "spec.template.spec.containers[0].lifecycle.preStop",
                explanation,
                "Add a preStop hook that sleeps for a few seconds.",
            );
        }
    }

    /// Covers failures that follow from the modelled application itself.
    fn behaviour(&mut self, workload: &Workload) {
        let application = self
            .scenario
            .applications
            .get(&workload.id)
            .cloned()
            .unwrap_or_default();
        if let Some(queued) = self.timeline.queued.get(&workload.id) {
            let explanation = format!(
                "{queued} requests found a pod at its capacity of {} concurrent requests.",
                application.capacity
            );
            self.add(
                workload.object,
                "spec.replicas",
                explanation,
                "Add replicas, or shorten the calls that the application waits for.",
            );
        }

        if application.error_rate.0 > 0.0 {
            let explanation = format!(
                "The scenario makes {} of this application's requests fail.",
                application.error_rate
            );
            self.add(
                workload.object,
                &format!("applications.{}.errorRate", workload.id),
                explanation,
                "Retry on 5xx in a VirtualService.",
            );
        }
    }
}

fn selects_only_platform(selector: &Value) -> bool {
    selector.as_object().is_some_and(|it| {
        it.keys().all(|key| {
            matches!(
                key.trim_start_matches("beta."),
                "kubernetes.io/os" | "kubernetes.io/arch"
            )
        })
    })
}
