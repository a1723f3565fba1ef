//! FlowSchema: assigns requests to a priority level and divides them into flows.

use serde_json::Value;
use trireme_model::flowcontrol::EXEMPT;
use trireme_model::json::text;
use trireme_model::kinds::{FLOW_SCHEMA, FLOW_SCHEMA_DANGLING};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use super::{check_conditions, check_mandatory};
use crate::defaulting::child;
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{list, number, or, string, strings};

const DEFAULT_PRECEDENCE: i64 = 1000;
const MAX_PRECEDENCE: i64 = 10_000;
const WILDCARD: &str = "*";
const VERBS: [&str; 9] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

pub(in crate::kinds) struct FlowSchema;

impl Rules for FlowSchema {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        let precedence = spec.get("matchingPrecedence").and_then(Value::as_i64);
        if precedence.unwrap_or_default() == 0 {
            spec.insert("matchingPrecedence".to_owned(), DEFAULT_PRECEDENCE.into());
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        check_precedence(
            number(spec, "matchingPrecedence"),
            meta::name(object),
            errors,
        );
        let method = &spec["distinguisherMethod"];
        if !method.is_null() && !["ByNamespace", "ByUser"].contains(&text(method, "type")) {
            errors.push(FieldError::not_supported(
                "spec.distinguisherMethod.type",
                text(method, "type"),
                &["ByNamespace", "ByUser"],
            ));
        }
        let path = "spec.priorityLevelConfiguration.name";
        match text(&spec["priorityLevelConfiguration"], "name") {
            "" => errors.push(FieldError::required(
                path,
                "must reference a priority level",
            )),
            level => report_invalid(name::subdomain(level), path, level, errors),
        }
        for (index, rule) in list(spec, "rules").iter().enumerate() {
            check_rule(rule, &format!("spec.rules[{index}]"), errors);
        }
        check_mandatory(FLOW_SCHEMA, object, errors);
        check_conditions(object, errors);
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        check_conditions(new, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "PriorityLevel",
                "The priority level that matching requests are assigned to.",
            ),
            Column::text(
                "MatchingPrecedence",
                "The precedence of the schema. Among the schemas that match a request, the one with the lowest value is used.",
            ),
            Column::text(
                "DistinguisherMethod",
                "How requests are divided into flows.",
            ),
            Column::AGE,
            Column::text(
                "MissingPL",
                "Whether the referenced priority level is missing.",
            ),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let mut conditions = list(&object["status"], "conditions").iter();
        let dangling =
            conditions.find(|condition| string(condition, "type") == FLOW_SCHEMA_DANGLING);
        vec![
            meta::name(object).into(),
            string(&spec["priorityLevelConfiguration"], "name").into(),
            number(spec, "matchingPrecedence").into(),
            or(string(&spec["distinguisherMethod"], "type"), "<none>").into(),
            age(object, now),
            dangling
                .map_or("?", |condition| string(condition, "status"))
                .into(),
        ]
    }
}

/// Reports each message as an invalid-value error for `path`.
fn report_invalid(messages: Vec<String>, path: &str, value: &str, errors: &mut Errors) {
    let messages = messages.into_iter();
    errors.extend(messages.map(|message| FieldError::invalid(path, value, message)));
}

fn check_precedence(precedence: i64, name: &str, errors: &mut Errors) {
    let path = "spec.matchingPrecedence";
    if precedence <= 0 {
        errors.push(FieldError::invalid(
            path,
            precedence,
            "must be a positive value",
        ));
    } else if precedence > MAX_PRECEDENCE {
        let detail = format!("must not be greater than {MAX_PRECEDENCE}");
        errors.push(FieldError::invalid(path, precedence, detail));
    } else if precedence == 1 && name != EXEMPT {
        let detail = "only the schema named 'exempt' may have matchingPrecedence 1";
        errors.push(FieldError::invalid(path, precedence, detail));
    }
}

