//! DRA device requests: resolves a claim's requests against their DeviceClasses, compiles their CEL selectors, and
//! matches devices against them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceCapacity, DeviceClass, DeviceConstraint, DeviceSubRequest, ExactDeviceRequest,
    ResourceClaim,
};
use trireme_device_selector::{Selector, SelectorError};
use trireme_model::quantity::{Format, Quantity};
use trireme_reconcile::ObjectKey;

use super::AllocationFailure;
use super::inventory::{Consumption, DeviceEntry, amount};
use super::search::SearchBudget;
use crate::dra::toleration_expiry;
use crate::view::View;

/// The CEL device selectors that have been compiled during one scheduling pass, keyed by their source expression.
pub(super) type Selectors = RefCell<BTreeMap<String, Rc<Compiled>>>;

pub(super) struct Compiled {
    selector: Result<Selector, SelectorError>,
    /// Whether this CEL selector matches each device evaluated so far, by device index. The step limit of the device
    /// search, [`SearchBudget`], bounds the size of this cache.
    results: RefCell<BTreeMap<usize, bool>>,
}

pub(super) struct Request {
    /// Index of the request's claim among the pod's claims.
    pub claim: usize,
    /// The ways in which this device request can be satisfied, in order of preference. A `firstAvailable` request has
    /// one per subrequest.
    pub alternatives: Vec<Alternative>,
}

pub(super) struct Alternative {
    /// The name in allocation results: `request` or `request/subrequest`.
    pub name: String,
    /// A description of the request for messages. It includes the name under which the pod spec lists the claim.
    pub title: String,
    pub spec: ExactDeviceRequest,
    pub class: Arc<DeviceClass>,
    /// The claim's constraints that apply to this request, each with its index in the claim.
    pub constraints: Vec<(usize, DeviceConstraint)>,
    selectors: Vec<Rc<Compiled>>,
    now: Timestamp,
}

/// Returns true if a list of request names includes this request or its parent. An empty list includes all requests.
pub(super) fn applies_to(requests: Option<&[String]>, request_name: &str) -> bool {
    let requests = requests.unwrap_or_default();
    let outer = request_name.split('/').next();
    requests.is_empty()
        || requests
            .iter()
            .any(|request| request == request_name || Some(request.as_str()) == outer)
}

fn exact(alternative: DeviceSubRequest) -> ExactDeviceRequest {
    ExactDeviceRequest {
        admin_access: None,
        allocation_mode: alternative.allocation_mode,
        capacity: alternative.capacity,
        count: alternative.count,
        device_class_name: alternative.device_class_name,
        selectors: alternative.selectors,
        tolerations: alternative.tolerations,
    }
}

/// A device request names a DeviceClass that does not exist.
#[derive(Debug, thiserror::Error)]
#[error("{request}: device class {class} does not exist")]
pub(super) struct UnknownDeviceClass {
    /// The request's [`Alternative::title`].
    request: String,
    class: ObjectKey,
}

/// Resolves the requests of a claim. `number` is the claim's index among the pod's claims, and `pod_claim_name` is the
/// claim's name in the pod spec.
pub(super) fn requests(
    view: &View,
    cache: &Selectors,
    claim: &ResourceClaim,
    number: usize,
    pod_claim_name: &str,
) -> Result<Vec<Request>, UnknownDeviceClass> {
    let Some(devices) = &claim.spec.devices else {
        return Ok(Vec::new());
    };
    let compiled = |expression: &String| {
        let compile = || {
            Rc::new(Compiled {
                selector: Selector::compile(expression),
                results: RefCell::default(),
            })
        };
        cache
            .borrow_mut()
            .entry(expression.clone())
            .or_insert_with(compile)
            .clone()
    };

    let resolve = |(name, spec): (String, ExactDeviceRequest)| {
        let title = format!("claim {pod_claim_name}, request {name}");
        let key = ObjectKey::cluster(&*spec.device_class_name);
        let Some(class) = view.objects.device_classes.get(&key) else {
            return Err(UnknownDeviceClass {
                request: title,
                class: key,
            });
        };
        let selectors = class.spec.selectors.iter().chain(&spec.selectors).flatten();
        let constraints = devices.constraints.iter().flatten().cloned().enumerate();
        Ok(Alternative {
            selectors: selectors
                .filter_map(|selector| Some(compiled(&selector.cel.as_ref()?.expression)))
                .collect(),
            constraints: constraints
                .filter(|(_, constraint)| applies_to(constraint.requests.as_deref(), &name))
                .collect(),
            class: class.clone(),
            now: view.now(),
            name,
            title,
            spec,
        })
    };

    let requests = devices.requests.iter().flatten().map(|request| {
        let exactly = request
            .exactly
            .iter()
            .map(|exact_request| (request.name.clone(), exact_request.clone()));
        let alternatives = request.first_available.iter().flatten();
        let alternatives = alternatives.map(|alternative| {
            (
                format!("{}/{}", request.name, alternative.name),
                exact(alternative.clone()),
            )
        });
        let resolved = exactly
            .chain(alternatives)
            .map(resolve)
            .collect::<Result<_, UnknownDeviceClass>>()?;
        Ok(Request {
            claim: number,
            alternatives: resolved,
        })
    });
    requests.collect()
}

