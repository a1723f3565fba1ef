//! Rejects scenarios that contradict themselves or the manifests, or exceed a limit.

use std::collections::BTreeMap;

use trireme_formats::name;
use trireme_model::quantity::Quantity;

use crate::units::MAX_DURATION;
use crate::{Application, Expectation, Fault, FaultType, Manifests, Millis, Scenario};

/// The simulated pod CIDR has room for 256 nodes.
const MAX_NODES: u64 = 250;
/// These limits keep the memory of a run below a few GiB.
const MAX_PODS: u64 = 2000;
const MAX_FAULTS: u64 = 1000;
const MAX_EXPECTATIONS: usize = 1000;
const MAX_CALLS_PER_REQUEST: u64 = 1000;
const MAX_CALL_DEPTH: usize = 64;
/// The live load generator has a thread for each open request.
const MAX_OPEN_REQUESTS: f64 = 10_000.0;
const MAX_RATE: f64 = 5000.0;

/// An error is the path of a field and its problem.
type Checked<T = ()> = Result<T, (String, String)>;

/// The path of a mapping.
struct At(String);

impl At {
    fn error(&self, field: &str, problem: &str) -> (String, String) {
        (
            format!("{}.{field}", self.0).trim_matches('.').into(),
            problem.into(),
        )
    }

    fn ensure(&self, is_valid: bool, field: &str, problem: &str) -> Checked {
        if is_valid {
            Ok(())
        } else {
            Err(self.error(field, problem))
        }
    }

    fn one_of(&self, field: &str, name: &str, what: &str, known: &[String]) -> Checked {
        match known.iter().any(|it| it == name) {
            true => Ok(()),
            false if known.is_empty() => Err(self.error(field, &format!("there is no {what}"))),
            false => Err(self.error(
                field,
                &format!(
                    "{name:?} is not a {what}; expected one of: {:.300}",
                    known.join(", ")
                ),
            )),
        }
    }
}

fn each<'a, T>(section: &'a str, list: &'a [T]) -> impl Iterator<Item = (At, &'a T)> {
    list.iter()
        .enumerate()
        .map(move |(index, it)| (At(format!("{section}[{index}]")), it))
}

impl Scenario {
    pub(crate) fn validate_nodes(&self) -> Checked {
        let mut total = 0;
        for (at, group) in each("nodes", &self.nodes) {
            total += u64::from(group.count);
            at.ensure(
                group.count > 0 && total <= MAX_NODES,
                "count",
                &format!("must be at least 1, and at most {MAX_NODES} in all"),
            )?;
            at.ensure(
                name::label(&format!("{}-250", group.zone)).is_empty(),
                "zone",
                "must be a short name of lowercase letters, digits and dashes",
            )?;
            for (field, text) in [("cpu", &group.cpu), ("memory", &group.memory)] {
                at.ensure(
                    Quantity::parse(text).is_ok_and(|it| it.milli() > 0),
                    field,
                    "must be a quantity such as 8 or 32Gi",
                )?;
            }

            let is_resource = |(key, amount): (&String, &String)| {
                (key.contains('/') || key.starts_with("hugepages-"))
                    && name::qualified(key).is_empty()
                    && Quantity::parse(amount).is_ok_and(|it| it.milli() >= 0)
            };
            at.ensure(group.resources.iter().all(is_resource), "resources", "must give quantities of extended resources or huge pages, such as nvidia.com/gpu: 2")?;

            let is_label = |(key, value): (&String, &String)| {
                name::qualified(key).is_empty() && name::label_value(value).is_empty()
            };
            at.ensure(
                group.labels.iter().all(is_label),
                "labels",
                "must be valid Kubernetes labels",
            )?;
        }
        Ok(())
    }

