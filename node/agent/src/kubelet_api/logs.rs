//! `/containerLogs`: streams CRI log files across rotations and, with `follow`, until the container exits.

use super::{Server, status_error};
use crate::context::pod_index::{PodHandle, PodSnapshot};
use crate::host::checkpoint::PodDirectory;
use crate::host::container_id;
use crate::host::container_log::{CHUNK_BYTES, Formatter, LogOptions, open_files};
use crate::host::inotify::Inotify;
use crate::http_response::Body;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ContainerStatus;
use rustix::fs::inotify::WatchFlags;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;
use trireme_node_lifecycle::Instance;

/// Number of chunks buffered for the client. A slow client applies backpressure to the reader.
const MAX_BUFFERED_CHUNKS: usize = 16;
/// Maximum length of a log line. If more than this many bytes are buffered without a newline, the buffered bytes are
/// discarded.
const LINE_MAX_BYTES: usize = 256 * 1024;
/// With `follow`, the file is polled at this interval even without an inotify event.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reason that a log request is rejected with 400 Bad Request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogRequestError {
    #[error("invalid {name}: {value:?} must be a non-negative number")]
    InvalidNumber { name: String, value: String },
    #[error("invalid sinceTime: {0}")]
    InvalidSinceTime(jiff::Error),
    #[error("container {container:?} in pod {pod:?} is not available")]
    NotAvailable { container: String, pod: String },
    #[error("previous terminated container {container:?} in pod {pod:?} not found")]
    NoPreviousRun { container: String, pod: String },
    #[error("container {container:?} in pod {pod:?} is waiting to start: {reason}")]
    Waiting {
        container: String,
        pod: String,
        reason: String,
    },
    #[error("container {container:?} in pod {pod:?} is terminated")]
    Terminated { container: String, pod: String },
}

fn is_true(value: &str) -> bool {
    matches!(value, "1" | "true" | "True" | "TRUE" | "t" | "T")
}

impl LogOptions {
    /// Parses the query string of a kubelet log request.
    pub fn from_query(query: &str, now: Timestamp) -> Result<LogOptions, LogRequestError> {
        let mut options = LogOptions::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let number = || -> Result<u64, LogRequestError> {
                value.parse().map_err(|_| LogRequestError::InvalidNumber {
                    name: name.to_string(),
                    value: value.to_string(),
                })
            };
            match name.as_ref() {
                "follow" => options.follow = is_true(&value),
                "previous" => options.previous = is_true(&value),
                "timestamps" => options.timestamps = is_true(&value),
                "tailLines" => options.tail_lines = usize::try_from(number()?).ok(),
                "limitBytes" => options.limit_bytes = Some(number()?),
                "sinceSeconds" => {
                    let seconds = i64::try_from(number()?).unwrap_or(i64::MAX / 1000);
                    let since = now.checked_sub(SignedDuration::from_secs(seconds));
                    options.since = Some(since.unwrap_or(Timestamp::MIN));
                }
                "sinceTime" => {
                    let at = value.parse().map_err(LogRequestError::InvalidSinceTime)?;
                    options.since = Some(at);
                }
                "stream" => {
                    options.stream = match value.as_ref() {
                        "Stdout" => Some("stdout"),
                        "Stderr" => Some("stderr"),
                        _ => None,
                    };
                }
                _ => {}
            }
        }
        Ok(options)
    }
}

fn status_of<'a>(snapshot: &'a PodSnapshot, container: &str) -> Option<&'a ContainerStatus> {
    let status = &snapshot.status;
    let lists = [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ];
    lists
        .into_iter()
        .flatten()
        .flatten()
        .find(|status| status.name == container)
}

