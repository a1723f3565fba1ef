//! CPU weights of the QoS cgroups. Under contention, BestEffort pods get almost no CPU, and all other pods get CPU in
//! proportion to their requests.
//!
//! The cgroups of Guaranteed pods are siblings of the Burstable and BestEffort cgroups, and compete with them for CPU.
//! The weight of each of these two QoS cgroups must therefore equal the combined weight of the pods in it.

use std::sync::Mutex;

use trireme_sync::lock;

use crate::cgroup::{Cgroup, Qos};
use crate::error::ContainerError;
use crate::hierarchy::is_unified;

/// A cgroup file that sets the CPU weight, with the range of its values.
pub(crate) struct WeightFile {
    pub name: &'static str,
    pub min: u64,
    pub max: u64,
}

const V2_WEIGHT: WeightFile = WeightFile {
    name: "cpu.weight",
    min: 1,
    max: 10_000,
};
pub(crate) const V1_SHARES: WeightFile = WeightFile {
    name: "cpu.shares",
    min: 2,
    max: 262_144,
};

/// Serializes updates of the QoS cgroups' CPU weights, so that the last update accounts for every pod that was created
/// before it.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// Sets the CPU weight of `parent`, the cgroup that holds all pods of one QoS class. Burstable gets the sum of its
/// pods' weights, and BestEffort gets the minimum. Does nothing for Guaranteed pods, which have no such cgroup.
/// Returns true if the weight was different.
pub(crate) fn update_qos_weight(parent: &Cgroup, class: Qos) -> Result<bool, ContainerError> {
    let WeightFile {
        name: file,
        min,
        max,
    } = if is_unified() { V2_WEIGHT } else { V1_SHARES };
    let _guard = lock(&UPDATE_LOCK);
    let weight = match class {
        Qos::Guaranteed => return Ok(false),
        Qos::BestEffort => min,
        Qos::Burstable => parent.sum_over_children("cpu", file).clamp(min, max),
    };
    let weight = weight.to_string();
    if parent.read("cpu", file).as_ref() == Some(&weight) {
        return Ok(false);
    }
    parent.write("cpu", file, &weight).map(|()| true)
}
