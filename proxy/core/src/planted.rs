//! Deliberately planted bugs that the simulator must detect, each behind a runtime switch. Only the simulator and tests
//! enable the bugs. The switches exist in every build, so that the simulator runs the same code as a release.

use std::cell::Cell;

/// A deliberate bug that can be enabled to check that the simulator detects it. Each variant names the property
/// (invariant) that the simulator should report as violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Bug {
    /// Outlier detection ejects one host more than `max_ejection_percent` allows. Property: the number of ejected hosts
    /// never exceeds that limit.
    EjectionCapOffByOne = 1,
    /// Ejected hosts are un-ejected between the periodic outlier checks (sweeps). Property: only a sweep un-ejects
    /// hosts.
    UnejectBetweenSweeps = 1 << 1,
    /// A cancelled request leaks its pending request permit. Property: an idle proxy holds no permits.
    LeakedPendingSlot = 1 << 2,
    /// A retry uses the same host as the previous attempt. Property: a retry never uses a previously attempted host.
    RetrySameHost = 1 << 3,
    /// A removed or draining endpoint still gets requests. Property: no request to a host that is
    /// not in the configuration.
    StaleEndpointAfterDrain = 1 << 4,
    /// The load balancer counts one healthy host too few when it decides whether to enter Envoy's panic mode. Property:
    /// unhealthy hosts receive no requests outside panic mode.
    PanicMiscount = 1 << 5,
    /// A connection pool that has reached the connection limit still opens a connection for each pending request.
    /// Property: the number of connections stays within the limit, except that each host may have one connection.
    HalfOpenStampede = 1 << 6,
    /// The retry budget admits one retry too many. Property: the number of retries never exceeds the budget.
    BudgetOverflow = 1 << 7,
    /// Routes are updated before the clusters that they refer to. Property: configuration is never partially applied.
    NonAtomicSubsetSwitch = 1 << 8,
    /// The proxy accepts any certificate issued in the mesh from an upstream endpoint, regardless of the identity in
    /// the certificate. Property: requests reach only their intended workload.
    AnyServerIdentity = 1 << 9,
    /// A workload certificate is not renewed until the stream that delivered the certificate has ended. Property: no
    /// certificate expires while the control plane servers are reachable.
    NoRenewal = 1 << 10,
    /// Plaintext connections are served by the TLS filter chain. Property: no client without an identity reaches a
    /// workload with strict mTLS.
    PlaintextAccepted = 1 << 11,
}

/// Every planted bug with its name, for the simulator's command line.
pub const ALL: &[(Bug, &str)] = &[
    (Bug::EjectionCapOffByOne, "ejection-cap-off-by-one"),
    (Bug::UnejectBetweenSweeps, "uneject-between-sweeps"),
    (Bug::LeakedPendingSlot, "leaked-pending-slot"),
    (Bug::RetrySameHost, "retry-same-host"),
    (Bug::StaleEndpointAfterDrain, "stale-endpoint-after-drain"),
    (Bug::PanicMiscount, "panic-miscount"),
    (Bug::HalfOpenStampede, "half-open-stampede"),
    (Bug::BudgetOverflow, "budget-overflow"),
    (Bug::NonAtomicSubsetSwitch, "non-atomic-subset-switch"),
    (Bug::AnyServerIdentity, "any-server-identity"),
    (Bug::NoRenewal, "no-renewal"),
    (Bug::PlaintextAccepted, "plaintext-let-in"),
];

// The bit set of enabled bugs. It is thread-local, because a simulation runs on one thread and parallel tests must not
// affect each other.
thread_local! {
    static ON: Cell<u32> = const { Cell::new(0) };
}

/// Enables or disables a bug for the current thread.
pub fn set(bug: Bug, on: bool) {
    ON.set(if on {
        ON.get() | bug as u32
    } else {
        ON.get() & !(bug as u32)
    });
}

/// Returns true if the bug is enabled on the current thread.
#[must_use]
pub fn is_enabled(bug: Bug) -> bool {
    ON.get() & bug as u32 != 0
}
