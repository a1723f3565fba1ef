//! StatefulSet: ordered pods with stable names and their own persistent storage.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name, not_negative, one_of};

use crate::checks::claim::CLAIM_SPEC;
use crate::checks::workload;
use crate::defaulting::{child, default, default_text, each, template, text as field};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{containers, number, replicas};

/// The spec fields that can be changed after creation.
const MUTABLE: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

pub(in crate::kinds) struct StatefulSet;

impl Rules for StatefulSet {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "replicas", 1);
        default(spec, "revisionHistoryLimit", 10);
        default_text(spec, "podManagementPolicy", "OrderedReady");
        let strategy = map_mut(spec.entry("updateStrategy").or_insert_with(|| json!({})));
        default_text(strategy, "type", "RollingUpdate");
        if field(strategy, "type") == "RollingUpdate" {
            let rolling = map_mut(strategy.entry("rollingUpdate").or_insert_with(|| json!({})));
            default(rolling, "partition", 0);
        }
        let retention = child_of(spec, "persistentVolumeClaimRetentionPolicy");
        default_text(retention, "whenDeleted", "Retain");
        default_text(retention, "whenScaled", "Retain");
        for claim in each(Some(spec), "volumeClaimTemplates") {
            let claim = map_mut(claim);
            default(claim, "apiVersion", "v1");
            default(claim, "kind", "PersistentVolumeClaim");
            default(child_of(claim, "spec"), "volumeMode", "Filesystem");
            default(child_of(claim, "status"), "phase", "Pending");
        }
        template(spec);
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"availableReplicas": 0, "replicas": 0}))
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("spec.serviceName", FieldFormat::LABEL),
            ("spec.volumeClaimTemplates[].spec", CLAIM_SPEC),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        not_negative(spec, "spec", &["replicas", "minReadySeconds"], errors);
        not_negative(&spec["ordinals"], "spec.ordinals", &["start"], errors);
        let policies = ["OrderedReady", "Parallel"];
        one_of(spec, "spec", "podManagementPolicy", &policies, errors);
        check_strategy(&spec["updateStrategy"], errors);
        let retention = &spec["persistentVolumeClaimRetentionPolicy"];
        for when in ["whenDeleted", "whenScaled"] {
            let path = "spec.persistentVolumeClaimRetentionPolicy";
            one_of(retention, path, when, &["Retain", "Delete"], errors);
        }
        workload::selector(spec, "statefulset", errors);

        let mut effective = with_volumes(spec);
        // The controller overwrites these fields in every pod.
        if let Some(Value::Object(pod_spec)) = effective.pointer_mut("/template/spec") {
            pod_spec.remove("hostname");
            pod_spec.remove("subdomain");
        }
        workload::template(&effective, errors);
    }

    /// The name is part of each pod's hostname, which must be a DNS label.
    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        let set_name = meta::name(object);
        // Metadata validation reports a name that is not even a subdomain.
        if name::subdomain(set_name).is_empty() {
            for problem in name::label(set_name) {
                errors.push(FieldError::invalid("metadata.name", set_name, problem));
            }
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let immutable_fields = |object: &Value| {
            let mut spec = object["spec"].clone();
            map_mut(&mut spec).retain(|field, _| !MUTABLE.contains(&field.as_str()));
            // A claim template always describes a PersistentVolumeClaim, whatever type it states.
            for claim in each(spec.as_object_mut(), "volumeClaimTemplates") {
                map_mut(claim).retain(|field, _| field != "apiVersion" && field != "kind");
            }
            spec
        };
        if immutable_fields(new) != immutable_fields(old) {
            let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                          'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                          'minReadySeconds' are forbidden";
            errors.push(FieldError::forbidden("spec", detail));
        }
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        let numbers = ["currentReplicas", "collisionCount"];
        not_negative(&new["status"], "status", &numbers, errors);
        workload::status(&new["status"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Ready", "Ready pods out of the desired number."),
            Column::AGE,
            Column::CONTAINERS,
            Column::IMAGES,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        let [containers, images] = containers(spec);
        vec![
            meta::name(object).into(),
            format!("{}/{}", number(status, "readyReplicas"), replicas(spec)).into(),
            age(object, now),
            containers,
            images,
        ]
    }

    fn empty_object(&self) -> Value {
        workload::empty_object()
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["statefulsets", "statefulsets/scale", "statefulsets/status"],
            edit: &["statefulsets", "statefulsets/scale"],
            ..Grants::default()
        }
    }
}