impl Alternative {
    /// Returns the number of devices requested, or `None` for `allocationMode: All`.
    pub fn count(&self) -> Option<usize> {
        let count = usize::try_from(self.spec.count.unwrap_or(1)).unwrap_or(1);
        (self.spec.allocation_mode.as_deref() != Some("All")).then_some(count)
    }

    pub fn is_admin(&self) -> bool {
        self.spec.admin_access == Some(true)
    }

    /// Returns true if the device matches the request's selectors and capacity requirements, whether or not it is free.
    pub fn selects(
        &self,
        number: usize,
        entry: &DeviceEntry,
        budget: &SearchBudget,
    ) -> Result<bool, AllocationFailure> {
        let cel_error = |error: &SelectorError| {
            let detail = format!(
                "with device {} of {}",
                entry.device().name,
                entry.slice.spec.driver
            );
            AllocationFailure::on_node(
                format!("{}: CEL runtime error: {error}", self.title),
                detail,
            )
        };
        for Compiled {
            selector,
            results: cached_results,
        } in self.selectors.iter().map(Rc::as_ref)
        {
            let cache = cached_results.borrow().get(&number).copied();
            let is_match = match cache {
                Some(is_match) => is_match,
                None => {
                    let (result, cost) = selector
                        .as_ref()
                        .map_err(cel_error)?
                        .matches(entry.properties());
                    budget.spend(cost.saturating_add(1))?;
                    *cached_results
                        .borrow_mut()
                        .entry(number)
                        .or_insert(*result.as_ref().map_err(cel_error)?)
                }
            };
            if !is_match {
                return Ok(false);
            }
        }

        Ok(self.amounts().all(|(requested, minimum)| {
            entry.capacities().any(|(_, (name, capacity))| {
                same_capacity_name(entry, name, requested) && amount(&capacity.value) >= minimum
            })
        }))
    }

    fn amounts(&self) -> impl Iterator<Item = (&String, Quantity)> {
        let all = self
            .spec
            .capacity
            .iter()
            .flat_map(|capacity| capacity.requests.iter().flatten());
        all.map(|(name, raw)| (name, amount(raw)))
    }

    pub fn tolerates(&self, entry: &DeviceEntry) -> bool {
        let tolerations = self.spec.tolerations.as_deref().unwrap_or_default();
        let mut taints = entry.device().taints.iter().flatten();
        taints.all(|taint| toleration_expiry(taint, tolerations).is_none_or(|from| from > self.now))
    }

    /// Returns the amount that this device request would consume from each capacity of a shareable device. Returns
    /// `None` if a capacity's `requestPolicy` does not allow the requested amount.
    pub fn share(&self, entry: &DeviceEntry) -> Option<Vec<Consumption>> {
        let capacities = entry.capacities().filter(|_| entry.is_shared());
        let consumption = capacities.map(|(account, (name, capacity))| {
            let requested = self
                .amounts()
                .find(|(requested, _)| same_capacity_name(entry, name, requested));
            Some((
                account,
                round_up_to_policy(capacity, requested.map(|request| request.1))?,
            ))
        });
        consumption.collect()
    }
}

/// Returns true if two capacity names are equal. A name without a domain prefix is treated as being in the driver's
/// domain.
fn same_capacity_name(entry: &DeviceEntry, one: &str, other: &str) -> bool {
    let driver = entry.slice.spec.driver.as_str();
    one.split_once('/').unwrap_or((driver, one)) == other.split_once('/').unwrap_or((driver, other))
}

/// Returns the smallest amount that the capacity's request policy allows and that covers the requested amount.
fn round_up_to_policy(capacity: &DeviceCapacity, requested: Option<Quantity>) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return Some(amount(
            policy
                .and_then(|policy| policy.default.as_ref())
                .unwrap_or(&capacity.value),
        ));
    };
    if let Some(values @ [_, ..]) = policy.and_then(|policy| policy.valid_values.as_deref()) {
        return values.iter().map(amount).find(|value| *value >= requested);
    }

    let Some(range) = policy.and_then(|policy| policy.valid_range.as_ref()) else {
        return Some(requested);
    };
    let minimum = amount(&range.min);
    let mut portion = requested.max(minimum);
    if let Some(step) = &range.step {
        const BILLION: i128 = 1_000_000_000;
        let remainder =
            (minimum.nanos() - portion.nanos()).checked_rem_euclid(amount(step).nanos())?;
        let integer_part =
            Quantity::from_value((remainder / BILLION).try_into().ok()?, Format::DecimalSi);
        portion = portion
            .add(integer_part)
            .add(Quantity::from_nanos((remainder % BILLION).try_into().ok()?));
    }

    range
        .max
        .as_ref()
        .is_none_or(|maximum| portion <= amount(maximum))
        .then_some(portion)
}
