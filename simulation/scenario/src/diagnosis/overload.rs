//! Diagnosis rules for running containers: probes, resource limits, capacity and autoscalers.

use super::{Suspect, Suspects, connectivity, workloads};
use crate::cause::MissingRequest;
use crate::finding::Findings;
use crate::timeline::ready_counts;
use crate::{FaultType, Millis, ProbeName, Rule, Symptom, SymptomKind};

/// Explains each container that was killed by a probe or for its memory.
pub(super) fn explain_kills(workload: &Suspect, findings: &mut Findings) {
    for symptom in workload.symptoms() {
        match &symptom.kind {
            SymptomKind::ProbeRestart(probe) => explain_probe_restart(workload, probe, findings),
            SymptomKind::OomKilled(container) => explain_oom_kill(workload, container, findings),
            _ => {}
        }
    }
}

fn explain_probe_restart(workload: &Suspect, probe: &ProbeName, findings: &mut Findings) {
    let field = workload.container(&probe.container).field(&probe.field);
    let mut static_findings = workload.evidence.manifests.findings.about(&workload.id);
    let wrong_port = static_findings
        .find(|finding| finding.rule == Rule::ProbePort && finding.field.starts_with(&field));
    if let Some(finding) = wrong_port {
        return findings.extend([finding]);
    }

    if let Some(failure) = workload.symptom(&SymptomKind::ProbeFailed(probe.clone())) {
        return explain_probe_failure(workload, probe, failure, findings);
    }
    let suggestion = match probe.field.as_str() {
        "startupProbe" => "Raise its failureThreshold.",
        _ => "Add a startupProbe that allows for the slowest start, or raise initialDelaySeconds.",
    };
    let startup = workload.application.startup;
    findings
        .add(Rule::SlowStart, workload.object, &field)
        .because(format!(
            "The probe killed the container before it had started, which takes at least {startup}."
        ))
        .suggest(suggestion);
    explain_throttling(workload, findings);
}

/// Explains each readiness probe that failed although its application was listening.
pub(super) fn explain_unready_probes(workload: &Suspect, findings: &mut Findings) {
    for symptom in workload.symptoms() {
        if let SymptomKind::ProbeFailed(probe) = &symptom.kind
            && probe.field == "readinessProbe"
            && !workload.evidence.allows_outage()
        {
            explain_probe_failure(workload, probe, symptom, findings);
        }
    }
}

fn explain_probe_failure(
    workload: &Suspect,
    probe: &ProbeName,
    failure: &Symptom,
    findings: &mut Findings,
) {
    let evidence = workload.evidence;
    let container = workload.container(&probe.container);
    let effect = match probe.field.as_str() {
        "readinessProbe" => "took pods out of service",
        _ => "killed containers",
    };
    let occasion = evidence.occasion();

    // A probe that makes calls reveals a broken connection before any load does.
    if !evidence.timeline.has_started() {
        for service in evidence.manifests.services_of(workload) {
            let suspects = Suspects::find(evidence, &evidence.manifests.id(service.object));
            connectivity::explain(evidence, &suspects, findings);
        }
    }

    let is_slowed = workload.has_fault(FaultType::Slowdown);
    let waits_for_calls = !workload.application.calls.is_empty() && !is_slowed;
    let timeout = container.probe_timeout(&probe.field);
    let is_slow_itself = workload.application.latency >= timeout || workload.is_overloaded();
    if (failure.has_error_status() || waits_for_calls) && !is_slow_itself {
        let field = container.field(&format!("{}.httpGet.path", probe.field));
        findings
            .add(Rule::ProbeDependency, workload.object, &field)
            .because(format!(
                "The probe depends on other pods, and {effect}{occasion}."
            ))
            .suggest("Probe a path that checks only the process itself.");
    } else {
        let field = container.field(&format!("{}.timeoutSeconds", probe.field));
        findings
            .add(Rule::ProbeTimeout, workload.object, &field)
            .because(format!("The probe timed out and {effect} that were only slow{occasion}."))
            .suggest("Raise timeoutSeconds and failureThreshold, or serve the probe outside the queue of requests.");
        explain_throttling(workload, findings);
        explain_capacity(workload, findings);
    }
}

