//! Retry and failover of a single call across servers: which server to try, when to try the next one, and when to give
//! up.

use std::error::Error as _;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rand::RngExt;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Code;
use trireme_atomic_file::KnownServers;
use trireme_backoff::Backoff;

use crate::authentication::{Authentication, Channel};
use crate::connect::{Dialer, was_not_sent};
use crate::error::{Error, status_of};
use crate::members::{self, Tracking};
use crate::pool::{Connection, Pool, Scope};

/// Timeout of one read attempt, after which the next server is tried.
const READ_ATTEMPT_DEADLINE: Duration = Duration::from_secs(5);
/// The time for which a server holds a long poll. It is added to the call's deadline. Every node has such a call open, so
/// a short time costs a large cluster much CPU. A client ends the call earlier if it moves to another server.
pub const LONG_POLL_DURATION: Duration = Duration::from_secs(60);

/// Initial backoff after a call has tried every server once. It is about as long as one round trip on a local network.
/// The backoff doubles up to `MAX_BACKOFF`, which is about the duration of a leader election.
const INITIAL_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_millis(400);

/// How long an in-flight call keeps waiting for a server that has lost quorum, once another server has reported that it
/// has quorum. Waiting briefly is worthwhile, because all servers recover within moments of each other after an
/// election.
const ABANDON_GRACE: Duration = Duration::from_secs(1);

/// Maximum number of attempts per call. A call reaches its deadline before this limit, unless the servers reject its
/// requests instantly.
const MAX_ATTEMPTS: u32 = 100;

/// Whether a request can be resent when it may already have been executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// A read, which can always be retried.
    Safe,
    /// A write, which is only retried if it was certainly not executed.
    Unsafe,
    /// A call that the server holds for up to [`LONG_POLL_DURATION`]. It is retried like a write.
    LongPoll,
}

impl Repeat {
    /// Returns the HTTP method under which the metrics count a call.
    fn http_method(self) -> &'static str {
        match self {
            Repeat::Safe => "GET",
            Repeat::Unsafe | Repeat::LongPoll => "POST",
        }
    }
}

/// The servers of a cluster, each with a lazily established connection.
pub(crate) struct Servers {
    pub(crate) pool: Arc<Pool>,
    /// Settings for discovering the cluster's current servers in the background. `None` if the client uses only its
    /// configured addresses.
    tracking: Option<Tracking>,
    tracker: OnceLock<JoinHandle<()>>,
    deadline: Duration,
    pub(crate) authentication: Authentication,
    /// Number of attempts that failed because no connection could be established.
    failed_connections: AtomicU64,
}

/// The action to take after a failed attempt.
enum RetryDecision {
    Return(Error),
    /// Retry the request. If `failover` is set, retry on another server. `pause` is the delay that the server asked
    /// for, if any.
    Retry {
        failover: bool,
        pause: Option<Duration>,
        error: Error,
    },
}

impl Drop for Servers {
    fn drop(&mut self) {
        if let Some(tracker) = self.tracker.get() {
            tracker.abort();
        }
    }
}

impl Servers {
    /// Creates a `Servers` that uses only `addresses` and does not track the cluster's members.
    pub(crate) fn new(
        addresses: Vec<String>,
        tls: Arc<rustls::ClientConfig>,
        dialer: Dialer,
        deadline: Duration,
    ) -> Result<Servers, Error> {
        let known = watch::Sender::new(KnownServers::configured(&addresses));
        let pool = Pool::new(addresses, tls, dialer, known)?;
        Ok(Servers::with_pool(pool, None, deadline))
    }

    pub(crate) fn with_pool(pool: Pool, tracking: Option<Tracking>, deadline: Duration) -> Servers {
        Servers {
            pool: Arc::new(pool),
            tracking,
            tracker: OnceLock::new(),
            deadline,
            authentication: Authentication::default(),
            failed_connections: AtomicU64::new(0),
        }
    }

    /// Returns a counter that increases whenever a call cannot connect to a server.
    pub(crate) fn failed_connections(&self) -> u64 {
        self.failed_connections.load(Ordering::Relaxed)
    }

