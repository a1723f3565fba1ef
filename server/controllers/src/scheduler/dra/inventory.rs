//! The inventory of allocatable DRA devices, and their remaining capacity. Each device is identified by its index in
//! the inventory.
//!
//! Devices consume two kinds of limited amount: the shared counters of a pool, and the capacities of a shareable
//! device. Both are tracked in one list of remaining amounts. Each entry of that list is called an account, and
//! allocations subtract what they consume from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{Device, DeviceCapacity, DeviceRequestAllocationResult};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Raw;
use trireme_device_selector::DeviceProperties;
use trireme_model::dra::results_of;
use trireme_model::quantity::Quantity;

use crate::node_affinity::selector_matches;
use crate::view::{Pool, Slice, View};

/// An amount that a device allocation consumes from a shared counter or a device capacity. The `usize` is the index of
/// that counter or capacity in `Availability::remaining`.
pub(super) type Consumption = (usize, Quantity);

/// Parses a quantity. The API server has validated it, so this does not fail in practice.
pub(super) fn amount(raw: &Raw) -> Quantity {
    Quantity::parse(&raw.0).unwrap_or(Quantity::ZERO)
}

pub(super) struct DeviceEntry {
    pub slice: Arc<Slice>,
    index: usize,
    /// The amounts that the device consumes from its pool's counters while it is allocated.
    pub counters: Vec<Consumption>,
    /// The index in `Availability::remaining` that tracks the first entry of the device's `capacity` map. The device's
    /// other capacities use the following indexes.
    first_account: usize,
}

impl DeviceEntry {
    pub fn device(&self) -> &Device {
        &self.slice.devices()[self.index]
    }

    pub fn properties(&self) -> &DeviceProperties {
        &self.slice.properties[self.index]
    }

    pub fn is_shared(&self) -> bool {
        self.device().allow_multiple_allocations == Some(true)
    }

    /// Returns each entry of the device's `capacity` map, with the index in `Availability::remaining` that tracks how
    /// much of it is left.
    pub fn capacities(&self) -> impl Iterator<Item = (usize, (&String, &DeviceCapacity))> {
        (self.first_account..).zip(self.device().capacity.iter().flatten())
    }

    pub fn node_name(&self) -> Option<&String> {
        self.slice
            .spec
            .node_name
            .as_ref()
            .or(self.device().node_name.as_ref())
    }

