//! Defaults for the sections that a scenario omits.

use serde_json::Value;
use trireme_model::cron::{self, Schedule};

use crate::finding::StaticFindings;
use crate::manifests::{Controller, RouteRule, Service};
use crate::units::MAX_DURATION;
use crate::{Check, Expectation, Fault, FaultType, Load, Manifests, Millis, Scenario, Workload};

/// A lost machine stays away this much longer than the recovery time, so the application must recover without it.
const FAULT_MARGIN: Millis = Millis::from_secs(10);
/// The time before the first fault, and between two faults.
const FAULT_INTERVAL: Millis = Millis::from_secs(15);
/// The time that is reserved for a fault without a length, such as a rollout.
const ONE_SHOT_FAULT_TIME: Millis = Millis::from_secs(15);
/// The start time that the default duration assumes for a random fault.
const RANDOM_FAULT_START: Millis = Millis::from_secs(90);
/// The start time of a fault in its own copy of the cluster.
const ISOLATED_FAULT_START: Millis = Millis::from_secs(1);
/// The time without a fault. It covers three polls of an autoscaler, and three runs of a default probe.
const STEADY_TIME: Millis = Millis::from_secs(45);
/// The default slowdown exceeds the default timeout of a probe, but not that of the load.
const SLOWDOWN_DELAY: Millis = Millis(1500);
/// A liveness probe that allows for less than this restarts pods during a long garbage collection or a burst of load.
const SLOWDOWN_TIME: Millis = Millis::from_secs(9);
/// A hang lasts for three runs of its CronJob.
const JOB_HANG_TIME: Millis = Millis::from_secs(190);
/// The hung Jobs of a CronJob with a longer interval are usually noticed before they do harm.
const MAX_PILE_UP_INTERVAL_S: i64 = 15 * 60;

/// Returns true if each default fault can run in its own copy of the cluster. That changes the length of the run, so
/// nothing in `written`, which is the scenario's file as JSON, may depend on it.
pub(crate) fn can_isolate_faults(scenario: &Scenario, written: &Value) -> bool {
    let depends_on_length = |expectation: &Expectation| {
        expectation.success_rate.is_some()
            || expectation.latency_p99.is_some()
            || expectation.from > Millis::ZERO
    };
    written["faults"].is_null()
        && written["duration"].is_null()
        && !scenario.expectations.iter().any(depends_on_length)
}

/// Fills in the sections that are absent from `written`.
pub(crate) fn fill(
    scenario: &mut Scenario,
    written: &Value,
    manifests: &Manifests,
    isolates_faults: bool,
    findings: &mut StaticFindings,
) {
    if written["load"].is_null() {
        scenario.load = load(scenario, manifests, findings);
        scenario.mode.has_default_load = true;
    }
    if written["faults"].is_null() {
        scenario.faults = faults(scenario, manifests, isolates_faults);
    }
    scenario.mode.has_own_expectations = !written["expectations"].is_null();
    if !scenario.mode.has_own_expectations {
        scenario.expectations = expectations(scenario, manifests, findings);
    }

    if written["duration"].is_null() {
        scenario.duration = duration(scenario);
    } else if written["faults"].is_null() {
        // A file for release 0.2.0 leaves no time for the upgrade.
        let end = scenario.duration;
        scenario
            .faults
            .retain(|fault| fault.fault_type != FaultType::NodeUpgrade || fault.at < Some(end));
    }

    if isolates_faults {
        scenario.mode.steady_time = Some(STEADY_TIME);
        scenario.duration = scenario.duration.min(MAX_DURATION);
        for fault in &mut scenario.faults {
            fault.at = Some(ISOLATED_FAULT_START);
        }
    }
}

