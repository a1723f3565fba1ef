//! API aggregation. Each API group version is served either by this server or by an extension API server. In the second
//! case, the group version's APIService names the Service in front of the extension API server.
//!
//! This module computes the APIServices that must exist for locally served groups, and the `Available` condition of the
//! other APIServices. [`documents`] merges discovery and OpenAPI documents. The requests to extension API servers are
//! made in `server/api`.

pub mod documents;

pub use trireme_model::aggregation::RequestError;

use serde_json::{Value, json};
use trireme_model::components::Component;
use trireme_model::json::text;
use trireme_model::kinds::{API_SERVICE, Kinds, POD_METRICS};
use trireme_model::meta;

use crate::printing::cells::{list, string};

/// The APIService condition that reports whether the API is reachable.
pub const AVAILABLE: &str = "Available";
/// The `Available` reason of APIServices that are served locally.
pub const LOCAL: &str = "Local";
pub(crate) const LOCAL_MESSAGE: &str = "Local APIServices are always available";
/// Label that marks an APIService as managed by the API server. For a built-in API group, the value is `onstart` and
/// the APIService is created once. For a CRD's group, the value is `true` and the APIService is kept in sync with the
/// CRDs.
const AUTO_MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// Priorities that order API groups and versions in discovery; clients prefer higher values. The first built-in group
/// gets `BUILT_IN_PRIORITY`, and later built-in groups get lower values. All CRD groups rank below them, with the same
/// values as in Kubernetes.
const BUILT_IN_PRIORITY: usize = 18_000;
const BUILT_IN_PRIORITY_STEP: usize = 50;
const BUILT_IN_VERSION_PRIORITY: usize = 100;
const CRD_PRIORITY: usize = 1_000;
const CRD_VERSION_PRIORITY: usize = 100;

/// Returns true if the APIService is served by this server and not by an extension API server.
pub fn is_local(api_service: &Value) -> bool {
    api_service["spec"]["service"].is_null()
}

/// The `Available` condition of an APIService.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AvailableCondition {
    pub status: &'static str,
    pub reason: &'static str,
    pub message: String,
}

impl AvailableCondition {
    /// Returns the condition of a locally served APIService.
    pub fn local() -> AvailableCondition {
        AvailableCondition {
            status: "True",
            reason: LOCAL,
            message: LOCAL_MESSAGE.to_owned(),
        }
    }

    /// Returns the condition for the result of a discovery check against an extension API server.
    pub fn from_discovery_check(result: Result<(), impl std::fmt::Display>) -> AvailableCondition {
        match result {
            Ok(()) => AvailableCondition {
                status: "True",
                reason: "Passed",
                message: "all checks passed".to_owned(),
            },
            Err(error) => {
                AvailableCondition::unavailable("FailedDiscoveryCheck", error.to_string())
            }
        }
    }

    fn unavailable(reason: &'static str, message: String) -> AvailableCondition {
        AvailableCondition {
            status: "False",
            reason,
            message,
        }
    }

    /// Returns true if the APIService's status already contains this condition.
    pub fn is_reported(&self, api_service: &Value) -> bool {
        let mut conditions = list(&api_service["status"], "conditions").iter();
        conditions.any(|condition| {
            condition["type"] == AVAILABLE
                && string(condition, "status") == self.status
                && string(condition, "reason") == self.reason
                && string(condition, "message") == self.message
        })
    }
}

/// Returns true if the APIService's last availability check succeeded.
pub fn is_available(api_service: &Value) -> bool {
    let mut conditions = list(&api_service["status"], "conditions").iter();
    conditions.any(|condition| condition["type"] == AVAILABLE && condition["status"] == "True")
}

/// Checks whether requests can reach an extension API server through the Service that its APIService names, given that
/// Service's EndpointSlices. If they cannot, returns an `Available=False` condition with the reason.
pub fn check_service(
    api_service: &Value,
    service: Option<&Value>,
    slices: &[Value],
) -> Option<AvailableCondition> {
    let reference = &api_service["spec"]["service"];
    let namespace = text(reference, "namespace");
    let name = text(reference, "name");
    let Some(service) = service else {
        let message = format!("service/{name} in {namespace:?} is not present");
        return Some(AvailableCondition::unavailable("ServiceNotFound", message));
    };
    if !matches!(text(&service["spec"], "type"), "" | "ClusterIP") {
        return None;
    }

    let port = reference["port"].as_i64().unwrap_or(443);
    let mut ports = list(&service["spec"], "ports").iter();
    let Some(found) = ports.find(|entry| entry["port"].as_i64() == Some(port)) else {
        let message = format!("service/{name} in {namespace:?} is not listening on port {port}");
        return Some(AvailableCondition::unavailable("ServicePortError", message));
    };
    if slices.is_empty() {
        let message = format!("cannot find endpointslices for service/{name} in {namespace:?}");
        return Some(AvailableCondition::unavailable(
            "EndpointsNotFound",
            message,
        ));
    }

    let port_name = text(found, "name");
    let has_ready_endpoint = |slice: &Value| {
        let mut endpoints = list(slice, "endpoints").iter();
        let mut ports = list(slice, "ports").iter();
        endpoints.any(|endpoint| endpoint["conditions"]["ready"] != false)
            && ports.any(|entry| text(entry, "name") == port_name && entry["port"].is_number())
    };
    (!slices.iter().any(has_ready_endpoint)).then(|| {
        let message = format!(
            "endpointslices for service/{name} in {namespace:?} have no addresses with port name {port_name:?}"
        );
        AvailableCondition::unavailable("MissingEndpoints", message)
    })
}

