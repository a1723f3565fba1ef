//! Ingress: routes external HTTP requests to Services.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::kinds::INGRESS_CLASS_ANNOTATION;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name};

use crate::checks::address::strict;
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{list, or, string};

const PATH_TYPES: [&str; 3] = ["Exact", "ImplementationSpecific", "Prefix"];
/// Substrings that an Ingress path of type `Exact` or `Prefix` must not contain, because URL path normalization would
/// change them.
const INVALID_PATH_SEQUENCES: [&str; 5] = ["//", "/./", "/../", "%2f", "%2F"];
const INVALID_PATH_SUFFIXES: [&str; 2] = ["/..", "/."];
/// Maximum number of hosts that `kubectl get ingress` shows for one Ingress. Further hosts are summarized as "+ N
/// more...".
const MAX_DISPLAYED_HOSTS: usize = 3;

pub(in crate::kinds) struct Ingress;

impl Rules for Ingress {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(serde_json::json!({"loadBalancer": {}}))
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("spec.tls[].secretName", FieldFormat::SUBDOMAIN),
            (
                "spec.defaultBackend.resource.apiGroup",
                FieldFormat::NON_EMPTY_SUBDOMAIN,
            ),
            ("spec.defaultBackend.resource.kind", FieldFormat::SEGMENT),
            ("spec.defaultBackend.resource.name", FieldFormat::SEGMENT),
            (
                "spec.rules[].http.paths[].backend.resource.apiGroup",
                FieldFormat::NON_EMPTY_SUBDOMAIN,
            ),
            (
                "spec.rules[].http.paths[].backend.resource.kind",
                FieldFormat::SEGMENT,
            ),
            (
                "spec.rules[].http.paths[].backend.resource.name",
                FieldFormat::SEGMENT,
            ),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        check(object, errors);
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        check_create(object, errors);
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        check_status(new, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        cells(object, now)
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["ingresses", "ingresses/status"],
            edit: &["ingresses"],
            ..Grants::default()
        }
    }
}

/// Validates an Ingress spec in the v1 format.
fn check(object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    let rules = items(&spec["rules"]);
    if rules.is_empty() && spec["defaultBackend"].is_null() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        errors.push(FieldError::invalid("spec", spec["rules"].clone(), detail));
    }

    if !spec["defaultBackend"].is_null() {
        check_backend(&spec["defaultBackend"], "spec.defaultBackend", errors);
    }
    if let Some(class) = spec["ingressClassName"].as_str() {
        for problem in name::subdomain(class) {
            errors.push(FieldError::invalid("spec.ingressClassName", class, problem));
        }
    }

    for (index, tls) in items(&spec["tls"]).iter().enumerate() {
        for (number, input) in items(&tls["hosts"]).iter().enumerate() {
            let path = format!("spec.tls[{index}].hosts[{number}]");
            check_host(input.as_str().unwrap_or_default(), &path, errors);
        }
    }

    for (index, rule) in rules.iter().enumerate() {
        let path = format!("spec.rules[{index}]");
        let input = text(rule, "host");
        if input.parse::<std::net::IpAddr>().is_ok() {
            let detail = "must be a DNS name, not an IP address";
            errors.push(FieldError::invalid(format!("{path}.host"), input, detail));
        } else if !input.is_empty() {
            check_host(input, &format!("{path}.host"), errors);
        }
        if rule["http"].is_null() {
            continue;
        }
        let path = format!("{path}.http.paths");
        if items(&rule["http"]["paths"]).is_empty() {
            errors.push(FieldError::required(path.clone(), ""));
        }
        for (index, input) in items(&rule["http"]["paths"]).iter().enumerate() {
            let path = format!("{path}[{index}]");
            check_path(input, &path, errors);
            check_backend(&input["backend"], &format!("{path}.backend"), errors);
        }
    }
}

fn check_create(object: &Value, errors: &mut Errors) {
    let annotation = meta::annotation(object, INGRESS_CLASS_ANNOTATION);
    if let Some(class) = annotation.filter(|_| !object["spec"]["ingressClassName"].is_null()) {
        let path = format!("metadata.annotations[{INGRESS_CLASS_ANNOTATION}]");
        let detail = "can not be set when the class field is also set";
        errors.push(FieldError::invalid(path, class, detail));
    }
}

