//! Plugin arguments of a scheduling profile (`pluginConfig`).

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use serde_json::{Value, json};

use super::{API_VERSION, Diagnostics, PACKAGE, Resource, Scheduler, Strategy};
use crate::json::{items, text};
use crate::schema::{self, FieldValidation};
use crate::status::Status;
use crate::status::{Errors, FieldError};
use crate::typed::Typed;
use crate::validate::scheduling;

/// The scheduler plugins that accept arguments in a profile's `pluginConfig`.
const CONFIGURABLE: [&str; 8] = [
    "Coscheduling",
    "DefaultPreemption",
    "InterPodAffinity",
    "NodeAffinity",
    "NodeResourcesBalancedAllocation",
    "NodeResourcesFit",
    "PodTopologySpread",
    "VolumeBinding",
];

/// Maximum score of a point in a `requestedToCapacityRatio` shape. Such scores are scaled to the node score range of 0
/// to 100.
const MAX_SHAPE_SCORE: i64 = 10;
const MAX_SCORE: i64 = 100;

pub(super) fn read(
    scheduler: &mut Scheduler,
    list: &Value,
    path: &str,
    diagnostics: &mut Diagnostics,
) {
    let mut seen: Vec<&str> = Vec::new();
    for (index, config) in items(list).iter().enumerate() {
        let path = format!("{path}[{index}]");
        let name = text(config, "name");
        let field = format!("{path}.name");
        if !CONFIGURABLE.contains(&name) {
            let error = FieldError::not_supported(field, name, &CONFIGURABLE);
            diagnostics.errors.push(error);
            continue;
        }
        if seen.contains(&name) {
            diagnostics.errors.push(FieldError::duplicate(field, name));
        }
        seen.push(name);
        let path = format!("{path}.args");
        match checked_args(name, &config["args"]) {
            Ok(args) => apply(scheduler, name, &args, &path, diagnostics),
            Err(error) => {
                diagnostics
                    .errors
                    .push(FieldError::invalid(path, name, error.to_string()))
            }
        }
    }
}

/// The reason that a plugin's arguments do not have the plugin's `<Plugin>Args` type.
#[derive(Debug, thiserror::Error)]
enum InvalidArgs {
    #[error("{field} is {specified:?} and must be {expected:?}")]
    WrongType {
        field: &'static str,
        specified: String,
        expected: String,
    },
    #[error(transparent)]
    Schema(#[from] Status),
}

/// Checks the arguments against the plugin's `<Plugin>Args` type and returns them.
fn checked_args(plugin: &str, args: &Value) -> Result<Value, InvalidArgs> {
    let mut args = match args {
        Value::Null => json!({}),
        args => args.clone(),
    };
    let kind = format!("{plugin}Args");
    for (field, expected) in [("apiVersion", API_VERSION), ("kind", kind.as_str())] {
        let specified = text(&args, field);
        if ![expected, ""].contains(&specified) {
            return Err(InvalidArgs::WrongType {
                field,
                specified: specified.to_owned(),
                expected: expected.to_owned(),
            });
        }
    }
    let definition = format!("{PACKAGE}{kind}");
    let strict = FieldValidation::Strict;
    schema::check_type(&definition, "v1", &mut args, Vec::new(), strict)?;
    Ok(args)
}

fn apply(
    scheduler: &mut Scheduler,
    name: &str,
    args: &Value,
    path: &str,
    diagnostics: &mut Diagnostics,
) {
    let errors = &mut diagnostics.errors;
    match name {
        "NodeResourcesFit" => fit(scheduler, args, path, errors),
        "NodeResourcesBalancedAllocation" => balance(scheduler, args, path, errors),
        "PodTopologySpread" => spread(scheduler, args, path, errors),
        "InterPodAffinity" => inter_pod_affinity(scheduler, args, path, errors),
        "NodeAffinity" => {
            let added = &args["addedAffinity"];
            if !added.is_null() {
                scheduling::node_affinity(added, &format!("{path}.addedAffinity"), errors);
                let spec = to_pod_spec(json!({"affinity": {"nodeAffinity": added}}));
                scheduler.added_affinity =
                    spec.affinity.and_then(|affinity| affinity.node_affinity);
            }
        }
        _ => {
            let specified = args.as_object().into_iter().flatten();
            let mut specified =
                specified.filter(|(field, _)| !["apiVersion", "kind"].contains(&field.as_str()));
            if specified.next().is_some() {
                diagnostics.warnings.push(format!(
                    "{path} is ignored: {name} has no configurable arguments in Trireme"
                ));
            }
        }
    }
}

/// Decodes a partial pod spec into a `PodSpec`.
fn to_pod_spec(mut spec: Value) -> PodSpec {
    spec["containers"] = json!([]);
    let pod = Pod::read(json!({"metadata": {}, "spec": spec}));
    pod.ok().and_then(|pod| pod.spec).unwrap_or_default()
}

fn fit(scheduler: &mut Scheduler, args: &Value, path: &str, errors: &mut Errors) {
    let names = |field: &str| -> Vec<String> {
        let names = items(&args[field]).iter().filter_map(Value::as_str);
        names.map(str::to_owned).collect()
    };
    scheduler.fit.ignored = names("ignoredResources");
    scheduler.fit.ignored_groups = names("ignoredResourceGroups");
    for (index, group) in scheduler.fit.ignored_groups.iter().enumerate() {
        if group.contains('/') {
            let field = format!("{path}.ignoredResourceGroups[{index}]");
            let detail = "resource group name can't contain '/'";
            errors.push(FieldError::invalid(field, group.as_str(), detail));
        }
    }

    let strategy = &args["scoringStrategy"];
    let path = format!("{path}.scoringStrategy");
    scheduler.fit.strategy = match text(strategy, "type") {
        "" | "LeastAllocated" => Strategy::LeastAllocated,
        "MostAllocated" => Strategy::MostAllocated,
        "RequestedToCapacityRatio" => {
            let points = &strategy["requestedToCapacityRatio"]["shape"];
            let path = format!("{path}.requestedToCapacityRatio.shape");
            Strategy::RequestedToCapacityRatio(shape(points, &path, errors))
        }
        other => {
            let allowed = [
                "LeastAllocated",
                "MostAllocated",
                "RequestedToCapacityRatio",
            ];
            let field = format!("{path}.type");
            errors.push(FieldError::not_supported(field, other, &allowed));
            return;
        }
    };

    let max = 100;
    let weighted = resources(&strategy["resources"], &path, max, errors);
    if !weighted.is_empty() {
        scheduler.fit.resources = weighted;
    }
}

/// Parses a list of resources with their weights. A weight must not exceed `max`.
fn resources(list: &Value, path: &str, max: i64, errors: &mut Errors) -> Vec<(Resource, i64)> {
    let mut resources = Vec::new();
    for (index, resource) in items(list).iter().enumerate() {
        let path = format!("{path}.resources[{index}]");
        let name = text(resource, "name");
        if name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        }
        let weight = match resource["weight"].as_i64() {
            None | Some(0) => 1,
            Some(weight) => weight,
        };
        if !(1..=max).contains(&weight) {
            let detail = format!("must be from 1 to {max}");
            errors.push(FieldError::invalid(
                format!("{path}.weight"),
                weight,
                detail,
            ));
        }
        resources.push((Resource::from_name(name), weight));
    }
    resources
}

