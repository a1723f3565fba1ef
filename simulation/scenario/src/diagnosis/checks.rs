//! The built-in checks. A check fails if it has a finding.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PodSpec;
use trireme_model::meta;

use super::evidence::{Evidence, second_of};
use super::{
    Suspects, connectivity, explain_service, has_failures, maintenance, overload, pods, sizes,
};
use crate::finding::Findings;
use crate::inference::may_drop_connections;
use crate::manifests::{Controller, Service};
use crate::verdict::Outages;
use crate::{
    Check, FaultType, Finding, PlannedFault, Rule, Severity, Symptom, SymptomKind, Workload,
};

pub(super) fn run(evidence: &Evidence, check: Check) -> Vec<Finding> {
    let mut findings = Findings::default();
    match check {
        Check::Wiring => findings.extend(evidence.manifests.findings.mistakes()),
        Check::ZeroDowntime => check_zero_downtime(evidence, &mut findings),
        Check::Convergence => {
            findings.extend(explain_unready(evidence, &SymptomKind::NotRecovered));
            check_lasting_outages(evidence, &mut findings);
            check_bare_pods(evidence, &mut findings);
        }
        Check::Stability => check_blocked_schedules(evidence, &mut findings),
        Check::Completion => {}
    }
    for (workload, symptom) in evidence.workload_symptoms() {
        let causes = explain_symptom(evidence, check, &workload, symptom);
        match check {
            Check::Completion => findings.extend(causes.map(into_error)),
            _ => findings.extend(causes.into_vec()),
        }
    }
    findings.into_vec()
}

/// Raises the severity of a finding whose effect never ends.
fn into_error(finding: Finding) -> Finding {
    finding.with_severity(Severity::Error)
}

/// Returns the findings for a symptom if it violates the check.
fn explain_symptom(
    evidence: &Evidence,
    check: Check,
    workload: &Workload,
    symptom: &Symptom,
) -> Findings {
    let mut result = Findings::default();
    let findings = &mut result;

    match (check, &symptom.kind) {
        (Check::Wiring, SymptomKind::Unreachable(service) | SymptomKind::Forbidden(service)) => {
            connectivity::explain_dependency(evidence, workload, service, findings);
        }
        (Check::Wiring, SymptomKind::DnsDenied) => {
            connectivity::explain_network_policies(evidence, workload, findings)
        }
        (Check::Wiring, SymptomKind::AutoscalerFailed) => {
            overload::explain_failed_autoscaler(workload, symptom, findings)
        }
        (Check::Wiring, SymptomKind::CreateRejected)
            if workload.is_batch() && evidence.faults.is_empty() =>
        {
            pods::explain_missing_pods(evidence, workload, findings);
        }
        (Check::Completion, SymptomKind::StuckRollout) => {
            maintenance::explain_stuck_rollout(evidence, workload, symptom, findings)
        }
        (Check::Completion, SymptomKind::StuckDrain) => {
            maintenance::explain_stuck_drain(evidence, workload, symptom, findings)
        }
        (Check::ZeroDowntime, SymptomKind::QuorumLost) => {
            maintenance::explain_lost_quorum(evidence, workload, findings)
        }
        (Check::Stability, SymptomKind::ProbeRestart(_) | SymptomKind::OomKilled(_)) => {
            overload::explain_kills(evidence, workload, findings)
        }
        (Check::Stability, SymptomKind::JobsPileUp) => {
            explain_pile_up(evidence, workload, findings)
        }
        _ => {}
    }
    result
}

/// Explains why each workload with this symptom lacks ready pods.
pub(super) fn explain_unready(evidence: &Evidence, kind: &SymptomKind) -> Vec<Finding> {
    let mut findings = Findings::default();
    for (workload, symptom) in evidence
        .workload_symptoms()
        .filter(|(_, symptom)| symptom.kind == *kind)
    {
        let mut causes = Findings::default();
        causes.extend(evidence.manifests.findings.about(&workload.id));
        if causes.is_empty() {
            pods::explain_missing_pods(evidence, &workload, &mut causes);
        }
        if causes.is_empty() {
            causes.add(
                Rule::Unexplained,
                workload.object,
                "spec.template",
                &symptom.message,
                "Compare the pod template with that message.",
            );
        }
        findings.extend(causes.map(into_error));
    }
    findings.into_vec()
}

/// Explains each Service that still fails after an isolated fault, although its pods may be ready.
fn check_lasting_outages(evidence: &Evidence, findings: &mut Findings) {
    let (Some(steady), Some(last)) = (evidence.steady, evidence.timeline.seconds.last()) else {
        return;
    };
    for service in last.requests.keys() {
        let is_ongoing = Outages::of(&evidence.timeline.seconds, service).is_ongoing;
        if is_ongoing && !has_failures(&steady.seconds, service) {
            findings.extend(explain_failing_service(evidence, service));
        }
    }
}

fn explain_failing_service(evidence: &Evidence, service: &str) -> impl Iterator<Item = Finding> {
    let mut causes = Findings::default();
    explain_service(evidence, service, &mut causes);
    sizes::attach(causes, sizes::of_outage(evidence, service))
}

