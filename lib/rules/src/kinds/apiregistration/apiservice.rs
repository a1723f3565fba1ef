//! APIService: registers a group version as served locally or by an extension API server behind a Service. See
//! [`crate::aggregation`].

use serde_json::{Value, json};
use trireme_model::json::text;
use trireme_model::kinds::Kinds;
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use crate::aggregation::{AVAILABLE, LOCAL, LOCAL_MESSAGE, is_local};
use crate::defaulting::default;
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{list, string};

/// The only built-in group that an extension API server, such as metrics-server, may take over.
const OVERRIDABLE_GROUP: &str = "metrics.k8s.io";
const MAX_GROUP_PRIORITY: i64 = 20_000;
const MAX_VERSION_PRIORITY: i64 = 1_000;
const HTTPS_PORT: i64 = 443;

pub(in crate::kinds) struct ApiService;

impl Rules for ApiService {
    fn default(&self, object: &mut Value) {
        if let Some(service) = object.pointer_mut("/spec/service")
            && service.is_object()
        {
            default(map_mut(service), "port", HTTPS_PORT);
        }
    }

    fn requires_resource_version(&self) -> bool {
        true
    }

    /// Returns the status of a new APIService. If this server serves the API itself, the APIService is marked
    /// `Available` immediately, without an availability check.
    fn initial_status(&self, object: &Value) -> Option<Value> {
        if !is_local(object) {
            return Some(json!({}));
        }
        Some(json!({"conditions": [{
            "type": AVAILABLE,
            "status": "True",
            "lastTransitionTime": meta::creation_timestamp(object),
            "reason": LOCAL,
            "message": LOCAL_MESSAGE,
        }]}))
    }

