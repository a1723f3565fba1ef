//! Validates the consistency of a Job's status. The rules also apply to a status that an external controller
//! (`managedBy`) writes, because clients rely on the status to detect completion.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::indexes::Indexes;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::not_negative;

use super::conditions::has_condition;
use super::job::is_indexed;
use crate::printing::cells::number;

/// The conditions that end a Job. Each tuple has the condition's type, the condition that the Job must have before it,
/// and the word that error messages use for it.
const TERMINAL_CONDITIONS: [(&str, &str, &str); 2] = [
    ("Complete", "SuccessCriteriaMet", "complete"),
    ("Failed", "FailureTarget", "failed"),
];

pub(super) fn check(new: &Value, old: &Value, errors: &mut Errors) {
    let status = &new["status"];
    let numbers = ["active", "succeeded", "failed", "ready", "terminating"];
    not_negative(status, "status", &numbers, errors);
    if number(status, "ready") > number(status, "active").max(0) {
        reject(
            status,
            "ready",
            "cannot set more ready pods than active",
            errors,
        );
    }

    for list in ["succeeded", "failed"] {
        let uids = items(&status["uncountedTerminatedPods"][list]).iter();
        for (index, _) in uids.enumerate().filter(|(_, uid)| *uid == "") {
            let path = format!("status.uncountedTerminatedPods.{list}[{index}]");
            errors.push(FieldError::invalid(path, "", "must not be empty"));
        }
    }

    let uncounted = &status["uncountedTerminatedPods"];
    let succeeded: BTreeSet<_> = items(&uncounted["succeeded"])
        .iter()
        .map(Value::as_str)
        .collect();
    for (index, uid) in items(&uncounted["failed"]).iter().enumerate() {
        if succeeded.contains(&uid.as_str()) {
            let path = format!("status.uncountedTerminatedPods.failed[{index}]");
            errors.push(FieldError::duplicate(path, uid.clone()));
        }
    }

    // Validate `completedIndexes` and `failedIndexes` only if this update changes them. An unchanged list may contain
    // indexes that are now out of range, because `spec.completions` can be lowered.
    for field in ["completedIndexes", "failedIndexes"] {
        let indexes = text(status, field);
        if indexes.is_empty() || status[field] == old["status"][field] {
            continue;
        }
        if !is_indexed(&new["spec"]) {
            let detail = format!("cannot set non-empty {field} when non-indexed completion mode");
            reject(status, field, &detail, errors);
        } else if let Err(error) = Indexes::parse(indexes, number(&new["spec"], "completions")) {
            reject(
                status,
                field,
                &format!("error parsing {field}: {error}"),
                errors,
            );
        }
    }
    check_conditions(status, &old["status"], errors);
    check_finished(new, errors);
}

fn reject(status: &Value, field: &str, detail: &str, errors: &mut Errors) {
    let value = status[field].clone();
    errors.push(FieldError::invalid(
        format!("status.{field}"),
        value,
        detail,
    ));
}

fn check_conditions(status: &Value, old: &Value, errors: &mut Errors) {
    for (terminal, interim, adjective) in TERMINAL_CONDITIONS {
        if has_condition(old, terminal) && !has_condition(status, terminal) {
            let detail =
                format!("cannot disable the {terminal}=True condition of a {adjective} job");
            reject(status, "conditions", &detail, errors);
        }
        let lacks_interim =
            |status| has_condition(status, terminal) && !has_condition(status, interim);
        if lacks_interim(status) && !lacks_interim(old) {
            let detail = format!(
                "cannot set {terminal}=True condition without the {interim}=true condition"
            );
            reject(status, "conditions", &detail, errors);
        }
    }
    if has_condition(status, "Complete") && has_condition(status, "Failed") {
        let detail = "cannot set Complete=True and Failed=true conditions";
        reject(status, "conditions", detail, errors);
    }
}

/// Validates that a finished Job has its start and completion times and no active, terminating or uncounted pods.
fn check_finished(job: &Value, errors: &mut Errors) {
    let status = &job["status"];
    let is_complete = has_condition(status, "Complete");
    if is_complete && status["completionTime"].is_null() {
        let detail = "completionTime is required for Complete jobs";
        errors.push(FieldError::required("status.completionTime", detail));
    } else if !is_complete && !status["completionTime"].is_null() {
        let detail = "cannot set completionTime when there is no Complete=True condition";
        reject(status, "completionTime", detail, errors);
    }
    if !is_complete && !has_condition(status, "Failed") {
        return;
    }
    // A suspended Job with no pods to run can finish without having started.
    if status["startTime"].is_null() && job["spec"]["suspend"] != true {
        let detail = "startTime is required for finished job";
        errors.push(FieldError::required("status.startTime", detail));
    }
    let uncounted = &status["uncountedTerminatedPods"];
    if !items(&uncounted["succeeded"]).is_empty() || !items(&uncounted["failed"]).is_empty() {
        reject(
            status,
            "uncountedTerminatedPods",
            "must be empty for finished job",
            errors,
        );
    }
    for field in ["active", "terminating"] {
        if number(status, field) > 0 {
            let detail = format!("{field}>0 is invalid for finished job");
            reject(status, field, &detail, errors);
        }
    }
}
