//! Selects the objects to import, from the default rules, the user's filter and the relations between objects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use trireme_model::meta;

use crate::filter::Filter;
use crate::object::{built_in_kind, controller_uid};
use crate::skip_reason::{SkipReason, skip_reason};

/// The longest chain of controllers that is followed. Real chains are shorter, and owner references can form a cycle.
const MAX_CONTROLLER_DEPTH: usize = 8;
const REVISION_LABEL: &str = "controller-revision-hash";

/// Returns, for each of `objects`, the reason to skip it, or `None` if it should be imported.
pub fn select(objects: &[Value], filter: &Filter) -> Vec<Option<SkipReason>> {
    let selection = Selection::new(objects, filter);
    let mut reasons: Vec<_> = objects
        .iter()
        .map(|object| selection.decide(object, 0))
        .collect();
    include_prerequisites(objects, &mut reasons);
    reasons
}

struct Selection<'a> {
    filter: &'a Filter,
    by_uid: BTreeMap<&'a str, &'a Value>,
    namespaces: BTreeMap<&'a str, &'a Value>,
    /// The namespace and name of each Service whose Endpoints are generated.
    services_with_selector: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Selection<'a> {
    fn new(objects: &'a [Value], filter: &'a Filter) -> Selection<'a> {
        let of_kind = |kind: &'static str| {
            objects
                .iter()
                .filter(move |object| built_in_kind(object) == kind)
        };
        Selection {
            filter,
            by_uid: objects
                .iter()
                .map(|object| (meta::uid(object), object))
                .collect(),
            namespaces: of_kind("Namespace")
                .map(|namespace| (meta::name(namespace), namespace))
                .collect(),
            services_with_selector: of_kind("Service")
                .filter(|service| service["spec"]["selector"].is_object())
                .map(|service| (meta::namespace(service), meta::name(service)))
                .collect(),
        }
    }

    fn decide(&self, object: &Value, depth: usize) -> Option<SkipReason> {
        let controller = self
            .workload_controller(object)
            .filter(|_| depth < MAX_CONTROLLER_DEPTH);
        let is_included = self.filter.includes(object)
            || controller.is_some_and(|controller| self.filter.includes(controller));
        if !is_included && self.filter.excludes(object) {
            return Some(SkipReason::Excluded);
        }
        if self.is_namespace_skipped(object, is_included) {
            return Some(SkipReason::NamespaceSkipped);
        }

        let is_requested = self.filter.requests(object);
        let reason = self
            .default_reason(object)
            .filter(|reason| !(is_requested && reason.is_optional()));
        let Some(controller) = controller else {
            return reason;
        };
        match reason {
            Some(SkipReason::StaticPod) => reason,
            None if is_requested => None,
            _ if self.decide(controller, depth + 1).is_some() => {
                Some(SkipReason::ControllerSkipped)
            }
            Some(SkipReason::Controlled) => decide_controlled_pod(object, controller),
            _ => reason,
        }
    }

    fn default_reason(&self, object: &Value) -> Option<SkipReason> {
        let key = (meta::namespace(object), meta::name(object));
        if built_in_kind(object) == "Endpoints" && self.services_with_selector.contains(&key) {
            return Some(SkipReason::Generated);
        }
        skip_reason(object)
    }

    /// Returns the controller of a workload. Other objects can hold data, and are imported even without their controller.
    fn workload_controller(&self, object: &Value) -> Option<&'a Value> {
        match built_in_kind(object) {
            "Pod" | "ReplicaSet" | "ControllerRevision" | "Job" | "CronJob" | "Deployment"
            | "DaemonSet" | "StatefulSet" => self.by_uid.get(controller_uid(object)?).copied(),
            _ => None,
        }
    }

    fn is_namespace_skipped(&self, object: &Value, is_included: bool) -> bool {
        let name = meta::namespace(object);
        let Some(namespace) = self.namespaces.get(name) else {
            return !name.is_empty();
        };
        let is_terminating = skip_reason(namespace).is_some() && !self.filter.requests(namespace);
        !is_included && (is_terminating || self.filter.excludes(namespace))
    }
}

/// Decides about a running pod, which its controller could create again from another template.
fn decide_controlled_pod(pod: &Value, controller: &Value) -> Option<SkipReason> {
    match built_in_kind(controller) {
        "StatefulSet"
            if meta::label(pod, REVISION_LABEL) != revision_of_new_pod(pod, controller) =>
        {
            None
        }
        "DaemonSet" if is_outdated(pod, controller) => Some(SkipReason::OutdatedDaemonPod),
        _ => Some(SkipReason::Controlled),
    }
}

/// Returns the revision from which a StatefulSet would create `pod` again.
fn revision_of_new_pod<'a>(pod: &Value, stateful_set: &'a Value) -> Option<&'a str> {
    let spec = &stateful_set["spec"];
    let start = spec["ordinals"]["start"].as_i64().unwrap_or(0);
    let partition = spec["updateStrategy"]["rollingUpdate"]["partition"].as_i64();
    let ordinal: i64 = meta::name(pod).rsplit('-').next()?.parse().ok()?;

    let field = match ordinal < start.saturating_add(partition.unwrap_or(0)) {
        true => "currentRevision",
        false => "updateRevision",
    };
    stateful_set["status"][field].as_str()
}

fn is_outdated(pod: &Value, daemon_set: &Value) -> bool {
    let latest = meta::annotation(daemon_set, "deprecated.daemonset.template.generation");
    meta::label(pod, "pod-template-generation").is_some_and(|generation| Some(generation) != latest)
}

/// Selects the namespaces of the selected objects, and the default roles that the selected bindings refer to.
fn include_prerequisites(objects: &[Value], reasons: &mut [Option<SkipReason>]) {
    let mut namespaces = BTreeSet::new();
    let mut roles = BTreeSet::new();
    for (object, reason) in objects.iter().zip(reasons.iter()) {
        if reason.is_none() {
            namespaces.insert(meta::namespace(object));
            roles.extend(object["roleRef"]["name"].as_str());
        }
    }

    for (object, reason) in objects.iter().zip(reasons) {
        let name = meta::name(object);
        let is_needed = match built_in_kind(object) {
            "Namespace" => namespaces.contains(name),
            "Role" | "ClusterRole" => {
                *reason == Some(SkipReason::DefaultRbac) && roles.contains(name)
            }
            _ => false,
        };
        if is_needed {
            *reason = None;
        }
    }
}
