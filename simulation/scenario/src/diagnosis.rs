//! Evaluates a run, and names the objects and fields that explain each failure.
//!
//! Each rule needs both a setting in the manifests and its symptom in the timeline. Rules match on typed
//! [causes](crate::cause), and only quote messages.

mod admission;
mod checks;
mod connectivity;
mod evidence;
mod maintenance;
mod overload;
mod pods;
mod services;
mod sizes;
mod suspect;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};

use crate::finding::Findings;
use crate::timeline::{has_failures, total_requests};
use crate::{
    Check, Expectation, Finding, Manifests, Rule, Run, Scenario, Severity, Status, SymptomKind,
    Verdict,
};
use evidence::Evidence;
use suspect::Suspect;

/// The result of one expectation in one run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The measurement.
    pub verdict: Verdict,
    /// The causes of a failure. A failure has at least one.
    pub findings: Vec<Finding>,
    /// The result after suppressions and `--fail-on`.
    pub status: Status,
}

impl Outcome {
    /// Returns true if the expectation fails the run.
    pub fn is_new_failure(&self) -> bool {
        self.status == Status::Fail
    }
}

/// Returns the outcome of each expectation, or `None` for one about which the run says nothing. `steady` is the run
/// without faults from which this one has continued; its failures are not blamed on this run's faults.
pub fn evaluate(
    manifests: &Manifests,
    scenario: &Scenario,
    run: &Run,
    steady: Option<&Run>,
) -> Vec<Option<Outcome>> {
    let evidence = Evidence::new(manifests, scenario, run, steady);
    if !run.timeline.has_started() {
        // No suppression applies, because no fault was tried.
        let mut findings = checks::explain_unready(&evidence, &SymptomKind::NotStarted);
        findings.extend(manifests.findings.mistakes());
        let outcome = Outcome {
            verdict: Verdict::no_data(),
            findings: findings.into_vec(),
            status: Status::Fail,
        };
        return vec![Some(outcome); scenario.expectations.len()];
    }

    let outcome_of = |expectation| {
        let (verdict, mut findings) = diagnose(&evidence, expectation)?;
        for finding in &mut findings {
            if scenario.mode.has_own_expectations {
                finding.severity = Severity::Error;
            }
            finding.evidence = finding
                .largest_size()
                .map(|size| format!("{size}{}", evidence.occasion()));
            finding.apply(&scenario.suppressions);
        }
        let status = Status::of(&findings, scenario.mode.fail_on);
        Some(Outcome {
            verdict,
            findings,
            status,
        })
    };
    scenario.expectations.iter().map(outcome_of).collect()
}

/// Returns the findings of the checks that the scenario's expectations omit.
pub(crate) fn unchecked_findings(
    manifests: &Manifests,
    scenario: &Scenario,
    run: &Run,
) -> Vec<Finding> {
    let evidence = Evidence::new(manifests, scenario, run, None);
    Check::ALL
        .into_iter()
        // A scenario's own expectations say how many requests may fail.
        .filter(|check| *check != Check::ZeroDowntime && !scenario.has_check(*check))
        .flat_map(|check| checks::run(&evidence, check))
        .collect()
}

/// Returns the verdict of an expectation, and the causes of its failure.
fn diagnose(evidence: &Evidence, expectation: &Expectation) -> Option<(Verdict, Vec<Finding>)> {
    if let Some(check) = expectation.check {
        let findings = checks::run(evidence, check);
        let observed = match findings.len() {
            0 => "no finding".into(),
            1 => "1 finding".into(),
            count => format!("{count} findings"),
        };
        let verdict = Verdict {
            passed: findings.is_empty(),
            value: Some(findings.len() as f64),
            observed,
        };
        return Some((verdict, findings));
    }

    let failed_before = evidence
        .steady
        .is_some_and(|steady| !expectation.verdict(&steady.seconds).passed);
    if failed_before || evidence.allows_outage() {
        return None;
    }

    let mut verdict = expectation.verdict(&evidence.timeline.seconds);
    if expectation.recovery.is_some() && evidence.needs_lost_node(expectation.subject()) {
        verdict.passed = false;
        verdict.observed = "did not recover until the node returned".into();
    }

    let findings = match expectation.ready_replicas {
        _ if verdict.passed => Findings::default(),
        Some(required) => explain_workload(evidence, expectation.subject(), required),
        None => explain_service(evidence, expectation.subject()),
    };
    let sizes = sizes::of_expectation(evidence, expectation);
    Some((verdict, sizes::attach(findings, sizes)))
}

