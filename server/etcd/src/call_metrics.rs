//! Counters of the calls, under the names and labels that etcd uses. They include the calls of the JSON gateway.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use trireme_metrics::MetricType::Counter;
use trireme_metrics::{Encoder, Labels};
use trireme_state::etcd::Code;

use crate::Result;
use crate::message::MessageStream;
use crate::method::{Method, ROUTES, Route};

const OK: Code = Code(0);
const CANCELED: Code = Code(1);
/// The names that gRPC for Go gives to the status codes, by number.
const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The counters of one server.
pub struct CallMetrics {
    /// In the order of [`ROUTES`], which is also that of [`Method`].
    methods: Vec<MethodCounters>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

#[derive(Default)]
struct MethodCounters {
    started: AtomicU64,
    handled: [AtomicU64; CODE_NAMES.len()],
}

/// A call in progress. Dropping it counts the call as handled.
pub struct ActiveCall {
    metrics: Arc<CallMetrics>,
    method: Method,
    streams_responses: bool,
    code: Code,
}

impl CallMetrics {
    /// Returns counters that are all zero.
    pub fn new() -> CallMetrics {
        CallMetrics {
            methods: ROUTES.iter().map(|_| MethodCounters::default()).collect(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
        }
    }

    /// Counts the start of a call.
    pub fn start(self: &Arc<Self>, route: &Route) -> ActiveCall {
        self.methods[route.method as usize]
            .started
            .fetch_add(1, Relaxed);
        ActiveCall {
            metrics: self.clone(),
            method: route.method,
            streams_responses: route.streams_responses(),
            code: CANCELED,
        }
    }

    /// Counts the size of a request message.
    pub fn count_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Writes all counters.
    pub fn encode(&self, encoder: &mut Encoder<'_>) {
        let mut family = encoder.family(
            "grpc_server_started_total",
            Counter,
            "Calls that have started.",
        );
        for (route, counters) in ROUTES.iter().zip(&self.methods) {
            family.sample(
                &add_labels(Labels::new(), route),
                counters.started.load(Relaxed),
            );
        }

        let mut family = encoder.family(
            "grpc_server_handled_total",
            Counter,
            "Calls that have ended, by status.",
        );
        for (route, counters) in ROUTES.iter().zip(&self.methods) {
            for (code, count) in CODE_NAMES.iter().zip(&counters.handled) {
                family.sample(
                    &add_labels(Labels::of("grpc_code", code), route),
                    count.load(Relaxed),
                );
            }
        }

        let mut counter = |name, help, count: &AtomicU64| {
            encoder
                .family(name, Counter, help)
                .sample(&Labels::new(), count.load(Relaxed));
        };
        counter(
            "etcd_network_client_grpc_received_bytes_total",
            "Size of the requests, as protobuf.",
            &self.received_bytes,
        );
        counter(
            "etcd_network_client_grpc_sent_bytes_total",
            "Size of the responses, as protobuf.",
            &self.sent_bytes,
        );
        for (name, method) in [
            ("etcd_mvcc_put_total", Method::Put),
            ("etcd_mvcc_range_total", Method::Range),
            ("etcd_mvcc_delete_total", Method::DeleteRange),
            ("etcd_mvcc_txn_total", Method::Txn),
        ] {
            let succeeded = &self.methods[method as usize].handled[OK.0 as usize];
            counter(
                name,
                "Successful calls of this type that this server has handled.",
                succeeded,
            );
        }
    }
}

fn add_labels(labels: Labels, route: &Route) -> Labels {
    let path = route.grpc_path.trim_start_matches('/');
    let (service, method) = path.split_once('/').unwrap_or_default();
    let call_type = if route.streams_requests() {
        "bidi_stream"
    } else if route.streams_responses() {
        "server_stream"
    } else {
        "unary"
    };
    labels
        .with("grpc_method", method)
        .with("grpc_service", service)
        .with("grpc_type", call_type)
}

impl ActiveCall {
    /// Passes the result of the call on, and records its responses and its status.
    pub fn observe(mut self, result: Result<MessageStream>) -> Result<MessageStream> {
        let mut responses = result.inspect_err(|error| self.code = error.code)?;
        let observed = stream::poll_fn(move |context| {
            let response = ready!(responses.poll_next_unpin(context));
            self.record(response.as_ref());
            Poll::Ready(response)
        });
        Ok(observed.boxed_local())
    }

    fn record(&mut self, response: Option<&Result<Bytes>>) {
        match response {
            Some(Ok(frame)) => {
                self.metrics
                    .sent_bytes
                    .fetch_add(frame.len() as u64, Relaxed);
                if !self.streams_responses {
                    self.code = OK;
                }
            }
            Some(Err(error)) => self.code = error.code,
            None => self.code = OK,
        }
    }
}

impl Drop for ActiveCall {
    fn drop(&mut self) {
        let counters = &self.metrics.methods[self.method as usize];
        if let Some(count) = counters.handled.get(self.code.0 as usize) {
            count.fetch_add(1, Relaxed);
        }
    }
}
