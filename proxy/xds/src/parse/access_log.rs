//! Parses access log configuration: sinks, filters and formats.

use std::ops::RangeInclusive;
use std::sync::Arc;

use trireme_proxy_core::config::{AccessLog, AccessLogFormat, AccessLogSink, LogFilter};
use trireme_proxy_core::format::Format;

use super::error::{ErrorContext, ParseResult, each, invalid_field, reason, unsupported};
use super::matcher;
use super::value::{inline, texts};
use crate::pb::envoy::config::accesslog::v3 as proto;
use crate::pb::envoy::config::core::v3 as core;
use crate::pb::envoy::extensions::access_loggers::file::v3::{FileAccessLog, file_access_log};
use crate::pb::envoy::extensions::access_loggers::stream::v3::{
    StderrAccessLog, StdoutAccessLog, stderr_access_log, stdout_access_log,
};
use crate::pb::google::protobuf as google;
use crate::{type_url, unpack};

pub(super) fn access_logs(field: &str, logs: &[proto::AccessLog]) -> ParseResult<Vec<AccessLog>> {
    each(field, logs, |log| {
        Ok(AccessLog {
            filter: log.filter.as_ref().map(filter).transpose().at("filter")?,
            ..access_log(log)?
        })
    })
}

fn filter(message: &proto::AccessLogFilter) -> ParseResult<LogFilter> {
    use proto::access_log_filter::FilterSpecifier as Kind;
    match &message.filter_specifier {
        Some(Kind::StatusCodeFilter(it)) => {
            comparison_filter(it.comparison.as_ref(), LogFilter::Status)
        }
        Some(Kind::DurationFilter(it)) => {
            comparison_filter(it.comparison.as_ref(), LogFilter::Duration)
        }
        Some(Kind::ResponseFlagFilter(it)) => Ok(LogFilter::Flags(texts(&it.flags))),
        Some(Kind::HeaderFilter(proto::HeaderFilter {
            header: Some(header),
        })) => matcher::header(header)
            .map(LogFilter::Header)
            .at("header_filter.header"),
        Some(Kind::AndFilter(it)) => {
            each("and_filter.filters", &it.filters, filter).map(LogFilter::All)
        }
        Some(Kind::OrFilter(it)) => {
            each("or_filter.filters", &it.filters, filter).map(LogFilter::OneOf)
        }
        _ => Err(reason(
            "only filters by status, duration, response flags and headers are supported by this proxy",
        )),
    }
}

fn comparison_filter(
    message: Option<&proto::ComparisonFilter>,
    to_filter: fn(RangeInclusive<u64>) -> LogFilter,
) -> ParseResult<LogFilter> {
    use proto::comparison_filter::Op;
    let message = message.ok_or_else(|| invalid_field("comparison", "is required"))?;
    let value = u64::from(
        message
            .value
            .as_ref()
            .map_or(0, |value| value.default_value),
    );
    match Op::try_from(message.op) {
        Ok(Op::Eq) => Ok(to_filter(value..=value)),
        Ok(Op::Ne) => Ok(LogFilter::Not(Box::new(to_filter(value..=value)))),
        Ok(Op::Ge) => Ok(to_filter(value..=u64::MAX)),
        Ok(Op::Le) => Ok(to_filter(0..=value)),
        Err(_) => Err(invalid_field(
            "comparison.op",
            format!("unknown enum value {}", message.op),
        )),
    }
}

fn access_log(log: &proto::AccessLog) -> ParseResult<AccessLog> {
    let Some(proto::access_log::ConfigType::TypedConfig(any)) = &log.config_type else {
        return Err(invalid_field("typed_config", "is required"));
    };
    let url = any.type_url.as_str();
    let log = if url == type_url::<FileAccessLog>() {
        file(&unpack(any).at("typed_config")?)
    } else if url == type_url::<StdoutAccessLog>() {
        let log: StdoutAccessLog = unpack(any).at("typed_config")?;
        let format = log.access_log_format.as_ref().map(|format| match format {
            stdout_access_log::AccessLogFormat::LogFormat(format) => format,
        });
        formatted(AccessLogSink::Stdout, format)
    } else if url == type_url::<StderrAccessLog>() {
        let log: StderrAccessLog = unpack(any).at("typed_config")?;
        let format = log.access_log_format.as_ref().map(|format| match format {
            stderr_access_log::AccessLogFormat::LogFormat(format) => format,
        });
        formatted(AccessLogSink::Stderr, format)
    } else {
        Err(reason(format!(
            "access loggers of type {url} are not supported by this proxy"
        )))
    };
    log.at("typed_config")
}