    pub(crate) fn validate(&self, manifests: &Manifests) -> Checked {
        let root = At(String::new());
        let pods: u64 = manifests.workloads().map(|it| it.replicas()).sum();
        for (field, what, count, limit) in [
            (
                "nodes",
                "nodes",
                manifests.nodes().count() as u64,
                MAX_NODES,
            ),
            (
                "applications",
                "pods",
                pods + self.load.len() as u64,
                MAX_PODS,
            ),
            (
                "faults",
                "faults",
                self.faults
                    .iter()
                    .map(|it| u64::from(it.random.unwrap_or(1)))
                    .sum(),
                MAX_FAULTS,
            ),
            (
                "expectations",
                "expectations",
                self.expectations.len() as u64,
                MAX_EXPECTATIONS as u64,
            ),
        ] {
            root.ensure(
                count <= limit,
                field,
                &format!("{count} {what} exceed the limit of {limit}"),
            )?;
        }

        root.ensure(
            (Millis(1000)..=MAX_DURATION).contains(&self.duration),
            "duration",
            "must be from 1s to 6h",
        )?;
        root.ensure(
            !self.expectations.is_empty(),
            "expectations",
            "at least one is required",
        )?;

        let workloads: Vec<_> = manifests.workloads().map(|it| it.id).collect();
        let mut call_counts = BTreeMap::new();
        for (id, application) in &self.applications {
            let at = At(format!("applications.{id}"));
            at.one_of("", id, "workload", &workloads)?;
            validate_application(&at, application)?;
            self.count_calls(manifests, &mut vec![id.clone()], &mut call_counts)?;
        }

        let mut loaded = Vec::new();
        for (at, load) in each("load", &self.load) {
            loaded.push(
                manifests
                    .target(&load.service)
                    .map_err(|it| at.error("service", &it))?
                    .service,
            );
            at.ensure(
                (1.0..=MAX_RATE).contains(&load.rate),
                "rate",
                &format!("must be from 1 to {MAX_RATE} requests per second"),
            )?;
            let open = load.rate * load.timeout.duration().as_secs_f64();
            at.ensure(open > 0.0 && open <= MAX_OPEN_REQUESTS, "timeout", &format!("must be positive, and allow at most {MAX_OPEN_REQUESTS} open requests at this rate"))?;
            let has_account = load.service_account == "default"
                || manifests
                    .find("ServiceAccount", &load.service_account)
                    .is_some();
            at.ensure(
                has_account,
                "serviceAccount",
                "there is no such ServiceAccount",
            )?;
        }

        each("faults", &self.faults)
            .try_for_each(|(at, it)| self.validate_fault(&at, it, manifests))?;
        each("expectations", &self.expectations).try_for_each(|(at, it)| {
            self.validate_expectation(&at, it, manifests, &loaded, &workloads)
        })
    }

    /// Returns the number of calls that one request to the last workload of `stack` can cause.
    fn count_calls(
        &self,
        manifests: &Manifests,
        stack: &mut Vec<String>,
        known: &mut BTreeMap<String, u64>,
    ) -> Checked<u64> {
        let id = stack.last().cloned().unwrap_or_default();
        let (Some(application), None) = (self.applications.get(&id), known.get(&id)) else {
            return Ok(known.get(&id).copied().unwrap_or(0));
        };
        let mut total = 0;
        for (at, call) in each(&format!("applications.{id}.calls"), &application.calls) {
            let target = manifests.target(call).map_err(|it| at.error("", &it))?;
            let mut most = 0;
            for callee in manifests.behind(&target.service) {
                at.ensure(
                    !stack.contains(&callee.id),
                    "",
                    &format!(
                        "the calls form a cycle: {} -> {}",
                        stack.join(" -> "),
                        callee.id
                    ),
                )?;
                at.ensure(
                    stack.len() < MAX_CALL_DEPTH,
                    "",
                    &format!("calls are nested more than {MAX_CALL_DEPTH} deep"),
                )?;
                stack.push(callee.id);
                most = most.max(self.count_calls(manifests, stack, known)?);
                stack.pop();
            }

            total += 1 + most;
            at.ensure(
                total <= MAX_CALLS_PER_REQUEST,
                "",
                &format!("one request causes more than {MAX_CALLS_PER_REQUEST} calls"),
            )?;
        }
        known.insert(id, total);
        Ok(total)
    }