fn check_rule(rule: &Value, path: &str, errors: &mut Errors) {
    let subjects = list(rule, "subjects");
    if subjects.is_empty() {
        let detail = "subjects must contain at least one value";
        errors.push(FieldError::required(format!("{path}.subjects"), detail));
    }

    for (index, subject) in subjects.iter().enumerate() {
        check_subject(subject, &format!("{path}.subjects[{index}]"), errors);
    }
    let resources = list(rule, "resourceRules");
    let paths = list(rule, "nonResourceRules");
    if resources.is_empty() && paths.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(FieldError::required(path, detail));
    }

    for (index, rule) in resources.iter().enumerate() {
        check_resources(rule, &format!("{path}.resourceRules[{index}]"), errors);
    }
    for (index, rule) in paths.iter().enumerate() {
        let path = format!("{path}.nonResourceRules[{index}]");
        check_verbs(rule, &path, errors);
        let detail = "nonResourceURLs must contain at least one value";
        if check_wildcard_list(
            rule,
            &path,
            "nonResourceURLs",
            detail,
            "non-resource URLs",
            errors,
        ) {
            continue;
        }
        for (index, url) in strings(rule, "nonResourceURLs").into_iter().enumerate() {
            if let Some(detail) = url_error(url) {
                let path = format!("{path}.nonResourceURLs[{index}]");
                errors.push(FieldError::invalid(path, url, detail));
            }
        }
    }
}

