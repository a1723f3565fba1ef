//! What the parts of a Job's status say of each other. Whoever manages a Job is held to it, as others read its end from it.

use serde_json::Value;

use super::finished::has;
use super::job::is_indexed;
use crate::indexes::Indexes;
use crate::kinds::rules::Errors;
use crate::status::FieldError;
use crate::table::cells::number;
use crate::validate::{items, not_negative, text};

/// Each end, the condition that comes before it, and what a Job is called then.
const ENDS: [(&str, &str, &str); 2] = [
    ("Complete", "SuccessCriteriaMet", "complete"),
    ("Failed", "FailureTarget", "failed"),
];

pub(super) fn check(new: &Value, old: &Value, errors: &mut Errors) {
    let status = &new["status"];
    let numbers = ["active", "succeeded", "failed", "ready", "terminating"];
    not_negative(status, "status", &numbers, errors);
    if number(status, "ready") > number(status, "active").max(0) {
        refuse(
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
    // Completions may have become fewer since the indexes were written.
    for field in ["completedIndexes", "failedIndexes"] {
        let given = text(status, field);
        if given.is_empty() || status[field] == old["status"][field] {
            continue;
        }
        if !is_indexed(&new["spec"]) {
            let detail = format!("cannot set non-empty {field} when non-indexed completion mode");
            refuse(status, field, &detail, errors);
        } else if let Err(why) = Indexes::parse(given, number(&new["spec"], "completions")) {
            refuse(
                status,
                field,
                &format!("error parsing {field}: {why}"),
                errors,
            );
        }
    }
    conditions(status, &old["status"], errors);
    end(new, errors);
}

fn refuse(status: &Value, field: &str, detail: &str, errors: &mut Errors) {
    let shown = status[field].clone();
    errors.push(FieldError::invalid(
        format!("status.{field}"),
        shown,
        detail,
    ));
}

fn conditions(status: &Value, old: &Value, errors: &mut Errors) {
    for (end, before, noun) in ENDS {
        if has(old, end) && !has(status, end) {
            let detail = format!("cannot disable the {end}=True condition of a {noun} job");
            refuse(status, "conditions", &detail, errors);
        }
        let is_sudden = |status| has(status, end) && !has(status, before);
        if is_sudden(status) && !is_sudden(old) {
            let detail =
                format!("cannot set {end}=True condition without the {before}=true condition");
            refuse(status, "conditions", &detail, errors);
        }
    }
    if has(status, "Complete") && has(status, "Failed") {
        let detail = "cannot set Complete=True and Failed=true conditions";
        refuse(status, "conditions", detail, errors);
    }
}

/// A Job that has ended has its times, and no pods.
fn end(job: &Value, errors: &mut Errors) {
    let status = &job["status"];
    let is_complete = has(status, "Complete");
    if is_complete && status["completionTime"].is_null() {
        let detail = "completionTime is required for Complete jobs";
        errors.push(FieldError::required("status.completionTime", detail));
    } else if !is_complete && !status["completionTime"].is_null() {
        let detail = "cannot set completionTime when there is no Complete=True condition";
        refuse(status, "completionTime", detail, errors);
    }
    if !is_complete && !has(status, "Failed") {
        return;
    }
    // One that is suspended and has nothing to do ends without having begun.
    if status["startTime"].is_null() && job["spec"]["suspend"] != true {
        let detail = "startTime is required for finished job";
        errors.push(FieldError::required("status.startTime", detail));
    }
    for field in ["active", "terminating"] {
        if number(status, field) > 0 {
            let detail = format!("{field}>0 is invalid for finished job");
            refuse(status, field, &detail, errors);
        }
    }
}
