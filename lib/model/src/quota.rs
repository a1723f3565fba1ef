//! ResourceQuota usage calculation, shared by quota admission and the quota controller so that both count the same way.

mod extended;
mod scope;

pub use extended::{ExtendedUsage, is_extended_request};
pub use scope::SCOPES;

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
pub use k8s_openapi::api::core::v1::ResourceQuota as Quota;
use k8s_openapi::api::core::v1::{
    Container, PersistentVolumeClaim, Pod, PodSpec, ResourceQuotaSpec, ResourceRequirements,
    Service,
};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Raw;
use serde_json::Value;

use crate::dra::MAX_ALLOCATION_RESULTS;
use crate::kinds::{self, Kind};
use crate::pod_parts::PodParts;
use crate::quantity::{Format, Quantity};
use crate::resize;
use crate::typed::Typed;

/// Quantities by quota resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// The compute resources. A quota can name these resources with or without the `requests.` prefix. If a quota limits
/// CPU or memory, every container must specify the limited resource.
const COMPUTE_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Resources whose object count a ResourceQuota can also limit under a legacy name without the `count/` prefix, such as
/// `secrets`.
const LEGACY_COUNTED: [&str; 4] = [
    "configmaps",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
];
const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";
const DEVICE_CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";

/// An object whose quota usage is calculated.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    Pod(&'a dyn PodParts),
    Service(&'a Service),
    Claim(&'a PersistentVolumeClaim),
    Devices(&'a ResourceClaim),
    /// An object of any other kind. It counts only towards object count quotas.
    Other,
}

impl Subject<'_> {
    /// Decodes a JSON object into the typed `Subject` that quota usage is calculated from, and passes it to `callback`.
    pub fn read<T>(
        kind: &Kind,
        object: &Value,
        callback: impl FnOnce(Subject<'_>) -> T,
    ) -> serde_json::Result<T> {
        if kind == kinds::POD {
            Pod::read(object.clone()).map(|pod| callback(Subject::Pod(&pod)))
        } else if kind == kinds::SERVICE {
            Service::read(object.clone()).map(|service| callback(Subject::Service(&service)))
        } else if kind == kinds::PERSISTENT_VOLUME_CLAIM {
            PersistentVolumeClaim::read(object.clone())
                .map(|claim| callback(Subject::Claim(&claim)))
        } else if kind == kinds::RESOURCE_CLAIM {
            ResourceClaim::read(object.clone()).map(|claim| callback(Subject::Devices(&claim)))
        } else {
            Ok(callback(Subject::Other))
        }
    }
}

/// Accumulates the usage of one quota, object by object.
pub struct Tally<'a> {
    spec: &'a ResourceQuotaSpec,
    names: BTreeSet<&'a str>,
    used: Amounts,
}

impl<'a> Tally<'a> {
    /// Creates an empty usage accumulator for a ResourceQuota. It counts only the quota resources in `names`.
    pub fn new(spec: &'a ResourceQuotaSpec, names: impl Iterator<Item = &'a str>) -> Tally<'a> {
        Tally {
            spec,
            names: names.collect(),
            used: Amounts::new(),
        }
    }

    /// Starts tracking the quota resources that this kind consumes, with an initial usage of zero. Returns true if at
    /// least one of those resources was not tracked before.
    pub fn track(&mut self, kind: &Kind) -> bool {
        let charged = self.names.iter().filter(|name| charges(kind, name));
        let before = self.used.len();
        self.used
            .extend(charged.map(|name| ((*name).to_owned(), Quantity::ZERO)));
        self.used.len() > before
    }

    pub fn add(&mut self, kind: &Kind, subject: Subject<'_>, now: Timestamp) {
        if selects(self.spec, subject) {
            self.add_amounts(usage(kind, subject, now));
        }
    }

    /// Returns true if the [`ExtendedUsage`] of ResourceClaims counts towards the quota.
    pub fn counts_extended_usage(&self) -> bool {
        !scope::has_any(self.spec) && self.names.iter().copied().any(is_extended_request)
    }

    /// Adds the amounts of the tracked quota resources, regardless of the quota's scopes.
    pub fn add_amounts(&mut self, amounts: Amounts) {
        for (name, amount) in amounts {
            if let Some(used) = self.used.get_mut(&name) {
                *used = used.add(amount);
            }
        }
    }

    pub fn used(self) -> Amounts {
        self.used
    }
}

