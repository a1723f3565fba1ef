//! Job: runs pods until a given number of them have succeeded.

use serde_json::{Value, json};
use trireme_model::indexes::Indexes;
use trireme_model::json::{items, restore_field, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{
    FieldFormat, FieldFormats, field_format, metadata, name, not_negative, one_of,
};

use super::{conditions, status};
use crate::checks::{check_immutable, workload};
use crate::defaulting::{child, default, each, template};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::cells::{containers, number, selector};
use crate::printing::{Column, human_duration};

/// Keys of the pod labels that hold the UID and the name of the pod's Job. Each array has the current key first, and
/// then the legacy key without the `batch.kubernetes.io/` prefix.
const OWNER_LABELS: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];
const NAME_LABELS: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];

/// The limit on `parallelism` and `maxFailedIndexes` of an Indexed Job.
const MAX_INDEXED_PODS: i64 = 100_000;

const SPEC_FORMATS: FieldFormats = &[
    (
        "managedBy",
        FieldFormat::RequiredName(trireme_model::validate::name::domain_path),
    ),
    (
        "podFailurePolicy.rules[].onPodConditions[]",
        FieldFormat::RequiredField("type"),
    ),
    (
        "podFailurePolicy.rules[].onPodConditions[].type",
        FieldFormat::QUALIFIED,
    ),
    (
        "podFailurePolicy.rules[].onPodConditions[].status",
        FieldFormat::OneOf(&["False", "True", "Unknown"]),
    ),
    (
        "podFailurePolicy.rules[].onExitCodes.values",
        FieldFormat::Custom(check_ordered),
    ),
];

pub(in crate::kinds) struct Job;