/// Returns a load generator for each Service that has a TCP port and pods, and for each entry point.
fn load(scenario: &Scenario, manifests: &Manifests, findings: &mut StaticFindings) -> Vec<Load> {
    let is_expected = |id: &str| {
        scenario
            .expectations
            .iter()
            .any(|expectation| expectation.subject() == id)
    };
    // A gateway of the input has no main container, and the simulated gateway serves its routes.
    let has_pods = |id: &str| {
        let is_running = |workload: &Workload| {
            workload.has_replicas() && !scenario.application(&workload.id).container.is_empty()
        };
        manifests.workloads_behind(id).iter().any(is_running)
    };

    let rules = manifests.rules();
    let mut destinations = Vec::new();
    for service in manifests.all() {
        let id = manifests.id(service.object);
        if manifests.target(&id).is_err() || !has_pods(&id) {
            continue;
        }
        if is_for_peers(manifests, service) && !is_expected(&id) {
            if !service.is_headless() {
                findings
                    .assumption(service.object, "spec.publishNotReadyAddresses")
                    .because("The Service includes pods that are not ready, so it is assumed to serve only their peers, and gets no load.")
                    .suggest("If clients use it, remove this field, or add a load to the scenario.");
            }
            continue;
        }
        match routed_path(manifests, &rules, &id) {
            Some(path) => destinations.push(format!("{id}/{}", path.trim_start_matches('/'))),
            None if is_expected(&id) => destinations.push(id),
            None => {
                findings
                    .assumption(service.object, "load")
                    .because(
                        "The Service gets no load, because no plain request matches its routes.",
                    )
                    .suggest("Add a load with a path to the scenario.");
            }
        }
    }

    destinations.extend(
        manifests
            .entry_points
            .keys()
            .filter(|url| has_pods(url))
            .cloned(),
    );
    destinations
        .into_iter()
        .map(|service| Load {
            service,
            ..Load::default()
        })
        .collect()
}

/// Returns true for a Service through which the pods of a workload find each other, and that clients do not use.
fn is_for_peers(manifests: &Manifests, service: Service) -> bool {
    let has_cluster_ip = |workload: &Workload| {
        !manifests
            .services_of(workload)
            .iter()
            .all(Service::is_headless)
    };
    let workloads = manifests.workloads_behind(&manifests.id(service.object));
    if service.publishes_unready_pods() {
        service.is_headless() || workloads.iter().any(Workload::is_stateful_set)
    } else {
        service.is_headless() && workloads.iter().all(has_cluster_ip)
    }
}

/// Returns the shortest path for which the mesh has a route to a Service.
fn routed_path<'a>(
    manifests: &Manifests,
    rules: &[RouteRule<'a>],
    service: &str,
) -> Option<&'a str> {
    let mut applicable = rules
        .iter()
        .filter(|rule| manifests.routes_mesh_traffic(rule.route, service))
        .peekable();
    if applicable.peek().is_none() {
        return Some("/");
    }
    applicable
        .filter_map(|rule| rule.path)
        .min_by_key(|path| path.len())
}

/// Returns the default faults, one after the other.
fn faults(scenario: &Scenario, manifests: &Manifests, isolates_faults: bool) -> Vec<Fault> {
    let mut faults = Vec::new();
    let length = Some(scenario.profile.recovery_time() + FAULT_MARGIN);
    for fault_type in [
        FaultType::NodeLoss,
        FaultType::ZoneLoss,
        FaultType::LeaderLoss,
    ] {
        let targets = fault_type.targets(manifests);
        // No application survives the loss of the only zone.
        if fault_type != FaultType::ZoneLoss || targets.len() > 1 {
            faults.extend(targets.into_iter().map(|target| Fault {
                length,
                ..Fault::new(fault_type, target)
            }));
        }
    }

    let rolled_out = manifests
        .workloads()
        .filter(|workload| workload.is_deployment() || isolates_faults);
    faults.extend(rolled_out.map(|workload| Fault::new(FaultType::Rollout, workload.id)));
    if manifests.nodes().count() > 1 {
        faults.push(Fault::new(FaultType::NodeUpgrade, String::new()));
    }
    if isolates_faults {
        add_application_faults(scenario, manifests, &mut faults);
    }

    let mut start = FAULT_INTERVAL;
    for fault in &mut faults {
        fault.at = Some(start);
        start = start + fault.length.unwrap_or(ONE_SHOT_FAULT_TIME) + FAULT_INTERVAL;
    }
    faults
}

