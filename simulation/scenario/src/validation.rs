//! Scenario validation: rejects a scenario that contradicts itself or the manifests, or exceeds a limit.

mod calls;

use trireme_formats::name;
use trireme_model::quantity::Quantity;

use crate::field::{Field, FieldError, Invalid};
use crate::limits::{
    MAX_EXPECTATIONS, MAX_FAULTS, MAX_NODES, MAX_OPEN_REQUESTS, MAX_PODS, MAX_RATE,
};
use crate::units::MAX_DURATION;
use crate::{
    Application, Expectation, Fault, FaultType, Load, Manifests, Millis, NodeGroup, Scenario,
};
use calls::CallGraph;

/// A timeline measures whole seconds, so a run and each expectation need at least one.
const MIN_DURATION: Millis = Millis::from_secs(1);

/// Validates the `nodes` section. This precedes [`validate`], which needs the Node objects in the manifests.
pub(crate) fn validate_nodes(groups: &[NodeGroup]) -> Result<(), FieldError> {
    let mut total = 0;
    for (index, group) in groups.iter().enumerate() {
        let field = Field::new("nodes").index(index);
        total += u64::from(group.count);
        field
            .child("count")
            .require(group.count > 0 && total <= MAX_NODES, Invalid::NodeCount)?;
        validate_node_group(&field, group)?;
    }
    Ok(())
}

fn validate_node_group(field: &Field, group: &NodeGroup) -> Result<(), FieldError> {
    let longest_node_name = format!("{}-{MAX_NODES}", group.zone);
    let is_valid_zone = name::label(&longest_node_name).is_empty();
    field
        .child("zone")
        .require(is_valid_zone, Invalid::ZoneName)?;

    for (resource, amount) in [("cpu", &group.cpu), ("memory", &group.memory)] {
        let is_positive = Quantity::parse(amount).is_ok_and(|quantity| quantity.milli() > 0);
        field
            .child(resource)
            .require(is_positive, Invalid::Quantity)?;
    }

    let has_valid_resources = group.resources.iter().all(|(resource, amount)| {
        (resource.contains('/') || resource.starts_with("hugepages-"))
            && name::qualified(resource).is_empty()
            && Quantity::parse(amount).is_ok_and(|quantity| quantity.milli() >= 0)
    });
    field
        .child("resources")
        .require(has_valid_resources, Invalid::Resources)?;

    let has_valid_labels = group
        .labels
        .iter()
        .all(|(key, value)| name::qualified(key).is_empty() && name::label_value(value).is_empty());
    field
        .child("labels")
        .require(has_valid_labels, Invalid::Labels)
}

/// Validates all sections except `nodes`, after their defaults have been filled in. Returns the first error.
pub(crate) fn validate(scenario: &Scenario, manifests: &Manifests) -> Result<(), FieldError> {
    validate_size(scenario, manifests)?;

    let is_valid_duration = (MIN_DURATION..=MAX_DURATION).contains(&scenario.duration);
    Field::new("duration").require(is_valid_duration, Invalid::Duration)?;
    Field::new("expectations")
        .require(!scenario.expectations.is_empty(), Invalid::NoExpectation)?;

    let mut validator = Validator {
        manifests,
        duration: scenario.duration,
        workloads: manifests.workloads().map(|workload| workload.id).collect(),
        services_under_load: Vec::new(),
    };

    let pod_owners: Vec<String> = manifests.pod_owners().map(|owner| owner.id).collect();
    let mut call_graph = CallGraph::new(&scenario.applications, manifests);
    for (id, application) in &scenario.applications {
        let field = Field::new("applications").child(id);
        field.require_known(id, "workload", &pod_owners)?;
        validate_application(&field, application)?;
        validator.validate_references(&field, id, application)?;
        call_graph.count_calls(id)?;
    }
    for (index, load) in scenario.load.iter().enumerate() {
        validator.validate_load(&Field::new("load").index(index), load)?;
    }
    for (index, fault) in scenario.faults.iter().enumerate() {
        validator.validate_fault(&Field::new("faults").index(index), fault)?;
    }
    for (index, expectation) in scenario.expectations.iter().enumerate() {
        validator.validate_expectation(&Field::new("expectations").index(index), expectation)?;
    }
    for (index, suppression) in scenario.suppressions.iter().enumerate() {
        let field = Field::new("suppressions").index(index).child("reason");
        field.require(!suppression.reason.trim().is_empty(), Invalid::NoReason)?;
    }
    Ok(())
}

