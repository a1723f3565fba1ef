//! Diagnosis rules for running containers: probes, resource limits, capacity and autoscalers.

use super::evidence::{Evidence, ready_counts};
use super::{Suspects, connectivity, workloads};
use crate::cause::Cause;
use crate::finding::Findings;
use crate::{FaultType, Millis, ProbeName, Rule, Symptom, SymptomKind, Workload};

/// Explains each container that was killed by a probe or for its memory.
pub(super) fn explain_kills(evidence: &Evidence, workload: &Workload, findings: &mut Findings) {
    for symptom in evidence.symptoms_of(&workload.id) {
        match &symptom.kind {
            SymptomKind::ProbeRestart(probe) => {
                explain_probe_restart(evidence, workload, probe, findings)
            }
            SymptomKind::OomKilled(container) => {
                explain_oom_kill(evidence, workload, container, findings)
            }
            _ => {}
        }
    }
}

fn explain_probe_restart(
    evidence: &Evidence,
    workload: &Workload,
    probe: &ProbeName,
    findings: &mut Findings,
) {
    let field = workload.container(&probe.container).field(&probe.field);
    let mut wrong_ports = evidence
        .manifests
        .findings
        .about(&workload.id)
        .filter(|finding| finding.rule == Rule::ProbePort && finding.field.starts_with(&field));
    if let Some(finding) = wrong_ports.next() {
        return findings.extend([finding]);
    }

    if let Some(failure) = evidence.symptom(&workload.id, &SymptomKind::ProbeFailed(probe.clone()))
    {
        return explain_probe_failure(evidence, workload, probe, &failure.cause, findings);
    }
    let suggestion = match probe.field.as_str() {
        "startupProbe" => "Raise its failureThreshold.",
        _ => "Add a startupProbe that allows for the slowest start, or raise initialDelaySeconds.",
    };
    let startup = evidence.application(workload).startup;
    let explanation = format!(
        "The probe killed the container before it had started, which takes at least {startup}."
    );
    findings.add(
        Rule::SlowStart,
        workload.object,
        &field,
        &explanation,
        suggestion,
    );
    explain_throttling(evidence, workload, findings);
}

/// Explains each readiness probe that failed although its application was listening.
pub(super) fn explain_unready_probes(
    evidence: &Evidence,
    workload: &Workload,
    findings: &mut Findings,
) {
    for symptom in evidence.symptoms_of(&workload.id) {
        if let SymptomKind::ProbeFailed(probe) = &symptom.kind
            && probe.field == "readinessProbe"
            && !evidence.faults.iter().any(|fault| fault.allows_outage)
        {
            explain_probe_failure(evidence, workload, probe, &symptom.cause, findings);
        }
    }
}

fn explain_probe_failure(
    evidence: &Evidence,
    workload: &Workload,
    probe: &ProbeName,
    cause: &Cause,
    findings: &mut Findings,
) {
    let application = evidence.application(workload);
    let container = workload.container(&probe.container);
    let field = container.field(&probe.field);
    let effect = match probe.field.as_str() {
        "readinessProbe" => "took pods out of service",
        _ => "killed containers",
    };
    let occasion = evidence.occasion();

    // A probe that makes calls reveals a broken connection before any load does.
    if !evidence.timeline.has_started() {
        for service in evidence.manifests.services_of(workload) {
            connectivity::explain(
                evidence,
                &Suspects::find(evidence, &evidence.manifests.id(service.object)),
                findings,
            );
        }
    }

    let is_slowed = evidence.has_fault(FaultType::Slowdown, workload);
    let waits_for_calls = !application.calls.is_empty() && !is_slowed;
    let timeout = container.probe_timeout(&probe.field);
    let is_slow_itself = application.latency >= timeout || evidence.is_overloaded(&workload.id);
    if (*cause == Cause::ErrorStatus || waits_for_calls) && !is_slow_itself {
        findings.add(
            Rule::ProbeDependency,
            workload.object,
            &format!("{field}.httpGet.path"),
            &format!("The probe depends on other pods, and {effect}{occasion}."),
            "Probe a path that checks only the process itself.",
        );
    } else {
        findings.add(
            Rule::ProbeTimeout,
            workload.object,
            &format!("{field}.timeoutSeconds"),
            &format!("The probe timed out and {effect} that were only slow{occasion}."),
            "Raise timeoutSeconds and failureThreshold, or serve the probe outside the queue of requests.",
        );
        explain_throttling(evidence, workload, findings);
        explain_capacity(evidence, workload, findings);
    }
}

fn explain_oom_kill(evidence: &Evidence, workload: &Workload, name: &str, findings: &mut Findings) {
    let container = workload.container(name);
    let application = evidence.application(workload);
    let mut usage = format!("It needs {}", application.memory);
    if application.memory_per_request.0 > 0 {
        usage += &format!(
            ", and {} for each open request",
            application.memory_per_request
        );
    }

    let (cause, suggestion) = match container.limit("memory") {
        None => (
            "a default limit or the node's memory".into(),
            "Set requests.memory and limits.memory to what it needs.",
        ),
        Some(limit) => (
            format!("its limit of \"{limit}\""),
            "Raise the limit, or lower the heap size and the number of open requests.",
        ),
    };
    let explanation =
        format!("The container was OOM-killed, because it exceeded {cause}. {usage}.");
    findings.add(
        Rule::OomKill,
        workload.object,
        &container.field("resources.limits.memory"),
        &explanation,
        suggestion,
    );
}

