//! How schedulers choose nodes: a KubeSchedulerConfiguration, which has a [`Scheduler`] for each of its profiles.
//!
//! The cluster keeps the file in a ConfigMap, so that the same one holds whichever server leads. The API refuses there what
//! this program cannot do: nothing is left out in silence.

mod arguments;
mod plugins;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde_json::Value;

use crate::kinds::Errors;
use crate::meta;
use crate::schema::{self, FieldValidation};
use crate::status::FieldError;
use crate::validate::{items, text};
use plugins::Plugins;

/// The scheduler that pods have which name none.
pub const DEFAULT: &str = "default-scheduler";

/// The ConfigMap whose only entry is the file, and its namespace.
pub const CONFIG_MAP: &str = "scheduler-config";
pub const CONFIG_NAMESPACE: &str = "kube-system";

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
/// Start of the names of its types in the tree.
const PACKAGE: &str = "io.k8s.kube-scheduler.config.v1.";

/// Settings of a program of its own, which the scheduler here is not.
const IGNORED: [&str; 9] = [
    "parallelism",
    "leaderElection",
    "clientConnection",
    "enableProfiling",
    "enableContentionProfiling",
    "percentageOfNodesToScore",
    "podInitialBackoffSeconds",
    "podMaxBackoffSeconds",
    "delayCacheUntilActive",
];

/// What there is to say about a file.
#[derive(Clone, Debug, Default)]
pub struct Diagnostics {
    pub errors: Errors,
    pub warnings: Vec<String>,
}

/// How one scheduler chooses.
#[derive(Clone, Debug, PartialEq)]
pub struct Scheduler {
    /// As pods give it in `schedulerName`.
    pub name: String,
    plugins: Plugins,
    pub fit: Fit,
    /// The resources that should be used equally.
    pub balanced: Vec<Resource>,
    /// Spreading for pods that ask for none, without selectors; `None` for the system's default.
    pub spread: Option<Vec<TopologySpreadConstraint>>,
    /// What is asked of nodes beside what a pod asks.
    pub added_affinity: Option<NodeAffinity>,
    /// What a placed pod's required affinity is worth to those it seeks, in points of preference.
    pub hard_pod_affinity_weight: i64,
    /// Whom placed pods like near them counts only for pods that have likes themselves.
    pub ignore_existing_preferred_terms: bool,
}

/// Which resources a node must have, and how what it has of them scores.
#[derive(Clone, Debug, PartialEq)]
pub struct Fit {
    /// Extended resources that no node needs to have, and domains of such.
    ignored: Vec<String>,
    ignored_groups: Vec<String>,
    pub strategy: Strategy,
    /// With their weights.
    pub resources: Vec<(Resource, i64)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    LeastAllocated,
    MostAllocated,
    /// Shares in use, in per cent and rising, with the scores there: between two of them it goes straight.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resource {
    Cpu,
    Memory,
    EphemeralStorage,
    Extended(String),
}

impl Resource {
    fn named(name: &str) -> Resource {
        match name {
            "cpu" => Resource::Cpu,
            "memory" => Resource::Memory,
            "ephemeral-storage" => Resource::EphemeralStorage,
            other => Resource::Extended(other.to_owned()),
        }
    }
}

impl Fit {
    /// Whether a node may lack an extended resource that a pod wants.
    pub fn ignores(&self, resource: &str) -> bool {
        let group = resource.split_once('/').map_or("", |(group, _)| group);
        self.ignored.iter().any(|it| it == resource)
            || self.ignored_groups.iter().any(|it| it == group)
    }
}

impl Scheduler {
    /// As a profile that says nothing.
    fn with_defaults(name: &str) -> Scheduler {
        Scheduler {
            name: name.to_owned(),
            plugins: Plugins::default(),
            fit: Fit {
                ignored: Vec::new(),
                ignored_groups: Vec::new(),
                strategy: Strategy::LeastAllocated,
                resources: vec![(Resource::Cpu, 1), (Resource::Memory, 1)],
            },
            balanced: vec![Resource::Cpu, Resource::Memory],
            spread: None,
            added_affinity: None,
            hard_pod_affinity_weight: 1,
            ignore_existing_preferred_terms: false,
        }
    }

    fn read(profile: &Value, name: &str, path: &str, diagnostics: &mut Diagnostics) -> Scheduler {
        let mut scheduler = Scheduler::with_defaults(name);
        if !profile["percentageOfNodesToScore"].is_null() {
            diagnostics.warnings.push(format!(
                "{path}.percentageOfNodesToScore is ignored: the number of scored nodes is derived from the cluster size"
            ));
        }
        scheduler.plugins =
            Plugins::read(&profile["plugins"], &format!("{path}.plugins"), diagnostics);
        arguments::read(
            &mut scheduler,
            &profile["pluginConfig"],
            &format!("{path}.pluginConfig"),
            diagnostics,
        );
        scheduler
    }

    /// Whether it heeds what a plugin has against a node.
    pub fn filters_by(&self, plugin: &str) -> bool {
        self.plugins.is_enabled(plugin)
    }

