//! Measures network programming latency, as kube-proxy does.

use crate::context::metrics::NETWORK_PROGRAMMING_DURATION;
use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use std::collections::VecDeque;

const ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// If more changes than this arrive between two syncs, only the latest ones are measured.
const MAX_TIMES: usize = 256;

/// The times of the pod changes behind the latest EndpointSlice updates.
#[derive(Clone, Debug, Default)]
pub(super) struct TriggerTimes {
    newest_first: VecDeque<Timestamp>,
    total: usize,
}

impl TriggerTimes {
    pub fn record(&mut self, old: Option<&EndpointSlice>, new: &EndpointSlice) {
        let time = |slice: &EndpointSlice| {
            slice
                .metadata
                .annotations
                .as_ref()?
                .get(ANNOTATION)?
                .parse::<Timestamp>()
                .ok()
        };
        if let Some(time) = time(new).filter(|new_time| old.and_then(time) != Some(*new_time)) {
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