/// Adds the faults that test liveness probes and CronJobs.
fn add_application_faults(scenario: &Scenario, manifests: &Manifests, faults: &mut Vec<Fault>) {
    for workload in manifests.workloads().filter(Workload::has_replicas) {
        let main = workload.container(&scenario.application(&workload.id).container);
        if let Some(probe) = &main.spec.liveness_probe
            && (probe.http_get.is_some() || probe.grpc.is_some())
        {
            faults.push(Fault {
                length: Some(SLOWDOWN_TIME),
                delay: Some(SLOWDOWN_DELAY),
                allows_outage: true,
                ..Fault::new(FaultType::Slowdown, workload.id.clone())
            });
        }
    }

    for cron_job in manifests.workloads_of(&["CronJob"]) {
        if let Controller::CronJob(spec) = cron_job.controller()
            && interval_s(&spec.schedule).is_some_and(|interval| interval <= MAX_PILE_UP_INTERVAL_S)
        {
            faults.push(Fault {
                length: Some(JOB_HANG_TIME),
                ..Fault::new(FaultType::JobHang, cron_job.id)
            });
        }
    }
}

/// Returns the time between the first two runs of a schedule.
fn interval_s(schedule: &str) -> Option<i64> {
    let schedule = Schedule::parse(schedule).ok()?;
    let zone = cron::zone("UTC")?;
    let first = schedule.next(Default::default(), &zone)?;
    Some(schedule.next(first, &zone)?.as_second() - first.as_second())
}

/// Returns the expectations that each Service under load recovers and that each workload keeps its ready pods, and all checks.
fn expectations(
    scenario: &Scenario,
    manifests: &Manifests,
    findings: &mut StaticFindings,
) -> Vec<Expectation> {
    let is_single_writer = |workload: &Workload| scenario.application(&workload.id).single_writer;
    let mut expectations = Vec::new();
    for target in scenario
        .load
        .iter()
        .filter_map(|load| manifests.target(&load.service).ok())
    {
        if !manifests
            .workloads_behind(&target.service)
            .iter()
            .any(is_single_writer)
        {
            expectations.push(Expectation {
                service: Some(target.service),
                recovery: Some(scenario.profile.recovery_time()),
                ..Expectation::default()
            });
        }
    }

    for workload in manifests
        .workloads()
        .filter(|workload| workload.has_replicas() && !workload.is_daemon_set())
    {
        let exemption = if is_single_writer(&workload) {
            "The workload is a single writer, so it is allowed to be down during faults, drains and rollouts."
        } else if workload.replicas() == 1 && manifests.services_of(&workload).is_empty() {
            "The workload has one replica and no Service, so it is allowed to be down during faults, drains and rollouts."
        } else {
            expectations.push(Expectation {
                ready_replicas: Some(scenario.application(&workload.id).quorum.max(1)),
                workload: Some(workload.id),
                ..Expectation::default()
            });
            continue;
        };
        findings
            .assumption(workload.object, "expectations")
            .because(exemption)
            .suggest("To require more, write an expectation in the scenario.");
    }

    // Without a drain or a rollout, this check would pass without having tested anything.
    let has_maintenance = scenario
        .faults
        .iter()
        .any(|fault| fault.fault_type.is_maintenance());
    let checks = Check::ALL
        .into_iter()
        .filter(|check| has_maintenance || *check != Check::Completion);
    expectations.extend(checks.map(|check| Expectation {
        check: Some(check),
        ..Expectation::default()
    }));
    expectations
}

/// Returns a duration that leaves time to recover from the last fault.
fn duration(scenario: &Scenario) -> Millis {
    let end_of_last_fault = scenario
        .faults
        .iter()
        .map(|fault| fault.at.unwrap_or(RANDOM_FAULT_START) + fault.length.unwrap_or_default())
        .max();
    end_of_last_fault.unwrap_or_default() + scenario.profile.recovery_time()
}