    /// Returns true if the client knows of only one server in the cluster.
    pub(crate) fn is_single_server(&self) -> bool {
        match self.pool.known.borrow().members.len() {
            0 => self.pool.configured.len() == 1,
            members => members == 1,
        }
    }

    /// Starts the background task that keeps the list of the cluster's servers up to date. Does nothing if the task is
    /// already running or server discovery is disabled.
    pub(crate) fn start_tracking(&self) {
        if let Some(tracking) = &self.tracking {
            let start = || {
                let pool = self.pool.clone();
                let authentication = self.authentication.clone();
                tokio::spawn(members::track(pool, tracking.clone(), authentication))
            };
            self.tracker.get_or_init(start);
        }
    }

    /// Sends a request, retrying and failing over between servers until one returns a success or a non-retryable error.
    /// `send` makes one attempt; it receives the gRPC channel and the timeout for that attempt.
    pub(crate) async fn call<T, F, Answer>(
        &self,
        operation: &str,
        repeat: Repeat,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Channel, Duration) -> Answer,
        Answer: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let calling = self.call_in(Scope::Cluster, operation, repeat, send);
        Ok(calling.await?.0)
    }

    /// Like [`Servers::call`], but uses only the configured addresses and never a discovered member. Use it for
    /// requests that concern the particular server that receives them.
    pub(crate) async fn call_configured<T, F, Answer>(
        &self,
        operation: &str,
        repeat: Repeat,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Channel, Duration) -> Answer,
        Answer: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let calling = self.call_in(Scope::Configured, operation, repeat, send);
        Ok(calling.await?.0)
    }

    /// Like [`Servers::call`], and also returns the connection that carried the response.
    pub(crate) async fn call_in<T, F, Answer>(
        &self,
        scope: Scope,
        operation: &str,
        repeat: Repeat,
        send: F,
    ) -> Result<(T, Arc<Connection>), Error>
    where
        F: Fn(Channel, Duration) -> Answer,
        Answer: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let headers = self.authentication.headers().await?;
        if scope == Scope::Cluster {
            self.start_tracking();
        }
        let mut deadline = Instant::now() + self.deadline;
        if repeat == Repeat::LongPoll {
            deadline += LONG_POLL_DURATION;
        }
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut last: Option<Error> = None;
        let mut connection = self.pool.first(scope)?;
        let mut tried = None;
        for attempt in 1..=MAX_ATTEMPTS {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            let attempt_timeout = match repeat {
                Repeat::Safe => remaining.min(READ_ATTEMPT_DEADLINE),
                Repeat::Unsafe | Repeat::LongPoll => remaining,
            };
            let sent_at = Instant::now();
            let sending = send(headers.attach(connection.channel.clone()), attempt_timeout);
            let outcome = tokio::select! {
                biased;
                outcome = tokio::time::timeout(attempt_timeout, sending) => outcome.map_err(|_| {
                    self.pool.suspect(&connection);
                    format!("no response within {} ms", attempt_timeout.as_millis())
                }),
                () = abandoned(&connection) => Err("the server has lost quorum".to_owned()),
            };

            let code = match &outcome {
                Ok(Ok(_)) => Some(200),
                Ok(Err(status)) => status_of(status).map(|api_status| api_status.code),
                Err(_) => None,
            };
            crate::metrics::record(
                &connection.address,
                repeat.http_method(),
                code,
                sent_at.elapsed(),
            );

            let decision = match outcome {
                Ok(Ok(response)) => return Ok((response.into_inner(), connection)),
                Ok(Err(status)) => self.classify_error(operation, repeat, &connection, &status),
                Err(cause) => {
                    let error = Error::Lost {
                        operation: operation.to_string(),
                        server: connection.address.clone(),
                        cause,
                    };
                    match repeat {
                        Repeat::Safe => RetryDecision::Retry {
                            failover: true,
                            pause: None,
                            error,
                        },
                        Repeat::Unsafe | Repeat::LongPoll => RetryDecision::Return(error),
                    }
                }
            };
            match decision {
                RetryDecision::Return(error) => return Err(self.authentication.observe(error)),
                RetryDecision::Retry {
                    failover,
                    pause,
                    error,
                } => {
                    tracing::debug!(operation, attempt, %error, "retrying the request");
                    // Prefer reporting an error from a server over a later connection error, because it is more
                    // informative.
                    if error.status().is_some() || !matches!(last, Some(Error::Status(_))) {
                        last = Some(error);
                    }
                    connection = match failover {
                        true => self.pool.next(scope, &connection, &mut tried)?,
                        false => self.pool.first(scope)?,
                    };
                    // When failing over, try the next server without a delay, because it may respond immediately. Back
                    // off only after every server has been tried.
                    let count = self.pool.addresses(scope).len();
                    let round_done = (attempt as usize).is_multiple_of(count);
                    let pause = match pause {
                        Some(pause) => pause,
                        None if failover && !round_done => continue,
                        None => backoff
                            .next_delay()
                            .mul_f64(rand::rng().random_range(0.5..1.0)),
                    };
                    if Instant::now() + pause >= deadline {
                        break;
                    }
                    tokio::time::sleep(pause).await;
                }
            }
        }

        Err(match last {
            // All attempts failed. If the last error is a status from a server, report that status, because it is more
            // informative than a generic timeout.
            Some(error @ Error::Status(_)) => error,
            last => Error::Unreachable {
                operation: operation.to_string(),
                servers: self.pool.addresses(scope).join(", "),
                cause: last.map_or("deadline exceeded".to_string(), |error| error.to_string()),
            },
        })
    }

    fn classify_error(
        &self,
        operation: &str,
        repeat: Repeat,
        connection: &Arc<Connection>,
        status: &tonic::Status,
    ) -> RetryDecision {
        if let Some(api_status) = status_of(status) {
            let pause = api_status.retry_after_seconds().map(Duration::from_secs);
            return match api_status.code {
                // A server returns 503 only if it has not proposed the write to Raft, because it has no leader or is
                // shutting down. Retrying is therefore safe, and another server may know the leader.
                503 => RetryDecision::Retry {
                    failover: true,
                    pause: None,
                    error: Error::Status(api_status),
                },
                429 if pause.is_some() => RetryDecision::Retry {
                    failover: false,
                    pause,
                    error: Error::Status(api_status),
                },
                _ => RetryDecision::Return(Error::Status(api_status)),
            };
        }

        let server = connection.address.clone();
        let lost = Error::Lost {
            operation: operation.to_string(),
            server: server.clone(),
            cause: cause(status),
        };
        let not_sent = status.source().is_some_and(was_not_sent)
            // tonic returns this message if the channel's connection task exited before the request was sent.
            || (status.code() == Code::Unknown && status.message().starts_with("Service was not ready"));
        let transport = status.source().is_some()
            || matches!(
                status.code(),
                Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown
            );

        // The request's `grpc-timeout` header can expire before the client's own timer for the attempt. Treat that as a
        // timeout too, and report the server to the pool as slow.
        if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) {
            self.pool.suspect(connection);
        }

        if not_sent {
            self.failed_connections.fetch_add(1, Ordering::Relaxed);
        }

        if not_sent || (transport && repeat == Repeat::Safe) {
            RetryDecision::Retry {
                failover: true,
                pause: None,
                error: lost,
            }
        } else if transport {
            self.pool.leave(connection);
            RetryDecision::Return(lost)
        } else {
            RetryDecision::Return(Error::Protocol {
                operation: operation.to_string(),
                server,
                code: status.code(),
                message: status.message().to_string(),
            })
        }
    }
}

/// Completes when a call should stop waiting for a response on `connection`. That is `ABANDON_GRACE` after the client
/// has given up on the connection's server.
async fn abandoned(connection: &Connection) {
    // `wait_for` cannot fail, because `connection` owns the sender of the watch channel.
    drop(
        connection
            .abandoned
            .subscribe()
            .wait_for(|is_abandoned| *is_abandoned)
            .await,
    );
    tokio::time::sleep(ABANDON_GRACE).await;
}

/// Returns the innermost cause of a transport error, which is more specific than "transport error".
fn cause(status: &tonic::Status) -> String {
    let mut innermost = None;
    let mut current = status.source();
    while let Some(error) = current {
        innermost = Some(error.to_string());
        current = error.source();
    }
    match innermost {
        Some(innermost) => innermost,
        None => format!("{:?}: {}", status.code(), status.message()),
    }
}
