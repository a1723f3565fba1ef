//! Parses an experiment, which also validates it.

use std::time::Duration;

use serde_json::Value;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_model::status::FieldError;

use crate::fault::Action;
use crate::field::{Field, FieldResult};
use crate::http::HttpFault;
use crate::network::NetworkFault;
use crate::peers::Peers;
use crate::selector::Selector;
use crate::stress::Stress;

/// The duration of an experiment that specifies none. In Chaos Mesh, such an experiment never ends.
const DEFAULT_DURATION: Duration = Duration::from_secs(3600);
/// A fault is copied into the annotations of its pods, which are limited to 256 KiB in total.
const MAX_SPEC_BYTES: usize = 16 << 10;

/// Returns the kinds of experiments: PodChaos, NetworkChaos, StressChaos and HTTPChaos.
pub fn experiment_kinds() -> [&'static Kind; 4] {
    [
        kinds::POD_CHAOS,
        kinds::NETWORK_CHAOS,
        kinds::STRESS_CHAOS,
        kinds::HTTP_CHAOS,
    ]
}

/// The validated spec of an experiment of any kind.
pub struct Experiment {
    pub(crate) selector: Selector,
    /// The time from the experiment's creation until its faults end.
    pub(crate) duration: Duration,
    pub(crate) action: Action,
    /// The other end of the affected traffic. Only a NetworkChaos has it.
    pub(crate) peers: Option<Peers>,
}

impl Experiment {
    /// Parses an object of one of the [`experiment_kinds`]. Returns the error for the first invalid field.
    pub fn parse(object: &Value) -> Result<Experiment, Box<FieldError>> {
        if object["spec"].to_string().len() > MAX_SPEC_BYTES {
            return Err(FieldError::too_long("spec", MAX_SPEC_BYTES).into());
        }
        let spec = Field::spec_of(object);
        spec.get("remoteCluster").reject_as_unsupported()?;

        let namespace = meta::namespace(object);
        let mut peers = None;
        let action = match meta::kind(object) {
            "NetworkChaos" => {
                peers = Some(Peers::parse(&spec, namespace)?);
                Action::Network(NetworkFault::parse(&spec)?)
            }
            "StressChaos" => Action::Stress(Stress::parse(&spec)?),
            "HTTPChaos" => Action::Http(Box::new(HttpFault::parse(&spec)?)),
            _ => parse_pod_action(&spec)?,
        };

        // A one-shot action ignores `duration`, but the field must still be valid.
        let duration = match spec.get("duration").duration()? {
            Some(duration) if !action.is_one_shot() => duration,
            _ => DEFAULT_DURATION,
        };

        Ok(Experiment {
            selector: Selector::parse(&spec, namespace)?,
            duration,
            action,
            peers,
        })
    }
}

/// Parses the action of a PodChaos.
fn parse_pod_action(spec: &Field) -> FieldResult<Action> {
    let action = spec.get("action");
    match action.text() {
        "pod-kill" => {
            let grace_period_s = spec
                .get("gracePeriod")
                .optional_integer(0..=u32::MAX.into())?;
            Ok(Action::PodKill {
                grace_period_s: grace_period_s.unwrap_or(0),
            })
        }
        "pod-failure" => Ok(Action::PodFailure),
        "container-kill" => {
            let names = spec.get("containerNames");
            names.require("container-kill needs at least one container")?;
            Ok(Action::ContainerKill {
                containers: names.deserialize()?,
            })
        }
        _ => Err(action.error("supported actions: pod-kill, pod-failure, container-kill")),
    }
}