/// Returns true if the quota's scopes match the object. Scoped quotas match only pods and claims.
pub fn selects(spec: &ResourceQuotaSpec, subject: Subject<'_>) -> bool {
    match subject {
        Subject::Pod(pod) => scope::matches_pod(spec, pod),
        Subject::Claim(claim) => scope::matches_claim(spec, claim),
        _ => !scope::has_any(spec),
    }
}

/// Returns true if objects of this kind consume the named quota resource.
pub fn charges(kind: &Kind, name: &str) -> bool {
    if let Some(counted) = name.strip_prefix("count/") {
        return counted == kind.group_resource();
    }
    if kind == kinds::POD {
        let requested = name.strip_prefix("requests.");
        let plain = requested.or_else(|| name.strip_prefix("limits."));
        name == "pods"
            || COMPUTE_RESOURCES.contains(&plain.unwrap_or(name))
            || requested.unwrap_or(name).starts_with("hugepages-")
            || requested.is_some_and(|requested| requested.contains('/'))
    } else if kind == kinds::SERVICE {
        matches!(
            name,
            "services" | "services.nodeports" | "services.loadbalancers"
        )
    } else if kind == kinds::PERSISTENT_VOLUME_CLAIM {
        matches!(name, "persistentvolumeclaims" | "requests.storage")
            || name.contains(STORAGE_CLASS_INFIX)
    } else if kind == kinds::RESOURCE_CLAIM {
        name.ends_with(DEVICE_CLASS_SUFFIX)
    } else {
        kind.group().is_empty() && name == kind.plural() && LEGACY_COUNTED.contains(&name)
    }
}

fn count_quantity(count: usize) -> Quantity {
    Quantity::from_value(i64::try_from(count).unwrap_or(i64::MAX), Format::DecimalSi)
}

/// Returns the quota usage of one object.
pub fn usage(kind: &Kind, subject: Subject<'_>, now: Timestamp) -> Amounts {
    let mut used = Amounts::from([(
        format!("count/{}", kind.group_resource()),
        count_quantity(1),
    )]);
    match subject {
        Subject::Pod(pod) if usage_ends_at(pod).is_none_or(|end| end > now) => {
            add_pod_usage(pod, &mut used)
        }
        Subject::Pod(_) => {}
        Subject::Service(service) => add_service_usage(service, &mut used),
        Subject::Claim(claim) => add_claim_usage(claim, &mut used),
        Subject::Devices(claim) => add_device_usage(claim, &mut used),
        Subject::Other if charges(kind, kind.plural()) => {
            used.insert(kind.plural().to_owned(), count_quantity(1));
        }
        Subject::Other => {}
    }
    used
}

/// Returns the time from which a pod stops consuming quota. A pod that still exists after its deletion grace period is
/// considered stuck on a lost node, and no longer counts against the quota.
pub fn usage_ends_at(pod: &dyn PodParts) -> Option<Timestamp> {
    let phase = pod.status().and_then(|status| status.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        return Some(Timestamp::MIN);
    }
    let at = pod.metadata().deletion_timestamp.as_ref()?.0;
    let grace = pod.metadata().deletion_grace_period_seconds?;
    at.checked_add(SignedDuration::from_secs(grace)).ok()
}