/// Returns a local APIService for each group version in `kinds`.
pub fn local(kinds: &Kinds) -> Vec<Value> {
    let built_in = Kinds::built_in();
    let built_in = built_in.groups();
    let make = |(group, version): (&str, &str)| {
        let index = built_in.iter().position(|entry| *entry == (group, version));
        let (managed, priority, version_priority) = match index {
            Some(index) => {
                let first = built_in
                    .iter()
                    .position(|entry| entry.0 == group)
                    .unwrap_or(index);
                let offset = BUILT_IN_PRIORITY_STEP * first;
                let priority = BUILT_IN_PRIORITY.saturating_sub(offset).max(CRD_PRIORITY);
                (
                    "onstart",
                    priority,
                    BUILT_IN_VERSION_PRIORITY - (index - first),
                )
            }
            None => ("true", CRD_PRIORITY, CRD_VERSION_PRIORITY),
        };
        json!({
            "apiVersion": API_SERVICE.api_version(),
            "kind": API_SERVICE.kind(),
            "metadata": {"name": format!("{version}.{group}"), "labels": {AUTO_MANAGED: managed}},
            "spec": {
                "group": group,
                "version": version,
                "groupPriorityMinimum": priority,
                "versionPriority": version_priority,
            },
        })
    };
    registered(kinds).into_iter().map(make).collect()
}

/// Returns the group versions that have a local APIService. The metrics API has none, because Helm would refuse to
/// install metrics-server's.
fn registered(kinds: &Kinds) -> Vec<(&str, &str)> {
    let mut groups = kinds.groups();
    groups.retain(|(group, _)| *group != POD_METRICS.group());
    groups
}

/// Returns true if an APIService was created for a CRD or an optional component, and is no longer needed.
pub fn is_orphaned(api_service: &Value, kinds: &Kinds) -> bool {
    let spec = &api_service["spec"];
    let served = registered(kinds);
    let is_optional = Component::ALL
        .iter()
        .any(|component| component.group() == Some(text(spec, "group")));
    meta::label(api_service, AUTO_MANAGED).is_some_and(|value| value == "true" || is_optional)
        && is_local(api_service)
        && !served.contains(&(text(spec, "group"), text(spec, "version")))
}

#[cfg(test)]
mod tests {
    use trireme_model::kinds::custom::ParsedCrd;

    use super::*;
    use crate::kinds::KindRules;

    #[test]
    fn each_served_group_has_an_api_service() {
        let definition = json!({"metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com",
            "scope": "Cluster", "names": {"plural": "tabs", "kind": "Tab"}, "versions": [
                {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
        let definition = ParsedCrd::read(&definition).unwrap();
        let with = Kinds::with(&[definition]).unwrap();
        let without = Kinds::built_in();
        let all = local(&with);
        assert_eq!(all.len(), local(&without).len() + 1);
        assert_eq!(meta::name(&all[0]), "v1.");
        assert_eq!(all[0]["spec"]["groupPriorityMinimum"], 18_000);
        let mut errors = Vec::new();
        for object in &all {
            assert!(!is_orphaned(object, &with));
            API_SERVICE.rules().validate(object, &mut errors);
        }
        assert_eq!(errors, []);
        let orphaned = all.iter().filter(|object| is_orphaned(object, &without));
        assert_eq!(
            orphaned.map(meta::name).collect::<Vec<_>>(),
            ["v1.example.com"]
        );
    }

    #[test]
    fn service_check_uses_kubernetes_reasons() {
        let api_service =
            json!({"spec": {"service": {"namespace": "a", "name": "b", "port": 443}}});
        let reason = |service: Option<&Value>, slices: &[Value]| {
            check_service(&api_service, service, slices).map(|condition| condition.reason)
        };
        let listening = |port: i64| json!({"spec": {"ports": [{"name": "https", "port": port}]}});
        let slice = |ready: bool, port: &str| json!({"endpoints": [{"conditions": {"ready": ready}}], "ports": [{"name": port, "port": 8443}]});
        let service = listening(443);
        assert_eq!(reason(None, &[]), Some("ServiceNotFound"));
        assert_eq!(reason(Some(&listening(80)), &[]), Some("ServicePortError"));
        assert_eq!(reason(Some(&service), &[]), Some("EndpointsNotFound"));
        for wrong in [slice(false, "https"), slice(true, "http")] {
            assert_eq!(reason(Some(&service), &[wrong]), Some("MissingEndpoints"));
        }
        assert_eq!(reason(Some(&service), &[slice(true, "https")]), None);
        let elsewhere = json!({"spec": {"type": "ExternalName"}});
        assert_eq!(reason(Some(&elsewhere), &[]), None);
    }

    #[test]
    fn unchanged_condition_is_already_reported() {
        let condition = AvailableCondition::from_discovery_check(Err("no answer".to_owned()));
        let reported = |message: &str| {
            json!({"status": {"conditions": [{"type": AVAILABLE, "status": "False",
                "reason": "FailedDiscoveryCheck", "message": message}]}})
        };
        assert!(condition.is_reported(&reported("no answer")));
        assert!(!condition.is_reported(&reported("another")));
        assert!(!is_available(&reported("no answer")));
        assert!(!AvailableCondition::local().is_reported(&json!({})));
    }
}
