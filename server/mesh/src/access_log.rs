//! Generates Envoy access log configuration from MeshConfig and Telemetry resources.

use std::collections::BTreeMap;

use trireme_model::istio::StringMatch;
use trireme_model::istio::expression::{self, LogCondition};
use trireme_proxy_xds::metadata::{Fields, string};

use crate::mesh_config::{BUILT_IN_ACCESS_LOG, MeshConfig};
use crate::proto::{accesslog, core, escape_regex, extensions, inline, path_header, route};

use accesslog::access_log_filter::FilterSpecifier;
use accesslog::comparison_filter::Op;
use core::substitution_format_string::Format;
use extensions::access_loggers::file::v3 as file;

/// Istio's default text format for access logs.
pub const TEXT_FORMAT: &str = "[%START_TIME%] \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%\" \
%RESPONSE_CODE% %RESPONSE_FLAGS% %RESPONSE_CODE_DETAILS% %CONNECTION_TERMINATION_DETAILS% \
\"%UPSTREAM_TRANSPORT_FAILURE_REASON%\" %BYTES_RECEIVED% %BYTES_SENT% %DURATION% \
%RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \"%REQ(USER-AGENT)%\" \"%REQ(X-REQUEST-ID)%\" \
\"%REQ(:AUTHORITY)%\" \"%UPSTREAM_HOST%\" %UPSTREAM_CLUSTER_RAW% %UPSTREAM_LOCAL_ADDRESS% \
%DOWNSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_REMOTE_ADDRESS% %REQUESTED_SERVER_NAME% %ROUTE_NAME%\n";

/// Istio's default JSON format for access logs.
const JSON_FIELDS: [(&str, &str); 24] = [
    ("start_time", "%START_TIME%"),
    ("route_name", "%ROUTE_NAME%"),
    ("method", "%REQ(:METHOD)%"),
    ("path", "%REQ(X-ENVOY-ORIGINAL-PATH?:PATH)%"),
    ("protocol", "%PROTOCOL%"),
    ("response_code", "%RESPONSE_CODE%"),
    ("response_flags", "%RESPONSE_FLAGS%"),
    ("response_code_details", "%RESPONSE_CODE_DETAILS%"),
    (
        "connection_termination_details",
        "%CONNECTION_TERMINATION_DETAILS%",
    ),
    ("bytes_received", "%BYTES_RECEIVED%"),
    ("bytes_sent", "%BYTES_SENT%"),
    ("duration", "%DURATION%"),
    (
        "upstream_service_time",
        "%RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)%",
    ),
    ("x_forwarded_for", "%REQ(X-FORWARDED-FOR)%"),
    ("user_agent", "%REQ(USER-AGENT)%"),
    ("request_id", "%REQ(X-REQUEST-ID)%"),
    ("authority", "%REQ(:AUTHORITY)%"),
    ("upstream_host", "%UPSTREAM_HOST%"),
    ("upstream_cluster", "%UPSTREAM_CLUSTER_RAW%"),
    ("upstream_local_address", "%UPSTREAM_LOCAL_ADDRESS%"),
    ("downstream_local_address", "%DOWNSTREAM_LOCAL_ADDRESS%"),
    ("downstream_remote_address", "%DOWNSTREAM_REMOTE_ADDRESS%"),
    ("requested_server_name", "%REQUESTED_SERVER_NAME%"),
    (
        "upstream_transport_failure_reason",
        "%UPSTREAM_TRANSPORT_FAILURE_REASON%",
    ),
];

/// Returns the access log configured by `meshConfig.accessLogFile`, if any.
pub fn access_logs(mesh: &MeshConfig) -> Vec<accesslog::AccessLog> {
    match mesh.access_log_file.as_str() {
        "" => Vec::new(),
        path => vec![to_file(path, mesh_format(mesh))],
    }
}

/// Returns the access log of the named extension provider, or `None` if it is not an access log provider.
pub fn for_provider(mesh: &MeshConfig, name: &str) -> Option<accesslog::AccessLog> {
    let Some(provider) = mesh.provider(name) else {
        return (name == BUILT_IN_ACCESS_LOG)
            .then(|| to_file(&mesh.access_log_file, mesh_format(mesh)));
    };
    let log = provider.envoy_file_access_log.as_ref()?;
    let labels = log.log_format.labels.as_ref();
    Some(to_file(
        &log.path,
        labels.map_or_else(|| text(&log.log_format.text), json),
    ))
}

