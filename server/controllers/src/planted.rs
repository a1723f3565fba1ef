//! Bugs that the simulator must find, each only while its switch is on. Nothing but the simulator switches one on; the
//! switches are in every build, so that what is simulated is what ships.

use std::cell::Cell;

/// A bug, and the property that catches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Bug {
    /// A StatefulSet takes away the object of a pod whose node is silent, as if nothing ran there any more. Property: a name
    /// lives once, counted on nodes.
    SilentPodReplaced = 1,
    /// A Job writes its status whatever was written since it was read. Property: every pod that ended well is counted.
    StaleJobTrusted = 1 << 1,
    /// A volume is for any claim of the name that it was reserved for. Property: nobody gets another claim's data.
    ClaimUidIgnored = 1 << 2,
    /// A budget counts on pods that were evicted, as long as the view shows them. Property: evictions leave enough pods.
    EvictionForgotten = 1 << 3,
}

/// Every planted bug with its name, for the simulator's command line.
pub const ALL: &[(Bug, &str)] = &[
    (Bug::SilentPodReplaced, "silent-pod-replaced"),
    (Bug::StaleJobTrusted, "stale-job-trusted"),
    (Bug::ClaimUidIgnored, "claim-uid-ignored"),
    (Bug::EvictionForgotten, "eviction-forgotten"),
];

impl Bug {
    /// Whose decisions it is in.
    pub fn controller(self) -> &'static str {
        match self {
            Bug::SilentPodReplaced => "statefulset-controller",
            Bug::StaleJobTrusted => "job-controller",
            Bug::ClaimUidIgnored => "persistentvolume-binder",
            Bug::EvictionForgotten => "disruption-controller",
        }
    }
}

// One a thread: a simulation is one thread, and tests beside each other do not meet.
thread_local! {
    static ON: Cell<u32> = const { Cell::new(0) };
}

/// Switches a bug on for what this thread decides.
pub fn plant(bug: Bug) {
    ON.set(ON.get() | bug as u32);
}

pub(crate) fn is_on(bug: Bug) -> bool {
    ON.get() & bug as u32 != 0
}
