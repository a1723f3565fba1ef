//! Validation of resource requests, limits and resource lists.

use serde_json::Value;
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_model::json::items;
use trireme_model::quantity::Quantity;
use trireme_model::quota::Amounts;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::FieldFormat;
use trireme_model::validate::name;

use crate::defaulting::pod_resources::container_totals;

fn is_native(resource: &str) -> bool {
    !resource.contains('/') || resource.contains("kubernetes.io/")
}

fn is_standard(resource: &str) -> bool {
    matches!(resource, "cpu" | "memory" | "ephemeral-storage") || resource.starts_with("hugepages-")
}

/// The standard ResourceQuota resource names that limit a number of objects.
const QUOTA_OBJECT_COUNTS: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];
/// The standard ResourceQuota resource names that limit the sum of requests or limits.
const QUOTA_REQUESTS_AND_LIMITS: [&str; 7] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
    "requests.storage",
];

fn is_quota_resource(resource: &str) -> bool {
    is_standard(resource)
        || resource.starts_with("requests.hugepages-")
        || QUOTA_OBJECT_COUNTS.contains(&resource)
        || QUOTA_REQUESTS_AND_LIMITS.contains(&resource)
}

/// Checks that a resource name is either a standard one, such as `cpu`, or has a domain prefix. Returns true if the
/// name is valid.
pub fn resource_name(resource: &str, path: &str, errors: &mut Errors) -> bool {
    let messages = name::qualified(resource);
    let before = errors.len();
    if messages.is_empty()
        && !resource.contains('/')
        && !is_quota_resource(resource)
        && resource != "storage"
    {
        let detail = "must be a standard resource type or fully qualified";
        errors.push(FieldError::invalid(path, resource, detail));
    }
    for message in messages {
        errors.push(FieldError::invalid(path, resource, message));
    }
    errors.len() == before
}

/// Checks that a resource name is valid for containers. Returns true if it is.
pub fn container_resource_name(resource: &str, path: &str, errors: &mut Errors) -> bool {
    let is_valid = resource_name(resource, path, errors);
    let messages = name::qualified(resource);
    if messages.is_empty() && !resource.contains('/') && !is_standard(resource) {
        let detail = "must be a standard resource for containers";
        errors.push(FieldError::invalid(path, resource, detail));
        return false;
    }
    is_valid
}

/// Validates the resource names and quantities of a ResourceQuota.
pub fn quota_resources(list: &Value, path: &str, errors: &mut Errors) {
    for (resource, value) in list.as_object().into_iter().flatten() {
        let path = format!("{path}[{resource}]");
        resource_name(resource, &path, errors);
        if !resource.contains('/') && !is_quota_resource(resource) {
            let detail = "must be a standard resource for quota";
            errors.push(FieldError::invalid(path.clone(), resource.as_str(), detail));
        }
        let Some(amount) = amount(value) else {
            continue;
        };
        let is_integer = QUOTA_OBJECT_COUNTS.contains(&resource.as_str())
            || !is_native(resource) && !resource.starts_with("requests.");
        if amount.is_negative() {
            let detail = "must be greater than or equal to 0";
            errors.push(FieldError::invalid(path, value.clone(), detail));
        } else if is_integer && !amount.is_whole() {
            errors.push(FieldError::invalid(
                path,
                value.clone(),
                "must be an integer",
            ));
        }
    }
}

/// Validates a container's `resources`: valid names, non-negative quantities, and requests within limits.
pub fn requirements(requirements: &Value, path: &str, errors: &mut Errors) {
    amounts(&requirements["limits"], &format!("{path}.limits"), errors);
    amounts(
        &requirements["requests"],
        &format!("{path}.requests"),
        errors,
    );
    let limits = &requirements["limits"];
    for (resource, request) in requirements["requests"].as_object().into_iter().flatten() {
        let limit = &limits[resource.as_str()];
        let can_overcommit = is_native(resource) && !resource.starts_with("hugepages-");
        if limit.is_null() && !can_overcommit {
            let detail = "Limit must be set for non overcommitable resources";
            errors.push(FieldError::required(format!("{path}.limits"), detail));
        }
        let (Some(requested), Some(max)) = (amount(request), amount(limit)) else {
            continue;
        };
        let path = format!("{path}.requests");
        let displayed = limit.as_str().unwrap_or("");
        if !can_overcommit && requested != max {
            let detail = format!("must be equal to {resource} limit of {displayed}");
            errors.push(FieldError::invalid(path, request.clone(), detail));
        } else if requested.nanos() > max.nanos() {
            let detail = format!("must be less than or equal to {resource} limit of {displayed}");
            errors.push(FieldError::invalid(path, request.clone(), detail));
        }
    }
}