impl Rules for Job {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default_spec(spec);
        let labels = spec
            .get("template")
            .and_then(|template| template.get("metadata")?.get("labels"))
            .filter(|labels| labels.as_object().is_some_and(|map| !map.is_empty()))
            .cloned();
        let metadata = meta::metadata_mut(object);
        let has_labels = metadata
            .get("labels")
            .and_then(Value::as_object)
            .is_some_and(|map| !map.is_empty());
        if let Some(labels) = labels
            && !has_labels
        {
            metadata.insert("labels".to_owned(), labels);
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn orphans_dependents(&self) -> bool {
        true
    }

    /// Generates the selector and template labels from the Job's UID, unless `manualSelector` is set.
    fn prepare_create(&self, object: &mut Value) {
        if object["spec"]["manualSelector"] == true {
            return;
        }
        let uid = meta::uid(object).to_owned();
        let name = meta::name(object).to_owned();
        let spec = child(object, "spec");
        let template = spec.entry("template").or_insert_with(|| json!({}));
        let metadata = map_mut(template)
            .entry("metadata")
            .or_insert_with(|| json!({}));
        let labels = child(metadata, "labels");
        for (keys, value) in [(NAME_LABELS, &name), (OWNER_LABELS, &uid)] {
            for key in keys {
                default(labels, key, value.as_str());
            }
        }
        let selector = spec.entry("selector").or_insert_with(|| json!({}));
        default(child(selector, "matchLabels"), OWNER_LABELS[0], uid);
        // Apply the defaults again, so that a Job without labels inherits the generated template labels.
        Rules::default(self, object);
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("status.uncountedTerminatedPods.succeeded", FieldFormat::Set),
            ("status.uncountedTerminatedPods.failed", FieldFormat::Set),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        check_generated_labels(object, errors);
        check_spec(spec, "spec", errors);
        let selector = &spec["selector"];
        if selector.is_null() {
            errors.push(FieldError::required("spec.selector", ""));
        } else {
            metadata::selector(selector, "spec.selector", errors);
            workload::check_selector_matches(spec, errors);
        }
        let last = spec["completions"].as_i64().unwrap_or(0) - 1;
        if is_indexed(spec) && last >= 0 {
            let job_name = meta::name(object);
            for problem in name::label(&format!("{job_name}-{last}")) {
                let detail =
                    format!("will not able to create pod with invalid DNS label: {problem}");
                errors.push(FieldError::invalid("metadata.name", job_name, detail));
            }
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let spec = &new["spec"];
        let before = &old["spec"];
        if spec["completions"] != before["completions"] {
            let in_tandem = is_indexed(before) && spec["completions"] == spec["parallelism"];
            if !in_tandem {
                let detail = if is_indexed(before) {
                    "can only be modified in tandem with spec.parallelism"
                } else {
                    "field is immutable"
                };
                let value = spec["completions"].clone();
                errors.push(FieldError::invalid("spec.completions", value, detail));
            }
        }

        for field in [
            "selector",
            "completionMode",
            "podFailurePolicy",
            "backoffLimitPerIndex",
            "managedBy",
            "successPolicy",
        ] {
            check_immutable(new, old, &["spec", field], "field is immutable", errors);
        }

        let mut compared = spec["template"].clone();
        if is_suspended_without_pods(old) {
            copy_scheduling_directives(&mut compared, &before["template"]);
            copy_container_resources(&mut compared, &before["template"]);
        }

        if compared != before["template"] {
            let value = spec["template"].clone();
            errors.push(FieldError::invalid(
                "spec.template",
                value,
                "field is immutable",
            ));
        }
    }

    fn validate_status(&self, new: &Value, old: &Value, errors: &mut Errors) {
        status::check(new, old, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Status", "The status of the Job."),
            Column::text("Completions", "Succeeded pods out of the required number."),
            Column::text("Duration", "How long the Job ran, or has been running."),
            Column::AGE,
            Column::CONTAINERS,
            Column::IMAGES,
            Column::SELECTOR,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        let succeeded = number(status, "succeeded");
        let parallelism = number(spec, "parallelism");
        let completions = match spec["completions"].as_i64() {
            Some(required) => format!("{succeeded}/{required}"),
            None if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
            None => format!("{succeeded}/1"),
        };
        let [containers, images] = containers(spec);
        vec![
            meta::name(object).into(),
            state(object).into(),
            completions.into(),
            duration(status, now).into(),
            age(object, now),
            containers,
            images,
            selector(&spec["selector"]).into(),
        ]
    }

    fn empty_object(&self) -> Value {
        workload::empty_object()
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["jobs", "jobs/status"],
            edit: &["jobs"],
            ..Grants::default()
        }
    }
}

/// Applies the defaults to a Job spec. Also used to validate a CronJob's Job template.
pub(super) fn default_spec(spec: &mut serde_json::Map<String, Value>) {
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        default(spec, "completions", 1);
    }
    default(spec, "parallelism", 1);
    let per_index = spec.contains_key("backoffLimitPerIndex");
    default(spec, "backoffLimit", if per_index { i32::MAX } else { 6 });
    default(spec, "completionMode", "NonIndexed");
    default(spec, "suspend", false);
    default(spec, "manualSelector", false);

    let has_policy = spec.contains_key("podFailurePolicy");
    let replacement_policy = if has_policy {
        "Failed"
    } else {
        "TerminatingOrFailed"
    };
    default(spec, "podReplacementPolicy", replacement_policy);

    let policy = spec
        .get_mut("podFailurePolicy")
        .and_then(Value::as_object_mut);
    for rule in each(policy, "rules") {
        for pattern in each(Some(map_mut(rule)), "onPodConditions") {
            // Default the pattern's `status` to `True` if it is missing or empty. Go clients serialize an unset
            // `status` as the empty string.
            if text(pattern, "status").is_empty() {
                map_mut(pattern).insert("status".to_owned(), "True".into());
            }
        }
    }
    template(spec);
}

pub(super) fn is_indexed(spec: &Value) -> bool {
    text(spec, "completionMode") == "Indexed"
}

/// Validates that a Job's selector and pod template labels match those that the server generates from the Job's UID and
/// name. The check is skipped if `manualSelector` is set.
fn check_generated_labels(object: &Value, errors: &mut Errors) {
    if object["spec"]["manualSelector"] == true {
        return;
    }
    let labels = &object["spec"]["template"]["metadata"]["labels"];
    let mut generated = json!({});
    for (keys, value) in [
        (OWNER_LABELS, meta::uid(object)),
        (NAME_LABELS, meta::name(object)),
    ] {
        for key in keys {
            generated[key] = value.into();
            let input = text(labels, key);
            if input != value {
                errors.push(FieldError::invalid(
                    format!("spec.template.metadata.labels[{key}]"),
                    input,
                    format!("must be '{value}'"),
                ));
            }
        }
    }

    let selector = &object["spec"]["selector"];
    if !workload::selects(selector, &generated) {
        let detail = "`selector` not auto-generated";
        errors.push(FieldError::invalid(
            "spec.selector",
            selector.clone(),
            detail,
        ));
    }
}

/// Validates a Job spec, either of a Job or in a CronJob's template.
pub(super) fn check_spec(spec: &Value, path: &str, errors: &mut Errors) {
    let numbers = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ];
    not_negative(spec, path, &numbers, errors);
    field_format::check(SPEC_FORMATS, spec, path, errors);
    one_of(
        spec,
        path,
        "completionMode",
        &["Indexed", "NonIndexed"],
        errors,
    );
    if is_indexed(spec) {
        check_indexed(spec, path, errors);
    } else {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
            if !spec[field].is_null() {
                let detail = "requires indexed completion mode";
                let value = spec[field].clone();
                errors.push(FieldError::invalid(
                    format!("{path}.{field}"),
                    value,
                    detail,
                ));
            }
        }
    }

    if !spec["maxFailedIndexes"].is_null() && spec["backoffLimitPerIndex"].is_null() {
        let detail = "when maxFailedIndexes is specified";
        errors.push(FieldError::required(
            format!("{path}.backoffLimitPerIndex"),
            detail,
        ));
    }

    check_failure_policy(spec, path, errors);
    check_success_policy(spec, path, errors);
    one_of(
        spec,
        path,
        "podReplacementPolicy",
        &["Failed", "TerminatingOrFailed"],
        errors,
    );
    if !spec["podFailurePolicy"].is_null() && text(spec, "podReplacementPolicy") != "Failed" {
        errors.push(FieldError::not_supported(
            format!("{path}.podReplacementPolicy"),
            text(spec, "podReplacementPolicy"),
            &["Failed"],
        ));
    }

    workload::template_of(spec, path, errors);
    let restart = text(&spec["template"]["spec"], "restartPolicy");
    let restart_path = format!("{path}.template.spec.restartPolicy");
    if !matches!(restart, "OnFailure" | "Never") {
        let detail = "valid values: \"OnFailure\", \"Never\"";
        errors.push(FieldError::required(restart_path, detail));
    } else if restart != "Never" && !spec["podFailurePolicy"].is_null() {
        let detail = "only \"Never\" is supported when podFailurePolicy is specified";
        errors.push(FieldError::invalid(restart_path, restart, detail));
    }
}

