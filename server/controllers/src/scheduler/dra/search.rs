//! DRA allocator: a backtracking search for the first combination of devices on one node that satisfies all of a pod's
//! requests.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use k8s_openapi::api::core::v1::Node;
use trireme_model::dra::MAX_ALLOCATION_RESULTS;

use super::AllocationFailure;
use super::inventory::{AllocationState, Availability, Consumption, Inventory};
use super::request::{Alternative, Request};

/// Maximum number of steps in the backtracking search for a pod's devices on one node. This is several times the number
/// needed to try every combination of 8 out of 16 devices.
const MAX_STEPS_PER_NODE: u64 = 500_000;
/// Maximum search steps per pod: enough to evaluate a selector against 20 devices on each of 5,000 nodes.
const MAX_STEPS_PER_POD: u64 = 2_000_000;
/// Maximum number of device search steps in one scheduling pass. Beyond it, the pass starts no further search, because
/// long searches delay the other controllers and the scheduling of pods without ResourceClaims.
const MAX_STEPS_PER_PLAN: u64 = 10 * MAX_STEPS_PER_POD;
/// Maximum number of devices allocated to one pod at once, which bounds the search depth.
const MAX_PICKS: usize = 8 * MAX_ALLOCATION_RESULTS;

/// The kube-scheduler message for a failed allocation.
const CANNOT_ALLOCATE: &str = "cannot allocate all claims";

/// Limits the work that the scheduler spends searching for one pod's DRA devices. Work is counted in steps. Examining
/// one device costs one step, and so does each unit of CEL evaluation cost.
pub(super) struct SearchBudget {
    plan_steps: Rc<Cell<u64>>,
    initial_steps: u64,
}

impl SearchBudget {
    pub fn within(plan_steps: Rc<Cell<u64>>) -> SearchBudget {
        SearchBudget {
            initial_steps: plan_steps.get(),
            plan_steps,
        }
    }

    fn spent(&self) -> u64 {
        self.plan_steps.get() - self.initial_steps
    }

    /// Charges `steps` to the budget. Fails if the budget is exhausted.
    pub fn spend(&self, steps: u64) -> Result<(), AllocationFailure> {
        if self.initial_steps > MAX_STEPS_PER_PLAN {
            return Err(AllocationFailure::general(
                "device allocation for this pod is deferred because other pods used up the scheduler's limit on \
                 search steps for this round",
            ));
        }
        if self.spent() > MAX_STEPS_PER_POD {
            return Err(AllocationFailure::general(
                "device allocation exceeded the limit on search steps for one pod; use simpler selectors or fewer constraints",
            ));
        }
        self.plan_steps
            .set(self.plan_steps.get() + steps.min(MAX_STEPS_PER_POD));
        Ok(())
    }
}

/// A device that the allocator has picked for a device request. The fields are the indexes of the request, of the
/// request's chosen alternative (subrequest) and of the device.
#[derive(Clone)]
pub(super) struct Pick {
    pub request: usize,
    pub alternative: usize,
    pub device: usize,
    /// The amount consumed from each capacity, if the device is shareable.
    pub share: Vec<Consumption>,
}

/// One way to satisfy a request: `count` devices out of `candidates`.
struct Choice {
    count: usize,
    candidates: Vec<Pick>,
}

struct Search<'a> {
    inventory: &'a Inventory,
    availability: &'a Availability,
    requests: &'a [Request],
    budget: &'a SearchBudget,
    steps: u64,
    picks: Vec<Pick>,
    /// The total amount that the devices picked so far consume from each shared counter or device capacity. The key is
    /// the index in `Availability::remaining`.
    consumed: BTreeMap<usize, i128>,
}

/// Finds devices on the node for all requests. Returns the picks in request order.
pub(super) fn find(
    inventory: &Inventory,
    availability: &Availability,
    requests: &[Request],
    node: &Node,
    budget: &SearchBudget,
) -> Result<Vec<Pick>, AllocationFailure> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    budget.spend(inventory.remote.len() as u64)?;
    let mut search = Search {
        inventory,
        availability,
        requests,
        budget,
        steps: 0,
        picks: Vec::new(),
        consumed: BTreeMap::new(),
    };

    let devices = inventory.accessible_from(node);
    let pool_error = inventory.pool_error_on(node);
    let choices = (0..requests.len()).map(|request| search.choices(request, &devices, pool_error));
    let choices: Vec<Vec<Choice>> = choices.collect::<Result<_, _>>()?;
    match !search.is_oversubscribed(&choices) && search.satisfy(&choices)? {
        true => Ok(search.picks),
        false => Err(AllocationFailure::on_node(
            CANNOT_ALLOCATE,
            "each request has free devices, but no combination satisfies all requests, constraints and counters",
        )),
    }
}

