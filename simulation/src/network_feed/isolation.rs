//! Checks that the kernel isolates a pod by the policies that were created before it.
//!
//! The kernel's rules do not name their policies. Each generated policy therefore allows a [port of its own](marker_port)
//! from and to any address, and none allows [`CLOSED_PORT`] for an address that belongs to no pod.

use std::collections::BTreeMap;

use serde_json::Value;
use trireme_agent::portable::{Direction, PolicyRules, Protocol};

use super::oracle::isolates;
use super::workload::{CLOSED_PORT, EXTERNAL_ADDRESS, Number, marker_port, pod_address};

#[derive(Debug, thiserror::Error)]
#[error("policy-{policy} is not enforced for the {direction:?} of pod-{pod}")]
pub struct NotEnforced {
    pod: Number,
    policy: Number,
    direction: Direction,
}

/// The policies that the nodes must enforce, according to the acknowledged writes of the workload.
#[derive(Default)]
pub struct Expectations {
    /// The policies whose creation was acknowledged, and for which no update or deletion has started.
    unchanged_policies: BTreeMap<Number, Value>,
    /// For each pod, the unchanged policies that isolated it when its creation began.
    required: BTreeMap<Number, Vec<(Number, Direction)>>,
    /// How often a policy has been checked for a pod.
    pub checks: u64,
}

impl Expectations {
    pub fn after_policy_creation(&mut self, number: Number, policy: Value) {
        self.unchanged_policies.insert(number, policy);
    }

    pub fn before_policy_change(&mut self, number: Number) {
        self.unchanged_policies.remove(&number);
    }

    pub fn before_pod_creation(&mut self, number: Number, pod: &Value) {
        let required = self.required.entry(number).or_default();
        for (policy_number, policy) in &self.unchanged_policies {
            for direction in [Direction::Ingress, Direction::Egress] {
                if isolates(policy, pod, direction) {
                    required.push((*policy_number, direction));
                }
            }
        }
    }

    /// With other labels, the pod may be selected by other policies.
    pub fn before_pod_relabeling(&mut self, number: Number) {
        self.required.remove(&number);
    }

    /// Checks the rules of a pod's node. Reports each pod at most once.
    pub fn check(&mut self, pod: Number, kernel: &PolicyRules) -> Result<(), NotEnforced> {
        let mut required = self.required.remove(&pod).unwrap_or_default();
        required.retain(|(policy, _)| self.unchanged_policies.contains_key(policy));

        for &(policy, direction) in &required {
            self.checks += 1;
            let (from, to) = match direction {
                Direction::Ingress => (EXTERNAL_ADDRESS, pod_address(pod)),
                Direction::Egress => (pod_address(pod), EXTERNAL_ADDRESS),
            };
            let allows = |port| kernel.allows(from, to, Protocol::Tcp, port);
            if allows(CLOSED_PORT) || !allows(marker_port(policy)) {
                return Err(NotEnforced {
                    pod,
                    policy,
                    direction,
                });
            }
        }
        self.required.insert(pod, required);
        Ok(())
    }
}