fn shape(list: &Value, path: &str, errors: &mut Errors) -> Vec<(i64, i64)> {
    let mut points: Vec<(i64, i64)> = Vec::new();
    if items(list).is_empty() {
        errors.push(FieldError::required(
            path,
            "at least one point must be specified",
        ));
    }

    for (index, point) in items(list).iter().enumerate() {
        let mut number = |field: &str, max: i64| {
            let number = point[field].as_i64().unwrap_or(0);
            if !(0..=max).contains(&number) {
                let field = format!("{path}[{index}].{field}");
                let detail = format!("must be from 0 to {max}");
                errors.push(FieldError::invalid(field, number, detail));
            }
            number
        };
        let utilization = number("utilization", 100);
        let score = number("score", MAX_SHAPE_SCORE) * (MAX_SCORE / MAX_SHAPE_SCORE);
        if points
            .last()
            .is_some_and(|(before, _)| *before >= utilization)
        {
            let field = format!("{path}[{index}].utilization");
            let detail = "utilization values must be sorted in increasing order";
            errors.push(FieldError::invalid(field, utilization, detail));
        }
        points.push((utilization, score));
    }
    points
}

fn balance(scheduler: &mut Scheduler, args: &Value, path: &str, errors: &mut Errors) {
    let balanced = resources(&args["resources"], path, 1, errors);
    if !balanced.is_empty() {
        scheduler.balanced = balanced.into_iter().map(|(resource, _)| resource).collect();
    }
}

fn spread(scheduler: &mut Scheduler, args: &Value, path: &str, errors: &mut Errors) {
    let constraints = &args["defaultConstraints"];
    let field = format!("{path}.defaultingType");
    match text(args, "defaultingType") {
        "" | "System" if items(constraints).is_empty() => {}
        "List" => {
            let path = format!("{path}.defaultConstraints");
            for (index, constraint) in items(constraints).iter().enumerate() {
                if !constraint["labelSelector"].is_null() {
                    let field = format!("{path}[{index}].labelSelector");
                    let detail = "must not be set: the selector is derived for each pod";
                    errors.push(FieldError::forbidden(field, detail));
                }
            }
            scheduling::topology_spread(constraints, &path, errors);
            let spec = to_pod_spec(json!({"topologySpreadConstraints": constraints}));
            scheduler.spread = Some(spec.topology_spread_constraints.unwrap_or_default());
        }
        specified @ ("" | "System") => {
            let detail = "must be \"List\" when defaultConstraints is set";
            errors.push(FieldError::invalid(field, specified, detail));
        }
        other => errors.push(FieldError::not_supported(field, other, &["List", "System"])),
    }
}

fn inter_pod_affinity(scheduler: &mut Scheduler, args: &Value, path: &str, errors: &mut Errors) {
    if let Some(weight) = args["hardPodAffinityWeight"].as_i64() {
        if !(0..=100).contains(&weight) {
            let field = format!("{path}.hardPodAffinityWeight");
            errors.push(FieldError::invalid(field, weight, "must be from 0 to 100"));
        }
        scheduler.hard_pod_affinity_weight = weight;
    }
    let ignores = args["ignorePreferredTermsOfExistingPods"].as_bool();
    scheduler.ignore_existing_preferred_terms = ignores.unwrap_or(false);
}