fn validate_size(scenario: &Scenario, manifests: &Manifests) -> Result<(), FieldError> {
    let require_at_most = |section, noun, count, limit| {
        Field::new(section).require(count <= limit, Invalid::TooMany { noun, count, limit })
    };

    let nodes = manifests.nodes().count() as u64;
    require_at_most("nodes", "nodes", nodes, MAX_NODES)?;

    let replicas: u64 = manifests
        .workloads()
        .map(|workload| workload.replicas())
        .sum();
    let pods = replicas + scenario.load.len() as u64;
    require_at_most("applications", "pods", pods, MAX_PODS)?;

    let faults = scenario.fault_count() as u64;
    require_at_most("faults", "faults", faults, MAX_FAULTS)?;

    let expectations = scenario.expectations.len() as u64;
    require_at_most(
        "expectations",
        "expectations",
        expectations,
        MAX_EXPECTATIONS,
    )
}

fn validate_application(field: &Field, application: &Application) -> Result<(), FieldError> {
    field
        .child("capacity")
        .require(application.capacity > 0, Invalid::NotPositive)?;
    field
        .child("timeout")
        .require(application.timeout > Millis::ZERO, Invalid::NotPositive)?;

    if let Some(p99) = application.latency_p99 {
        let median = application.latency;
        field
            .child("latencyP99")
            .require(p99 >= median && median > Millis::ZERO, Invalid::LatencyP99)?;
    }
    Ok(())
}

/// Validates the entries that refer to the manifests or to other sections.
struct Validator<'a> {
    manifests: &'a Manifests,
    duration: Millis,
    workloads: Vec<String>,
    /// The Services of the `load` entries that have been validated.
    services_under_load: Vec<String>,
}

