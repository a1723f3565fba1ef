//! CronJob: creates Jobs on a cron schedule.

use serde_json::{Value, json};
use trireme_model::cron::{self, Schedule};
use trireme_model::json::text;
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{not_negative, one_of};

use super::job;
use crate::defaulting::{child, default, default_text};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::cells::{containers, list, or, selector, string};
use crate::printing::{Column, since};

/// Maximum length of a CronJob name. The name of each Job is the CronJob name plus a dash and ten digits, and that Job
/// name must fit in a 63-character pod label value.
const MAX_NAME_BYTES: usize = 52;

pub(in crate::kinds) struct CronJob;

impl Rules for CronJob {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default_text(spec, "concurrencyPolicy", "Allow");
        default(spec, "suspend", false);
        default(spec, "successfulJobsHistoryLimit", 3);
        default(spec, "failedJobsHistoryLimit", 1);
        if let Some(template) = spec.get_mut("jobTemplate") {
            default_pod_template(child(template, "spec"));
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        check_schedule(spec, errors);
        let numbers = [
            "startingDeadlineSeconds",
            "successfulJobsHistoryLimit",
            "failedJobsHistoryLimit",
        ];
        not_negative(spec, "spec", &numbers, errors);
        one_of(
            spec,
            "spec",
            "concurrencyPolicy",
            &["Allow", "Forbid", "Replace"],
            errors,
        );

        let template = &spec["jobTemplate"];
        // Apply the Job defaults to a copy of the CronJob's Job template, and validate that copy. The Jobs that are
        // created from the template get the same defaults.
        let mut job_spec = template["spec"].clone();
        job::default_spec(map_mut(&mut job_spec));
        job::check_spec(&job_spec, "spec.jobTemplate.spec", errors);
        if !template["spec"]["selector"].is_null() {
            let detail = "`selector` will be auto-generated";
            let value = template["spec"]["selector"].clone();
            errors.push(FieldError::invalid(
                "spec.jobTemplate.spec.selector",
                value,
                detail,
            ));
        }

        if template["spec"]["manualSelector"] == true {
            errors.push(FieldError::not_supported(
                "spec.jobTemplate.spec.manualSelector",
                "true",
                &["nil", "false"],
            ));
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        let name = meta::name(object);
        if name.len() > MAX_NAME_BYTES {
            let detail = format!("must be no more than {MAX_NAME_BYTES} characters");
            errors.push(FieldError::invalid("metadata.name", name, detail));
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Schedule", "The schedule in cron format."),
            Column::text("Timezone", "The time zone of the schedule."),
            Column::text("Suspend", "Whether new Jobs are suspended."),
            Column::integer("Active", "The number of running Jobs."),
            Column::text("Last Schedule", "The time since a Job was last scheduled."),
            Column::AGE,
            Column::CONTAINERS,
            Column::IMAGES,
            Column::SELECTOR,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        let last = match status["lastScheduleTime"].as_str() {
            Some(last) => since(last, now),
            None => "<none>".to_owned(),
        };
        let suspend = match spec["suspend"] == true {
            true => "True",
            false => "False",
        };
        let job_spec = &spec["jobTemplate"]["spec"];
        let [containers, images] = containers(job_spec);
        vec![
            meta::name(object).into(),
            string(spec, "schedule").into(),
            or(string(spec, "timeZone"), "<none>").into(),
            suspend.into(),
            list(status, "active").len().into(),
            last.into(),
            age(object, now),
            containers,
            images,
            selector(&job_spec["selector"]).into(),
        ]
    }

    fn empty_object(&self) -> Value {
        json!({"metadata": {}, "spec": {"jobTemplate": {"metadata": {}, "spec": {
            "template": {"metadata": {}, "spec": {"containers": []}}}}}, "status": {}})
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["cronjobs", "cronjobs/status"],
            edit: &["cronjobs"],
            ..Grants::default()
        }
    }
}

/// Applies the pod defaults inside a CronJob's Job template. The Job's own defaults are not stored in the template;
/// they are applied when each Job is created.
fn default_pod_template(spec: &mut serde_json::Map<String, Value>) {
    crate::defaulting::template(spec);
}

fn check_schedule(spec: &Value, errors: &mut Errors) {
    const PATH: &str = "spec.schedule";
    let schedule = text(spec, "schedule");
    let zone = &spec["timeZone"];
    if schedule.is_empty() {
        errors.push(FieldError::required(PATH, ""));
    } else if schedule.contains("TZ") {
        let detail = if zone.is_null() {
            "cannot use TZ or CRON_TZ in schedule, use timeZone field instead"
        } else {
            "cannot use both timeZone field and TZ or CRON_TZ in schedule"
        };
        errors.push(FieldError::invalid(PATH, schedule, detail));
    } else if let Err(error) = Schedule::parse(schedule) {
        errors.push(FieldError::invalid(PATH, schedule, error.to_string()));
    }
    let Some(name) = zone.as_str() else { return };
    let detail = match name {
        "" => "timeZone must be nil or non-empty string",
        _ if name.eq_ignore_ascii_case("local") => {
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones"
        }
        _ if cron::zone(name).is_none() => "unknown time zone",
        _ => return,
    };
    errors.push(FieldError::invalid("spec.timeZone", name, detail));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invalid_fields(spec: Value) -> Vec<String> {
        let mut object = json!({"metadata": {"name": "a"}, "spec": spec});
        let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i:1"}]});
        object["spec"]["jobTemplate"] = json!({"spec": {"template": {"spec": pod}}});
        CronJob.default(&mut object);
        let mut errors = Errors::new();
        CronJob.validate(&object, &mut errors);
        errors.iter().map(|error| error.field.clone()).collect()
    }

    #[test]
    fn schedule_and_time_zone_are_validated() {
        assert_eq!(
            invalid_fields(json!({"schedule": "0 3 * * *", "timeZone": "Asia/Tokyo"})),
            [""; 0]
        );
        assert_eq!(
            invalid_fields(json!({"schedule": "0 3 * *"})),
            ["spec.schedule"]
        );
        assert_eq!(
            invalid_fields(json!({"schedule": "TZ=UTC 0 3 * * *"})),
            ["spec.schedule"]
        );
        assert_eq!(
            invalid_fields(
                json!({"schedule": "@daily", "timeZone": "Mars/Base", "concurrencyPolicy": "Never"})
            ),
            ["spec.timeZone", "spec.concurrencyPolicy"]
        );
    }
}