fn check_indexed(spec: &Value, path: &str, errors: &mut Errors) {
    let Some(completions) = spec["completions"].as_i64() else {
        let detail = "when completion mode is Indexed";
        errors.push(FieldError::required(format!("{path}.completions"), detail));
        return;
    };
    let mut check_max = |field: &str, limit: i64, detail: String| {
        if let Some(input) = spec[field].as_i64()
            && input > limit
        {
            errors.push(FieldError::invalid(
                format!("{path}.{field}"),
                input,
                detail,
            ));
        }
    };
    check_max(
        "parallelism",
        MAX_INDEXED_PODS,
        format!("must be less than or equal to {MAX_INDEXED_PODS} when completion mode is Indexed"),
    );
    check_max(
        "maxFailedIndexes",
        completions.min(MAX_INDEXED_PODS),
        "must be less than or equal to completions".to_owned(),
    );
}

const MAX_FAILURE_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;

fn check_failure_policy(spec: &Value, path: &str, errors: &mut Errors) {
    let rules = items(&spec["podFailurePolicy"]["rules"]);
    let path = format!("{path}.podFailurePolicy.rules");
    if rules.len() > MAX_FAILURE_RULES {
        errors.push(FieldError::too_many(path, rules.len(), MAX_FAILURE_RULES));
        return;
    }

    let containers: Vec<&str> = ["containers", "initContainers"]
        .into_iter()
        .flat_map(|list| items(&spec["template"]["spec"][list]))
        .map(|container| text(container, "name"))
        .collect();
    for (index, rule) in rules.iter().enumerate() {
        let path = format!("{path}[{index}]");
        let action = text(rule, "action");
        if action == "FailIndex" && spec["backoffLimitPerIndex"].is_null() {
            let detail = "requires the backoffLimitPerIndex to be set";
            errors.push(FieldError::invalid(
                format!("{path}.action"),
                action,
                detail,
            ));
        } else {
            let actions = ["Count", "FailIndex", "FailJob", "Ignore"];
            one_of(rule, &path, "action", &actions, errors);
        }

        let codes = &rule["onExitCodes"];
        let conditions = items(&rule["onPodConditions"]);
        match (codes.is_null(), conditions.is_empty()) {
            (false, false) => {
                let detail = "specifying both OnExitCodes and OnPodConditions is not supported";
                errors.push(FieldError::invalid(path.clone(), "", detail));
            }
            (true, true) => {
                let detail = "specifying one of OnExitCodes and OnPodConditions is required";
                errors.push(FieldError::invalid(path.clone(), "", detail));
            }
            (false, true) => {
                check_exit_codes(codes, &format!("{path}.onExitCodes"), &containers, errors)
            }
            (true, false) => (),
        }
    }
}

