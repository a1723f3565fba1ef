//! KubeSchedulerConfiguration: parses the file into one [`Scheduler`] per profile.
//!
//! The file is stored in a ConfigMap, so that the same configuration applies regardless of which server is the leader.
//! The API rejects unsupported settings when the ConfigMap is written; nothing is silently ignored.

mod arguments;
mod plugins;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde_json::Value;

use crate::json::{items, text};
use crate::meta;
use crate::schema::{self, FieldValidation};
use crate::status::{Errors, FieldError};
use plugins::Plugins;

/// The scheduler for pods that do not set `schedulerName`.
pub const DEFAULT: &str = "default-scheduler";

/// Name of the ConfigMap whose only entry is the configuration file.
pub const CONFIG_MAP: &str = "scheduler-config";
pub const CONFIG_NAMESPACE: &str = "kube-system";

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
/// Prefix of the OpenAPI type names of KubeSchedulerConfiguration and its nested types.
const PACKAGE: &str = "io.k8s.kube-scheduler.config.v1.";

/// KubeSchedulerConfiguration fields that are ignored. They configure a standalone kube-scheduler process and do not
/// apply to the embedded scheduler.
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

/// Errors and warnings from parsing a configuration.
#[derive(Clone, Debug, Default)]
pub struct Diagnostics {
    pub errors: Errors,
    pub warnings: Vec<String>,
}

/// One scheduling profile.
#[derive(Clone, Debug, PartialEq)]
pub struct Scheduler {
    /// The name that pods use in `schedulerName`.
    pub name: String,
    plugins: Plugins,
    pub fit: Fit,
    /// The resources that NodeResourcesBalancedAllocation balances.
    pub balanced: Vec<Resource>,
    /// Default topology spread constraints, without selectors, for pods that define none. `None` selects the system
    /// defaults.
    pub spread: Option<Vec<TopologySpreadConstraint>>,
    /// Node affinity that applies to every pod, in addition to the pod's own node affinity.
    pub added_affinity: Option<NodeAffinity>,
    /// `hardPodAffinityWeight`: the score that a node gains when the incoming pod matches a required affinity term of
    /// an existing pod.
    pub hard_pod_affinity_weight: i64,
    /// `ignorePreferredTermsOfExistingPods`: if true, the preferred affinity and anti-affinity terms of existing pods
    /// are scored only if the incoming pod also has preferred terms.
    pub ignore_existing_preferred_terms: bool,
}

/// Arguments of the NodeResourcesFit plugin.
#[derive(Clone, Debug, PartialEq)]
pub struct Fit {
    /// Extended resources that the NodeResourcesFit filter does not check. `ignored_groups` excludes whole resource
    /// groups in the same way.
    ignored: Vec<String>,
    ignored_groups: Vec<String>,
    pub strategy: Strategy,
    /// The resources by which the NodeResourcesFit plugin scores a node, each with its weight.
    pub resources: Vec<(Resource, i64)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    LeastAllocated,
    MostAllocated,
    /// Scores a node with a piecewise linear function of its utilization. The points are (utilization percentage,
    /// score), in increasing order of utilization.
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
    fn from_name(name: &str) -> Resource {
        match name {
            "cpu" => Resource::Cpu,
            "memory" => Resource::Memory,
            "ephemeral-storage" => Resource::EphemeralStorage,
            other => Resource::Extended(other.to_owned()),
        }
    }
}

impl Fit {
    /// Returns true if the NodeResourcesFit filter is configured to ignore this extended resource.
    pub fn ignores(&self, resource: &str) -> bool {
        let group = resource.split_once('/').map_or("", |(group, _)| group);
        self.ignored.iter().any(|ignored| ignored == resource)
            || self.ignored_groups.iter().any(|ignored| ignored == group)
    }
}

impl Scheduler {
    /// Returns a profile with default settings.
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

    /// Returns true if the plugin's filter is enabled.
    pub fn filters_by(&self, plugin: &str) -> bool {
        self.plugins.is_enabled(plugin)
    }

    /// Returns true if preemption is enabled.
    pub fn preempts(&self) -> bool {
        self.plugins.is_enabled(plugins::PREEMPTION)
    }

    /// Returns a plugin's score weight, or 0 if its scoring is disabled.
    pub fn weight(&self, plugin: &str) -> i64 {
        self.plugins.weight(plugin)
    }
}

/// All scheduling profiles of a cluster, by name. The default scheduler is always present.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedulers(BTreeMap<String, Arc<Scheduler>>);

impl Default for Schedulers {
    fn default() -> Schedulers {
        Schedulers::from_profiles([Scheduler::with_defaults(DEFAULT)])
    }
}

impl Schedulers {
    fn from_profiles(all: impl IntoIterator<Item = Scheduler>) -> Schedulers {
        let all = all.into_iter();
        Schedulers(
            all.map(|scheduler| (scheduler.name.clone(), Arc::new(scheduler)))
                .collect(),
        )
    }

    /// Returns the profiles that apply when the cluster has no scheduler configuration.
    pub fn defaults() -> &'static Schedulers {
        static DEFAULTS: OnceLock<Schedulers> = OnceLock::new();
        DEFAULTS.get_or_init(Schedulers::default)
    }

    /// Returns the profile for a pod's `schedulerName`, if it exists.
    pub fn get(&self, name: &str) -> Option<&Arc<Scheduler>> {
        self.0.get(if name.is_empty() { DEFAULT } else { name })
    }

    /// Returns the profile with this name, or the default profile if there is no such profile. The fallback lets
    /// callers explain where a pod could be scheduled even if the pod's `schedulerName` matches no profile.
    pub fn or_default(&self, name: &str) -> Arc<Scheduler> {
        let found = self.get(name).or_else(|| self.get(DEFAULT)).cloned();
        found.unwrap_or_else(|| Arc::new(Scheduler::with_defaults(DEFAULT)))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Parses the scheduling profiles from the scheduler's ConfigMap ([`CONFIG_MAP`]). If the configuration has errors,
    /// returns the default profiles together with the errors.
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

    /// Parses a configuration file. `path` is the field path for errors.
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
            let actual = text(&file, field);
            if actual != expected {
                let error =
                    FieldError::not_supported(format!("{path}.{field}"), actual, &[expected]);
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

/// Returns true if the ConfigMap is the scheduler configuration.
pub fn is_configuration(config_map: &Value) -> bool {
    meta::name(config_map) == CONFIG_MAP && meta::namespace(config_map) == CONFIG_NAMESPACE
}

#[cfg(test)]
mod tests;
