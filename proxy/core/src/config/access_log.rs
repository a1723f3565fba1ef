//! Access logs: where they go and how a line looks.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::matcher::HeaderMatcher;
use crate::format::{Format, StreamInfo};
use crate::route::{matches_any, matches_header};

/// One access log.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessLog {
    /// Where lines go.
    pub sink: AccessLogSink,
    /// How a line looks.
    pub format: AccessLogFormat,
    /// What gets a line; none is everything.
    pub filter: Option<LogFilter>,
}

/// What gets a line.
#[derive(Clone, Debug, PartialEq)]
pub enum LogFilter {
    /// Such a status; 0 where there is none.
    Status(RangeInclusive<u64>),
    /// So many milliseconds.
    Duration(RangeInclusive<u64>),
    /// One of these response flags; empty is any.
    Flags(Vec<Arc<str>>),
    /// Such a header of the request.
    Header(HeaderMatcher),
    /// Not this.
    Not(Box<LogFilter>),
    /// All of these.
    All(Vec<LogFilter>),
    /// One of these.
    OneOf(Vec<LogFilter>),
}

impl LogFilter {
    /// Whether this gets a line.
    #[must_use]
    pub fn matches(&self, info: &StreamInfo<'_>) -> bool {
        match self {
            LogFilter::Status(range) => range.contains(&u64::from(info.response_code.unwrap_or(0))),
            LogFilter::Duration(range) => info.duration.is_some_and(|it| {
                range.contains(&u64::try_from(it.as_millis()).unwrap_or(u64::MAX))
            }),
            LogFilter::Flags(_) if info.flags.is_empty() => false,
            LogFilter::Flags(wanted) => {
                let flags = info.flags.to_string();
                wanted.is_empty()
                    || flags
                        .split(',')
                        .any(|flag| wanted.iter().any(|it| &**it == flag))
            }
            LogFilter::Header(matcher) => match info.request {
                Some(head) => matches_header(matcher, head),
                None => matches_any(matcher, std::iter::empty()),
            },
            LogFilter::Not(other) => !other.matches(info),
            LogFilter::All(all) => all.iter().all(|it| it.matches(info)),
            LogFilter::OneOf(some) => some.iter().any(|it| it.matches(info)),
        }
    }
}

/// Where access log lines go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessLogSink {
    /// Standard output (`/dev/stdout` too).
    Stdout,
    /// Standard error.
    Stderr,
    /// A file to append to.
    File(Arc<str>),
}

/// How an access log line looks.
#[derive(Clone, Debug, PartialEq)]
pub enum AccessLogFormat {
    /// Envoy's default text line.
    Default,
    /// A text line; it brings its own newline.
    Text(Format),
    /// A JSON object of these keys in this order; a value that is one operator keeps its type.
    Json(Vec<(Arc<str>, Format)>),
}
