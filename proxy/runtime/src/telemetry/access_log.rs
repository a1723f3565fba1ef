//! Access logs. Lines are buffered and written in batches, to avoid a system call per request.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use trireme_proxy_core::config::{AccessLog, AccessLogFormat, AccessLogSink};
use trireme_proxy_core::format::{DEFAULT_ACCESS_LOG, Format, Operator, StreamInfo};

/// Amount of buffered output that triggers a write.
const FLUSH_THRESHOLD_BYTES: usize = 16 * 1024;
/// Maximum time that a line stays buffered. This interval is shorter than Envoy's default of 10 s, because buffering
/// delays the output of `kubectl logs`.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of open log sinks. A configuration normally has one or two.
const MAX_FILES: usize = 16;

enum Output {
    Stdout,
    Stderr,
    File(Arc<str>, File),
}

struct Sink {
    output: Output,
    lines: String,
}

/// The access log writer of one worker.
pub struct Writer {
    sinks: RefCell<Vec<Sink>>,
    default: Option<Format>,
    flushing: std::cell::Cell<bool>,
}

impl Default for Writer {
    fn default() -> Self {
        Self {
            sinks: RefCell::new(Vec::new()),
            default: Format::parse(DEFAULT_ACCESS_LOG).ok(),
            flushing: std::cell::Cell::new(false),
        }
    }
}

impl Sink {
    fn write(&mut self) {
        // A full disk or a closed pipe must not stop traffic, so the lines are dropped if the write fails.
        let result = match &mut self.output {
            Output::Stdout => std::io::stdout().lock().write_all(self.lines.as_bytes()),
            Output::Stderr => std::io::stderr().lock().write_all(self.lines.as_bytes()),
            Output::File(_, file) => file.write_all(self.lines.as_bytes()),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to write the access log");
        }
        self.lines.clear();
    }

    fn writes_to(&self, sink: &AccessLogSink) -> bool {
        match (&self.output, sink) {
            (Output::Stdout, AccessLogSink::Stdout) | (Output::Stderr, AccessLogSink::Stderr) => {
                true
            }
            (Output::File(name, _), AccessLogSink::File(path)) => name == path,
            _ => false,
        }
    }
}

fn open(sink: &AccessLogSink) -> Option<Output> {
    match sink {
        AccessLogSink::Stdout => Some(Output::Stdout),
        AccessLogSink::Stderr => Some(Output::Stderr),
        AccessLogSink::File(path) => {
            match OpenOptions::new().append(true).create(true).open(&**path) {
                Ok(file) => Some(Output::File(path.clone(), file)),
                Err(error) => {
                    tracing::warn!(%error, %path, "failed to open the access log");
                    None
                }
            }
        }
    }
}

fn json(members: &[(Arc<str>, Format)], info: &StreamInfo<'_>, out: &mut String) {
    let mut object = serde_json::Map::with_capacity(members.len());
    for (key, format) in members {
        let mut text = String::new();
        format.write(info, "-", &mut text);
        let operator = format.as_operator();
        let value = match operator {
            // Log the response flags as a string even if they are `-`, which means "no flags". For other fields, `-`
            // means that the value is missing and becomes JSON null.
            Some(Operator::ResponseFlags) => serde_json::Value::String(text),
            Some(_) if text == "-" => serde_json::Value::Null,
            Some(operator) if operator.is_number() => text
                .parse::<u64>()
                .map_or_else(|_| serde_json::Value::String(text.clone()), Into::into),
            _ => serde_json::Value::String(text),
        };
        object.insert(key.to_string(), value);
    }
    out.push_str(&serde_json::Value::Object(object).to_string());
    out.push('\n');
}

impl Writer {
    /// Writes an entry to every log whose filter matches.
    pub fn log(self: &Rc<Self>, logs: &[AccessLog], info: &StreamInfo<'_>) {
        for log in logs.iter().filter(|log| {
            log.filter
                .as_ref()
                .is_none_or(|filter| filter.matches(info))
        }) {
            let mut sinks = self.sinks.borrow_mut();
            let at = match sinks.iter().position(|sink| sink.writes_to(&log.sink)) {
                Some(at) => at,
                None if sinks.len() >= MAX_FILES => continue,
                None => {
                    let Some(open) = open(&log.sink) else {
                        continue;
                    };
                    sinks.push(Sink {
                        output: open,
                        lines: String::new(),
                    });
                    sinks.len() - 1
                }
            };
            let sink = &mut sinks[at];
            match &log.format {
                AccessLogFormat::Default => {
                    if let Some(format) = &self.default {
                        format.write(info, "-", &mut sink.lines);
                    }
                }
                AccessLogFormat::Text(format) => format.write(info, "-", &mut sink.lines),
                AccessLogFormat::Json(members) => json(members, info, &mut sink.lines),
            }
            if sink.lines.len() >= FLUSH_THRESHOLD_BYTES {
                sink.write();
                continue;
            }
            if !self.flushing.replace(true) {
                let writer = self.clone();
                tokio::task::spawn_local(async move {
                    tokio::time::sleep(FLUSH_INTERVAL).await;
                    writer.flushing.set(false);
                    writer.flush();
                });
            }
        }
    }

    /// Writes all buffered lines.
    pub fn flush(&self) {
        for sink in self
            .sinks
            .borrow_mut()
            .iter_mut()
            .filter(|sink| !sink.lines.is_empty())
        {
            sink.write();
        }
    }
}