    /// The name only has to be a valid URL path segment, not a DNS subdomain, because the core group's APIService is
    /// named `v1.` with a trailing dot.
    fn validate_name(&self, name: &str) -> Vec<String> {
        name::path_segment(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let group = text(spec, "group");
        let version = text(spec, "version");
        let expected = format!("{version}.{group}");
        if meta::name(object) != expected {
            let detail = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
            errors.push(FieldError::invalid(
                "metadata.name",
                meta::name(object),
                detail,
            ));
        }

        if group.is_empty() && version != "v1" {
            let detail = "only v1 may have an empty group and it better be legacy kube";
            errors.push(FieldError::required("spec.group", detail));
        }
        if !group.is_empty() {
            for problem in name::subdomain(group) {
                errors.push(FieldError::invalid("spec.group", group, problem));
            }
        }

        for problem in name::label_1035(version) {
            errors.push(FieldError::invalid("spec.version", version, problem));
        }
        for (field, max) in [
            ("groupPriorityMinimum", MAX_GROUP_PRIORITY),
            ("versionPriority", MAX_VERSION_PRIORITY),
        ] {
            let priority = spec[field].as_i64().unwrap_or(0);
            if !(1..=max).contains(&priority) {
                let detail = format!("must be positive and less than {max}");
                errors.push(FieldError::invalid(
                    format!("spec.{field}"),
                    priority,
                    detail,
                ));
            }
        }

        match is_local(object) {
            true => check_local(spec, errors),
            false => check_service(spec, errors),
        }
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        const STATES: [&str; 3] = ["True", "False", "Unknown"];
        for (index, condition) in list(&new["status"], "conditions").iter().enumerate() {
            let status = string(condition, "status");
            if !STATES.contains(&status) {
                let field = format!("status.conditions[{index}].status");
                errors.push(FieldError::not_supported(field, status, &STATES));
            }
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Service", "The Service that serves the API, or Local."),
            Column::text(
                "Available",
                "Whether the API is available, with the reason if it is not.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let service = &object["spec"]["service"];
        let service = match is_local(object) {
            true => LOCAL.to_owned(),
            false => format!(
                "{}/{}",
                string(service, "namespace"),
                string(service, "name")
            ),
        };
        let mut conditions = list(&object["status"], "conditions").iter();
        let available = match conditions.find(|condition| condition["type"] == AVAILABLE) {
            Some(condition) if condition["status"] == "True" => "True".to_owned(),
            Some(condition) => {
                let status = string(condition, "status");
                let reason = string(condition, "reason");
                format!("{status} ({reason})")
            }
            None => "Unknown".to_owned(),
        };
        vec![
            meta::name(object).into(),
            service.into(),
            available.into(),
            age(object, now),
        ]
    }
}

fn check_local(spec: &Value, errors: &mut Errors) {
    let bundle = text(spec, "caBundle");
    if !bundle.is_empty() {
        let detail = "local APIServices may not have a caBundle";
        errors.push(FieldError::invalid("spec.caBundle", bundle, detail));
    }
    if spec["insecureSkipTLSVerify"] == true {
        let detail = "local APIServices may not have insecureSkipTLSVerify";
        let field = "spec.insecureSkipTLSVerify";
        errors.push(FieldError::invalid(field, true, detail));
    }
}

fn check_service(spec: &Value, errors: &mut Errors) {
    let group = text(spec, "group");
    let service = &spec["service"];
    let built_in = Kinds::built_in();
    let is_built_in = built_in.groups().contains(&(group, text(spec, "version")));
    if is_built_in && group != OVERRIDABLE_GROUP {
        let detail =
            "this group version is built in and cannot be served by an extension API server";
        errors.push(FieldError::forbidden("spec.service", detail));
    }
    for field in ["namespace", "name"] {
        if text(service, field).is_empty() {
            errors.push(FieldError::required(format!("spec.service.{field}"), ""));
        }
    }
    let port = service["port"].as_i64().unwrap_or(HTTPS_PORT);
    for problem in name::port_number(port) {
        let detail = format!("port is not valid: {problem}");
        errors.push(FieldError::invalid("spec.service.port", port, detail));
    }
    if spec["insecureSkipTLSVerify"] == true && !text(spec, "caBundle").is_empty() {
        let detail = "may not be true if caBundle is present";
        let field = "spec.insecureSkipTLSVerify";
        errors.push(FieldError::invalid(field, true, detail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote(group: &str) -> Value {
        json!({"metadata": {"name": format!("v1beta1.{group}")}, "spec": {
            "group": group, "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "service": {"namespace": "kube-system", "name": "adapter"}}})
    }

    fn invalid_fields(object: &Value) -> Vec<String> {
        let mut errors = Errors::new();
        ApiService.validate(object, &mut errors);
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn service_cannot_take_over_built_in_groups() {
        let mut object = remote("custom.metrics.k8s.io");
        ApiService.default(&mut object);
        assert_eq!(object["spec"]["service"]["port"], 443);
        assert_eq!(invalid_fields(&object), [""; 0]);
        assert_eq!(invalid_fields(&remote("metrics.k8s.io")), [""; 0]);
        let mut built_in = remote("apps");
        built_in["spec"]["version"] = "v1".into();
        built_in["metadata"]["name"] = "v1.apps".into();
        assert_eq!(invalid_fields(&built_in), ["spec.service"]);
        object["spec"]["version"] = "v1".into();
        object["spec"]["versionPriority"] = 0.into();
        assert_eq!(
            invalid_fields(&object),
            ["metadata.name", "spec.versionPriority"]
        );
    }

    #[test]
    fn local_api_service_is_available_immediately() {
        let mut object = remote("example.com");
        assert_eq!(ApiService.initial_status(&object), Some(json!({})));
        let now = jiff::Timestamp::UNIX_EPOCH;
        let cells = |object: &Value| ApiService.cells(object, now)[1..3].to_vec();
        assert_eq!(
            cells(&object),
            ["kube-system/adapter", "Unknown"].map(Value::from)
        );
        map_mut(&mut object["spec"]).remove("service");
        let status = ApiService.initial_status(&object).unwrap();
        object["status"] = status;
        assert_eq!(cells(&object), ["Local", "True"].map(Value::from));
        let failed = json!({"type": AVAILABLE, "status": "False", "reason": "MissingEndpoints"});
        object["status"] = json!({"conditions": [failed]});
        assert_eq!(cells(&object)[1], "False (MissingEndpoints)");
    }
}
