//! Validation of a webhook's `clientConfig`: a URL or a Service reference.

use serde_json::Value;
use trireme_formats::uri;
use trireme_model::json::text;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

const URL_FORMAT_HINT: &str = "; desired format: https://host[/path]";

/// Validates the client configuration at `path`.
pub(crate) fn client(config: &Value, path: &str, errors: &mut Errors) {
    match (
        config.get("url").and_then(Value::as_str),
        config.get("service"),
    ) {
        (Some(url), None) => address(url, &format!("{path}.url"), errors),
        (None, Some(reference)) => service(reference, &format!("{path}.service"), errors),
        _ => errors.push(FieldError::required(
            path,
            "exactly one of url or service is required",
        )),
    }
}

fn address(url: &str, path: &str, errors: &mut Errors) {
    let parsed = match uri::parse_request_uri(url) {
        Ok(parsed) => parsed,
        Err(detail) => {
            let detail = format!("url must be a valid URL: {detail}{URL_FORMAT_HINT}");
            return errors.push(FieldError::required(path, detail));
        }
    };
    let mut invalid =
        |value: &str, detail: String| errors.push(FieldError::invalid(path, value, detail));
    if parsed.scheme != "https" {
        let detail = format!("'https' is the only allowed URL scheme{URL_FORMAT_HINT}");
        invalid(&parsed.scheme, detail);
    }

    if parsed.host.is_empty() {
        invalid("", format!("host must be specified{URL_FORMAT_HINT}"));
    }
    let authority = url
        .split("//")
        .nth(1)
        .and_then(|rest| rest.split('/').next());
    if let Some((user, _)) = authority.and_then(|authority| authority.rsplit_once('@')) {
        let detail = "user information is not permitted in the URL";
        invalid(user, detail.to_owned());
    }

    if let Some((_, fragment)) = url.split_once('#') {
        invalid(
            fragment,
            "fragments are not permitted in the URL".to_owned(),
        );
    }

    if !parsed.query.is_empty() {
        let detail = "query parameters are not permitted in the URL";
        invalid(&parsed.query, detail.to_owned());
    }
}

fn service(service: &Value, path: &str, errors: &mut Errors) {
    for field in ["name", "namespace"] {
        if text(service, field).is_empty() {
            errors.push(FieldError::required(format!("{path}.{field}"), ""));
        }
    }

    let port = service["port"].as_i64().unwrap_or(0);
    let problems = name::port_number(port);
    if !problems.is_empty() {
        let detail = format!("port is not valid: {}", problems.join(", "));
        errors.push(FieldError::invalid(format!("{path}.port"), port, detail));
    }

    let service_path = text(service, "path");
    if service_path.is_empty() || service_path == "/" {
        return;
    }
    let mut invalid = |detail: String| {
        errors.push(FieldError::invalid(
            format!("{path}.path"),
            service_path,
            detail,
        ));
    };
    let segments = match service_path.strip_prefix('/') {
        Some(segments) => segments,
        None => {
            invalid("must start with a '/'".to_owned());
            service_path
        }
    };

    let segments = segments.strip_suffix('/').unwrap_or(segments);
    for (index, segment) in segments.split('/').enumerate() {
        if segment.is_empty() {
            invalid(format!("segment[{index}] may not be empty"));
            continue;
        }
        for message in name::subdomain(segment) {
            invalid(format!("segment[{index}]: {message}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use serde_json::json;
    use trireme_model::validate::is_bundle;

    use super::*;

    #[test]
    fn client_config_needs_a_valid_url_or_service() {
        let problems = |config: Value| {
            let mut errors = Errors::new();
            client(&config, "c", &mut errors);
            errors
                .into_iter()
                .map(|error| error.field)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            problems(json!({"url": "https://a.example/convert"})),
            [""; 0]
        );
        let service = json!({"name": "a", "namespace": "b", "port": 443, "path": "/convert"});
        assert_eq!(problems(json!({"service": service})), [""; 0]);
        assert_eq!(problems(json!({})), ["c"]);
        assert_eq!(
            problems(json!({"url": "http://u@a.example?x=1#y"})),
            ["c.url"; 4]
        );
        assert_eq!(
            problems(json!({"service": {"name": "a", "path": "//"}})),
            ["c.service.namespace", "c.service.port", "c.service.path"]
        );
    }
    #[test]
    fn ca_bundle_needs_a_certificate() {
        let encode = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
        let block = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n";
        assert!(is_bundle(&encode(block)));
        assert!(!is_bundle(&encode("nothing")) && !is_bundle("?"));
    }
}