fn check_exit_codes(codes: &Value, path: &str, containers: &[&str], errors: &mut Errors) {
    one_of(codes, path, "operator", &["In", "NotIn"], errors);
    let container = text(codes, "containerName");
    if !codes["containerName"].is_null() && !containers.contains(&container) {
        let detail = "must be one of the container or initContainer names in the pod template";
        errors.push(FieldError::invalid(
            format!("{path}.containerName"),
            container,
            detail,
        ));
    }

    let values = items(&codes["values"]);
    let values_path = format!("{path}.values");
    if values.is_empty() {
        errors.push(FieldError::invalid(
            values_path,
            json!([]),
            "at least one value is required",
        ));
        return;
    }

    if values.len() > MAX_EXIT_CODES {
        errors.push(FieldError::too_many(
            values_path,
            values.len(),
            MAX_EXIT_CODES,
        ));
        return;
    }

    for (index, value) in values.iter().enumerate() {
        if *value == 0 && text(codes, "operator") == "In" {
            let detail = "must not be 0 for the In operator";
            errors.push(FieldError::invalid(
                format!("{values_path}[{index}]"),
                0,
                detail,
            ));
        }
        if values[..index].contains(value) {
            errors.push(FieldError::duplicate(
                format!("{values_path}[{index}]"),
                value.clone(),
            ));
        }
    }
}

const MAX_SUCCESS_RULES: usize = 20;

fn check_success_policy(spec: &Value, path: &str, errors: &mut Errors) {
    if spec["successPolicy"].is_null() || !is_indexed(spec) {
        return;
    }
    let rules = items(&spec["successPolicy"]["rules"]);
    let path = format!("{path}.successPolicy.rules");
    if rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        errors.push(FieldError::required(path, detail));
        return;
    }

    if rules.len() > MAX_SUCCESS_RULES {
        errors.push(FieldError::too_many(path, rules.len(), MAX_SUCCESS_RULES));
        return;
    }
    let completions = spec["completions"].as_i64().unwrap_or(0);
    for (index, rule) in rules.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if rule["succeededCount"].is_null() && rule["succeededIndexes"].is_null() {
            let detail = "at least one of succeededCount or succeededIndexes must be specified";
            errors.push(FieldError::required(path.clone(), detail));
        }

        let mut index_count = completions;
        if let Some(input) = rule["succeededIndexes"].as_str() {
            match Indexes::parse(input, completions) {
                Ok(found) => index_count = found.count(),
                Err(detail) => errors.push(FieldError::invalid(
                    format!("{path}.succeededIndexes"),
                    input,
                    format!("error parsing succeededIndexes: {detail}"),
                )),
            }
        }

        not_negative(rule, &path, &["succeededCount"], errors);
        if let Some(count) = rule["succeededCount"].as_i64()
            && count > index_count
        {
            let detail = format!(
                "must be less than or equal to {index_count} (the number of indexes in the specified succeededIndexes field)"
            );
            errors.push(FieldError::invalid(
                format!("{path}.succeededCount"),
                count,
                detail,
            ));
        }
    }
}

/// Returns true if the Job's scheduling directives and container resources may change (KEP-5440).
fn is_suspended_without_pods(job: &Value) -> bool {
    let status = &job["status"];
    job["spec"]["suspend"] == true
        && (status["startTime"].is_null() || conditions::has_condition(status, "Suspended"))
        && number(status, "active") == 0
}

/// Copies the containers' resources from a Job's old pod template into `template`.
fn copy_container_resources(template: &mut Value, old: &Value) {
    for list in ["containers", "initContainers"] {
        let containers = each(Some(child(template, "spec")), list);
        for (container, before) in containers.zip(items(&old["spec"][list])) {
            restore_field(container, before, "resources");
        }
    }
}

/// Copies the scheduling fields, such as the node selector and tolerations, from a Job's old pod template into
/// `template`. The check that the template is immutable then ignores changes to those fields.
fn copy_scheduling_directives(template: &mut Value, old: &Value) {
    let copy_fields = |new: &mut Value, old: &Value, fields: &[&str]| {
        let new = map_mut(new);
        for field in fields {
            match old.get(*field) {
                Some(value) => new.insert((*field).to_owned(), value.clone()),
                None => new.remove(*field),
            };
        }
    };
    let spec_fields = ["affinity", "nodeSelector", "schedulingGates", "tolerations"];
    copy_fields(child_value(template, "spec"), &old["spec"], &spec_fields);
    let metadata_fields = ["annotations", "labels"];
    copy_fields(
        child_value(template, "metadata"),
        &old["metadata"],
        &metadata_fields,
    );
}

