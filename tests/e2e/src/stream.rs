//! A test client that writes ConfigMaps continuously, and watch clients that observe those ConfigMaps. The acknowledged
//! writes and the received events are recorded for the consistency checkers.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use trireme_check::watch::{Observation, Session, Watcher, Write};

use crate::rest::{Credential, Rest};
use crate::{Kubectl, eventually, kubectl};

/// How long to wait for a write to be acknowledged or for a watch event to arrive. The value allows for a loaded host.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a closed or rejected watch reconnects.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A write that the server acknowledged.
#[derive(Clone, Debug)]
pub struct Acknowledged {
    pub write: Write,
    /// Time from the first attempt to the acknowledgement.
    pub waited: Duration,
    pub at: Instant,
}

/// A process that uses the official Kubernetes Python client to create and update ConfigMaps sequentially.
pub struct Writer {
    child: Child,
    /// The standard input of the Python writer process. Closing it makes the process stop.
    input: Option<ChildStdin>,
    acknowledged: Arc<Mutex<Vec<Acknowledged>>>,
    reader: Option<JoinHandle<Result<()>>>,
}

impl Writer {
    /// Starts the Python client that continuously writes ConfigMaps. The ConfigMaps are named `<prefix>-N` and have the
    /// label `writer: <prefix>`.
    pub fn start(
        kubectl: &Kubectl,
        namespace: &str,
        prefix: &str,
        pause: Duration,
    ) -> Result<Self> {
        let mut child = Command::new(kubectl::peers().join("python/bin/python"))
            .args(["-c", include_str!("writer.py"), namespace, prefix])
            .arg(pause.as_secs_f64().to_string())
            .env("KUBECONFIG", kubectl.kubeconfig())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("failed to start the Python client (run scripts/peers.sh to download it)")?;
        let input = child.stdin.take();
        let output = BufReader::new(
            child
                .stdout
                .take()
                .context("the child process has no stdout pipe")?,
        );

        let writes: Arc<Mutex<Vec<Acknowledged>>> = Arc::default();
        let reader = std::thread::spawn({
            let writes = writes.clone();
            move || {
                for line in output.lines() {
                    let line: Value = serde_json::from_str(&line?)?;
                    let number = |field: &str| {
                        line[field]
                            .as_u64()
                            .context("writer output lacks a numeric field")
                    };
                    let seconds = line["seconds"]
                        .as_f64()
                        .context("writer output has no seconds field")?;
                    let acknowledged = Acknowledged {
                        write: Write {
                            revision: number("revision")?,
                            key: line["name"]
                                .as_str()
                                .context("writer output has no name")?
                                .to_owned(),
                            value: Some(number("value")?),
                        },
                        waited: Duration::from_secs_f64(seconds),
                        at: Instant::now(),
                    };
                    locked(&writes).push(acknowledged);
                }
                Ok(())
            }
        });
        Ok(Self {
            child,
            input,
            acknowledged: writes,
            reader: Some(reader),
        })
    }

    /// Returns the number of acknowledged writes.
    pub fn count(&self) -> usize {
        locked(&self.acknowledged).len()
    }

    /// Waits until a write that began after this call is acknowledged.
    pub fn wait_for_progress(&self) -> Result<()> {
        // Wait for two more acknowledgements, because the first may be for a write that was already in flight.
        let target_count = self.count() + 2;
        eventually("writes make progress", TIMEOUT, || {
            let count = self.count();
            ensure!(count >= target_count, "{count} writes so far");
            Ok(())
        })?;
        Ok(())
    }

    /// Returns the highest latency of any write acknowledged since `begin`.
    pub fn longest_wait_since(&self, begin: Instant) -> Duration {
        let writes = locked(&self.acknowledged);
        let since = writes.iter().rev().take_while(|one| one.at >= begin);
        since.map(|one| one.waited).max().unwrap_or_default()
    }