fn child_of<'a>(
    map: &'a mut serde_json::Map<String, Value>,
    field: &str,
) -> &'a mut serde_json::Map<String, Value> {
    map_mut(map.entry(field).or_insert_with(|| json!({})))
}

/// Returns a copy of the StatefulSet spec in which the pod template has one extra volume for each volume claim
/// template. The StatefulSet controller adds the same volumes to the pods that it creates.
fn with_volumes(spec: &Value) -> Value {
    let mut spec = spec.clone();
    let mut seen = BTreeSet::new();
    let names: Vec<Value> = items(&spec["volumeClaimTemplates"])
        .iter()
        .map(|claim| claim["metadata"]["name"].clone())
        .filter(|name| seen.insert(name.to_string()))
        .collect();
    if names.is_empty() || !spec["template"]["spec"].is_object() {
        return spec;
    }
    let volumes = &mut spec["template"]["spec"]["volumes"];
    let mut all = volumes.as_array().cloned().unwrap_or_default();
    all.retain(|volume| !seen.contains(&volume["name"].to_string()));
    all.extend(
        names.into_iter().map(
            |name| json!({"name": name.clone(), "persistentVolumeClaim": {"claimName": name}}),
        ),
    );
    *volumes = all.into();
    spec
}

fn check_strategy(strategy: &Value, errors: &mut Errors) {
    const PATH: &str = "spec.updateStrategy.rollingUpdate";
    let rolling = &strategy["rollingUpdate"];
    match text(strategy, "type") {
        "OnDelete" if rolling.is_null() => {}
        "OnDelete" => {
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            errors.push(FieldError::invalid(PATH, rolling.clone(), detail));
        }
        "RollingUpdate" => {
            not_negative(rolling, PATH, &["partition"], errors);
            let max_unavailable = &rolling["maxUnavailable"];
            let path = format!("{PATH}.maxUnavailable");
            if let Some(percent) = max_unavailable.as_str() {
                for problem in name::percent(percent) {
                    errors.push(FieldError::invalid(path.clone(), percent, problem));
                }
            } else if max_unavailable
                .as_i64()
                .is_some_and(|max_unavailable| max_unavailable < 1)
            {
                errors.push(FieldError::invalid(
                    path,
                    max_unavailable.clone(),
                    "cannot be 0",
                ));
            }
        }
        other => errors.push(FieldError::invalid(
            "spec.updateStrategy.type",
            other,
            "must be 'RollingUpdate' or 'OnDelete'",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_name_must_be_a_dns_label() {
        let long = "a".repeat(64);
        for (name, is_valid) in [("a-b", true), ("a.b", false), (long.as_str(), false)] {
            let mut errors = Errors::new();
            StatefulSet.validate_create(&json!({"metadata": {"name": name}}), &mut errors);
            assert_eq!(errors.is_empty(), is_valid, "{name}");
        }
    }

    #[test]
    fn containers_can_mount_claim_templates() {
        let mut object = json!({"spec": {
            "selector": {"matchLabels": {"app": "a"}},
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [
                {"name": "c", "image": "i:1", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}]}});
        StatefulSet.default(&mut object);
        let mut errors = Errors::new();
        StatefulSet.validate(&object, &mut errors);
        assert_eq!(errors, []);
        object["spec"]["volumeClaimTemplates"] = json!([]);
        StatefulSet.validate(&object, &mut errors);
        assert_eq!(
            errors[0].field,
            "spec.template.spec.containers[0].volumeMounts[0].name"
        );
    }

    #[test]
    fn volume_claim_templates_are_immutable() {
        let mut old = json!({"spec": {"serviceName": "a", "selector": {"matchLabels": {"app": "a"}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}]}});
        StatefulSet.default(&mut old);
        let mut new = old.clone();
        new["spec"]["replicas"] = json!(3);
        let mut errors = Errors::new();
        StatefulSet.validate_update(&new, &old, &mut errors);
        assert_eq!(errors, []);
        new["spec"]["volumeClaimTemplates"][0]["metadata"]["name"] = json!("other");
        StatefulSet.validate_update(&new, &old, &mut errors);
        assert_eq!(errors[0].field, "spec");
    }
}