/// Returns the aggregate requests and limits of a pod's containers, except the mesh sidecar. It is injected after the
/// pod-level requests have defaulted to the total of the other containers, so counting it would reject a valid pod.
fn totals_without_proxy(spec: &Value) -> (Amounts, Amounts) {
    let mut spec = spec.as_object().cloned().unwrap_or_default();
    if let Some(Value::Array(containers)) = spec.get_mut("initContainers") {
        containers.retain(|container| container["name"] != PROXY_CONTAINER);
    }
    container_totals(&spec)
}

/// Warns about each pod-level request that is too small once the mesh sidecar is counted.
pub(super) fn uncovered_proxy_requests(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    let Some(fields) = spec.as_object() else {
        return;
    };
    let Some(pod_requests) = spec["resources"]["requests"].as_object() else {
        return;
    };
    let (totals, _) = container_totals(fields);
    let (validated_totals, _) = totals_without_proxy(spec);
    for (resource, request) in pod_requests {
        if let Some(total) = totals.get(resource)
            && validated_totals.get(resource) != Some(total)
            && amount(request).is_some_and(|request| *total > request)
        {
            warnings.push(format!(
                "{path}.resources.requests[{resource}]: does not cover the {PROXY_CONTAINER} sidecar; \
                 set it to at least {total}"
            ));
        }
    }
}

/// Validates pod-level `resources` against those of the containers.
pub fn pod_level(spec: &Value, path: &str, errors: &mut Errors) {
    if spec["os"]["name"] == "windows" {
        let detail = "may not be set for a windows pod";
        errors.push(FieldError::forbidden(format!("{path}.resources"), detail));
        return;
    }

    let pod_resources = &spec["resources"];
    let containers = items(&spec["containers"]);
    let (requested, limited) = totals_without_proxy(spec);
    for (side, totals) in [("limits", limited), ("requests", requested)] {
        for (resource, value) in pod_resources[side].as_object().into_iter().flatten() {
            let field = format!("{path}.resources.{side}[{resource}]");
            if !matches!(resource.as_str(), "cpu" | "memory") && !resource.starts_with("hugepages-")
            {
                let supported = ["cpu", "hugepages-", "memory"];
                errors.push(FieldError::not_supported(
                    field,
                    resource.as_str(),
                    &supported,
                ));
                continue;
            }

            let Some(pod_amount) = amount(value) else {
                continue;
            };
            let container_amount =
                |container: &Value| amount(&container["resources"][side][resource]);
            if side == "limits" {
                for (index, container) in containers.iter().enumerate() {
                    if container_amount(container)
                        .is_some_and(|quantity| quantity.nanos() > pod_amount.nanos())
                    {
                        let field =
                            format!("{path}.containers[{index}].resources.limits[{resource}]");
                        let displayed = container["resources"][side][resource].clone();
                        let detail = format!(
                            "must be less than or equal to pod limits of {}",
                            text(value)
                        );
                        errors.push(FieldError::invalid(field, displayed, detail));
                    }
                }
            }

            let can_overcommit = side == "limits" && !resource.starts_with("hugepages-");
            if !can_overcommit
                && let Some(total) = totals.get(resource)
                && *total > pod_amount
            {
                let detail = format!(
                    "must be greater than or equal to aggregate container {side} of {total}"
                );
                errors.push(FieldError::invalid(field, value.clone(), detail));
            }
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn amount(value: &Value) -> Option<Quantity> {
    value.as_str().and_then(|text| Quantity::parse(text).ok())
}

/// Validates the names and quantities of resources that a container can request.
pub fn amounts(list: &Value, path: &str, errors: &mut Errors) {
    for (resource, value) in list.as_object().into_iter().flatten() {
        let path = format!("{path}[{resource}]");
        container_resource_name(resource, &path, errors);
        let Some(amount) = amount(value) else {
            continue;
        };
        if amount.is_negative() {
            errors.push(FieldError::invalid(
                path,
                value.clone(),
                "must be greater than or equal to 0",
            ));
        } else if !is_native(resource) && !amount.is_whole() {
            errors.push(FieldError::invalid(
                path,
                value.clone(),
                "must be an integer",
            ));
        }
    }
}

/// The field format of a list of resource quantities.
pub const RESOURCE_LIST: FieldFormat = FieldFormat::Custom(list);

/// Validates a map of resource names to quantities, such as a node's capacity. Names must be qualified names, and
/// quantities must not be negative.
pub fn list(list: &Value, path: &str, errors: &mut Errors) {
    for (resource, value) in list.as_object().into_iter().flatten() {
        let path = format!("{path}[{resource}]");
        for message in name::qualified(resource) {
            errors.push(FieldError::invalid(
                path.clone(),
                resource.as_str(),
                message,
            ));
        }
        if amount(value).is_some_and(|amount| amount.is_negative()) {
            errors.push(FieldError::invalid(
                path,
                value.clone(),
                "must be greater than or equal to 0",
            ));
        }
    }
}