fn check_status(new: &Value, errors: &mut Errors) {
    let ingress = items(&new["status"]["loadBalancer"]["ingress"]);
    for (index, entry) in ingress.iter().enumerate() {
        let path = format!("status.loadBalancer.ingress[{index}]");
        let address = text(entry, "ip");
        let host = text(entry, "hostname");
        if !address.is_empty() {
            for detail in strict(address) {
                errors.push(FieldError::invalid(format!("{path}.ip"), address, detail));
            }
        }
        if !host.is_empty() {
            for problem in name::subdomain(host) {
                errors.push(FieldError::invalid(
                    format!("{path}.hostname"),
                    host,
                    problem,
                ));
            }
        }
    }
}

/// Validates a host, which is a DNS name with an optional wildcard as its first label.
fn check_host(input: &str, path: &str, errors: &mut Errors) {
    for problem in match input.contains('*') {
        true => name::wildcard(input),
        false => name::subdomain(input),
    } {
        errors.push(FieldError::invalid(path, input, problem));
    }
}

fn check_path(input: &Value, path: &str, errors: &mut Errors) {
    let location = text(input, "path");
    let path_field = format!("{path}.path");
    let not_absolute = "must be an absolute path";
    match text(input, "pathType") {
        "" => {
            let detail = "pathType must be specified";
            errors.push(FieldError::required(format!("{path}.pathType"), detail));
        }
        "Exact" | "Prefix" => {
            if !location.starts_with('/') {
                errors.push(FieldError::invalid(
                    path_field.clone(),
                    location,
                    not_absolute,
                ));
            }
            for part in INVALID_PATH_SEQUENCES {
                if location.contains(part) {
                    let detail = format!("must not contain '{part}'");
                    errors.push(FieldError::invalid(path_field.clone(), location, detail));
                }
            }
            for end in INVALID_PATH_SUFFIXES {
                if location.ends_with(end) {
                    let detail = format!("cannot end with '{end}'");
                    errors.push(FieldError::invalid(path_field.clone(), location, detail));
                }
            }
        }
        "ImplementationSpecific" => {
            if !location.is_empty() && !location.starts_with('/') {
                errors.push(FieldError::invalid(path_field, location, not_absolute));
            }
        }
        other => {
            let path = format!("{path}.pathType");
            errors.push(FieldError::not_supported(path, other, &PATH_TYPES));
        }
    }
}

fn check_backend(backend: &Value, path: &str, errors: &mut Errors) {
    let service = &backend["service"];
    let resource = &backend["resource"];
    if !resource.is_null() {
        if !service.is_null() {
            let detail = "cannot set both resource and service backends";
            errors.push(FieldError::invalid(path, "", detail));
            return;
        }
        for field in ["kind", "name"] {
            if text(resource, field).is_empty() {
                errors.push(FieldError::required(format!("{path}.resource.{field}"), ""));
            }
        }
        return;
    }

    let name_path = format!("{path}.service.name");
    match text(service, "name") {
        "" => errors.push(FieldError::required(name_path, "")),
        input => {
            for problem in name::label(input) {
                errors.push(FieldError::invalid(name_path.clone(), input, problem));
            }
        }
    }

    let port = &service["port"];
    let port_name = text(port, "name");
    let number = port["number"].as_i64().unwrap_or(0);
    match (port_name.is_empty(), number) {
        (true, 0) => {
            let detail = "port name or number is required";
            errors.push(FieldError::required(path, detail));
        }
        (false, 0) => {
            for problem in name::port_name(port_name) {
                let path = format!("{path}.service.port.name");
                errors.push(FieldError::invalid(path, port_name, problem));
            }
        }
        (true, number) => {
            for problem in name::port_number(number) {
                let path = format!("{path}.service.port.number");
                errors.push(FieldError::invalid(path, number, problem));
            }
        }
        (false, _) => {
            let detail = "cannot set both port name & port number";
            errors.push(FieldError::invalid(path, "", detail));
        }
    }
}

pub(super) fn columns() -> Vec<Column<'static>> {
    vec![
        Column::NAME,
        Column::text("Class", "The IngressClass of the Ingress."),
        Column::text("Hosts", "The hosts that the rules match."),
        Column::text("Address", "The addresses at which the Ingress is served."),
        Column::text("Ports", "The ports on which the Ingress is served."),
        Column::AGE,
    ]
}