/// Explains why a workload had fewer than `required` ready pods.
fn explain_workload(evidence: &Evidence, id: &str, required: u64) -> Findings {
    let mut findings = Findings::default();
    let Some(workload) = evidence.manifests.workload(id) else {
        return findings;
    };
    let workload = Suspect::new(evidence, workload);
    workloads::explain_availability(&workload, required, &mut findings);
    if findings.is_empty() {
        let occasion = evidence.occasion();
        findings
            .add(Rule::Unexplained, workload.object, "spec")
            .because(format!("{id} had fewer than {required} ready pods{occasion}, and no single field explains it."))
            .suggest("Use --report to see the pods over time.");
    }
    findings
}

/// Explains why requests to a Service or an entry point failed or were slow.
fn explain_service(evidence: &Evidence, service: &str) -> Findings {
    let mut findings = Findings::default();
    let suspects = Suspects::find(evidence, service);
    let mut severity = Rule::Unexplained.severity();
    if has_failures(evidence.seconds_before_faults(), service) {
        severity = Severity::Error;
        connectivity::explain(evidence, &suspects, &mut findings);
        if !findings.is_empty() {
            return findings;
        }
    }

    for service in &suspects.services {
        services::diagnose(evidence, service, &mut findings);
    }
    for workload in suspects.workloads.values() {
        let required = workload.application.quorum.max(1);
        workloads::explain_availability(workload, required, &mut findings);
        workloads::explain_slow_failover(workload, &mut findings);
        maintenance::explain_lost_requests(workload, service, &mut findings);
        overload::explain_throttling(workload, &mut findings);
    }

    // The application's model is blamed only if the configuration explains nothing.
    if findings.is_empty() {
        for workload in suspects.workloads.values() {
            overload::explain_application(workload, &mut findings);
        }
    }
    if findings.is_empty() {
        let requests = total_requests(&evidence.timeline.seconds, service);
        findings
            .add(Rule::Unexplained, evidence.destination(service), "spec")
            .with_severity(severity)
            .because(format!(
                "{} requests to {service} failed{}, the p99 latency was {}, and no single field explains it.",
                requests.failed,
                evidence.occasion(),
                requests.latency_p99().unwrap_or_default()
            ))
            .suggest("Use --report to see the requests and the pods over time.");
    }
    findings
}

/// The entry points, Services and workloads that take part in serving the requests to one destination, by their IDs.
#[derive(Default)]
struct Suspects<'a> {
    services: BTreeSet<String>,
    workloads: BTreeMap<String, Suspect<'a>>,
}

impl<'a> Suspects<'a> {
    fn find(evidence: &'a Evidence, destination: &str) -> Suspects<'a> {
        let manifests = evidence.manifests;
        let rules = manifests.rules();
        let mut suspects = Suspects::default();
        let mut pending = vec![destination.to_owned()];

        while let Some(service) = pending.pop() {
            if !suspects.services.insert(service.clone()) {
                continue;
            }
            if let Some(entry) = manifests.entry_point(&service) {
                pending.extend(entry.services.iter().cloned());
            }
            for rule in &rules {
                if manifests.routes_mesh_traffic(rule.route, &service) {
                    pending.extend(rule.backends.iter().map(|backend| backend.service.clone()));
                }
            }

            for workload in evidence.workloads_behind(&service) {
                pending.extend(workload.called_services());
                suspects.workloads.insert(workload.id.clone(), workload);
            }
        }
        suspects
    }
}