pub(super) fn explain_throttling(
    evidence: &Evidence,
    workload: &Workload,
    findings: &mut Findings,
) {
    if let Some(throttling) = evidence.symptom(&workload.id, &SymptomKind::Throttled) {
        findings.add(
            Rule::Overload,
            workload.object,
            &evidence
                .main_container(workload)
                .field("resources.limits.cpu"),
            &format!(
                "The container was throttled at {} of CPU.",
                throttling.message
            ),
            "Raise or remove the limit.",
        );
        explain_autoscaler(evidence, workload, findings);
    }
}

/// Explains failures that follow from the model of the workload's application.
pub(super) fn explain_application(
    evidence: &Evidence,
    workload: &Workload,
    findings: &mut Findings,
) {
    explain_capacity(evidence, workload, findings);

    let latency = evidence.application(workload).latency;
    if evidence
        .scenario
        .load
        .iter()
        .any(|load| latency >= load.timeout)
    {
        let field = format!("applications.{}.latency", workload.id);
        findings.add(
            Rule::Overload,
            workload.object,
            &field,
            &format!("A latency of {latency} exceeds the timeout of the load."),
            "Raise the load's timeout in the scenario.",
        );
    }

    let error_rate = evidence.application(workload).error_rate;
    if error_rate.0 > 0.0 {
        findings.add(
            Rule::Overload,
            workload.object,
            &format!("applications.{}.errorRate", workload.id),
            &format!("The scenario makes {error_rate} of this application's requests fail."),
            "Retry the requests that are idempotent.",
        );
    }
}

fn explain_capacity(evidence: &Evidence, workload: &Workload, findings: &mut Findings) {
    let Some(queued) = evidence.timeline.queued.get(&workload.id) else {
        return;
    };
    if evidence.manifests.autoscaler_of(workload).is_some() {
        return explain_autoscaler(evidence, workload, findings);
    }

    let application = evidence.application(workload);
    let explanation = format!(
        "{queued} requests found a pod at its capacity of {} concurrent requests.",
        application.capacity
    );
    let (field, suggestion) = match workloads::can_add_replicas(evidence, workload) {
        true => (
            "spec.replicas".into(),
            "Add replicas, or shorten the calls that the application waits for.",
        ),
        false => (
            format!("applications.{}.capacity", workload.id),
            "Raise the pod's capacity, or limit its clients.",
        ),
    };
    findings.add(
        Rule::Overload,
        workload.object,
        &field,
        &explanation,
        suggestion,
    );
}

/// Explains why the autoscaler did not relieve an overloaded workload.
fn explain_autoscaler(evidence: &Evidence, workload: &Workload, findings: &mut Findings) {
    let manifests = evidence.manifests;
    let Some(autoscaler) = manifests.autoscaler_of(workload) else {
        return;
    };
    if let Some(failure) = evidence.symptom(&workload.id, &SymptomKind::AutoscalerFailed) {
        return explain_failed_autoscaler(workload, failure, findings);
    }

    let id = &workload.id;
    let is_rolled_out = evidence.has_fault(FaultType::Rollout, workload);
    if is_rolled_out && let Some(written) = manifests.written_replicas.get(id) {
        let explanation = format!(
            "Applying the manifest overruled the autoscaler, and scaled the workload to {written}."
        );
        findings.add(
            Rule::Autoscaler,
            workload.object,
            "spec.replicas",
            &explanation,
            "Remove spec.replicas from the manifest.",
        );
    }

    let peak = ready_counts(&evidence.timeline.seconds, id)
        .max()
        .unwrap_or(0);
    let has_cpu_cost = evidence.scenario.application(id).cpu > Millis::ZERO;
    let (field, state, suggestion) = if evidence.has_symptom(id, &SymptomKind::AutoscalerAtMaximum)
    {
        (
            "spec.maxReplicas",
            "had reached its maximum",
            "Raise the maximum.",
        )
    } else if peak > workload.replicas() || !has_cpu_cost {
        (
            "spec.minReplicas",
            "had not added enough pods yet",
            "Raise the minimum, or lower the target.",
        )
    } else {
        (
            "spec.metrics",
            "added no ready pod",
            "Lower the target, so that it is reached before the pods are overloaded.",
        )
    };
    findings.add(
        Rule::Overload,
        autoscaler.object,
        field,
        &format!("{id} was overloaded while its autoscaler {state}."),
        suggestion,
    );
}

pub(super) fn explain_failed_autoscaler(
    workload: &Workload,
    symptom: &Symptom,
    findings: &mut Findings,
) {
    let Cause::MissingRequest {
        container,
        resource,
    } = &symptom.cause
    else {
        return;
    };
    let container = workload.container(container);
    findings.add(
        Rule::Autoscaler,
        workload.object,
        &container.field(&format!("resources.requests.{resource}")),
        &format!(
            "The autoscaler never scales, because the container {} has no {resource} request.",
            container.name()
        ),
        "Set the request in every container of the pod.",
    );
}
