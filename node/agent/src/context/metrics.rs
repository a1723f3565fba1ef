//! Counts and times the agent's calls to the container runtime, under the kubelet's metric names.

use crate::host::sync::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;
use trireme_metrics::{Encoder, Labels, MetricType};

const BUCKET_BOUNDS_S: [f64; 13] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
];

#[derive(Default)]
struct Operation {
    buckets: [u64; BUCKET_BOUNDS_S.len()],
    total_s: f64,
    count: u64,
    errors: u64,
}

#[derive(Default)]
pub(crate) struct OperationMetrics(Mutex<BTreeMap<&'static str, Operation>>);

impl OperationMetrics {
    /// Runs `call` and records its duration and result. `name` is the kubelet's name for the operation.
    pub async fn time<T, E>(
        &self,
        name: &'static str,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let started = Instant::now();
        let result = call.await;
        let seconds = started.elapsed().as_secs_f64();
        let mut operations = lock(&self.0);
        let operation = operations.entry(name).or_default();
        if let Some(bucket) = BUCKET_BOUNDS_S.iter().position(|bound| seconds <= *bound) {
            operation.buckets[bucket] += 1;
        }
        operation.total_s += seconds;
        operation.count += 1;
        operation.errors += u64::from(result.is_err());
        result
    }

    pub fn encode(&self, encoder: &mut Encoder<'_>) {
        let operations = lock(&self.0);
        let all = || {
            operations
                .iter()
                .map(|(name, it)| (Labels::new().with("operation_type", name), it))
        };
        let mut family = encoder.family(
            "kubelet_runtime_operations_total",
            MetricType::Counter,
            "Container runtime operations, by `operation_type`.",
        );
        all().for_each(|(labels, it)| family.sample(&labels, it.count));
        let mut family = encoder.family(
            "kubelet_runtime_operations_errors_total",
            MetricType::Counter,
            "Container runtime operations that failed.",
        );
        all().for_each(|(labels, it)| family.sample(&labels, it.errors));
        let mut family = encoder.family(
            "kubelet_runtime_operations_duration_seconds",
            MetricType::Histogram,
            "Duration of container runtime operations.",
        );
        for (labels, it) in all() {
            family.histogram(
                &labels,
                BUCKET_BOUNDS_S.into_iter().zip(it.buckets),
                it.total_s,
                it.count,
            );
        }
    }
}