fn explain_oom_kill(workload: &Suspect, name: &str, findings: &mut Findings) {
    let container = workload.container(name);
    let mut usage = format!("It needs {}", workload.application.memory);
    let per_request = workload.application.memory_per_request;
    if per_request.0 > 0 {
        usage += &format!(", and {per_request} for each open request");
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
    let field = container.field("resources.limits.memory");
    findings
        .add(Rule::OomKill, workload.object, &field)
        .because(format!(
            "The container was OOM-killed, because it exceeded {cause}. {usage}."
        ))
        .suggest(suggestion);
}

pub(super) fn explain_throttling(workload: &Suspect, findings: &mut Findings) {
    if let Some(throttling) = workload.symptom(&SymptomKind::Throttled) {
        let field = workload.main_container().field("resources.limits.cpu");
        let limit = &throttling.message;
        findings
            .add(Rule::Overload, workload.object, &field)
            .because(format!("The container was throttled at {limit} of CPU."))
            .suggest("Raise or remove the limit.");
        explain_autoscaler(workload, findings);
    }
}

/// Explains failures that follow from the model of the workload's application.
pub(super) fn explain_application(workload: &Suspect, findings: &mut Findings) {
    explain_capacity(workload, findings);

    let latency = workload.application.latency;
    let loads = &workload.evidence.scenario.load;
    if loads.iter().any(|load| latency >= load.timeout) {
        let field = format!("applications.{}.latency", workload.id);
        findings
            .add(Rule::Overload, workload.object, &field)
            .because(format!(
                "A latency of {latency} exceeds the timeout of the load."
            ))
            .suggest("Raise the load's timeout in the scenario.");
    }

    let error_rate = workload.application.error_rate;
    if error_rate.0 > 0.0 {
        let field = format!("applications.{}.errorRate", workload.id);
        findings
            .add(Rule::Overload, workload.object, &field)
            .because(format!(
                "The scenario makes {error_rate} of this application's requests fail."
            ))
            .suggest("Retry the requests that are idempotent.");
    }
}

fn explain_capacity(workload: &Suspect, findings: &mut Findings) {
    let Some(queued) = workload.evidence.timeline.queued.get(&workload.id) else {
        return;
    };
    if workload.autoscaler().is_some() {
        return explain_autoscaler(workload, findings);
    }

    let capacity = workload.application.capacity;
    let explanation =
        format!("{queued} requests found a pod at its capacity of {capacity} concurrent requests.");
    if workloads::can_add_replicas(workload) {
        findings
            .add(Rule::Overload, workload.object, "spec.replicas")
            .because(explanation)
            .suggest("Add replicas, or shorten the calls that the application waits for.");
    } else {
        let field = format!("applications.{}.capacity", workload.id);
        findings
            .add(Rule::Overload, workload.object, &field)
            .because(explanation)
            .suggest("Raise the pod's capacity, or limit its clients.");
    }
}

/// Explains why the autoscaler did not relieve an overloaded workload.
fn explain_autoscaler(workload: &Suspect, findings: &mut Findings) {
    let Some(autoscaler) = workload.autoscaler() else {
        return;
    };
    if let Some(failure) = workload.symptom(&SymptomKind::AutoscalerFailed) {
        return explain_failed_autoscaler(workload, failure, findings);
    }

    let id = &workload.id;
    let is_rolled_out = workload.has_fault(FaultType::Rollout);
    if is_rolled_out && let Some(written) = workload.evidence.manifests.written_replicas.get(id) {
        findings
            .add(Rule::Autoscaler, workload.object, "spec.replicas")
            .because(format!("Applying the manifest overruled the autoscaler, and scaled the workload to {written}."))
            .suggest("Remove spec.replicas from the manifest.");
    }

    let seconds = &workload.evidence.timeline.seconds;
    let has_scaled_up = ready_counts(seconds, id).any(|ready| ready > workload.replicas());
    let has_cpu_cost = workload.application.cpu > Millis::ZERO;
    let (field, state, suggestion) = if workload.has_symptom(&SymptomKind::AutoscalerAtMaximum) {
        (
            "spec.maxReplicas",
            "had reached its maximum",
            "Raise the maximum.",
        )
    } else if has_scaled_up || !has_cpu_cost {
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
    findings
        .add(Rule::Overload, autoscaler.object, field)
        .because(format!("{id} was overloaded while its autoscaler {state}."))
        .suggest(suggestion);
}

pub(super) fn explain_failed_autoscaler(
    workload: &Suspect,
    symptom: &Symptom,
    findings: &mut Findings,
) {
    let MissingRequest {
        container,
        resource,
    } = symptom.missing_request();
    let container = workload.container(container);
    let field = container.field(&format!("resources.requests.{resource}"));
    findings
        .add(Rule::Autoscaler, workload.object, &field)
        .because(format!(
            "The autoscaler never scales, because the container {} has no {resource} request.",
            container.name()
        ))
        .suggest("Set the request in every container of the pod.");
}