/// Returns the attempt that a `containerID` stands for.
fn attempt_of(snapshot: &PodSnapshot, container: &str, id: Option<&String>) -> Option<u32> {
    let (_, id) = id?.split_once("://")?;
    // Releases up to 0.2.0 reported the runtime's own ID.
    if let Some((_, _, attempt)) = container_id::parse(id) {
        return Some(attempt);
    }

    let record = snapshot.runtime.container(container);
    match &record.instance {
        Instance::Running {
            id: running,
            attempt,
            ..
        } if running == id => Some(*attempt),
        _ => record
            .last_exit
            .iter()
            .chain(&record.previous_exit)
            .find(|exit| exit.id == id)
            .map(|exit| exit.attempt),
    }
}

/// Returns the attempt number of the container run whose log is requested. If `previous` is true, selects the run that
/// the container's `lastState` describes. Errors use the kubelet's messages.
fn select_attempt(
    snapshot: &PodSnapshot,
    pod: &str,
    container: &str,
    previous: bool,
) -> Result<u32, LogRequestError> {
    let Some(status) = status_of(snapshot, container) else {
        return Err(LogRequestError::NotAvailable {
            container: container.to_owned(),
            pod: pod.to_owned(),
        });
    };
    let last = status
        .last_state
        .as_ref()
        .and_then(|state| state.terminated.as_ref());
    let last = attempt_of(
        snapshot,
        container,
        last.and_then(|result| result.container_id.as_ref()),
    );
    if previous {
        return last.ok_or_else(|| LogRequestError::NoPreviousRun {
            container: container.to_owned(),
            pod: pod.to_owned(),
        });
    }

    let state = status.state.clone().unwrap_or_default();
    if let Some(waiting) = state.waiting {
        return last.ok_or_else(|| {
            let reason = match waiting.reason.as_deref().unwrap_or_default() {
                "ErrImagePull" => "image can't be pulled",
                "ImagePullBackOff" => "trying and failing to pull image",
                other => other,
            };
            LogRequestError::Waiting {
                container: container.to_owned(),
                pod: pod.to_owned(),
                reason: reason.to_owned(),
            }
        });
    }

    attempt_of(snapshot, container, status.container_id.as_ref())
        .or(last)
        .ok_or_else(|| LogRequestError::Terminated {
            container: container.to_owned(),
            pod: pod.to_owned(),
        })
}

/// Returns true if this container attempt is running and can still write to its log.
fn is_running(snapshot: &PodSnapshot, container: &str, attempt: u32) -> bool {
    matches!(
        snapshot.runtime.container(container).instance,
        Instance::Running { attempt: running, .. } if running == attempt
    )
}

/// Serves a log request, over WebSocket if the client requests an upgrade.
pub(crate) fn serve<B>(
    server: &Server,
    request: Request<B>,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Response<Body> {
    let query = request.uri().query().unwrap_or_default();
    let mut chunks = match start_reader(server, namespace, pod, container, query) {
        Ok(chunks) => chunks,
        Err(rejection) => return rejection,
    };
    if request.headers().contains_key(http::header::UPGRADE) {
        let response = trireme_stream::serve_output(request, chunks, &server.sessions);
        return response.map(|body| body.boxed_unsync());
    }
    let frames = futures_util::stream::poll_fn(move |context| {
        chunks
            .poll_recv(context)
            .map(|chunk| chunk.map(|bytes| Ok::<_, !>(Frame::data(bytes))))
    });
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    let kind = http::HeaderValue::from_static("text/plain");
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, kind);
    response
}

/// Starts reading a log and returns the channel that receives its chunks.
fn start_reader(
    server: &Server,
    namespace: &str,
    pod: &str,
    container: &str,
    query: &str,
) -> Result<mpsc::Receiver<Bytes>, Response<Body>> {
    let bad_request = |error: LogRequestError| {
        status_error(StatusCode::BAD_REQUEST, "BadRequest", error.to_string())
    };
    let options = LogOptions::from_query(query, Timestamp::now()).map_err(bad_request)?;
    let Some(snapshot) = server.pods.find(namespace, pod) else {
        let message = format!("pod {namespace}/{pod} is not on this node");
        return Err(status_error(StatusCode::NOT_FOUND, "NotFound", message));
    };
    let attempt =
        select_attempt(&snapshot, pod, container, options.previous).map_err(bad_request)?;
    let uid = snapshot.pod.metadata.uid.clone().unwrap_or_default();
    let path = PodDirectory::new(&server.context.config.data, &uid).log(container, attempt);
    let follow = server
        .pods
        .get(&uid)
        .filter(|_| options.follow && is_running(&snapshot, container, attempt));
    let (sender, chunks) = mpsc::channel::<Bytes>(MAX_BUFFERED_CHUNKS);
    let stop = server.shutdown.clone();
    let name = container.to_owned();
    tokio::spawn(async move {
        let reading = read(&path, options, follow, &name, attempt, &sender);
        tokio::select! {
            result = reading => if let Err(error) = result {
                tracing::debug!(path = %path.display(), %error, "failed to read a container log");
            },
            () = stop.cancelled() => {}
        }
    });
    Ok(chunks)
}

