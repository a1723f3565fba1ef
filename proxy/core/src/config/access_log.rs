//! Access log configuration: sinks, formats and filters.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::matcher::HeaderMatcher;
use super::matching::{matches_any, matches_header};
use crate::format::{Format, StreamInfo};

/// The configuration of one access log.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessLog {
    /// The destination of the log entries.
    pub sink: AccessLogSink,
    /// The format of each entry.
    pub format: AccessLogFormat,
    /// Selects the requests to log. `None` logs all requests.
    pub filter: Option<LogFilter>,
}

/// A condition that selects the requests to log.
#[derive(Clone, Debug, PartialEq)]
pub enum LogFilter {
    /// The response status is in this range. A missing status counts as 0.
    Status(RangeInclusive<u64>),
    /// The request duration in milliseconds is in this range.
    Duration(RangeInclusive<u64>),
    /// Logs a request if it has one of these Envoy response flags. If the list is empty, any response flag matches.
    Flags(Vec<Arc<str>>),
    /// Logs a request if one of its headers satisfies this matcher.
    Header(HeaderMatcher),
    /// The nested filter does not match.
    Not(Box<LogFilter>),
    /// All filters match.
    All(Vec<LogFilter>),
    /// At least one filter matches.
    OneOf(Vec<LogFilter>),
}

impl LogFilter {
    /// Returns true if the request should be logged.
    #[must_use]
    pub fn matches(&self, info: &StreamInfo<'_>) -> bool {
        match self {
            LogFilter::Status(range) => range.contains(&u64::from(info.response_code.unwrap_or(0))),
            LogFilter::Duration(range) => info.duration.is_some_and(|duration| {
                range.contains(&u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
            }),
            LogFilter::Flags(_) if info.flags.is_empty() => false,
            LogFilter::Flags(expected_flags) => {
                let flags = info.flags.to_string();
                expected_flags.is_empty()
                    || flags
                        .split(',')
                        .any(|flag| expected_flags.iter().any(|expected| &**expected == flag))
            }
            LogFilter::Header(matcher) => match info.request {
                Some(head) => matches_header(matcher, head),
                None => matches_any(matcher, std::iter::empty()),
            },
            LogFilter::Not(other) => !other.matches(info),
            LogFilter::All(all) => all.iter().all(|filter| filter.matches(info)),
            LogFilter::OneOf(filters) => filters.iter().any(|filter| filter.matches(info)),
        }
    }
}

/// The destination of access log entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessLogSink {
    /// Standard output, also used for the path `/dev/stdout`.
    Stdout,
    /// Standard error.
    Stderr,
    /// A file to append to.
    File(Arc<str>),
}

/// The format of an access log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum AccessLogFormat {
    /// Envoy's default text format.
    Default,
    /// A text format string, which must include its own trailing newline.
    Text(Format),
    /// Logs each entry as a JSON object with these keys, in this order. Each value is a format string. If it consists
    /// of a single command operator, such as `%RESPONSE_CODE%`, the result keeps its JSON type instead of being
    /// converted to a string.
    Json(Vec<(Arc<str>, Format)>),
}
