//! Parses an experiment, which also validates it.

use std::time::Duration;

use serde_json::Value;
use trireme_model::meta;

use crate::field::{Field, Parsed};
use crate::http::HttpFault;
use crate::network::Scope;
use crate::selector::Selector;
use crate::{Action, NetworkFault, Stress};

/// In Chaos Mesh, a fault without a duration never ends.
const DEFAULT_DURATION: Duration = Duration::from_secs(3600);
/// A fault is copied into the annotations of its pods, which are limited to 256 KiB in all.
const MAX_SPEC_BYTES: usize = 16 << 10;

pub struct Experiment {
    pub(crate) selector: Selector,
    pub(crate) duration: Duration,
    pub(crate) action: Action,
    /// The peers of a NetworkChaos.
    pub(crate) scope: Option<Scope>,
}

impl Experiment {
    pub fn parse(object: &Value) -> Parsed<Experiment> {
        let spec = Field {
            path: "spec".into(),
            value: &object["spec"],
        };
        if spec.value.to_string().len() > MAX_SPEC_BYTES {
            return Err(trireme_model::status::FieldError::too_long("spec", MAX_SPEC_BYTES).into());
        }

        spec.get("remoteCluster").unsupported()?;
        let namespace = meta::namespace(object);
        let mut scope = None;
        let action = match meta::kind(object) {
            "NetworkChaos" => {
                scope = Some(Scope::parse(&spec, namespace)?);
                Action::Network(NetworkFault::parse(&spec)?)
            }
            "StressChaos" => Action::Stress(Stress::parse(&spec)?),
            "HTTPChaos" => Action::Http(HttpFault::parse(&spec)?.into()),
            _ => pod_action(&spec)?,
        };

        let duration = spec.get("duration").duration(DEFAULT_DURATION)?;
        Ok(Experiment {
            selector: Selector::parse(&spec, namespace)?,
            duration: if action.is_one_shot() {
                DEFAULT_DURATION
            } else {
                duration
            },
            action,
            scope,
        })
    }
}

fn pod_action(spec: &Field) -> Parsed<Action> {
    match spec.get("action").text() {
        "pod-kill" => Ok(Action::PodKill {
            grace_period_s: spec.get("gracePeriod").integer(0..=u32::MAX.into(), 0)?,
        }),
        "pod-failure" => Ok(Action::PodFailure),
        "container-kill" => {
            let names = spec.get("containerNames");
            names.ensure(
                names.is_set(),
                "container-kill needs at least one container",
            )?;
            Ok(Action::ContainerKill {
                containers: names.read()?,
            })
        }
        _ => Err(spec
            .get("action")
            .invalid("supported actions: pod-kill, pod-failure, container-kill")),
    }
}
