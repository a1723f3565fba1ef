//! Warns about specs that Chaos Mesh accepts, but that rarely do what their authors intend.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::kinds::{CHAOS_SCHEDULE, HTTP_CHAOS};
use trireme_model::meta;

use crate::annotations::PAUSE_ANNOTATION;
use crate::field::Field;
use crate::schedule::{find_kind, template_of};
use crate::selector::PhaseSelector;

const POD_PHASES: [&str; 5] = ["Pending", "Running", "Succeeded", "Failed", "Unknown"];

/// Returns the warnings for a valid experiment or Schedule.
pub fn warnings(object: &Value) -> Vec<String> {
    let mut spec = Field::spec_of(object);
    let mut kind = meta::kind(object);
    if kind == CHAOS_SCHEDULE.kind()
        && let Some(scheduled) = find_kind(spec.get("type").text())
    {
        spec = template_of(&spec, scheduled);
        kind = scheduled.kind();
    }

    let mut warnings = Vec::from_iter(check_pause(object));
    for selector in [spec.get("selector"), spec.get("target").get("selector")] {
        warnings.extend(check_criteria(&selector));
        warnings.extend(check_pod_names(&selector));
        warnings.extend(check_phases(&selector.get("podPhaseSelectors")));
    }
    warnings.extend(check_dns_patterns(
        &spec.get("patterns"),
        meta::namespace(object),
    ));
    if kind == HTTP_CHAOS.kind() {
        warnings.extend(check_path(&spec.get("path")));
        warnings.extend(check_http_action(&spec));
    }
    warnings
}

fn check_criteria(selector: &Field) -> Option<String> {
    let mut criteria = selector
        .value()
        .as_object()?
        .keys()
        .filter(|name| *name != "namespaces")
        .map(|name| selector.get(name));
    let matches_all = criteria.all(|criterion| !criterion.is_set() || is_empty(criterion.value()));
    matches_all.then(|| {
        selector
            .warning("matches every pod of the namespace; kubectl drops an entry that has no value")
    })
}

fn check_phases(phases: &Field) -> Option<String> {
    let selector = PhaseSelector::parse(phases).ok()?;
    let unknown = selector
        .phases()
        .find(|phase| !POD_PHASES.contains(phase))?;
    Some(phases.warning(&format!(
        "{unknown:?} is not one of {}",
        POD_PHASES.join(", ")
    )))
}

fn check_dns_patterns(patterns: &Field, namespace: &str) -> Vec<String> {
    let is_short = |pattern: &&str| match pattern.rsplit_once('.') {
        Some((_, last_label)) => last_label == "svc" || last_label == namespace,
        None => !pattern.ends_with('*'),
    };
    items(patterns.value())
        .iter()
        .filter_map(Value::as_str)
        .filter(is_short)
        .map(|short| {
            patterns.warning(&format!(
                "{short:?} does not match the full name of a Service; append .* to it"
            ))
        })
        .collect()
}

fn check_pause(object: &Value) -> Option<String> {
    let value = meta::annotation(object, PAUSE_ANNOTATION)?;
    let is_unknown = !matches!(value, "true" | "false");
    is_unknown.then(|| {
        format!("metadata.annotations[{PAUSE_ANNOTATION}]: only \"true\", in lower case, pauses")
    })
}

fn check_pod_names(selector: &Field) -> Option<String> {
    let pods = selector.get("pods");
    let has_other_criteria = selector
        .value()
        .as_object()?
        .iter()
        .any(|(name, criterion)| {
            !matches!(name.as_str(), "pods" | "namespaces") && !is_empty(criterion)
        });
    (has_other_criteria && !is_empty(pods.value()))
        .then(|| pods.warning("overrides the selector's other criteria"))
}

fn check_path(path: &Field) -> Option<String> {
    let pattern = path.text();
    if path.is_set() && !pattern.starts_with(['/', '*', '?']) {
        return Some(path.warning("matches no request, because it does not start with /"));
    }

    let (_, query) = pattern.split_once('?')?;
    query
        .contains('=')
        .then(|| path.warning("is compared without the request's query"))
}

fn check_http_action(spec: &Field) -> Option<String> {
    let actions = ["abort", "delay", "replace", "patch"];
    let has_no_action = actions.iter().all(|name| is_empty(spec.get(name).value()));
    has_no_action.then(|| spec.warning("changes nothing; set abort, delay, replace or patch"))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Object(fields) => fields.values().all(is_empty),
        _ => false,
    }
}