    /// Stops the writer after its current write. Returns all acknowledged writes in order.
    pub fn finish(mut self) -> Result<Vec<Acknowledged>> {
        drop(self.input.take());
        let status = self.child.wait()?;
        let reader = self.reader.take().context("reader thread is missing")?;
        reader
            .join()
            .map_err(|_| anyhow::anyhow!("the reader panicked"))??;
        ensure!(
            status.success(),
            "the writer failed with {status}; see its output above"
        );
        Ok(locked(&self.acknowledged).clone())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A watch, run with curl, of the ConfigMaps that one `Writer` writes. Whenever the connection closes, the watch
/// reconnects to the same server address and resumes from the last revision that it received.
pub struct Watch {
    shared: Arc<Mutex<Shared>>,
    reader: Option<JoinHandle<Result<()>>>,
}

struct Shared {
    record: Watcher,
    /// The newest revision received.
    newest: u64,
    curl: Option<Child>,
    ended: bool,
}

impl Watch {
    /// Starts watching from the revision `after`.
    pub fn start(name: &str, rest: &Rest, namespace: &str, prefix: &str, after: u64) -> Self {
        let shared = Arc::new(Mutex::new(Shared {
            record: Watcher {
                name: name.to_owned(),
                prefix: format!("{prefix}-"),
                ..Watcher::default()
            },
            newest: after,
            curl: None,
            ended: false,
        }));
        let url = format!(
            "{}/api/v1/namespaces/{namespace}/configmaps?watch=1&allowWatchBookmarks=true&labelSelector=writer%3D{prefix}",
            rest.server
        );
        let reader = std::thread::spawn({
            let shared = shared.clone();
            let rest = rest.clone();
            move || run_watch(&shared, &rest, &url)
        });
        Self {
            shared,
            reader: Some(reader),
        }
    }

    /// Waits until the watch has received `revision`. Returns everything that it received.
    pub fn finish(mut self, revision: u64) -> Result<Watcher> {
        eventually("the watch receives the last write", TIMEOUT, || {
            let newest = locked(&self.shared).newest;
            let ended = self.reader.as_ref().is_none_or(JoinHandle::is_finished);
            ensure!(
                newest >= revision || ended,
                "received events up to revision {newest}, waiting for {revision}"
            );
            Ok(())
        })?;
        self.end()?;
        Ok(locked(&self.shared).record.clone())
    }

    fn end(&mut self) -> Result<()> {
        {
            let mut shared = locked(&self.shared);
            shared.ended = true;
            if let Some(curl) = &mut shared.curl {
                curl.kill()?;
            }
        }
        match self.reader.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_)) => bail!("the reader panicked"),
            None => Ok(()),
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // Ignore errors from stopping the watch. A test that passes calls `finish`, which reports them. If the watch is
        // dropped without that call, the test has already failed.
        let _ = self.end();
    }
}

fn run_watch(shared: &Mutex<Shared>, rest: &Rest, url: &str) -> Result<()> {
    loop {
        let output = {
            let mut shared = locked(shared);
            if shared.ended {
                return Ok(());
            }
            let after = shared.newest;
            let mut command = Command::new("curl");
            command
                .args(["--silent", "--no-buffer", "--cacert"])
                .arg(&rest.ca_file);
            if let Credential::Certificate { certificate, key } = &rest.credential {
                command.arg("--cert").arg(certificate).arg("--key").arg(key);
            }
            command
                .arg(format!("{url}&resourceVersion={after}"))
                .stdin(Stdio::null())
                .stdout(Stdio::piped());
            let mut curl = command.spawn().context("failed to run curl")?;
            let output = curl
                .stdout
                .take()
                .context("the child process has no stdout pipe")?;
            shared.record.sessions.push(Session {
                after,
                ..Session::default()
            });
            shared.curl = Some(curl);
            output
        };
        for line in BufReader::new(output).lines() {
            // A line that is not valid JSON means that the connection closed in the middle of an event. The watch
            // receives that event again after it reconnects.
            let Ok(event) = serde_json::from_str::<Value>(&line?) else {
                break;
            };
            let mut shared = locked(shared);
            let Some(observation) = observation(&event)? else {
                break;
            };
            shared.newest = match &observation {
                Observation::Event(write) => write.revision,
                Observation::Progress(revision) => *revision,
            };
            let session = shared
                .record
                .sessions
                .last_mut()
                .context("no watch session is open")?;
            session.observations.push(observation);
        }

        let curl = locked(shared).curl.take();
        if let Some(mut curl) = curl {
            // curl may have exited already.
            let _ = curl.kill();
            curl.wait()?;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Parses a watch event. Returns `None` for a retryable error status.
fn observation(event: &Value) -> Result<Option<Observation>> {
    let object = &event["object"];
    let metadata = &object["metadata"];
    let revision = || -> Result<u64> {
        let text = metadata["resourceVersion"]
            .as_str()
            .context("event has no resourceVersion")?;
        Ok(text.parse()?)
    };
    match event["type"].as_str() {
        Some("BOOKMARK") => Ok(Some(Observation::Progress(revision()?))),
        Some("ADDED" | "MODIFIED") => {
            let value = object["data"]["value"]
                .as_str()
                .context("event has no value")?;
            Ok(Some(Observation::Event(Write {
                revision: revision()?,
                key: metadata["name"]
                    .as_str()
                    .context("event has no name")?
                    .to_owned(),
                value: Some(value.parse()?),
            })))
        }
        // Any other message reports an error as a `Status` object. The server sends it either as the whole response,
        // instead of a watch stream, or inside the last event of the stream.
        _ => {
            let status = if event["kind"] == "Status" {
                event
            } else {
                object
            };
            let is_retryable = matches!(status["code"].as_u64(), Some(429 | 500 | 503 | 504));
            ensure!(is_retryable, "unexpected watch error: {event}");
            Ok(None)
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Returns a client with the same credentials for another server address.
pub fn at(rest: &Rest, address: &str) -> Rest {
    Rest {
        server: format!("https://{address}"),
        ..rest.clone()
    }
}

/// Returns a raw REST client that uses the same kubeconfig as `kubectl`. The credential files are written to the
/// directory `scratch`.
pub fn rest(kubectl: &Kubectl, scratch: &Path) -> Result<Rest> {
    Rest::of_kubeconfig(kubectl.kubeconfig(), scratch)
}