fn add_pod_usage(pod: &dyn PodParts, used: &mut Amounts) {
    used.insert("pods".to_owned(), count_quantity(1));
    for (name, amount) in requests(pod) {
        if COMPUTE_RESOURCES.contains(&name.as_str()) || name.starts_with("hugepages-") {
            used.insert(name.clone(), amount);
        }
        used.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in limits(pod) {
        if COMPUTE_RESOURCES.contains(&name.as_str()) {
            used.insert(format!("limits.{name}"), amount);
        }
    }
}

fn add_service_usage(service: &Service, used: &mut Amounts) {
    let spec = service.spec.clone().unwrap_or_default();
    let ports = spec.ports.unwrap_or_default();
    let (load_balancers, node_ports) = match spec.type_.as_deref() {
        Some("NodePort") => (0, ports.len()),
        Some("LoadBalancer") if spec.allocate_load_balancer_node_ports == Some(false) => {
            let with_node_port = ports.iter().filter(|port| port.node_port.unwrap_or(0) > 0);
            (1, with_node_port.count())
        }
        Some("LoadBalancer") => (1, ports.len()),
        _ => (0, 0),
    };
    used.insert("services".to_owned(), count_quantity(1));
    used.insert(
        "services.loadbalancers".to_owned(),
        count_quantity(load_balancers),
    );
    used.insert("services.nodeports".to_owned(), count_quantity(node_ports));
}

fn add_claim_usage(claim: &PersistentVolumeClaim, used: &mut Amounts) {
    let spec = claim.spec.clone().unwrap_or_default();
    let requests = spec.resources.and_then(|resources| resources.requests);
    let requested = read(requests.as_ref()).remove("storage");
    // Lowering the request after an expansion does not release what was allocated (KEP-1790).
    let status = claim.status.as_ref();
    let allocations = status.and_then(|status| status.allocated_resources.as_ref());
    let allocated = read(allocations).remove("storage");
    let storage = allocated.max(requested);

    let mut insert = |prefix: &str| {
        used.insert(format!("{prefix}persistentvolumeclaims"), count_quantity(1));
        if let Some(storage) = storage {
            used.insert(format!("{prefix}requests.storage"), storage);
        }
    };
    insert("");
    if let Some(class) = spec.storage_class_name.filter(|class| !class.is_empty()) {
        insert(&format!("{class}{STORAGE_CLASS_INFIX}"));
    }
}

/// Adds to `used` the maximum number of devices that can be allocated to a ResourceClaim, for each device class.
fn add_device_usage(claim: &ResourceClaim, used: &mut Amounts) {
    let amounts_of = |class: &str, count: Option<i64>| {
        // A request for all matching devices has no count, so it is charged for the maximum number of devices in an
        // allocation.
        let count = count
            .and_then(|count| usize::try_from(count).ok())
            .filter(|count| *count > 0);
        Amounts::from([(
            format!("{class}{DEVICE_CLASS_SUFFIX}"),
            count_quantity(count.unwrap_or(MAX_ALLOCATION_RESULTS)),
        )])
    };
    for request in claim
        .spec
        .devices
        .iter()
        .flat_map(|devices| devices.requests.iter().flatten())
    {
        let exactly = request.exactly.as_ref();
        let mut max = exactly.map_or_else(Amounts::new, |exactly| {
            amounts_of(&exactly.device_class_name, exactly.count)
        });
        for alternative in request.first_available.iter().flatten() {
            max_assign(
                &mut max,
                &amounts_of(&alternative.device_class_name, alternative.count),
            );
        }
        add(used, &max);
    }
}

/// Parses a resource list. Invalid quantities are skipped; API validation rejects them anyway.
pub fn read(list: Option<&BTreeMap<String, Raw>>) -> Amounts {
    let amount = |raw: &Raw| Quantity::parse(&raw.0).ok();
    list.into_iter()
        .flatten()
        .filter_map(|(name, raw)| Some((name.clone(), amount(raw)?)))
        .collect()
}

/// Converts quantities to an API resource list.
pub fn write(amounts: &Amounts) -> BTreeMap<String, Raw> {
    let raw = |amount: &Quantity| Raw(amount.to_string());
    amounts
        .iter()
        .map(|(name, amount)| (name.clone(), raw(amount)))
        .collect()
}

type Side = fn(&ResourceRequirements) -> Option<&BTreeMap<String, Raw>>;

fn requests_of(resources: &ResourceRequirements) -> Option<&BTreeMap<String, Raw>> {
    resources.requests.as_ref()
}

fn limits_of(resources: &ResourceRequirements) -> Option<&BTreeMap<String, Raw>> {
    resources.limits.as_ref()
}

/// Returns a pod's effective resource requests: the most that its containers request at any one time, plus the pod
/// overhead.
pub fn requests(pod: &dyn PodParts) -> Amounts {
    let Some(spec) = pod.spec() else {
        return Amounts::new();
    };
    let mut total = pod_total(pod, spec, resize::Side::Requests);
    add(&mut total, &read(spec.overhead.as_ref()));
    total
}

/// Returns a pod's effective limits, calculated like [`requests`].
pub fn limits(pod: &dyn PodParts) -> Amounts {
    let Some(spec) = pod.spec() else {
        return Amounts::new();
    };
    let mut total = pod_total(pod, spec, resize::Side::Limits);
    let mut overhead = read(spec.overhead.as_ref());
    // Overhead is added only to resources that have a limit.
    overhead.retain(|name, _| total.contains_key(name));
    add(&mut total, &overhead);
    total
}

/// Returns a copy of a pod with only its spec. [`requests`] and [`limits`] of the copy are the desired amounts, whatever
/// the state of a resize.
pub fn spec_only(pod: &dyn PodParts) -> Pod {
    Pod {
        spec: pod.spec().cloned(),
        ..Pod::default()
    }
}

fn pod_total(pod: &dyn PodParts, spec: &PodSpec, side: resize::Side) -> Amounts {
    let amounts_of =
        |container: &Container| read(Some(&*resize::effective_resources(pod, container, side)));
    let mut running = Amounts::new();
    for container in &spec.containers {
        add(&mut running, &amounts_of(container));
    }
    let mut sidecars = Amounts::new();
    let mut starting = Amounts::new();
    for container in spec.init_containers.iter().flatten() {
        let mut init_amounts = amounts_of(container);
        if container.restart_policy.as_deref() == Some("Always") {
            add(&mut running, &init_amounts);
            add(&mut sidecars, &init_amounts);
            max_assign(&mut starting, &sidecars);
        } else {
            add(&mut init_amounts, &sidecars);
            max_assign(&mut starting, &init_amounts);
        }
    }
    max_assign(&mut running, &starting);
    // Pod-level resources override the container totals.
    running.extend(read(Some(&*resize::effective_pod_resources(pod, side))));
    running
}

fn add(total: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = total.entry(name.clone()).or_insert(Quantity::ZERO);
        *sum = sum.add(*amount);
    }
}