fn check_subject(subject: &Value, path: &str, errors: &mut Errors) {
    const KINDS: [(&str, &str); 3] = [
        ("Group", "group"),
        ("ServiceAccount", "serviceAccount"),
        ("User", "user"),
    ];

    let kind = text(subject, "kind");
    let Some((_, subject_field)) = KINDS.iter().find(|(supported, _)| *supported == kind) else {
        let supported = KINDS.map(|(supported, _)| supported);
        errors.push(FieldError::not_supported(
            format!("{path}.kind"),
            kind,
            &supported,
        ));
        return;
    };
    for (other, field) in KINDS.iter().filter(|(other, _)| *other != kind) {
        if !subject[*field].is_null() {
            let detail = format!("{field} is forbidden when subject kind is not '{other}'");
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }

    let details = &subject[*subject_field];
    let path = format!("{path}.{subject_field}");
    if details.is_null() {
        let detail = format!("{subject_field} is required when subject kind is '{kind}'");
        errors.push(FieldError::required(path, detail));
        return;
    }

    let is_account = kind == "ServiceAccount";
    match text(details, "name") {
        "" => errors.push(FieldError::required(format!("{path}.name"), "")),
        name if is_account && name != WILDCARD => {
            report_invalid(name::subdomain(name), &format!("{path}.name"), name, errors);
        }
        _ => {}
    }

    if is_account {
        let path = format!("{path}.namespace");
        match text(details, "namespace") {
            "" => {
                let detail = "must specify namespace for service account";
                errors.push(FieldError::required(path, detail));
            }
            namespace => report_invalid(name::label(namespace), &path, namespace, errors),
        }
    }
}

fn check_resources(rule: &Value, path: &str, errors: &mut Errors) {
    check_verbs(rule, path, errors);
    let detail = "resource rules must supply at least one api group";
    check_wildcard_list(rule, path, "apiGroups", detail, "api groups", errors);
    let detail = "resource rules must supply at least one resource";
    check_wildcard_list(rule, path, "resources", detail, "resources", errors);
    let namespaces = strings(rule, "namespaces");
    if namespaces.is_empty() && rule["clusterScope"] == true {
        return;
    }
    let detail = "resource rules that are not cluster scoped must supply at least one namespace";
    if check_wildcard_list(rule, path, "namespaces", detail, "namespaces", errors) {
        return;
    }
    for (index, namespace) in namespaces.into_iter().enumerate() {
        for message in name::label(namespace) {
            let path = format!("{path}.namespaces[{index}]");
            let detail =
                format!("each member of this list must be '*' or a DNS-1123 label; {message}");
            errors.push(FieldError::invalid(path, namespace, detail));
        }
    }
}

fn check_verbs(rule: &Value, path: &str, errors: &mut Errors) {
    let detail = "verbs must contain at least one value";
    if check_wildcard_list(rule, path, "verbs", detail, "verbs", errors) {
        return;
    }
    if strings(rule, "verbs")
        .iter()
        .any(|verb| !VERBS.contains(verb))
    {
        let verbs = rule["verbs"].clone();
        errors.push(FieldError::not_supported(
            format!("{path}.verbs"),
            verbs,
            &VERBS,
        ));
    }
}

/// Validates a list in a FlowSchema rule, such as `verbs`. The list must not be empty, and `*` must be its only entry
/// if it is present. Returns true if the list is empty or contains `*`, in which case the caller need not validate the
/// entries.
fn check_wildcard_list(
    rule: &Value,
    path: &str,
    field: &str,
    required_detail: &str,
    noun: &str,
    errors: &mut Errors,
) -> bool {
    let values = strings(rule, field);
    let path = format!("{path}.{field}");
    if values.is_empty() {
        errors.push(FieldError::required(path, required_detail));
        return true;
    }
    let has_wildcard = values.contains(&WILDCARD);
    if has_wildcard && values.len() > 1 {
        let detail = format!("if '*' is present, must not specify other {noun}");
        errors.push(FieldError::invalid(path, rule[field].clone(), detail));
    }
    has_wildcard
}

fn url_error(url: &str) -> Option<&'static str> {
    let stars = url.matches('*').count();
    match url {
        "" => Some("must not be empty"),
        "/" => None,
        _ if !url.starts_with('/') => Some("must start with slash"),
        _ if url.contains(' ') => Some("must not contain white-space"),
        _ if url.contains("//") => Some("must not contain double slash"),
        _ if stars > 1 || stars == 1 && !url.ends_with("/*") => {
            Some("wildcard can only do suffix matching")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn invalid_fields(spec: Value) -> Vec<String> {
        let mut object = json!({"metadata": {"name": "a"}, "spec": spec});
        FlowSchema.default(&mut object);
        let mut errors = Errors::new();
        FlowSchema.validate(&object, &mut errors);
        errors.into_iter().map(|error| error.field).collect()
    }

    fn rule(change: fn(&mut Value)) -> Value {
        let mut rule = json!({
            "subjects": [{"kind": "User", "user": {"name": "u"}}],
            "resourceRules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"], "namespaces": ["a"]}],
        });
        change(&mut rule);
        json!({"priorityLevelConfiguration": {"name": "system"}, "rules": [rule]})
    }

    #[test]
    fn subjects_and_rules_are_validated() {
        assert_eq!(invalid_fields(rule(|_| {})), [""; 0]);
        let subject = rule(|rule| rule["subjects"][0]["kind"] = "Group".into());
        let path = "spec.rules[0].subjects[0]";
        assert_eq!(
            invalid_fields(subject),
            [format!("{path}.user"), format!("{path}.group")]
        );
        let verbs = rule(|rule| rule["resourceRules"][0]["verbs"] = json!(["get", "*"]));
        assert_eq!(
            invalid_fields(verbs),
            ["spec.rules[0].resourceRules[0].verbs"]
        );
        let nothing = rule(|rule| rule["resourceRules"] = json!([]));
        assert_eq!(invalid_fields(nothing), ["spec.rules[0]"]);
        let url = |url: &str| {
            let paths = json!([{"verbs": ["get"], "nonResourceURLs": [url]}]);
            let mut spec = rule(|_| {});
            spec["rules"][0]["nonResourceRules"] = paths;
            invalid_fields(spec).len()
        };
        assert_eq!(["/a", "/a/*", "a", "/a*", "//a"].map(url), [0, 0, 1, 1, 1]);
    }

    #[test]
    fn catch_all_schema_is_immutable() {
        let mut object =
            trireme_model::flowcontrol::default_object(FLOW_SCHEMA, "catch-all").unwrap();
        object["spec"]["matchingPrecedence"] = 5000.into();
        let mut errors = Errors::new();
        FlowSchema.validate(&object, &mut errors);
        assert_eq!(errors.len(), 1);
        assert_eq!(
            errors[0].detail,
            "spec of 'catch-all' must equal the fixed value"
        );
    }
}
