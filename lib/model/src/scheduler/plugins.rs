//! The supported kube-scheduler plugins, and which of them a profile enables.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::Diagnostics;
use crate::json::{items, text};
use crate::status::FieldError;
use crate::validate::not_negative;

pub(super) const PREEMPTION: &str = "DefaultPreemption";

/// The extension points that a plugin implements.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Filters,
    /// A score plugin, with its default weight.
    Scores(i64),
    FiltersAndScores(i64),
    Preempts,
    /// A plugin that cannot be disabled, because pods could not be bound correctly without it.
    Required,
}

/// The kube-scheduler plugins that Trireme supports, each with its `Role` in scheduling.
const SUPPORTED: [(&str, Role); 20] = [
    ("Coscheduling", Role::Required),
    ("DefaultBinder", Role::Required),
    (PREEMPTION, Role::Preempts),
    ("DynamicResources", Role::FiltersAndScores(2)),
    ("GangScheduling", Role::Required),
    ("ImageLocality", Role::Scores(1)),
    ("InterPodAffinity", Role::FiltersAndScores(2)),
    ("NodeAffinity", Role::FiltersAndScores(2)),
    ("NodeDeclaredFeatures", Role::Filters),
    ("NodeName", Role::Required),
    ("NodePorts", Role::Filters),
    ("NodeResourcesBalancedAllocation", Role::Scores(1)),
    ("NodeResourcesFit", Role::FiltersAndScores(1)),
    ("NodeUnschedulable", Role::Filters),
    ("PodTopologySpread", Role::FiltersAndScores(2)),
    ("PrioritySort", Role::Required),
    ("SchedulingGates", Role::Required),
    ("TaintToleration", Role::FiltersAndScores(3)),
    ("VolumeBinding", Role::Required),
    ("VolumeRestrictions", Role::Filters),
];

/// Upstream plugins whose checks always run as part of `VolumeBinding`. A profile may disable them, which has no effect.
const ALWAYS_ENABLED: [&str; 2] = ["NodeVolumeLimits", "VolumeZone"];

/// The scheduler extension points at which a profile can disable a plugin. Enabling or disabling a plugin at any other
/// extension point has no effect by itself.
const FILTER: &str = "filter";
const POST_FILTER: &str = "postFilter";
const SCORE: &str = "score";
const MULTI_POINT: &str = "multiPoint";
const POINTS: [&str; 4] = [FILTER, POST_FILTER, SCORE, MULTI_POINT];

impl Role {
    fn implements(self, point: &str) -> bool {
        match (self, point) {
            (Role::Filters | Role::FiltersAndScores(_), FILTER) => true,
            (Role::Scores(_) | Role::FiltersAndScores(_), SCORE) => true,
            (Role::Preempts, POST_FILTER) => true,
            (Role::Required, _) => true,
            (_, point) => ![FILTER, POST_FILTER, SCORE].contains(&point),
        }
    }
}

fn role(name: &str) -> Option<Role> {
    let found = SUPPORTED.iter().find(|(supported, _)| *supported == name);
    found.map(|(_, role)| *role)
}

/// The plugin settings of a profile.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Plugins {
    /// Names of the plugins whose filter or preemption step the scheduling profile disables.
    disabled: BTreeSet<&'static str>,
    /// The weights of the score plugins.
    weights: BTreeMap<&'static str, i64>,
}

impl Default for Plugins {
    fn default() -> Plugins {
        Plugins::from_config(&Value::Null)
    }
}

impl Plugins {
    pub fn read(plugins: &Value, path: &str, diagnostics: &mut Diagnostics) -> Plugins {
        for (point, set) in plugins.as_object().into_iter().flatten() {
            check(point, set, &format!("{path}.{point}"), diagnostics);
        }
        Plugins::from_config(plugins)
    }

    fn from_config(plugins: &Value) -> Plugins {
        let mut found = Plugins {
            disabled: BTreeSet::new(),
            weights: BTreeMap::new(),
        };
        for (name, role) in SUPPORTED {
            let point = match role {
                Role::Filters | Role::FiltersAndScores(_) => Some(FILTER),
                Role::Preempts => Some(POST_FILTER),
                Role::Scores(_) | Role::Required => None,
            };
            if point.is_some_and(|point| weight(plugins, point, name, 1) == 0) {
                found.disabled.insert(name);
            }
            if let Role::Scores(default) | Role::FiltersAndScores(default) = role {
                let weight = weight(plugins, SCORE, name, default);
                found.weights.insert(name, weight);
            }
        }
        found
    }

    pub fn is_enabled(&self, name: &str) -> bool {
        !self.disabled.contains(name)
    }

    pub fn weight(&self, name: &str) -> i64 {
        self.weights.get(name).copied().unwrap_or(0)
    }
}

/// Returns a scheduler plugin's weight at the extension point `point`, or 0 if the plugin is disabled there. Settings
/// for `point` take precedence over `multiPoint`.
fn weight(plugins: &Value, point: &str, name: &str, default: i64) -> i64 {
    for point in [point, MULTI_POINT] {
        let set = &plugins[point];
        let mut enabled = items(&set["enabled"]).iter();
        if let Some(plugin) = enabled.find(|plugin| text(plugin, "name") == name) {
            let configured = plugin["weight"].as_i64().filter(|weight| *weight > 0);
            return configured.unwrap_or(1);
        }
        let mut disabled = items(&set["disabled"]).iter();
        if disabled.any(|plugin| [name, "*"].contains(&text(plugin, "name"))) {
            return 0;
        }
    }
    default
}

fn check(point: &str, set: &Value, path: &str, diagnostics: &mut Diagnostics) {
    let supported = SUPPORTED.map(|(name, _)| name);
    let mut seen = BTreeSet::new();
    for (index, plugin) in items(&set["enabled"]).iter().enumerate() {
        let path = format!("{path}.enabled[{index}]");
        let name = text(plugin, "name");
        let field = format!("{path}.name");
        let errors = &mut diagnostics.errors;
        match role(name) {
            None => errors.push(FieldError::not_supported(field, name, &supported)),
            Some(role) if !role.implements(point) => {
                let detail = format!("does not implement the {point} extension point");
                errors.push(FieldError::invalid(field, name, detail));
            }
            Some(_) if !seen.insert(name) => errors.push(FieldError::duplicate(field, name)),
            Some(_) => {}
        }
        not_negative(plugin, &path, &["weight"], errors);
    }

    let disabled = items(&set["disabled"]);
    for (index, plugin) in disabled.iter().enumerate() {
        let name = text(plugin, "name");
        let field = format!("{path}.disabled[{index}].name");
        let errors = &mut diagnostics.errors;
        match role(name) {
            _ if name == "*" || ALWAYS_ENABLED.contains(&name) => {}
            None => errors.push(FieldError::not_supported(field, name, &supported)),
            Some(Role::Required) => {
                let detail = "this plugin is required and cannot be disabled";
                errors.push(FieldError::invalid(field, name, detail));
            }
            Some(_) => {}
        }
    }

    if !disabled.is_empty() && !POINTS.contains(&point) {
        diagnostics.warnings.push(format!(
            "{path}.disabled is ignored: plugins can only be disabled at these extension points: {}",
            POINTS.join(", ")
        ));
    }
}