    pub fn node_selector(&self) -> Option<&NodeSelector> {
        self.slice
            .spec
            .node_selector
            .as_ref()
            .or(self.device().node_selector.as_ref())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AllocationState {
    Free,
    Shared,
    Exclusive,
}

#[derive(Clone, Default)]
pub(super) struct Availability {
    /// Allocation state of each device.
    pub states: Vec<AllocationState>,
    /// The unallocated amount of every shared counter and device capacity, in nano-units. Each entry is called an
    /// account.
    pub remaining: Vec<i128>,
}

impl Availability {
    pub fn record_allocation(
        &mut self,
        number: usize,
        entry: &DeviceEntry,
        result: &DeviceRequestAllocationResult,
    ) {
        if result.admin_access == Some(true) {
            return;
        }
        let before = self.states[number];
        let counters = entry
            .counters
            .iter()
            .copied()
            .filter(|_| before == AllocationState::Free);
        let shares = entry.capacities().filter_map(|(account, (name, _))| {
            Some((
                account,
                amount(result.consumed_capacity.as_ref()?.get(name)?),
            ))
        });
        for (account, consumed) in counters.chain(shares) {
            self.remaining[account] = self.remaining[account].saturating_sub(consumed.nanos());
        }
        self.states[number] = match result.share_id.is_some() && entry.is_shared() {
            true => before.max(AllocationState::Shared),
            false => AllocationState::Exclusive,
        };
    }
}

#[derive(Default)]
pub(super) struct Inventory {
    pub pool_devices: Vec<DeviceEntry>,
    by_node: BTreeMap<String, Vec<usize>>,
    /// The indexes of the devices that are not tied to one named node, and may therefore be accessible from several
    /// nodes.
    pub remote: Vec<usize>,
    /// The ResourceSlices of incomplete or invalid pools, each with its pool's error. No device is allocated from these
    /// slices.
    invalid_slices: Vec<(Arc<Slice>, String)>,
}

impl Inventory {
    pub fn of(view: &View) -> (Inventory, Availability) {
        let mut inventory = Inventory::default();
        let mut availability = Availability::default();
        for pool in view.index.devices.slices_by_pool.keys() {
            let slices = view.slices_in(pool);
            match pool_devices(&slices, &mut availability.remaining) {
                Ok(entries) => inventory.add(view, pool, entries, &mut availability),
                Err(error) => {
                    let error = format!("pool {}/{} {error}", pool.0, pool.1);
                    inventory.invalid_slices.extend(
                        slices
                            .into_iter()
                            .map(|slice| (slice.clone(), error.clone())),
                    );
                }
            }
        }
        (inventory, availability)
    }

    fn add(
        &mut self,
        view: &View,
        pool: &Pool,
        entries: Vec<DeviceEntry>,
        availability: &mut Availability,
    ) {
        let mut numbers = BTreeMap::new();
        for (number, entry) in (self.pool_devices.len()..).zip(&entries) {
            numbers.insert(&entry.device().name, (number, entry));
            availability.states.push(AllocationState::Free);
            match entry.node_name() {
                Some(node) => self.by_node.entry(node.clone()).or_default().push(number),
                None => self.remote.push(number),
            }
        }
        for result in view
            .claims_in(pool)
            .into_iter()
            .flat_map(|claim| results_of(claim))
        {
            if (&result.driver, &result.pool) == (&pool.0, &pool.1)
                && let Some((number, entry)) = numbers.get(&result.device)
            {
                availability.record_allocation(*number, entry, result);
            }
        }
        self.pool_devices.extend(entries);
    }

    /// Returns the devices that a node can access: local ones first, and those with binding conditions last.
    pub fn accessible_from(&self, node: &Node) -> Vec<usize> {
        let local = node
            .metadata
            .name
            .as_ref()
            .and_then(|name| self.by_node.get(name));
        let remote = self.remote.iter().filter(|number| {
            self.pool_devices[**number]
                .node_selector()
                .is_none_or(|selector| selector_matches(selector, node))
        });
        let mut all: Vec<usize> = local.into_iter().flatten().chain(remote).copied().collect();
        all.sort_by_key(|number| {
            self.pool_devices[*number]
                .device()
                .binding_conditions
                .as_ref()
                .is_some_and(|conditions| !conditions.is_empty())
        });
        all
    }

    /// If the node can access an incomplete or invalid pool, returns that pool's error. The full set of devices
    /// available to such a node is unknown.
    pub fn pool_error_on(&self, node: &Node) -> Option<&str> {
        let found = self
            .invalid_slices
            .iter()
            .find(|(slice, _)| match &slice.spec.node_name {
                Some(_) => slice.spec.node_name == node.metadata.name,
                None => slice
                    .spec
                    .node_selector
                    .as_ref()
                    .is_none_or(|selector| selector_matches(selector, node)),
            });
        found.map(|(_, error)| error.as_str())
    }
}

/// The reason why no device is allocated from a pool. The message follows the pool's name.
#[derive(Debug, thiserror::Error)]
enum PoolError {
    #[error("is incomplete: {existing} of its {announced} ResourceSlices exist")]
    Incomplete { existing: usize, announced: i64 },
    #[error("defines counter set {0} more than once")]
    DuplicateCounterSet(String),
    #[error("defines device {0} more than once")]
    DuplicateDevice(String),
    #[error(
        "is invalid: a device consumes counter {counter}, which is not defined in counter set {set}"
    )]
    UnknownCounter { counter: String, set: String },
}

/// Returns the devices in the ResourceSlices of one pool, or an error if the pool is incomplete or invalid. Appends the
/// total amount of each of the pool's shared counters and device capacities to `accounts`.
fn pool_devices(
    slices: &[&Arc<Slice>],
    accounts: &mut Vec<i128>,
) -> Result<Vec<DeviceEntry>, PoolError> {
    let mut counters = BTreeMap::new();
    for slice in slices {
        let announced = slice.spec.pool.resource_slice_count;
        if usize::try_from(announced) != Ok(slices.len()) {
            return Err(PoolError::Incomplete {
                existing: slices.len(),
                announced,
            });
        }
        for set in slice.spec.shared_counters.iter().flatten() {
            for (name, counter) in &set.counters {
                if counters.insert((&set.name, name), accounts.len()).is_some() {
                    return Err(PoolError::DuplicateCounterSet(set.name.clone()));
                }
                accounts.push(amount(&counter.value).nanos());
            }
        }
    }

    let mut entries = Vec::new();
    let mut names = BTreeSet::new();
    for slice in slices {
        for (index, device) in slice.devices().iter().enumerate() {
            if !names.insert(&device.name) {
                return Err(PoolError::DuplicateDevice(device.name.clone()));
            }
            let mut entry = DeviceEntry {
                slice: Arc::clone(slice),
                index,
                counters: Vec::new(),
                first_account: accounts.len(),
            };
            for used in device.consumes_counters.iter().flatten() {
                for (name, counter) in &used.counters {
                    let account = counters.get(&(&used.counter_set, name));
                    let account = account.ok_or_else(|| PoolError::UnknownCounter {
                        counter: name.clone(),
                        set: used.counter_set.clone(),
                    })?;
                    entry.counters.push((*account, amount(&counter.value)));
                }
            }

            accounts.extend(
                entry
                    .capacities()
                    .map(|(_, (_, capacity))| amount(&capacity.value).nanos()),
            );
            entries.push(entry);
        }
    }
    Ok(entries)
}
