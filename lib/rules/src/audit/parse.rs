//! Parses and validates an audit policy file.

use serde_json::{Map, Value};
use trireme_model::schema;
use trireme_model::status::FieldError;
use trireme_model::validate::name::subdomain;

use super::{LEVELS, Level, Policy, Resources, Rule, STAGES, Stage};

const API_VERSION: &str = "audit.k8s.io/v1";

/// Reads the fields of one YAML mapping in an audit policy. Each field is removed from `map` when it is read, so that
/// the remaining fields can be reported as unknown.
struct Fields<'a> {
    map: Map<String, Value>,
    path: String,
    errors: &'a mut Vec<FieldError>,
}

impl<'a> Fields<'a> {
    fn new(value: Value, path: String, errors: &'a mut Vec<FieldError>) -> Fields<'a> {
        let map = match value {
            Value::Object(map) => map,
            Value::Null => Map::new(),
            other => {
                errors.push(FieldError::type_invalid(&path, other, "must be a map"));
                Map::new()
            }
        };
        Fields { map, path, errors }
    }

    fn path(&self, field: &str) -> String {
        match self.path.as_str() {
            "" => field.to_owned(),
            path => format!("{path}.{field}"),
        }
    }

    fn type_error(&mut self, field: &str, value: Value, detail: &str) {
        let error = FieldError::type_invalid(self.path(field), value, detail);
        self.errors.push(error);
    }

    fn list(&mut self, field: &str) -> Vec<Value> {
        match self.map.remove(field) {
            None | Some(Value::Null) => Vec::new(),
            Some(Value::Array(list)) => list,
            Some(other) => {
                self.type_error(field, other, "must be a list");
                Vec::new()
            }
        }
    }

    fn strings(&mut self, field: &str) -> Vec<String> {
        let mut texts = Vec::new();
        for (index, value) in self.list(field).into_iter().enumerate() {
            match value {
                Value::String(text) => texts.push(text),
                other => self.type_error(&format!("{field}[{index}]"), other, "must be a string"),
            }
        }
        texts
    }

    fn string(&mut self, field: &str) -> String {
        match self.map.remove(field) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text,
            Some(other) => {
                self.type_error(field, other, "must be a string");
                String::new()
            }
        }
    }

    fn flag(&mut self, field: &str) -> Option<bool> {
        match self.map.remove(field)? {
            Value::Null => None,
            Value::Bool(flag) => Some(flag),
            other => {
                self.type_error(field, other, "must be true or false");
                None
            }
        }
    }

    fn stages(&mut self, field: &str) -> Vec<Stage> {
        let mut stages = Vec::new();
        for (index, text) in self.strings(field).into_iter().enumerate() {
            match STAGES.into_iter().find(|stage| stage.name() == text) {
                Some(stage) => stages.push(stage),
                None => {
                    let allowed = STAGES.map(Stage::name).join(",");
                    let path = self.path(&format!("{field}[{index}]"));
                    let detail = format!("allowed stages are {allowed}");
                    self.errors.push(FieldError::invalid(path, text, detail));
                }
            }
        }
        stages
    }

    /// Reports an unknown-field error for every field that was not consumed.
    fn finish(self) {
        let Fields { map, path, errors } = self;
        for field in map.into_iter().map(|(field, _)| field) {
            let field_path = match path.as_str() {
                "" => field,
                path => format!("{path}.{field}"),
            };
            errors.push(FieldError::forbidden(field_path, "unknown field"));
        }
    }
}

pub fn policy(text: &str) -> Result<Policy, Vec<FieldError>> {
    let parse_error = |detail: String| vec![FieldError::invalid("policy", Value::Null, detail)];
    let (value, duplicates) =
        schema::parse_yaml(text.as_bytes()).map_err(|status| parse_error(status.message))?;
    if !duplicates.is_empty() {
        return Err(parse_error(duplicates.join(", ")));
    }

    let mut errors = Vec::new();
    let mut fields = Fields::new(value, String::new(), &mut errors);
    for (field, supported) in [("apiVersion", API_VERSION), ("kind", "Policy")] {
        let entry = fields.string(field);
        if entry != supported {
            let error = FieldError::not_supported(field, entry, &[supported]);
            fields.errors.push(error);
        }
    }

    // Kubernetes accepts `metadata` in a policy and ignores it.
    fields.map.remove("metadata");
    let rules = fields.list("rules");
    if rules.is_empty() {
        let none = FieldError::required("rules", "a policy must have at least one rule");
        fields.errors.push(none);
    }

    let mut policy = Policy {
        rules: Vec::new(),
        omit_stages: fields.stages("omitStages"),
        omit_managed_fields: fields.flag("omitManagedFields").unwrap_or_default(),
    };
    fields.finish();
    for (index, value) in rules.into_iter().enumerate() {
        let fields = Fields::new(value, format!("rules[{index}]"), &mut errors);
        policy.rules.push(rule(fields));
    }

    match errors.is_empty() {
        true => Ok(policy),
        false => Err(errors),
    }
}

