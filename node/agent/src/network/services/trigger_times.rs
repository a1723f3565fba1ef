//! Measures network programming latency, as kube-proxy does.

use crate::context::metrics::NETWORK_PROGRAMMING_DURATION;
use jiff::Timestamp;
use std::collections::VecDeque;

/// If more changes than this arrive between two syncs, only the latest ones are measured.
const MAX_TIMES: usize = 256;

/// The times of the pod changes behind the latest EndpointSlice updates.
#[derive(Clone, Debug, Default)]
pub(crate) struct TriggerTimes {
    newest_first: VecDeque<Timestamp>,
    total: usize,
}

impl TriggerTimes {
    /// Records times in RFC 3339 format.
    pub fn record(&mut self, times: &[String]) {
        for time in times.iter().filter_map(|time| time.parse().ok()) {
            self.newest_first.push_front(time);
            self.newest_first.truncate(MAX_TIMES);
            self.total += 1;
        }
    }

    /// Measures the changes that were recorded after the first `observed` ones, and advances that count.
    pub fn observe(&self, observed: &mut usize) {
        for time in self.newest_first.iter().take(self.total - *observed) {
            let seconds = trireme_client::now().duration_since(*time).as_secs_f64();
            NETWORK_PROGRAMMING_DURATION.observe(&Default::default(), seconds.max(0.0));
        }
        *observed = self.total;
    }
}