fn max_assign(total: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        let current = total.entry(name.clone()).or_insert(*amount);
        *current = (*current).max(*amount);
    }
}

/// Checks that every container sets the requests and limits that a ResourceQuota requires. `names` lists the resources
/// that the quota limits. Returns the Kubernetes error message if a request or limit is missing.
pub fn missing_requirements<'a>(
    pod: &dyn PodParts,
    names: impl Iterator<Item = &'a str>,
) -> Option<String> {
    let spec = pod.spec()?;
    let has_amounts = |resources: &ResourceRequirements| {
        let mut lists = requests_of(resources)
            .into_iter()
            .chain(limits_of(resources));
        lists.any(|list| !list.is_empty())
    };
    if spec.resources.as_ref().is_some_and(has_amounts) {
        return None;
    }
    let mut errors = Vec::new();
    for name in names {
        let limit = name.strip_prefix("limits.");
        let side: Side = if limit.is_some() {
            limits_of
        } else {
            requests_of
        };
        let resource = limit.unwrap_or(name.strip_prefix("requests.").unwrap_or(name));
        if !matches!(resource, "cpu" | "memory") {
            continue;
        }

        let all = spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten());
        let missing: BTreeSet<&str> = all
            .filter(|container| {
                let list = container.resources.as_ref().and_then(side);
                list.is_none_or(|list| !list.contains_key(resource))
            })
            .map(|container| container.name.as_str())
            .collect();
        if !missing.is_empty() {
            let missing: Vec<&str> = missing.into_iter().collect();
            errors.push(format!("{name} for: {}", missing.join(",")));
        }
    }
    (!errors.is_empty()).then(|| format!("must specify {}", errors.join("; ")))
}

#[cfg(test)]
mod tests;
