//! How the classes of pods share the processor when it is short: those that asked for nothing get next to nothing, and
//! the others what they asked for, whatever class they are of.
//!
//! Guaranteed pods lie beside the two classes' own cgroups, so each of these weighs as much as its pods together.

use std::sync::{Mutex, PoisonError};

use crate::cgroup::{Cgroup, Qos};
use crate::error::ContainerError;
use crate::hierarchy::is_unified;

/// The kernel's smallest and largest: `cpu.weight` and `cpu.shares`.
const V2_WEIGHT: (&str, u64, u64) = ("cpu.weight", 1, 10_000);
const V1_SHARES: (&str, u64, u64) = ("cpu.shares", 2, 262_144);

/// Whoever weighs last has seen all pods that were there before.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// Gives the cgroup of a class, `parent`, the weight of the pods below it. Pods that are Guaranteed have none.
pub(crate) fn update_qos_weight(parent: &Cgroup, class: Qos) -> Result<(), ContainerError> {
    let (file, min, max) = if is_unified() { V2_WEIGHT } else { V1_SHARES };
    let _guard = UPDATE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let weight = match class {
        Qos::Guaranteed => return Ok(()),
        Qos::BestEffort => min,
        Qos::Burstable => parent.sum_over_children("cpu", file).clamp(min, max),
    };
    parent.write("cpu", file, &weight.to_string())
}
