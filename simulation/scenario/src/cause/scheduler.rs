//! Parses the scheduler's message in the `PodScheduled` condition of a pod.

/// Separates the reasons why no node fits from those why preemption does not help.
const PREEMPTION_PREFIX: &str = " preemption:";
/// The phrases with which the scheduler reports each failed predicate.
const PHRASES: [(&str, Predicate); 8] = [
    ("ReadWriteOncePod", Predicate::ReadWriteOncePod),
    ("anti-affinity", Predicate::PodAntiAffinity),
    ("pod affinity", Predicate::PodAffinity),
    ("topology spread", Predicate::TopologySpread),
    ("free ports", Predicate::HostPorts),
    ("Insufficient", Predicate::Resources),
    ("volume", Predicate::Volumes),
    ("Volume", Predicate::Volumes),
];

/// A requirement of a pod that a node can fail.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Predicate {
    ReadWriteOncePod,
    PodAntiAffinity,
    PodAffinity,
    TopologySpread,
    HostPorts,
    Resources,
    Volumes,
}

/// The reasons why the scheduler has found no node for a pod.
pub(crate) struct Unschedulable {
    /// The part of the message that explains why no node fits.
    pub(crate) reasons: String,
    /// The predicates that the nodes fail as they are.
    pub(crate) failed: Vec<Predicate>,
    /// The predicates that the nodes would fail without their pods of lower priority.
    failed_after_preemption: Vec<Predicate>,
}

impl Unschedulable {
    pub(crate) fn parse(message: &str) -> Unschedulable {
        let (reasons, preemption) = message
            .split_once(PREEMPTION_PREFIX)
            .unwrap_or((message, ""));
        Unschedulable {
            reasons: reasons.into(),
            failed: predicates_in(reasons),
            failed_after_preemption: predicates_in(preemption),
        }
    }

    /// Returns true if a node fails a predicate, with or without preemption.
    pub(crate) fn involves(&self, predicate: Predicate) -> bool {
        self.failed.contains(&predicate) || self.failed_after_preemption.contains(&predicate)
    }
}

fn predicates_in(text: &str) -> Vec<Predicate> {
    PHRASES
        .into_iter()
        .filter(|(phrase, _)| text.contains(phrase))
        .map(|(_, predicate)| predicate)
        .collect()
}
