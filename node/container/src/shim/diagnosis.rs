//! Captures the cause of libcontainer failures. The errors that libcontainer returns name only the failed step ("failed
//! syscall"). libcontainer reports the underlying cause only in its log, often from a forked child process. This module
//! therefore collects libcontainer's error logs in a pipe that forked children inherit.

use std::fmt::Write;
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};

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
        crate::terminal::set_nonblocking(writer.as_raw_fd())?;
        crate::terminal::set_nonblocking(reader.as_raw_fd())?;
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
        // SAFETY: `text` is valid for reads of its length.
        unsafe { libc::write(self.writer.as_raw_fd(), text.as_ptr().cast(), text.len()) };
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
                let _ = write!(self.message, "{value:?}");
            }
            name => {
                if !self.cause.is_empty() {
                    self.cause.push_str(", ");
                }
                let text = describe_errno(&format!("{value:?}"));
                let _ = match name {
                    "err" | "error" | "e" | "ret" => write!(self.cause, "{text}"),
                    _ => write!(self.cause, "{name} {text}"),
                };
            }
        }
    }
}

/// Converts a debug-formatted errno such as `Nix(ENOENT)` to its description.
fn describe_errno(debug: &str) -> String {
    for (name, description) in [
        ("ENOENT", "no such file or directory"),
        ("EACCES", "permission denied"),
        ("EPERM", "operation not permitted"),
        ("ENOTDIR", "not a directory"),
        ("EISDIR", "is a directory"),
        ("ENOSPC", "no space left on device"),
        ("ENOMEM", "cannot allocate memory"),
        ("EROFS", "read-only file system"),
        ("EINVAL", "invalid argument"),
        ("ELOOP", "too many levels of symbolic links"),
        ("EBUSY", "device or resource busy"),
    ] {
        if debug == name || debug.ends_with(&format!("({name})")) {
            return description.to_string();
        }
    }
    debug.to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn errno_is_described() {
        assert_eq!(super::describe_errno("ENOENT"), "no such file or directory");
        assert_eq!(super::describe_errno("Nix(EACCES)"), "permission denied");
        assert_eq!(super::describe_errno("\"/x\""), "\"/x\"");
    }
}