fn file(log: &FileAccessLog) -> ParseResult<AccessLog> {
    let sink = match log.path.as_str() {
        "" => return Err(invalid_field("path", "must not be empty")),
        "/dev/stdout" => AccessLogSink::Stdout,
        "/dev/stderr" => AccessLogSink::Stderr,
        path => AccessLogSink::File(path.into()),
    };
    #[allow(deprecated)]
    let format = match &log.access_log_format {
        None => AccessLogFormat::Default,
        Some(file_access_log::AccessLogFormat::Format(text)) if text.is_empty() => {
            AccessLogFormat::Default
        }
        Some(file_access_log::AccessLogFormat::Format(text)) => AccessLogFormat::Text(
            Format::parse(text).map_err(|error| invalid_field("format", error.to_string()))?,
        ),
        Some(file_access_log::AccessLogFormat::JsonFormat(fields)) => {
            json(fields).at("json_format")?
        }
        Some(file_access_log::AccessLogFormat::TypedJsonFormat(fields)) => {
            json(fields).at("typed_json_format")?
        }
        Some(file_access_log::AccessLogFormat::LogFormat(format)) => {
            substitution(format).at("log_format")?
        }
    };
    Ok(AccessLog {
        sink,
        format,
        filter: None,
    })
}

fn formatted(
    sink: AccessLogSink,
    format: Option<&core::SubstitutionFormatString>,
) -> ParseResult<AccessLog> {
    let format = match format {
        Some(format) => substitution(format).at("log_format")?,
        None => AccessLogFormat::Default,
    };
    Ok(AccessLog {
        sink,
        format,
        filter: None,
    })
}

fn substitution(format: &core::SubstitutionFormatString) -> ParseResult<AccessLogFormat> {
    use core::substitution_format_string::Format as Proto;
    unsupported(!format.formatters.is_empty(), "formatters")?;
    #[allow(deprecated)]
    match &format.format {
        Some(Proto::JsonFormat(fields)) => json(fields).at("json_format"),
        Some(Proto::TextFormat(_) | Proto::TextFormatSource(_)) => {
            Ok(AccessLogFormat::Text(text(format)?))
        }
        None => Err(reason("must have a format")),
    }
}

/// Parses a substitution format that produces plain text. JSON formats are rejected.
pub(super) fn text(format: &core::SubstitutionFormatString) -> ParseResult<Format> {
    use core::substitution_format_string::Format as Proto;
    #[allow(deprecated)]
    let text = match &format.format {
        Some(Proto::TextFormat(text)) => text.clone(),
        Some(Proto::TextFormatSource(source)) => {
            let bytes = inline(source).at("text_format_source")?;
            String::from_utf8(bytes.to_vec())
                .map_err(|_| invalid_field("text_format_source", "must be UTF-8"))?
        }
        Some(Proto::JsonFormat(_)) => {
            return Err(invalid_field(
                "json_format",
                "is not supported in this context by this proxy",
            ));
        }
        None => return Err(reason("must have a format")),
    };
    Format::parse(&text).map_err(|error| invalid_field("text_format", error.to_string()))
}

/// Parses a JSON log format. Fields are sorted by key, which is the order in which Envoy writes them.
fn json(fields: &google::Struct) -> ParseResult<AccessLogFormat> {
    let mut members = Vec::with_capacity(fields.fields.len());
    for (name, value) in &fields.fields {
        let Some(google::value::Kind::StringValue(text)) = &value.kind else {
            return Err(invalid_field(
                name,
                "must be a string; nested objects are not supported by this proxy",
            ));
        };
        let format = Format::parse(text).map_err(|error| invalid_field(name, error.to_string()))?;
        members.push((Arc::from(name.as_str()), format));
    }
    members.sort_by(|one: &(Arc<str>, Format), other| one.0.cmp(&other.0));
    Ok(AccessLogFormat::Json(members))
}
