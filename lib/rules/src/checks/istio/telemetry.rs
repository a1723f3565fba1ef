//! Telemetry validation: tracing, metric overrides and access log filters.

use trireme_model::istio::{
    TagOperation, TagOverride, Targeted, TelemetrySpec, Tracing, expression,
};

use super::authorization_policy::check_target;
use super::{Report, header, item_path};

pub fn check(spec: &TelemetrySpec, report: &mut Report) {
    check_target(spec, report);
    if spec.targets().iter().any(|target| target.kind != "Gateway") {
        let detail = "a Telemetry can target only Gateways; use a selector for other workloads";
        report.forbidden("spec.targetRefs", detail);
    }
    for (index, tracing) in spec.tracing.iter().enumerate() {
        check_tracing(tracing, &item_path("spec", "tracing", index), report);
    }
    for (index, metrics) in spec.metrics.iter().enumerate() {
        let path = item_path("spec", "metrics", index);
        for (index, entry) in metrics.overrides.iter().enumerate() {
            let path = item_path(&path, "overrides", index);
            if entry.r#match.metric.starts_with("GRPC_") && entry.disabled != Some(true) {
                report.warn(
                    &path,
                    "has no effect: gRPC message metrics are not supported",
                );
            }
            for (name, tag) in &entry.tag_overrides {
                let path = format!("{path}.tagOverrides[{name}]");
                report.check(&path, tag.value.as_str(), label(name, tag));
            }
        }
    }
    for (index, logging) in spec.access_logging.iter().enumerate() {
        if let Some(filter) = &logging.filter {
            let path = item_path("spec", "accessLogging", index) + ".filter.expression";
            let text = filter.expression.as_str();
            report.check(&path, text, expression::log_filter(text).map(drop));
        }
    }
}

fn label(name: &str, tag: &TagOverride) -> Result<(), String> {
    let has_valid_start = name.starts_with(|character: char| character.is_ascii_alphabetic());
    if !has_valid_start
        || !name
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || character == '_')
    {
        return Err(
            "a label name must start with a letter and contain only letters, digits and _"
                .to_owned(),
        );
    }
    match tag.operation {
        TagOperation::Upsert => {
            expression::check_label(&tag.value).map_err(|error| error.to_string())
        }
        TagOperation::Remove if tag.value.is_empty() => Ok(()),
        TagOperation::Remove => Err("value must not be set when operation is REMOVE".to_owned()),
    }
}

fn check_tracing(tracing: &Tracing, path: &str, report: &mut Report) {
    if tracing.providers.len() > 1 {
        report.forbidden(
            format!("{path}.providers"),
            "at most one tracing provider is supported",
        );
    }

    let percentage = tracing.random_sampling_percentage.unwrap_or_default();
    if !(0.0..=100.0).contains(&percentage) {
        report.invalid(
            format!("{path}.randomSamplingPercentage"),
            percentage,
            "must be from 0 to 100",
        );
    }

    for (name, tag) in &tracing.custom_tags {
        let path = format!("{path}.customTags[{name}]");
        if name.is_empty() || *tag == Default::default() {
            report.required(
                path,
                "a custom tag requires a name and one of literal, environment or header",
            );
        } else if let Some(from) = &tag.header {
            report.check(
                &path,
                from.name.as_str(),
                header::check_match_name(&from.name),
            );
        }
    }
}