    fn validate_fault(&self, at: &At, fault: &Fault, manifests: &Manifests) -> Checked {
        let kind = fault.fault_type;
        at.ensure(
            fault.at.is_some() != fault.random.is_some(),
            "at",
            "set exactly one of `at` and `random`",
        )?;
        at.ensure(
            fault.at < Some(self.duration),
            "at",
            &format!("the scenario ends at {}", self.duration),
        )?;
        for (field, value, applies) in [
            (
                "target",
                fault.target.as_ref().map(|_| 1),
                !kind.affects_leader(),
            ),
            ("random", fault.random.map(u64::from), true),
            ("for", fault.length.map(|it| it.0), kind.lasts()),
            ("pods", fault.pods.map(u64::from), kind.affects_pods()),
            (
                "delay",
                fault.delay.map(|it| it.0),
                kind == FaultType::Latency,
            ),
            (
                "status",
                fault.status.map(u64::from),
                kind == FaultType::Errors,
            ),
        ] {
            at.ensure(
                value.is_none() || applies,
                field,
                "does not apply to this type of fault",
            )?;
            at.ensure(value != Some(0), field, "must be positive")?;
        }

        at.ensure(
            kind != FaultType::Latency || fault.delay.is_some(),
            "delay",
            "is required for this type of fault",
        )?;
        at.ensure(
            fault.status.is_none_or(|it| (400..600).contains(&it)),
            "status",
            "must be from 400 to 599",
        )?;

        let what = match kind {
            FaultType::ZoneLoss => "zone",
            FaultType::Latency | FaultType::Errors => "workload behind a Service",
            _ if kind.affects_nodes() => "node",
            _ => "workload",
        };
        let targets = kind.targets(manifests);
        at.one_of(
            "target",
            fault
                .target
                .as_ref()
                .or(targets.first())
                .map_or("", String::as_str),
            what,
            &targets,
        )?;
        at_most_replicas(
            at,
            "pods",
            fault.pods.map(u64::from),
            fault.target.as_deref(),
            manifests,
        )
    }

    fn validate_expectation(
        &self,
        at: &At,
        it: &Expectation,
        manifests: &Manifests,
        loaded: &[String],
        workloads: &[String],
    ) -> Checked {
        let measures = [
            it.success_rate.is_some(),
            it.latency_p99.is_some(),
            it.recovery.is_some(),
            it.ready_replicas.is_some(),
        ];
        at.ensure(
            measures.iter().filter(|it| **it).count() == 1,
            "",
            "set exactly one of successRate, latencyP99, recovery and readyReplicas",
        )?;
        at.ensure(
            it.from.0 + 1000 <= self.duration.0,
            "from",
            &format!("the scenario ends at {}", self.duration),
        )?;
        match (&it.service, &it.workload, it.ready_replicas) {
            (Some(service), None, None) => {
                at.one_of("service", service, "Service under load", loaded)
            }
            (None, Some(workload), Some(_)) => {
                at.one_of("workload", workload, "workload", workloads)?;
                at_most_replicas(
                    at,
                    "readyReplicas",
                    it.ready_replicas,
                    Some(workload),
                    manifests,
                )
            }
            (.., Some(_)) => Err(at.error(
                "workload",
                "readyReplicas needs `workload`, and excludes `service`",
            )),
            (.., None) => Err(at.error(
                "service",
                "this measure needs `service`, and excludes `workload`",
            )),
        }
    }
}

fn validate_application(at: &At, it: &Application) -> Checked {
    at.ensure(it.capacity > 0, "capacity", "must be positive")?;
    at.ensure(it.timeout.0 > 0, "timeout", "must be positive")?;
    at.ensure(
        it.latency_p99
            .is_none_or(|p99| p99 >= it.latency && it.latency.0 > 0),
        "latencyP99",
        "must be at least `latency`, which must be positive",
    )
}

fn at_most_replicas(
    at: &At,
    field: &str,
    count: Option<u64>,
    workload: Option<&str>,
    manifests: &Manifests,
) -> Checked {
    let workload = workload
        .and_then(|it| manifests.workload(it))
        .filter(|it| !it.is_daemon_set());
    workload.map_or(Ok(()), |it| {
        at.ensure(
            count <= Some(it.replicas()),
            field,
            &format!("{} has only {} replicas", it.id, it.replicas()),
        )
    })
}