impl Validator<'_> {
    fn validate_references(
        &self,
        field: &Field,
        id: &str,
        application: &Application,
    ) -> Result<(), FieldError> {
        if let Some(owner) = self.manifests.pod_owner(id)
            && !application.container.is_empty()
        {
            let names: Vec<String> = owner
                .app_containers()
                .map(|container| container.name().into())
                .collect();
            field
                .child("container")
                .require_known(&application.container, "container", &names)?;
        }
        for (index, dependency) in application.dependencies.iter().enumerate() {
            let field = field.child("dependencies").index(index);
            self.manifests
                .target(dependency)
                .map_err(|error| field.error(Invalid::Target(error)))?;
        }
        self.require_replicas(&field.child("quorum"), id, application.quorum)
    }

    fn validate_load(&mut self, field: &Field, load: &Load) -> Result<(), FieldError> {
        let target = self
            .manifests
            .target(&load.service)
            .map_err(|error| field.child("service").error(Invalid::Target(error)))?;
        self.services_under_load.push(target.service);

        let is_valid_rate = (1.0..=MAX_RATE).contains(&load.rate);
        field.child("rate").require(is_valid_rate, Invalid::Rate)?;

        let open_requests = load.rate * load.timeout.duration().as_secs_f64();
        let is_valid_timeout = open_requests > 0.0 && open_requests <= MAX_OPEN_REQUESTS;
        field
            .child("timeout")
            .require(is_valid_timeout, Invalid::LoadTimeout)?;

        let account = &load.service_account;
        let account_exists =
            account == "default" || self.manifests.find("ServiceAccount", account).is_some();
        field
            .child("serviceAccount")
            .require(account_exists, Invalid::UnknownServiceAccount)
    }

    fn validate_fault(&self, field: &Field, fault: &Fault) -> Result<(), FieldError> {
        let start = field.child("at");
        start.require(
            fault.at.is_some() != fault.random.is_some(),
            Invalid::FaultStart,
        )?;
        if let Some(at) = fault.at {
            start.require(at < self.duration, Invalid::AfterEnd { end: self.duration })?;
        }

        validate_fault_parameters(field, fault)?;
        self.validate_fault_target(&field.child("target"), fault)?;

        if let Some(workload) = &fault.target
            && let Some(pods) = fault.pods
        {
            self.require_replicas(&field.child("pods"), workload, pods.into())?;
        }
        Ok(())
    }

    /// Requires that the fault's target exists or, if the seed chooses the target, that there is one to choose.
    fn validate_fault_target(&self, field: &Field, fault: &Fault) -> Result<(), FieldError> {
        let noun = match fault.fault_type {
            FaultType::ZoneLoss => "zone",
            FaultType::NodeLoss | FaultType::NodePartition | FaultType::Drain => "node",
            FaultType::JobHang => "CronJob",
            FaultType::Latency | FaultType::Errors => "workload behind a Service",
            _ => "workload",
        };
        let candidates = fault.fault_type.targets(self.manifests);
        match &fault.target {
            Some(target) => field.require_known(target, noun, &candidates),
            None => field.require(!candidates.is_empty(), Invalid::NoCandidate { noun }),
        }
    }

    fn validate_expectation(
        &self,
        field: &Field,
        expectation: &Expectation,
    ) -> Result<(), FieldError> {
        let measures = [
            expectation.success_rate.is_some(),
            expectation.latency_p99.is_some(),
            expectation.recovery.is_some(),
            expectation.ready_replicas.is_some(),
            expectation.check.is_some(),
        ];
        let measure_count = measures.into_iter().filter(|&is_set| is_set).count();
        field.require(measure_count == 1, Invalid::MeasureCount)?;
        if expectation.check.is_some() {
            let is_alone = expectation.subject().is_empty()
                && !expectation.guard
                && expectation.from == Millis::ZERO;
            return field.require(is_alone, Invalid::CheckWithFields);
        }

        let starts_in_time = expectation.from + MIN_DURATION <= self.duration;
        field
            .child("from")
            .require(starts_in_time, Invalid::AfterEnd { end: self.duration })?;

        let Expectation {
            service, workload, ..
        } = expectation;
        match (expectation.ready_replicas, workload, service) {
            (Some(count), Some(workload), None) => {
                let subject = field.child("workload");
                subject.require_known(workload, "workload", &self.workloads)?;
                self.require_replicas(&field.child("readyReplicas"), workload, count)
            }
            (Some(_), _, _) => Err(field.child("workload").error(Invalid::NeedsWorkload)),
            (None, None, Some(service)) => {
                let subject = field.child("service");
                subject.require_known(service, "Service under load", &self.services_under_load)
            }
            (None, _, _) => Err(field.child("service").error(Invalid::NeedsService)),
        }
    }

    /// Requires that a workload has at least `count` replicas. A DaemonSet passes, because its size is not known yet.
    fn require_replicas(&self, field: &Field, id: &str, count: u64) -> Result<(), FieldError> {
        let workload = self.manifests.workload(id);
        let Some(workload) = workload.filter(|workload| !workload.is_daemon_set()) else {
            return Ok(());
        };
        let replicas = self.manifests.max_replicas(&workload);
        let workload = workload.id;
        field.require(
            replicas >= count,
            Invalid::TooFewReplicas { workload, replicas },
        )
    }
}

/// Requires that each parameter that is set applies to the type of the fault, and is in range.
fn validate_fault_parameters(field: &Field, fault: &Fault) -> Result<(), FieldError> {
    let fault_type = fault.fault_type;
    if fault.target.is_some() {
        field.child("target").require(
            !fault_type.affects_leader() && fault_type != FaultType::NodeUpgrade,
            Invalid::NotApplicable,
        )?;
    }

    let validate_number = |name, value: Option<u64>, applies| {
        let Some(value) = value else {
            return Ok(());
        };
        let parameter = field.child(name);
        parameter.require(applies, Invalid::NotApplicable)?;
        parameter.require(value > 0, Invalid::NotPositive)
    };
    let is_latency = matches!(fault_type, FaultType::Latency | FaultType::Slowdown);
    let is_errors = fault_type == FaultType::Errors;
    validate_number("random", fault.random.map(u64::from), true)?;
    validate_number(
        "for",
        fault.length.map(|length| length.0),
        fault_type.has_duration(),
    )?;
    validate_number("pods", fault.pods.map(u64::from), fault_type.affects_pods())?;
    validate_number("delay", fault.delay.map(|delay| delay.0), is_latency)?;
    validate_number("status", fault.status.map(u64::from), is_errors)?;

    if is_latency {
        field
            .child("delay")
            .require(fault.delay.is_some(), Invalid::Required)?;
    }
    if let Some(status) = fault.status {
        field
            .child("status")
            .require((400..600).contains(&status), Invalid::ErrorStatus)?;
    }
    Ok(())
}