/// Reports the long-running pods that nothing replaces after a drain or the loss of their node.
fn check_bare_pods(evidence: &Evidence, findings: &mut Findings) {
    let manifests = evidence.manifests;
    // A snapshot omits the owners that are not simulated.
    if manifests.snapshot_of.is_some()
        || evidence
            .faults
            .iter()
            .all(|fault| fault.nodes(manifests).is_empty())
    {
        return;
    }
    for pod in manifests.all::<PodSpec>() {
        let runs_to_completion = matches!(
            pod.spec.restart_policy.as_deref(),
            Some("Never" | "OnFailure")
        );
        if !runs_to_completion && manifests.workload_of(pod.object).is_none() {
            let explanation = format!(
                "Nothing replaces {} after a drain or the loss of its node.",
                meta::name(pod.object)
            );
            findings.add(
                Rule::BarePod,
                pod.object,
                "kind",
                &explanation,
                "Use a Deployment or a StatefulSet.",
            );
        }
    }
}

fn has_deadline(cron_job: &Workload) -> bool {
    let job = match cron_job.controller() {
        Controller::CronJob(spec) => spec.job_template.spec.as_ref(),
        _ => None,
    };
    job.is_some_and(|job| job.active_deadline_seconds.is_some())
        || cron_job.pod_spec().active_deadline_seconds.is_some()
}

/// Reports the CronJobs that never run again after one of their Jobs has hung.
fn check_blocked_schedules(evidence: &Evidence, findings: &mut Findings) {
    let hangs = evidence
        .faults
        .iter()
        .filter(|fault| fault.fault_type == FaultType::JobHang);
    for cron_job in hangs.filter_map(|fault| evidence.manifests.pod_owner(&fault.target)) {
        if let Controller::CronJob(spec) = cron_job.controller()
            && spec.concurrency_policy.as_deref() == Some("Forbid")
            && !has_deadline(&cron_job)
        {
            findings.add(
                Rule::JobHang,
                cron_job.object,
                "spec.jobTemplate.spec.activeDeadlineSeconds",
                "A Job that hangs never ends, and Forbid then skips every later run.",
                "Set a deadline.",
            );
        }
    }
}

fn explain_pile_up(evidence: &Evidence, cron_job: &Workload, findings: &mut Findings) {
    if !has_deadline(cron_job) {
        findings.add(
            Rule::JobHang,
            cron_job.object,
            "spec.concurrencyPolicy",
            &format!("New Jobs started while the earlier ones still ran{}, and nothing limits their number.", evidence.occasion()),
            "Set it to Forbid or Replace, and set the Job's activeDeadlineSeconds.",
        );
    }
}

fn check_zero_downtime(evidence: &Evidence, findings: &mut Findings) {
    let seconds = &evidence.timeline.seconds;
    let all_requests = seconds.iter().flat_map(|second| &second.requests);
    let failing: BTreeSet<&String> = all_requests
        .filter(|(_, requests)| requests.failed > 0)
        .map(|(service, _)| service)
        .collect();

    for service in failing {
        let failed_before = evidence
            .steady
            .is_some_and(|steady| has_failures(&steady.seconds, service));
        let suspects = Suspects::find(evidence, service);
        let fails_by_design = suspects
            .workloads
            .iter()
            .any(|id| evidence.scenario.application(id).error_rate.0 > 0.0);
        if failed_before || fails_by_design {
            continue;
        }

        let must_stay_up = must_stay_up(evidence, service, &suspects);
        let excuses = |fault: &PlannedFault, second: usize| {
            let start = second_of(fault.at);
            match fault.fault_type {
                FaultType::JobHang => false,
                fault_type if fault_type.is_maintenance() => !must_stay_up && second >= start,
                _ if evidence.steady.is_some() || !must_stay_up => second >= start,
                _ => (start
                    ..=second_of(
                        fault.at + fault.length + evidence.scenario.profile.recovery_time(),
                    ))
                    .contains(&second),
            }
        };
        let mut failed_seconds =
            (0..seconds.len()).filter(|&index| has_failures(&seconds[index..=index], service));
        if failed_seconds.any(|second| !evidence.faults.iter().any(|fault| excuses(fault, second)))
        {
            findings.extend(explain_failing_service(evidence, service));
        }
    }
}

/// Returns false for a Service whose clients expect to lose a connection in a drain or a rollout.
fn must_stay_up(evidence: &Evidence, service: &str, suspects: &Suspects) -> bool {
    let has_lost_quorum = |id: &String| evidence.has_symptom(id, &SymptomKind::NoQuorum);
    if evidence.has_only_maintenance() && suspects.workloads.iter().any(has_lost_quorum) {
        return true;
    }

    let workloads = suspects.workloads(evidence.manifests);
    let is_exempt = |service: Service| {
        let port_name = service.ports().first().and_then(|port| port.name.as_ref());
        service.is_headless() || port_name.is_some_and(|name| name.contains("metrics"))
    };
    !evidence.manifests.get(service).is_some_and(is_exempt)
        && !workloads
            .iter()
            .any(|workload| may_drop_connections(workload, &evidence.application(workload)))
}