    /// Whether pods may take the place of less important ones.
    pub fn preempts(&self) -> bool {
        self.plugins.is_enabled(plugins::PREEMPTION)
    }

    /// What a plugin's scores count; 0 if they do not.
    pub fn weight(&self, plugin: &str) -> i64 {
        self.plugins.weight(plugin)
    }
}

/// All schedulers of a cluster, by name. The one that pods have which name none is always there.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedulers(BTreeMap<String, Arc<Scheduler>>);

impl Default for Schedulers {
    fn default() -> Schedulers {
        Schedulers::of([Scheduler::with_defaults(DEFAULT)])
    }
}

impl Schedulers {
    fn of(all: impl IntoIterator<Item = Scheduler>) -> Schedulers {
        let all = all.into_iter();
        Schedulers(all.map(|it| (it.name.clone(), Arc::new(it))).collect())
    }

    /// Those of a cluster that is told nothing.
    pub fn defaults() -> &'static Schedulers {
        static DEFAULTS: OnceLock<Schedulers> = OnceLock::new();
        DEFAULTS.get_or_init(Schedulers::default)
    }

    /// The one that a pod asks for, if it is there.
    pub fn named(&self, name: &str) -> Option<&Arc<Scheduler>> {
        self.0.get(if name.is_empty() { DEFAULT } else { name })
    }

    /// The same, or the default one for a pod that nobody places: it says what would be.
    pub fn or_default(&self, name: &str) -> Arc<Scheduler> {
        let found = self.named(name).or_else(|| self.named(DEFAULT)).cloned();
        found.unwrap_or_else(|| Arc::new(Scheduler::with_defaults(DEFAULT)))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Reads [`CONFIG_MAP`]. Where there are errors, the cluster is as if it were not there.
    pub fn from_config_map(object: &Value) -> (Schedulers, Diagnostics) {
        let mut diagnostics = Diagnostics::default();
        let entries = |field: &str| object[field].as_object().into_iter().flatten();
        let count = entries("data").count() + entries("binaryData").count();
        let found = match entries("data").next() {
            Some((key, Value::String(file))) if count == 1 => {
                Schedulers::read(file, &format!("data[{key}]"), &mut diagnostics)
            }
            _ => {
                let detail = format!("must have exactly one entry, containing a {KIND}");
                let error = FieldError::invalid("data", count, detail);
                diagnostics.errors.push(error);
                None
            }
        };
        let found = found.filter(|_| diagnostics.errors.is_empty());
        (found.unwrap_or_default(), diagnostics)
    }

    /// Reads a file that stands at `path`.
    fn read(file: &str, path: &str, diagnostics: &mut Diagnostics) -> Option<Schedulers> {
        let parsed = schema::parse_yaml(file.as_bytes()).and_then(|(mut value, duplicates)| {
            let definition = format!("{PACKAGE}{KIND}");
            let strict = FieldValidation::Strict;
            schema::check_type(&definition, "v1", &mut value, duplicates, strict)?;
            Ok(value)
        });
        let file = match parsed {
            Ok(file) => file,
            Err(status) => {
                let error = FieldError::invalid(path, KIND, status.message);
                diagnostics.errors.push(error);
                return None;
            }
        };
        for (field, expected) in [("apiVersion", API_VERSION), ("kind", KIND)] {
            let given = text(&file, field);
            if given != expected {
                let error =
                    FieldError::not_supported(format!("{path}.{field}"), given, &[expected]);
                diagnostics.errors.push(error);
            }
        }
        if !items(&file["extenders"]).is_empty() {
            let field = format!("{path}.extenders");
            let error = FieldError::forbidden(field, "scheduler extenders are not supported");
            diagnostics.errors.push(error);
        }
        let ignored = IGNORED.into_iter().filter(|field| !file[*field].is_null());
        let ignored: Vec<&str> = ignored.collect();
        if !ignored.is_empty() {
            diagnostics.warnings.push(format!(
                "{path}: these settings are ignored because the scheduler is embedded in the server: {}",
                ignored.join(", ")
            ));
        }
        let profiles = items(&file["profiles"]);
        let mut found = Schedulers::default();
        let mut seen: Vec<&str> = Vec::new();
        for (index, profile) in profiles.iter().enumerate() {
            let path = format!("{path}.profiles[{index}]");
            let name = match text(profile, "schedulerName") {
                "" if profiles.len() == 1 => DEFAULT,
                name => name,
            };
            let field = format!("{path}.schedulerName");
            if name.is_empty() {
                diagnostics.errors.push(FieldError::required(field, ""));
            } else if seen.contains(&name) {
                diagnostics.errors.push(FieldError::duplicate(field, name));
            }
            seen.push(name);
            let scheduler = Scheduler::read(profile, name, &path, diagnostics);
            found.0.insert(name.to_owned(), Arc::new(scheduler));
        }
        Some(found)
    }
}

/// Whether a ConfigMap is the one that is read here.
pub fn is_configuration(config_map: &Value) -> bool {
    meta::name(config_map) == CONFIG_MAP && meta::namespace(config_map) == CONFIG_NAMESPACE
}

#[cfg(test)]
mod tests;