fn child_value<'a>(object: &'a mut Value, field: &str) -> &'a mut Value {
    map_mut(object).entry(field).or_insert_with(|| json!({}))
}

/// Returns the Job's status as `kubectl get` shows it.
fn state(object: &Value) -> &'static str {
    let status = &object["status"];
    let is_true = |condition| conditions::has_condition(status, condition);
    match () {
        () if is_true("Complete") => "Complete",
        () if is_true("Failed") => "Failed",
        () if meta::deletion_timestamp(object).is_some() => "Terminating",
        () if is_true("Suspended") => "Suspended",
        () if is_true("FailureTarget") => "FailureTarget",
        () if is_true("SuccessCriteriaMet") => "SuccessCriteriaMet",
        () => "Running",
    }
}

fn duration(status: &Value, now: jiff::Timestamp) -> String {
    let timestamp = |field: &str| status[field].as_str()?.parse::<jiff::Timestamp>().ok();
    match timestamp("startTime") {
        Some(started) => human_duration(
            timestamp("completionTime")
                .unwrap_or(now)
                .duration_since(started),
        ),
        None => String::new(),
    }
}

fn check_ordered(codes: &Value, path: &str, errors: &mut Errors) {
    if !items(codes).is_sorted_by_key(Value::as_i64) {
        errors.push(FieldError::invalid(path, codes.clone(), "must be ordered"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(spec: Value) -> Value {
        let mut object = json!({"metadata": {"name": "a", "uid": "u"}, "spec": spec});
        Job.default(&mut object);
        Job.prepare_create(&mut object);
        object
    }

    fn invalid_fields(object: &Value) -> Vec<String> {
        let mut errors = Errors::new();
        Job.validate(object, &mut errors);
        errors.iter().map(|error| error.field.clone()).collect()
    }

    fn pods() -> Value {
        json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i:1"}]}})
    }

    #[test]
    fn a_job_selects_its_own_pods() {
        let object = job(json!({"template": pods()}));
        assert_eq!(object["spec"]["completions"], 1);
        assert_eq!(
            object["spec"]["selector"]["matchLabels"],
            json!({"batch.kubernetes.io/controller-uid": "u"})
        );
        assert_eq!(invalid_fields(&object), Vec::<String>::new());
        let mut other = object.clone();
        other["spec"]["template"]["metadata"]["labels"]["job-name"] = json!("b");
        assert_eq!(
            invalid_fields(&other),
            ["spec.template.metadata.labels[job-name]"]
        );
    }

    #[test]
    fn restart_policy_always_is_rejected() {
        let mut template = pods();
        template["spec"]["restartPolicy"] = json!("Always");
        let found = invalid_fields(&job(json!({"template": template})));
        assert_eq!(found, ["spec.template.spec.restartPolicy"]);
    }

    #[test]
    fn indexed_fields_require_completions_and_mode() {
        let found = invalid_fields(&job(
            json!({"completionMode": "Indexed", "parallelism": 2, "template": pods()}),
        ));
        assert_eq!(found, ["spec.completions"]);
        let found = invalid_fields(&job(json!({"maxFailedIndexes": 1, "template": pods()})));
        assert_eq!(
            found,
            ["spec.maxFailedIndexes", "spec.backoffLimitPerIndex"]
        );
    }

    #[test]
    fn resources_are_mutable_once_a_suspended_job_has_no_pods() {
        let mut old = job(json!({"suspend": true, "template": pods()}));
        let mut new = old.clone();
        new["spec"]["template"]["spec"]["containers"][0]["resources"] =
            json!({"requests": {"cpu": "1"}});
        for (active, expected_errors) in [(0, 0), (1, 1)] {
            old["status"] = json!({
                "startTime": "2026-01-01T00:00:00Z",
                "active": active,
                "conditions": [{"type": "Suspended", "status": "True"}],
            });
            let mut errors = Errors::new();
            Job.validate_update(&new, &old, &mut errors);
            assert_eq!(errors.len(), expected_errors);
        }
    }

    #[test]
    fn scheduling_directives_are_mutable_before_first_start() {
        let old = job(json!({"suspend": true, "template": pods()}));
        let mut new = old.clone();
        new["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "fast"});
        let mut errors = Errors::new();
        Job.validate_update(&new, &old, &mut errors);
        assert_eq!(errors, []);
        new["spec"]["template"]["spec"]["containers"][0]["image"] = json!("i:2");
        Job.validate_update(&new, &old, &mut errors);
        assert_eq!(errors.len(), 1);
        assert_eq!(errors[0].field, "spec.template");
    }
}
