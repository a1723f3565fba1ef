//! In-memory store of the newest spans from this server's proxies. Each proxy reports to the server that it is
//! connected to, so the spans of one trace may be spread over several servers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message as _;
use trireme_proto_telemetry::report::{Call, Filter};

/// Capacity of the in-memory span store in bytes, enough for about 25,000 spans. When the store is full, it evicts the
/// oldest span of the namespace that uses the most space.
const MAX_BYTES: usize = 16 << 20;
/// Maximum number of traces in a response, enough to fill one or two screens.
pub const MAX_TRACES: usize = 50;
/// Maximum number of spans per trace and namespace in one server's response. It bounds the response if a client keeps
/// reusing a trace ID.
const MAX_SPANS: usize = 200;

/// The criteria of a trace search. A trace is found if at least one of its spans matches the criteria. Empty fields
/// match anything.
#[derive(Default)]
pub struct Search<'a> {
    pub namespace: &'a str,
    pub workload: &'a str,
    pub filter: Filter,
    pub min_duration_us: u64,
}

/// A search hit: a span's start time and its trace ID.
pub type TraceHit = (u64, String);

#[derive(Default)]
struct NamespaceSpans {
    spans: VecDeque<Call>,
    bytes: usize,
}

#[derive(Default)]
pub struct Store {
    namespaces: BTreeMap<String, NamespaceSpans>,
    bytes: usize,
}

fn bytes_of(span: &Call) -> usize {
    size_of::<Call>() + span.encoded_len()
}

pub fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Sorts search hits (pairs of start time and trace ID) from newest to oldest. Returns at most `MAX_TRACES` hits, with
/// one hit per trace.
pub fn newest<Id: Ord + Clone>(mut found: Vec<(u64, Id)>) -> Vec<(u64, Id)> {
    found.sort_unstable_by_key(|(start, _)| Reverse(*start));
    let mut seen = BTreeSet::new();
    let distinct = found.into_iter().filter(|(_, id)| seen.insert(id.clone()));
    distinct.take(MAX_TRACES).collect()
}

impl Store {
    pub fn add(&mut self, span: Call) {
        if !is_id(&span.trace) {
            return;
        }
        let bytes = bytes_of(&span);
        let buffer = self
            .namespaces
            .entry(span.way.reporter().namespace.clone())
            .or_default();
        buffer.spans.push_back(span);
        buffer.bytes += bytes;
        self.bytes += bytes;
        while self.bytes > MAX_BYTES
            && let Some(buffer) = self
                .namespaces
                .values_mut()
                .max_by_key(|buffer| buffer.bytes)
            && let Some(oldest) = buffer.spans.pop_front()
        {
            let bytes = bytes_of(&oldest);
            buffer.bytes -= bytes;
            self.bytes -= bytes;
            if buffer.spans.is_empty() {
                self.namespaces.remove(&oldest.way.reporter().namespace);
            } else if buffer.spans.capacity() > 3 * buffer.spans.len() {
                buffer.spans.shrink_to_fit();
            }
        }
    }

    pub fn find(&self, search: &Search<'_>) -> Vec<TraceHit> {
        let buffers = self.namespaces.iter();
        let buffers =
            buffers.filter(|(name, _)| search.namespace.is_empty() || *name == search.namespace);
        let spans = buffers
            .flat_map(|(_, buffer)| &buffer.spans)
            .filter(|span| {
                (search.workload.is_empty() || span.way.reporter().name == search.workload)
                    && span.duration_us >= search.min_duration_us
                    && search.filter.matches(&span.method, &span.path, span.failed)
            });
        let found = newest(
            spans
                .map(|span| (span.start_unix_us, &span.trace))
                .collect(),
        );
        found
            .into_iter()
            .map(|(start, id)| (start, id.clone()))
            .collect()
    }

    pub fn spans(&self, traces: &[&str]) -> Vec<Call> {
        let mut spans = Vec::new();
        for buffer in self.namespaces.values() {
            let mut remaining: BTreeMap<&str, usize> =
                traces.iter().map(|id| (*id, MAX_SPANS)).collect();
            for span in &buffer.spans {
                if let Some(remaining) = remaining
                    .get_mut(span.trace.as_str())
                    .filter(|remaining| **remaining > 0)
                {
                    *remaining -= 1;
                    spans.push(span.clone());
                }
            }
        }
        spans
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hub::tests::member;

    fn span(namespace: &str, number: u64) -> Call {
        let mut span = Call {
            trace: format!("{number:032x}"),
            start_unix_us: number,
            duration_us: number,
            ..Call::default()
        };
        span.way.source = member(namespace, "web").workload;
        span
    }

    #[test]
    fn largest_namespace_evicts_its_own_oldest_spans() {
        let mut store = Store::default();
        store.add(span("quiet", 0));
        (1..=50_000).for_each(|number| store.add(span("loud", number)));
        assert!(store.bytes <= MAX_BYTES);
        let stored_spans = |number| store.spans(&[&span("", number).trace]).len();
        assert_eq!(
            [stored_spans(0), stored_spans(1), stored_spans(50_000)],
            [1, 0, 1]
        );

        let found = store.find(&Search::default());
        assert_eq!((found.len(), found[0].0), (MAX_TRACES, 50_000));
        let count = |search| store.find(&search).len();
        assert_eq!(
            count(Search {
                namespace: "quiet",
                ..Search::default()
            }),
            1
        );
        assert_eq!(
            count(Search {
                min_duration_us: 49_998,
                ..Search::default()
            }),
            3
        );
        assert_eq!(
            count(Search {
                workload: "cart",
                ..Search::default()
            }),
            0
        );
    }

    #[test]
    fn oversized_trace_is_found_once_and_truncated() {
        let mut store = Store::default();
        (0..2 * MAX_SPANS).for_each(|_| store.add(span("shop", 7)));
        store.add(Call {
            trace: "7&x".to_owned(),
            ..span("shop", 8)
        });
        let found = store.find(&Search::default());
        assert_eq!(
            (found.len(), store.spans(&[&found[0].1]).len()),
            (1, MAX_SPANS)
        );
    }
}