/// Reads a log file line by line. An incomplete last line is buffered in `rest` until more data arrives.
struct Lines {
    file: File,
    rest: Vec<u8>,
}

impl Lines {
    /// Reads one chunk. Returns two flags: whether any data was read, and whether the request's byte limit allows more
    /// output.
    fn read(&mut self, formatter: &mut Formatter, out: &mut Vec<u8>) -> io::Result<(bool, bool)> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let count = self.file.read(&mut buffer)?;
        if count == 0 {
            return Ok((false, true));
        }
        self.rest.extend_from_slice(&buffer[..count]);
        let mut begin = 0;
        while let Some(length) = self.rest[begin..].iter().position(|byte| *byte == b'\n') {
            let more = formatter.push(&self.rest[begin..begin + length], out);
            begin += length + 1;
            if !more {
                return Ok((true, false));
            }
        }
        self.rest.drain(..begin);
        if self.rest.len() > LINE_MAX_BYTES {
            // The shim splits log lines at a much smaller size than `LINE_MAX_BYTES`, so a line this long is not valid
            // log output. Discard the line.
            self.rest.clear();
        }
        Ok((true, true))
    }
}

async fn read(
    path: &Path,
    options: LogOptions,
    follow: Option<PodHandle>,
    container: &str,
    attempt: u32,
    sender: &mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let tail = options.tail_lines;
    let mut formatter = Formatter::new(options);
    // Start watching before the first read, so that no later write is missed.
    let changes = match (&follow, path.parent()) {
        (Some(_), Some(directory)) => Some(watch_log_directory(directory)?),
        _ => None,
    };
    let mut current: Option<Lines> = None;
    for (_, file, _) in open_files(path, tail)? {
        let mut lines = Lines {
            file,
            rest: Vec::new(),
        };
        if !drain(&mut lines, &mut formatter, sender).await? {
            return Ok(());
        }
        current = Some(lines);
    }

    let Some(mut handle) = follow else {
        return Ok(());
    };
    loop {
        // Check whether the container is running before reading the log. If the container has exited, the read that
        // follows then includes all of its output.
        let running = is_running(&handle.snapshot.borrow_and_update(), container, attempt);
        if let Some(lines) = &mut current
            && !drain(lines, &mut formatter, sender).await?
        {
            return Ok(());
        }

        let open_inode = current
            .as_ref()
            .and_then(|lines| lines.file.metadata().ok())
            .map(|m| m.ino());
        let inode_at_path = std::fs::metadata(path).ok().map(|m| m.ino());
        if inode_at_path.is_some() && inode_at_path != open_inode {
            // The log was rotated. Drain the old file once more, since it may have grown before the rename.
            if let Some(lines) = &mut current
                && !drain(lines, &mut formatter, sender).await?
            {
                return Ok(());
            }
            current = Some(Lines {
                file: File::open(path)?,
                rest: Vec::new(),
            });
            continue;
        }

        if !running {
            return Ok(());
        }
        let changed = async {
            match &changes {
                Some(changes) => changes.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            result = changed => result?,
            result = handle.snapshot.changed() => if result.is_err() {
                // The pod was deleted. Send the remaining output.
                if let Some(lines) = &mut current {
                    drain(lines, &mut formatter, sender).await?;
                }
                return Ok(());
            },
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = sender.closed() => return Ok(()),
        }
    }
}

/// Sends the file's remaining content. Returns false if the client disconnected or the byte limit was reached.
async fn drain(
    lines: &mut Lines,
    formatter: &mut Formatter,
    sender: &mpsc::Sender<Bytes>,
) -> io::Result<bool> {
    loop {
        let mut out = Vec::new();
        let (any, more) = lines.read(formatter, &mut out)?;
        if !out.is_empty() && sender.send(Bytes::from(out)).await.is_err() {
            return Ok(false);
        }
        if !more {
            return Ok(false);
        }
        if !any {
            return Ok(true);
        }
    }
}

/// Watches a directory for writes and log rotations.
fn watch_log_directory(directory: &Path) -> io::Result<Inotify> {
    let inotify = Inotify::new()?;
    let flags = WatchFlags::MODIFY | WatchFlags::CREATE | WatchFlags::MOVED_TO;
    inotify.add_watch(directory, flags)?;
    Ok(inotify)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::container_log::tail_text;
    use std::path::PathBuf;

    fn log(directory: &Path, files: &[(&str, usize, usize)]) -> PathBuf {
        for (name, from, to) in files {
            let text: String = (*from..*to)
                .map(|n| format!("2026-01-01T00:00:{n:02}.000000000Z stdout F line {n}\n"))
                .collect();
            std::fs::write(directory.join(name), text).unwrap();
        }
        directory.join("0.log")
    }

    fn collect(path: &Path, query: &str) -> String {
        let options =
            LogOptions::from_query(query, "2026-01-01T00:01:00Z".parse().unwrap()).unwrap();
        let tail = options.tail_lines;
        let mut formatter = Formatter::new(options);
        let mut out = Vec::new();
        for (_, file, _) in open_files(path, tail).unwrap() {
            let mut lines = Lines {
                file,
                rest: Vec::new(),
            };
            loop {
                let (any, more) = lines.read(&mut formatter, &mut out).unwrap();
                if !more {
                    return String::from_utf8(out).unwrap();
                }
                if !any {
                    break;
                }
            }
        }
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn reads_across_rotated_files() {
        let root = tempfile::tempdir().unwrap();
        let path = log(
            root.path(),
            &[("0.log.2", 0, 3), ("0.log.1", 3, 6), ("0.log", 6, 9)],
        );
        let all: String = (0..9).map(|n| format!("line {n}\n")).collect();
        assert_eq!(collect(&path, ""), all);
        for count in 0..12usize {
            let expected: String = (9usize.saturating_sub(count)..9)
                .map(|n| format!("line {n}\n"))
                .collect();
            assert_eq!(
                collect(&path, &format!("tailLines={count}")),
                expected,
                "{count}"
            );
        }
    }

    #[test]
    fn applies_limits_time_filters_and_partial_lines() {
        let root = tempfile::tempdir().unwrap();
        let path = log(root.path(), &[("0.log", 0, 9)]);
        assert_eq!(collect(&path, "sinceSeconds=53"), "line 7\nline 8\n");
        assert_eq!(collect(&path, "sinceTime=2026-01-01T00:00:08Z"), "line 8\n");
        assert_eq!(collect(&path, "limitBytes=10"), "line 0\nlin");
        assert_eq!(
            collect(&path, "tailLines=1&timestamps=true"),
            "2026-01-01T00:00:08.000000000Z line 8\n"
        );
        std::fs::write(
            &path,
            "2026-01-01T00:00:00Z stdout P one \n2026-01-01T00:00:00Z stderr F err\n2026-01-01T00:00:00Z stdout F two\n",
        )
        .unwrap();
        assert_eq!(collect(&path, "stream=Stdout"), "one two\n");
        assert_eq!(tail_text(&path, 80, 2048), "one err\ntwo\n");
        assert!(LogOptions::from_query("tailLines=-1", Timestamp::UNIX_EPOCH).is_err());
    }
}
