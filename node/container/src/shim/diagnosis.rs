//! Captures the cause of libcontainer failures. The errors that libcontainer returns name only the failed step ("failed
//! syscall"). libcontainer reports the underlying cause only in its log, often from a forked child process. This module
//! therefore collects libcontainer's error logs in a pipe that forked children inherit.

use std::fmt::Write;
use std::io::Read;
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Maximum length of a captured line, chosen so that all lines logged during one container start fit in the 64 KiB pipe
/// buffer.
const LINE_MAX_BYTES: usize = 2048;

/// Collects libcontainer's error logs until `first_error` is called.
pub(crate) struct Diagnosis {
    reader: std::io::PipeReader,
}

struct ErrorPipe {
    writer: OwnedFd,
}

impl Diagnosis {
    /// Installs a global tracing subscriber that writes libcontainer's error logs to a pipe. Call it at most once per
    /// process.
    pub fn install() -> std::io::Result<Self> {
        let (reader, writer) = std::io::pipe()?;
        let writer = OwnedFd::from(writer);
        // Drop lines when the pipe is full instead of blocking the container start.
        crate::terminal::set_nonblocking(&writer)?;
        crate::terminal::set_nonblocking(&reader)?;
        let _ = tracing::subscriber::set_global_default(ErrorPipe { writer });
        Ok(Diagnosis { reader })
    }

    /// Returns the first error line that libcontainer logged. That line has the root cause, because the failing
    /// function logs first and its callers only repeat the error.
    pub fn first_error(&mut self) -> Option<String> {
        let mut bytes = Vec::new();
        let mut buffer = [0u8; 4096];
        while let Ok(count) = self.reader.read(&mut buffer) {
            if count == 0 {
                break;
            }
            bytes.extend_from_slice(&buffer[..count]);
        }
        let text = String::from_utf8_lossy(&bytes);
        text.lines().next().map(str::to_string)
    }
}

impl Subscriber for ErrorPipe {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let mut text = line.text();
        text.push('\n');
        let _ = nix::unistd::write(&self.writer, text.as_bytes());
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Line {
    message: String,
    cause: String,
}

impl Line {
    fn text(&self) -> String {
        let mut text = if self.cause.is_empty() {
            self.message.clone()
        } else {
            format!("{}: {}", self.message, self.cause)
        };
        text = text.replace('\n', " ");
        if text.len() > LINE_MAX_BYTES {
            let mut end = LINE_MAX_BYTES;
            while !text.is_char_boundary(end) {
                end -= 1;
            }
            text.truncate(end);
        }
        text
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        match field.name() {
            "message" => {
                self.message = describe_message(&format!("{value:?}"));
            }
            name => {
                if !self.cause.is_empty() {
                    self.cause.push_str(", ");
                }
                let text = format!("{value:?}");
                let _ = match name {
                    "err" | "error" | "e" | "ret" => {
                        write!(self.cause, "{}", describe_error(&text))
                    }
                    _ => write!(
                        self.cause,
                        "{}",
                        describe_message(&format!("{name} {text}"))
                    ),
                };
            }
        }
    }
}

/// Converts the `Debug` output of an error to prose. libcontainer logs most errors in that format.
fn describe_error(debug: &str) -> String {
    // An `io::Error` looks like `Os { code: 2, kind: NotFound, message: "No such file or directory" }`.
    let is_errno = |errno: &Errno| {
        let mut words = debug.split(|letter: char| !letter.is_ascii_alphanumeric());
        debug.contains(&format!("code: {},", *errno as i32))
            || words.any(|word| word == format!("{errno:?}"))
    };
    match (1..=libc::EHWPOISON).map(Errno::from_raw).find(is_errno) {
        Some(errno) => errno.desc().to_lowercase(),
        None => debug.to_owned(),
    }
}

/// Replaces the debug-formatted error at the end of a message such as `failed to mount Mount { .. }: Nix(ENOENT)`. The
/// dump of a structure is reduced to its first path.
fn describe_message(message: &str) -> String {
    let Some((before, dump)) = message.split_once(" { ") else {
        return message.to_owned();
    };
    let action = before
        .rsplit_once(' ')
        .map_or(before, |(action, _type)| action);
    let path = dump.split('"').nth(1).filter(|text| text.starts_with('/'));
    let cause = Some(describe_error(dump)).filter(|cause| cause != dump);
    let mut text = action.trim_end_matches(':').to_owned();
    text.extend(path.map(|path| format!(" {path}")));
    text.extend(cause.map(|cause| format!(": {cause}")));
    text
}

#[cfg(test)]
mod tests {
    use super::{describe_error, describe_message};

    #[test]
    fn errors_are_described_without_debug_output() {
        for debug in [
            "ENOENT",
            "Syscall(Nix(ENOENT))",
            r#"Io(Os { code: 2, kind: NotFound, message: "No such file or directory" })"#,
        ] {
            assert_eq!(describe_error(debug), "no such file or directory");
        }
        assert_eq!(describe_error("\"/x\""), "\"/x\"");
        assert_eq!(
            describe_message(
                r#"failed to mount Mount { destination: "/etc/a", typ: Some("bind") }: Nix(EACCES)"#
            ),
            "failed to mount /etc/a: permission denied"
        );
    }
}
