//! The fault that the controller passes to a node in a pod annotation.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::http::HttpFault;
use crate::{NetworkFault, Stress};

/// Followed by an experiment's UID, the name of the annotation with its [`Fault`]. Only `system:masters` can set it.
pub const FAULT_PREFIX: &str = "fault.chaos.trireme.io/";
/// Followed by an experiment's UID, the name of the annotation in which the node reports [`INJECTED`] or an error.
pub const RESULT_PREFIX: &str = "result.chaos.trireme.io/";
pub const INJECTED: &str = "Injected";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// The experiment, as `KIND/NAME`.
    pub experiment: String,
    pub until: Timestamp,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Action {
    PodKill { grace_period_s: u64 },
    PodFailure,
    ContainerKill { containers: Vec<String> },
    Network(NetworkFault),
    Stress(Stress),
    Http(Box<HttpFault>),
}

impl Action {
    /// Returns true if the action happens once, and has nothing to undo.
    pub fn is_one_shot(&self) -> bool {
        matches!(self, Action::PodKill { .. } | Action::ContainerKill { .. })
    }
}

impl Fault {
    /// Returns the unexpired faults in a pod's annotations, each with its experiment's UID.
    pub fn active(
        annotations: Option<&BTreeMap<String, String>>,
        now: Timestamp,
    ) -> Vec<(String, Fault)> {
        let faults = annotations.into_iter().flatten().filter_map(|(key, json)| {
            Some((
                key.strip_prefix(FAULT_PREFIX)?.to_owned(),
                serde_json::from_str::<Fault>(json).ok()?,
            ))
        });
        faults.filter(|(_, fault)| fault.until > now).collect()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = match &self.action {
            Action::PodKill { .. } => "pod-kill",
            Action::PodFailure => "pod-failure",
            Action::ContainerKill { .. } => "container-kill",
            Action::Network(network) => network.qdisc.as_deref().unwrap_or("partition"),
            Action::Stress(_) => "stress",
            Action::Http(_) => "HTTP fault",
        };
        write!(f, "{} ({action})", self.experiment)
    }
}
