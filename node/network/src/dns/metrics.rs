//! Metrics of the DNS server, under CoreDNS's names.

use std::net::SocketAddr;
use std::time::Instant;

use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use trireme_metrics::{Encoder, Histogram, Labels, Metric};

const DURATION_BOUNDS: &[f64] = &[0.00025, 0.001, 0.004, 0.016, 0.064, 0.256, 1.024, 4.096];
const SIZE_BOUNDS: &[f64] = &[
    100.0, 200.0, 300.0, 511.0, 1023.0, 4095.0, 16_000.0, 64_000.0,
];
const RESPONSE_CODES: [&str; 6] = [
    "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED",
];

static REQUESTS: Metric = Metric::counter(
    "coredns_dns_requests_total",
    "DNS queries, by `proto`, `family` and `type`.",
);
static DO_REQUESTS: Metric = Metric::counter(
    "coredns_dns_do_requests_total",
    "DNS queries that have the DNSSEC OK bit set.",
);
static RESPONSES: Metric =
    Metric::counter("coredns_dns_responses_total", "DNS responses, by `rcode`.");
static DURATION: Histogram = Histogram::new(
    "coredns_dns_request_duration_seconds",
    "Time taken to answer a DNS query.",
    DURATION_BOUNDS,
);
static REQUEST_SIZE: Histogram = Histogram::new(
    "coredns_dns_request_size_bytes",
    "Size of DNS queries.",
    SIZE_BOUNDS,
);
static RESPONSE_SIZE: Histogram = Histogram::new(
    "coredns_dns_response_size_bytes",
    "Size of DNS responses.",
    SIZE_BOUNDS,
);

pub fn encode(encoder: &mut Encoder<'_>) {
    REQUESTS.encode(encoder);
    DO_REQUESTS.encode(encoder);
    RESPONSES.encode(encoder);
    DURATION.encode(encoder);
    REQUEST_SIZE.encode(encoder);
    RESPONSE_SIZE.encode(encoder);
}

fn server() -> Labels {
    Labels::of("server", "dns://:53").with("zone", ".")
}

/// A query that is being answered.
pub(super) struct Measurement {
    labels: Labels,
    start: Instant,
}

impl Measurement {
    pub fn start(protocol: &str, client: SocketAddr, query: &Message, bytes: usize) -> Measurement {
        let record_type = match query.queries.first().map(|question| question.query_type()) {
            None | Some(RecordType::Unknown(_)) => "other",
            Some(known) => known.into(),
        };
        let labels = server().with("proto", protocol);
        let family = if client.is_ipv4() { "1" } else { "2" };
        REQUESTS.add(
            &labels
                .clone()
                .with("family", family)
                .with("type", record_type),
            1,
        );
        DO_REQUESTS.add(
            &server(),
            query
                .edns
                .as_ref()
                .is_some_and(|edns| edns.flags().dnssec_ok)
                .into(),
        );
        REQUEST_SIZE.observe(&labels, bytes as f64);
        Measurement {
            labels,
            start: Instant::now(),
        }
    }

    pub fn finish(self, response: &[u8]) {
        let code = response
            .get(3)
            .and_then(|flags| RESPONSE_CODES.get(usize::from(flags & 0x0f)));
        RESPONSES.add(&server().with("rcode", code.unwrap_or(&"other")), 1);
        RESPONSE_SIZE.observe(&self.labels, response.len() as f64);
        DURATION.observe(&server(), self.start.elapsed().as_secs_f64());
    }
}
