//! The kinds of the API group `batch`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub static CRON_JOB: Row = Row {
    short_names: &["cj"],
    categories: &["all"],
    subresources: &[STATUS],
    ..grouped(
        "batch",
        "io.k8s.api.batch.v1",
        "CronJob",
        "cronjobs",
        "cronjob",
        "/registry/batch/cronjobs",
        RuleSet::CronJob,
    )
};

pub static JOB: Row = Row {
    categories: &["all"],
    subresources: &[STATUS],
    ..grouped(
        "batch",
        "io.k8s.api.batch.v1",
        "Job",
        "jobs",
        "job",
        "/registry/batch/jobs",
        RuleSet::Job,
    )
};
