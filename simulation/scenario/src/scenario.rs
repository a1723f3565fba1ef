//! The scenario file; see `docs/testing/scenarios.md`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::location::line_of;
use crate::{InputError, Manifests, Millis, Percent};

pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Scenario {
    pub duration: Millis,
    pub(crate) nodes: Vec<NodeGroup>,
    /// The behaviour of each workload's main container.
    pub applications: BTreeMap<String, Application>,
    pub load: Vec<Load>,
    pub faults: Vec<Fault>,
    pub expectations: Vec<Expectation>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct NodeGroup {
    pub zone: String,
    pub count: u32,
    pub cpu: String,
    pub memory: String,
    /// Other allocatable resources, such as GPUs and huge pages.
    pub resources: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Application {
    /// The median and the 99th percentile of a log-normal distribution.
    pub latency: Millis,
    pub latency_p99: Option<Millis>,
    /// The number of requests that a pod handles at once, and the number that can wait.
    pub capacity: u32,
    pub queue: u32,
    pub error_rate: Percent,
    pub startup: Millis,
    /// How long a pod accepts requests after SIGTERM.
    pub shutdown: Millis,
    /// The Services that each request calls in order, and the timeout of each call.
    pub calls: Vec<String>,
    pub timeout: Millis,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Load {
    pub service: String,
    pub rate: f64,
    pub timeout: Millis,
    pub service_account: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultType {
    NodeLoss,
    NodePartition,
    ZoneLoss,
    LeaderLoss,
    LeaderPartition,
    Rollout,
    PodKill,
    PodFailure,
    Latency,
    Errors,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Fault {
    #[serde(rename = "type")]
    pub fault_type: FaultType,
    /// A node, a zone or a workload. Without it, the seed chooses one.
    pub target: Option<String>,
    pub at: Option<Millis>,
    /// The number of occurrences at times that the seed chooses.
    pub random: Option<u32>,
    #[serde(rename = "for")]
    pub length: Option<Millis>,
    pub pods: Option<u32>,
    pub delay: Option<Millis>,
    pub status: Option<u16>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Expectation {
    pub service: Option<String>,
    pub workload: Option<String>,
    pub success_rate: Option<Percent>,
    pub latency_p99: Option<Millis>,
    pub recovery: Option<Millis>,
    pub ready_replicas: Option<u64>,
    pub from: Millis,
    pub guard: bool,
}

impl Scenario {
    /// Parses and validates a scenario, and fills in the sections that it omits. Its nodes are added to `manifests`,
    /// unless those already have nodes.
    pub fn load(
        file: &str,
        bytes: &[u8],
        manifests: &mut Manifests,
    ) -> Result<Scenario, InputError> {
        let error = |line, message| InputError {
            location: format!("{file}:{line}"),
            message,
        };
        let text = trireme_model::schema::decode_text(bytes).map_err(|it| error(1, it.message))?;
        let mut scenario: Scenario = trireme_yaml::from_str(&text).map_err(|cause| {
            let message = cause.to_string();
            let message = message
                .rsplit_once(" at line ")
                .map_or(&*message, |it| it.0);
            error(cause.location().map_or(1, |it| it.line()), message.into())
        })?;

        let (written, duplicates) =
            trireme_model::schema::parse_yaml(bytes).map_err(|it| error(1, it.message))?;
        if let Some(duplicate) = duplicates.into_iter().next() {
            return Err(error(
                line_of(&text, duplicate.split('"').nth(1).unwrap_or_default()),
                duplicate,
            ));
        }

        if !written.is_object() {
            return Err(error(1, "the scenario is empty".into()));
        }
        let located = |(path, message): (String, String)| {
            error(line_of(&text, &path), format!("{path}: {message}"))
        };
        scenario.validate_nodes().map_err(located)?;
        if manifests.nodes().next().is_none() {
            scenario
                .node_objects()
                .into_iter()
                .try_for_each(|it| manifests.add(file, it))?;
        } else if !scenario.nodes.is_empty() {
            manifests
                .notes
                .insert("The cluster's own nodes replace those of the scenario.".into());
        }

        scenario.fill_defaults(&written, manifests);
        scenario.validate(manifests).map_err(located)?;
        Ok(scenario)
    }

    fn node_objects(&self) -> Vec<Value> {
        let groups = if self.nodes.is_empty() {
            &crate::defaults::nodes()
        } else {
            &self.nodes
        };
        let mut counts = BTreeMap::new();
        let each = groups
            .iter()
            .flat_map(|it| std::iter::repeat_n(it, it.count as usize));
        each.map(|group| {
            let name = format!("{}-{}", group.zone, counts.entry(&group.zone).and_modify(|it| *it += 1).or_insert(1));
            let mut labels = json!({
                ZONE_LABEL: group.zone, "kubernetes.io/hostname": name,
                "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
                "beta.kubernetes.io/os": "linux", "beta.kubernetes.io/arch": "amd64",
            });
            group.labels.iter().for_each(|(key, value)| labels[key] = json!(value));
            let mut resources = json!({"cpu": group.cpu, "memory": group.memory, "pods": "250", "ephemeral-storage": "1Ti"});
            group.resources.iter().for_each(|(name, amount)| resources[name] = json!(amount));
            json!({
                "apiVersion": "v1", "kind": "Node",
                "metadata": {"name": name, "labels": labels, "annotations": {trireme_model::volumes::DIRECTORY: "/volumes"}},
                "status": {"capacity": resources, "allocatable": resources},
            })
        }).collect()
    }
}
