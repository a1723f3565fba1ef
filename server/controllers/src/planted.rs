//! Deliberately injected bugs, which are used to check that the simulator can detect real bugs of the same kind. An
//! injected bug has no effect unless it is enabled, and only the simulator enables these bugs. They are compiled into
//! every build, so that the simulator runs the same code that is released.

use std::cell::Cell;

/// An injected bug. Each variant names the simulation property that detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Bug {
    /// The StatefulSet controller force-deletes a pod on an unreachable node, although the pod may still be running.
    /// The simulator detects this bug by checking that at most one pod with a given name runs across all nodes.
    SilentPodReplaced = 1,
    /// The Job controller writes a Job's status without a resource version precondition. The simulator detects this bug
    /// by checking that every succeeded pod is counted.
    StaleJobTrusted = 1 << 1,
    /// A PV that is reserved for a PVC matches any PVC of the same name, regardless of UID. The simulator detects this
    /// bug by checking that no PVC gets another PVC's data.
    ClaimUidIgnored = 1 << 2,
    /// The disruption controller counts evicted pods as healthy until its cache shows the eviction. The simulator
    /// detects this bug by checking that evictions leave enough pods running.
    EvictionForgotten = 1 << 3,
}

/// All injected bugs with their names on the simulator's command line.
pub const ALL: &[(Bug, &str)] = &[
    (Bug::SilentPodReplaced, "silent-pod-replaced"),
    (Bug::StaleJobTrusted, "stale-job-trusted"),
    (Bug::ClaimUidIgnored, "claim-uid-ignored"),
    (Bug::EvictionForgotten, "eviction-forgotten"),
];

impl Bug {
    /// Returns the name of the controller that contains the bug.
    pub fn controller(self) -> &'static str {
        match self {
            Bug::SilentPodReplaced => "statefulset-controller",
            Bug::StaleJobTrusted => "job-controller",
            Bug::ClaimUidIgnored => "persistentvolume-binder",
            Bug::EvictionForgotten => "disruption-controller",
        }
    }
}

// The bit set of injected bugs that are enabled. It is thread-local, because a simulation runs on one thread and
// parallel tests must not affect each other.
thread_local! {
    static ON: Cell<u32> = const { Cell::new(0) };
}

/// Enables a bug on the current thread.
pub fn plant(bug: Bug) {
    ON.set(ON.get() | bug as u32);
}

pub(crate) fn is_on(bug: Bug) -> bool {
    ON.get() & bug as u32 != 0
}
