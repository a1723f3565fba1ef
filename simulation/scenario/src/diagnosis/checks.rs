//! The built-in checks. A check fails if it has a finding.

use k8s_openapi::api::core::v1::PodSpec;
use trireme_model::meta;

use super::evidence::{Evidence, second_of};
use super::{Suspect, Suspects, connectivity, explain_service, maintenance, overload, pods, sizes};
use crate::finding::Findings;
use crate::inference::may_drop_connections;
use crate::manifests::{Controller, Service};
use crate::timeline::{has_failures, loaded_services};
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
            findings = explain_unready(evidence, &SymptomKind::NotRecovered);
            check_lasting_outages(evidence, &mut findings);
            check_bare_pods(evidence, &mut findings);
        }
        Check::Stability => check_blocked_schedules(evidence, &mut findings),
        Check::Completion => {}
    }
    for (workload, symptom) in evidence.workload_symptoms() {
        let causes = explain_symptom(check, &workload, symptom);
        match check {
            Check::Completion => findings.extend(causes.map(into_error)),
            _ => findings.extend(causes.into_vec()),
        }
    }
    findings.into_vec()
}

/// Raises the severity of a finding whose effect never ends.
fn into_error(mut finding: Finding) -> Finding {
    finding.severity = Severity::Error;
    finding
}

/// Returns the findings for a symptom if it violates the check.
fn explain_symptom(check: Check, workload: &Suspect, symptom: &Symptom) -> Findings {
    let mut result = Findings::default();
    let findings = &mut result;

    match (check, &symptom.kind) {
        (Check::Wiring, SymptomKind::Unreachable(service) | SymptomKind::Forbidden(service)) => {
            connectivity::explain_dependency(workload, service, findings);
        }
        (Check::Wiring, SymptomKind::DnsDenied) => {
            connectivity::explain_network_policies(workload, findings)
        }
        (Check::Wiring, SymptomKind::AutoscalerFailed) => {
            overload::explain_failed_autoscaler(workload, symptom, findings)
        }
        (Check::Wiring, SymptomKind::CreateRejected)
            if workload.is_batch() && workload.evidence.faults.is_empty() =>
        {
            pods::explain_missing_pods(workload, findings);
        }
        (Check::Completion, SymptomKind::StuckRollout) => {
            maintenance::explain_stuck_rollout(workload, symptom, findings)
        }
        (Check::Completion, SymptomKind::StuckDrain) => {
            maintenance::explain_stuck_drain(workload, symptom, findings)
        }
        (Check::ZeroDowntime, SymptomKind::QuorumLost) => {
            maintenance::explain_lost_quorum(workload, findings)
        }
        (Check::Stability, kind) if kind.is_kill() => overload::explain_kills(workload, findings),
        (Check::Stability, SymptomKind::JobsPileUp) => explain_pile_up(workload, findings),
        _ => {}
    }
    result
}

/// Explains why each workload with this symptom lacks ready pods.
pub(super) fn explain_unready(evidence: &Evidence, kind: &SymptomKind) -> Findings {
    let mut findings = Findings::default();
    for (workload, symptom) in evidence
        .workload_symptoms()
        .filter(|(_, symptom)| symptom.kind == *kind)
    {
        let mut causes = Findings::default();
        causes.extend(evidence.manifests.findings.about(&workload.id));
        if causes.is_empty() {
            pods::explain_missing_pods(&workload, &mut causes);
        }
        if causes.is_empty() {
            causes
                .add(Rule::Unexplained, workload.object, "spec.template")
                .because(&symptom.message)
                .suggest("Compare the pod template with that message.");
        }
        findings.extend(causes.map(into_error));
    }
    findings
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

fn explain_failing_service(evidence: &Evidence, service: &str) -> Vec<Finding> {
    let causes = explain_service(evidence, service);
    sizes::attach(causes, sizes::of_outage(evidence, service))
}

/// Reports the long-running pods that nothing replaces after a drain or the loss of their node.
fn check_bare_pods(evidence: &Evidence, findings: &mut Findings) {
    let manifests = evidence.manifests;
    let hits_nodes = |fault: &PlannedFault| !fault.nodes(manifests).is_empty();
    // A snapshot omits the owners that are not simulated.
    if manifests.snapshot_of.is_some() || !evidence.faults.iter().any(hits_nodes) {
        return;
    }
    for pod in manifests.all::<PodSpec>() {
        let restart_policy = pod.spec.restart_policy.as_deref();
        let runs_to_completion = matches!(restart_policy, Some("Never" | "OnFailure"));
        if !runs_to_completion && manifests.workload_of(pod.object).is_none() {
            let name = meta::name(pod.object);
            findings
                .add(Rule::BarePod, pod.object, "kind")
                .because(format!(
                    "Nothing replaces {name} after a drain or the loss of its node."
                ))
                .suggest("Use a Deployment or a StatefulSet.");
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
            let field = "spec.jobTemplate.spec.activeDeadlineSeconds";
            findings
                .add(Rule::JobHang, cron_job.object, field)
                .because("A Job that hangs never ends, and Forbid then skips every later run.")
                .suggest("Set a deadline.");
        }
    }
}

fn explain_pile_up(cron_job: &Suspect, findings: &mut Findings) {
    if !has_deadline(cron_job) {
        let occasion = cron_job.evidence.occasion();
        findings
            .add(Rule::JobHang, cron_job.object, "spec.concurrencyPolicy")
            .because(format!("New Jobs started while the earlier ones still ran{occasion}, and nothing limits their number."))
            .suggest("Set it to Forbid or Replace, and set the Job's activeDeadlineSeconds.");
    }
}

fn check_zero_downtime(evidence: &Evidence, findings: &mut Findings) {
    let seconds = &evidence.timeline.seconds;
    for service in loaded_services(seconds) {
        let failed_before = evidence
            .steady
            .is_some_and(|steady| has_failures(&steady.seconds, service));
        if failed_before || !has_failures(seconds, service) {
            continue;
        }
        let suspects = Suspects::find(evidence, service);
        let fails_by_design = |workload: &Suspect| workload.application.error_rate.0 > 0.0;
        if suspects.workloads.values().any(fails_by_design) {
            continue;
        }

        let must_stay_up = must_stay_up(evidence, service, &suspects);
        let excuses = |fault: &PlannedFault, second: usize| {
            let start = second_of(fault.at);
            let recovered = fault.at + fault.length + evidence.scenario.profile.recovery_time();
            match fault.fault_type {
                FaultType::JobHang => false,
                fault_type if fault_type.is_maintenance() => !must_stay_up && second >= start,
                _ if evidence.steady.is_some() || !must_stay_up => second >= start,
                _ => (start..=second_of(recovered)).contains(&second),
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
    let workloads = || suspects.workloads.values();
    let has_lost_quorum = workloads().any(|workload| workload.has_symptom(&SymptomKind::NoQuorum));
    if evidence.has_only_maintenance() && has_lost_quorum {
        return true;
    }

    let is_exempt = |service: Service| {
        let port_name = service.ports().first().and_then(|port| port.name.as_ref());
        service.is_headless() || port_name.is_some_and(|name| name.contains("metrics"))
    };
    !evidence.manifests.get(service).is_some_and(is_exempt)
        && !workloads().any(|workload| may_drop_connections(workload, &workload.application))
}