impl<'a> Search<'a> {
    fn alternative_of(&self, pick: &Pick) -> &'a Alternative {
        &self.requests[pick.request].alternatives[pick.alternative]
    }

    /// Returns the ways to satisfy a request, ignoring the other requests.
    fn choices(
        &self,
        request: usize,
        devices: &[usize],
        pool_error: Option<&str>,
    ) -> Result<Vec<Choice>, AllocationFailure> {
        let mut choices = Vec::new();
        let mut problems = Vec::new();
        for (number, sub_request) in self.requests[request].alternatives.iter().enumerate() {
            self.budget.spend(devices.len() as u64)?;
            let mut selected = 0;
            let mut tainted = 0;
            let mut candidates = Vec::new();
            for &device in devices {
                let entry = &self.inventory.pool_devices[device];
                if !sub_request.selects(device, entry, self.budget)? {
                    continue;
                }
                selected += 1;
                if !sub_request.tolerates(entry) {
                    tainted += 1;
                    continue;
                }
                let pick = sub_request.share(entry).map(|share| Pick {
                    request,
                    alternative: number,
                    device,
                    share,
                });
                candidates.extend(pick.filter(|pick| self.consumption_of(pick).is_some()));
            }

            // `allocationMode: All` cannot be satisfied while a pool is incomplete, because the full set of devices is
            // unknown.
            let count =
                sub_request
                    .count()
                    .unwrap_or(if pool_error.is_some() { 0 } else { selected });
            if (1..=candidates.len().min(MAX_ALLOCATION_RESULTS)).contains(&count) {
                choices.push(Choice { count, candidates });
                continue;
            }

            let requested = sub_request
                .count()
                .map_or("all".to_owned(), |count| count.to_string());
            problems.push(format!(
                "{}: requested {requested}, free {} of {selected}",
                sub_request.title,
                candidates.len()
            ));
            problems.extend((tainted > 0).then(|| format!("{tainted} tainted")));
            problems.extend(
                (count > MAX_ALLOCATION_RESULTS)
                    .then(|| format!("a claim can have at most {MAX_ALLOCATION_RESULTS} devices")),
            );
        }

        if choices.is_empty() {
            problems.extend(pool_error.map(str::to_owned));
            return Err(AllocationFailure::on_node(
                CANNOT_ALLOCATE,
                problems.join("; "),
            ));
        }
        Ok(choices)
    }

    /// Returns true if a group of requests that have identical candidate devices needs more devices in total than there
    /// are candidates. Without this check, the search would try every permutation before failing.
    fn is_oversubscribed(&self, choices: &[Vec<Choice>]) -> bool {
        let mut demand: BTreeMap<Vec<usize>, usize> = BTreeMap::new();
        for choices in choices {
            let is_exclusive = |pick: &Pick| {
                !self.alternative_of(pick).is_admin()
                    && !self.inventory.pool_devices[pick.device].is_shared()
            };
            if let [only] = &choices[..]
                && only.candidates.iter().all(is_exclusive)
            {
                *demand
                    .entry(only.candidates.iter().map(|pick| pick.device).collect())
                    .or_default() += only.count;
            }
        }
        demand.iter().any(|(devices, count)| *count > devices.len())
    }

    fn satisfy(&mut self, pending: &[Vec<Choice>]) -> Result<bool, AllocationFailure> {
        let Some((choices, rest)) = pending.split_first() else {
            return Ok(true);
        };
        let claim = self.requests[self.requests.len() - pending.len()].claim;
        let picked = self
            .picks
            .iter()
            .filter(|pick| self.requests[pick.request].claim == claim)
            .count();
        for choice in choices
            .iter()
            .filter(|choice| picked + choice.count <= MAX_ALLOCATION_RESULTS)
        {
            if self.choose(choice.count, &choice.candidates, rest)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Picks `count` more devices from `candidates`, in order, such that the remaining requests can also be satisfied.
    fn choose(
        &mut self,
        count: usize,
        candidates: &[Pick],
        rest: &[Vec<Choice>],
    ) -> Result<bool, AllocationFailure> {
        if count == 0 {
            return self.satisfy(rest);
        }
        for (index, pick) in candidates
            .iter()
            .enumerate()
            .take(candidates.len() + 1 - count)
        {
            self.step(pick)?;
            let Some(consumption) = self
                .consumption_of(pick)
                .filter(|_| self.meets_constraints(pick))
            else {
                continue;
            };
            self.apply_consumption(&consumption, 1);
            self.picks.push(pick.clone());
            if self.choose(count - 1, &candidates[index + 1..], rest)? {
                return Ok(true);
            }
            self.picks.pop();
            self.apply_consumption(&consumption, -1);
        }
        Ok(false)
    }

    /// Charges the attempt to pick one more device to the search's step budget. The cost grows with the number of
    /// devices already picked, because the new device is checked against each of them.
    fn step(&mut self, pick: &Pick) -> Result<(), AllocationFailure> {
        let accounts = pick.share.len() + self.inventory.pool_devices[pick.device].counters.len();
        let steps =
            (1 + accounts + self.picks.len() * self.alternative_of(pick).constraints.len().max(1))
                as u64;
        self.steps += steps;
        if self.picks.len() == MAX_PICKS {
            return Err(AllocationFailure::on_node(
                CANNOT_ALLOCATE,
                format!("a pod can have at most {MAX_PICKS} devices"),
            ));
        }
        if self.steps > MAX_STEPS_PER_NODE {
            return Err(AllocationFailure::on_node(
                "timed out trying to allocate devices",
                "the search exceeded the limit on device combinations for one node",
            ));
        }
        self.budget.spend(steps)
    }

    fn apply_consumption(&mut self, consumption: &[Consumption], sign: i128) {
        for (account, amount) in consumption {
            *self.consumed.entry(*account).or_default() += sign * amount.nanos();
        }
    }

    /// Returns the amounts of shared counters and device capacities that picking this device would consume, given the
    /// devices already picked. Returns `None` if the device is unavailable.
    fn consumption_of(&self, pick: &Pick) -> Option<Vec<Consumption>> {
        let entry = &self.inventory.pool_devices[pick.device];
        let mut same = self
            .picks
            .iter()
            .filter(|other| other.device == pick.device);
        let claim = |pick: &Pick| self.requests[pick.request].claim;
        if !entry.is_shared() && same.clone().any(|other| claim(other) == claim(pick)) {
            return None;
        }
        if self.alternative_of(pick).is_admin() {
            return Some(Vec::new());
        }
        let state = self.availability.states[pick.device];
        let is_in_use = state != AllocationState::Free
            || same.any(|other| !self.alternative_of(other).is_admin());
        if state == AllocationState::Exclusive || is_in_use && !entry.is_shared() {
            return None;
        }
        let counters = entry.counters.iter().filter(|_| !is_in_use);
        let consumption: Vec<Consumption> = counters.chain(&pick.share).copied().collect();
        let is_covered = |(account, amount): &Consumption| {
            amount.nanos()
                <= self.availability.remaining[*account] - self.consumed.get(account).unwrap_or(&0)
        };
        consumption.iter().all(is_covered).then_some(consumption)
    }

    /// Returns true if the claim's constraints allow this device together with those already picked.
    fn meets_constraints(&self, pick: &Pick) -> bool {
        let claim = self.requests[pick.request].claim;
        self.alternative_of(pick)
            .constraints
            .iter()
            .all(|(number, constraint)| {
                let name = constraint
                    .match_attribute
                    .as_ref()
                    .or(constraint.distinct_attribute.as_ref());
                let value = |pick: &Pick| {
                    self.inventory.pool_devices[pick.device]
                        .properties()
                        .attribute(name?)
                };
                let mut bound = self.picks.iter().filter(|earlier| {
                    self.requests[earlier.request].claim == claim
                        && self
                            .alternative_of(earlier)
                            .constraints
                            .iter()
                            .any(|(other, _)| other == number)
                });
                let attribute = value(pick);
                attribute.is_some()
                    && bound.all(|other| {
                        (value(other) == attribute) == constraint.match_attribute.is_some()
                    })
            })
    }
}