fn mesh_format(mesh: &MeshConfig) -> Format {
    if !mesh.access_log_encoding.eq_ignore_ascii_case("JSON") {
        return text(&mesh.access_log_format);
    }
    let configured: BTreeMap<String, serde_json::Value> =
        serde_json::from_str(&mesh.access_log_format).unwrap_or_default();
    let fields = configured.into_iter().map(|(name, value)| {
        (
            name,
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned),
        )
    });
    json(&fields.collect())
}

fn json(configured: &BTreeMap<String, String>) -> Format {
    let mut fields = Fields::new();
    for (name, value) in configured {
        fields.set(name, string(value));
    }
    if configured.is_empty() {
        for (name, value) in JSON_FIELDS {
            fields.set(name, string(value));
        }
    }
    Format::JsonFormat(fields.into_struct())
}

fn text(format: &str) -> Format {
    let format = if format.is_empty() {
        TEXT_FORMAT
    } else {
        format
    };
    let line = format.strip_suffix('\n').unwrap_or(format);
    Format::TextFormatSource(inline(&format!("{line}\n")))
}

fn to_file(path: &str, format: Format) -> accesslog::AccessLog {
    let config = file::FileAccessLog {
        path: if path.is_empty() { "/dev/stdout" } else { path }.to_owned(),
        access_log_format: Some(file::file_access_log::AccessLogFormat::LogFormat(
            core::SubstitutionFormatString {
                format: Some(format),
                ..core::SubstitutionFormatString::default()
            },
        )),
    };
    accesslog::AccessLog {
        name: "envoy.access_loggers.file".to_owned(),
        config_type: Some(accesslog::access_log::ConfigType::TypedConfig(
            trireme_proxy_xds::pack(&config),
        )),
        ..accesslog::AccessLog::default()
    }
}

/// Converts a Telemetry filter expression to an Envoy access log filter.
pub fn filter(text: &str) -> Option<accesslog::AccessLogFilter> {
    let alternatives = expression::log_filter(text).ok()?;
    Some(any(alternatives
        .iter()
        .map(|tests| all(tests.iter().map(condition_filter).collect()))
        .collect()))
}

fn filter_from(specifier: FilterSpecifier) -> accesslog::AccessLogFilter {
    accesslog::AccessLogFilter {
        filter_specifier: Some(specifier),
    }
}

fn any(mut filters: Vec<accesslog::AccessLogFilter>) -> accesslog::AccessLogFilter {
    match filters.len() {
        1 => filters.remove(0),
        _ => filter_from(FilterSpecifier::OrFilter(accesslog::OrFilter { filters })),
    }
}

fn all(mut filters: Vec<accesslog::AccessLogFilter>) -> accesslog::AccessLogFilter {
    match filters.len() {
        1 => filters.remove(0),
        _ => filter_from(FilterSpecifier::AndFilter(accesslog::AndFilter { filters })),
    }
}

pub fn status(op: Op, code: u32) -> accesslog::AccessLogFilter {
    // Envoy requires a runtime key here. No runtime value is ever set for this key, so the default value always
    // applies.
    let value = Some(core::RuntimeUInt32 {
        default_value: code,
        runtime_key: "unset".to_owned(),
    });
    let comparison = Some(accesslog::ComparisonFilter {
        op: op as i32,
        value,
    });
    filter_from(FilterSpecifier::StatusCodeFilter(
        accesslog::StatusCodeFilter { comparison },
    ))
}

fn condition_filter(test: &LogCondition) -> accesslog::AccessLogFilter {
    let header_filter = |header| {
        filter_from(FilterSpecifier::HeaderFilter(accesslog::HeaderFilter {
            header: Some(header),
        }))
    };
    match test {
        LogCondition::CodeAtLeast(code) => status(Op::Ge, *code),
        LogCondition::CodeAtMost(code) => status(Op::Le, *code),
        LogCondition::Code { code, equal: true } => status(Op::Eq, *code),
        LogCondition::Code { code, .. } => any(vec![
            status(Op::Le, code.saturating_sub(1)),
            status(Op::Ge, code + 1),
        ]),
        LogCondition::Path { value, equal } => {
            header_filter(path_header(&escape_regex(value), *equal))
        }
        LogCondition::Header { name, value, equal } => header_filter(route::HeaderMatcher {
            invert_match: !equal,
            treat_missing_header_as_empty: true,
            ..crate::route::header(name, &StringMatch::Exact(value.clone()))
        }),
    }
}