fn rule(mut fields: Fields<'_>) -> Rule {
    let rule = Rule {
        level: level(&mut fields),
        users: fields.strings("users"),
        groups: fields.strings("userGroups"),
        verbs: fields.strings("verbs"),
        resources: resources(&mut fields),
        namespaces: fields.strings("namespaces"),
        paths: fields.strings("nonResourceURLs"),
        omit_stages: fields.stages("omitStages"),
        omit_managed_fields: fields.flag("omitManagedFields"),
    };
    for (index, path) in rule.paths.iter().enumerate() {
        let mut reject = |detail: &str| {
            let field = fields.path(&format!("nonResourceURLs[{index}]"));
            let error = FieldError::invalid(field, path.as_str(), detail);
            fields.errors.push(error);
        };
        if path == "*" {
            continue;
        }
        if !path.starts_with('/') {
            reject("non-resource URL rules must begin with a '/' character");
        }
        if path.trim_end_matches('*').len() + 1 < path.len()
            || path.trim_end_matches('*').contains('*')
        {
            reject("non-resource URL wildcards '*' must be the final character of the rule");
        }
    }

    if !(rule.paths.is_empty() || rule.resources.is_empty() && rule.namespaces.is_empty()) {
        let error = FieldError::invalid(
            fields.path("nonResourceURLs"),
            rule.paths.clone(),
            "rules cannot apply to both regular resources and non-resource URLs",
        );
        fields.errors.push(error);
    }
    fields.finish();
    rule
}

fn level(fields: &mut Fields<'_>) -> Level {
    let entry = fields.string("level");
    if let Some(level) = LEVELS.into_iter().find(|level| level.name() == entry) {
        return level;
    }
    let path = fields.path("level");
    let error = match entry.as_str() {
        "" => FieldError::required(path, ""),
        other => FieldError::not_supported(path, other, &LEVELS.map(Level::name)),
    };
    fields.errors.push(error);
    Level::None
}

fn resources(fields: &mut Fields<'_>) -> Vec<Resources> {
    let mut all = Vec::new();
    for (index, value) in fields.list("resources").into_iter().enumerate() {
        let path = fields.path(&format!("resources[{index}]"));
        let mut entry = Fields::new(value, path, fields.errors);
        let resources = Resources {
            group: entry.string("group"),
            resources: entry.strings("resources"),
            names: entry.strings("resourceNames"),
        };
        if !resources.group.is_empty() {
            let problems = subdomain(&resources.group);
            if !problems.is_empty() {
                let path = entry.path("group");
                let group = resources.group.as_str();
                let error = FieldError::invalid(path, group, problems.join(","));
                entry.errors.push(error);
            }
        }

        if !resources.names.is_empty() && resources.resources.is_empty() {
            let error = FieldError::invalid(
                entry.path("resourceNames"),
                resources.names.clone(),
                "using resourceNames requires at least one resource",
            );
            entry.errors.push(error);
        }
        entry.finish();
        all.push(resources);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_identify_the_invalid_field() {
        let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\n";
        for (text, expected) in [
            ("rules: []", "rules: Required value"),
            ("rules: {}", "rules: Invalid value: {}: must be a list"),
            ("rules: [{users: [a]}]", "rules[0].level: Required value"),
            (
                "rules: [{level: All}]",
                "rules[0].level: Unsupported value: \"All\": supported values: \"None\", \"Metadata\"",
            ),
            (
                "rules: [{level: None}, {level: None, user: [a]}]",
                "rules[1].user: Forbidden: unknown field",
            ),
            (
                "rules: [{level: None, nonResourceURLs: ['/a*b']}]",
                "rules[0].nonResourceURLs[0]: Invalid value: \"/a*b\": non-resource URL wildcards",
            ),
            (
                "rules: [{level: None, nonResourceURLs: [healthz]}]",
                "rules[0].nonResourceURLs[0]: Invalid value: \"healthz\": non-resource URL rules must begin",
            ),
            (
                "rules: [{level: None, nonResourceURLs: [/a], namespaces: [b]}]",
                "rules[0].nonResourceURLs: Invalid value: [\"/a\"]: rules cannot apply to both",
            ),
            (
                "rules: [{level: None, resources: [{group: 'apps/v1'}]}]",
                "rules[0].resources[0].group: Invalid value: \"apps/v1\": a lowercase RFC 1123 subdomain",
            ),
            (
                "rules: [{level: None, resources: [{resourceNames: [a]}]}]",
                "rules[0].resources[0].resourceNames: Invalid value",
            ),
            (
                "omitStages: [End]\nrules: [{level: None}]",
                "omitStages[0]: Invalid value: \"End\": allowed stages are RequestReceived,ResponseStarted",
            ),
            (
                "rules: [{level: None, verbs: [1]}]",
                "rules[0].verbs[0]: Invalid value: 1: must be a string",
            ),
        ] {
            let errors = policy(&format!("{head}{text}")).unwrap_err();
            let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
            assert!(messages[0].starts_with(expected), "{text}: {messages:?}");
        }
    }

    #[test]
    fn non_policy_files_are_rejected() {
        for text in ["", "a: [", "[]", "kind: Policy\nrules: [{level: None}]"] {
            assert!(policy(text).is_err(), "{text:?}");
        }
    }
}