pub(super) fn cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    let spec = &object["spec"];
    let class = match string(spec, "ingressClassName") {
        "" => meta::annotation(object, INGRESS_CLASS_ANNOTATION).unwrap_or_default(),
        class => class,
    };
    let hosts: Vec<&str> = list(spec, "rules")
        .iter()
        .map(|rule| string(rule, "host"))
        .filter(|host| !host.is_empty())
        .collect();
    let mut displayed = hosts[..hosts.len().min(MAX_DISPLAYED_HOSTS)].join(",");
    if hosts.len() > MAX_DISPLAYED_HOSTS {
        displayed += &format!(" + {} more...", hosts.len() - MAX_DISPLAYED_HOSTS);
    }

    let entries = list(&object["status"]["loadBalancer"], "ingress").iter();
    let addresses: Vec<&str> = entries
        .map(|entry| or(string(entry, "ip"), string(entry, "hostname")))
        .filter(|address| !address.is_empty())
        .collect();
    let ports = match list(spec, "tls").is_empty() {
        true => "80",
        false => "80, 443",
    };
    vec![
        meta::name(object).into(),
        or(class, "<none>").into(),
        or(&displayed, "*").into(),
        addresses.join(",").into(),
        ports.into(),
        age(object, now),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn validation_errors(spec: Value) -> Vec<String> {
        let mut errors = Errors::new();
        check(&json!({"spec": spec}), &mut errors);
        errors.iter().map(FieldError::to_string).collect()
    }

    fn path(input: Value) -> Value {
        let mut path = json!({"path": "/", "pathType": "Prefix",
            "backend": {"service": {"name": "blog", "port": {"number": 80}}}});
        for (field, value) in input.as_object().into_iter().flatten() {
            path[field] = value.clone();
        }
        json!({"rules": [{"host": "blog.example.com", "http": {"paths": [path]}}]})
    }

    #[test]
    fn path_requires_type_and_backend() {
        assert_eq!(validation_errors(path(json!({}))), [""; 0]);
        assert_eq!(
            validation_errors(
                json!({"defaultBackend": {"service": {"name": "a", "port": {"name": "http"}}}})
            ),
            [""; 0]
        );
        for (invalid, field) in [
            (json!({"pathType": null}), "pathType: Required"),
            (json!({"pathType": "Regex"}), "pathType: Unsupported"),
            (json!({"path": "blog"}), "path: Invalid"),
            (json!({"path": "/a/../b"}), "path: Invalid"),
            (json!({"path": "/a/.."}), "path: Invalid"),
            (
                json!({"backend": {"service": {"name": "blog"}}}),
                "backend: Required",
            ),
            (
                json!({"backend": {"service": {"name": "blog", "port": {"number": 1, "name": "a"}}}}),
                "backend: Invalid",
            ),
            (
                json!({"backend": {"service": {"port": {"number": 1}}}}),
                "backend.service.name: Required",
            ),
        ] {
            let found = validation_errors(path(invalid));
            let expected = format!("spec.rules[0].http.paths[0].{field}");
            assert!(
                found.len() == 1 && found[0].starts_with(&expected),
                "{found:?}"
            );
        }
        assert_eq!(validation_errors(json!({})).len(), 1);
    }

    #[test]
    fn hosts_are_names_or_one_wildcard() {
        let host = |host: &str| validation_errors(json!({"rules": [{"host": host}]}));
        assert_eq!(host("*.example.com"), [""; 0]);
        assert_eq!(host(""), [""; 0]);
        for invalid in ["10.0.0.1", "a.*.example.com", "*", "Blog"] {
            assert_eq!(host(invalid).len(), 1, "{invalid}");
        }
    }

    #[test]
    fn the_table_shows_class_hosts_and_addresses() {
        let mut object = path(json!({}));
        object = json!({"metadata": {"name": "a", "annotations": {INGRESS_CLASS_ANNOTATION: "nginx"}}, "spec": object,
            "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]}}});
        let row = cells(&object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(
            row[..5],
            ["a", "nginx", "blog.example.com", "10.0.0.1,10.0.0.2", "80"].map(Value::from)
        );
        object["spec"]["rules"] = ["a", "b", "c", "d"]
            .map(|host| json!({"host": host}))
            .to_vec()
            .into();
        assert_eq!(
            cells(&object, jiff::Timestamp::UNIX_EPOCH)[2],
            "a,b,c + 1 more..."
        );
    }
}
