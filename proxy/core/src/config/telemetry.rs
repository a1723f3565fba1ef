//! Telemetry configuration: tracing, and overrides of the Istio standard metrics.

use std::sync::Arc;

use super::ext_authz::ExternalService;
use super::matcher::Fraction;
use crate::format::Format;

/// Tracing settings: which requests are sampled, and where their spans are exported.
#[derive(Clone, Debug, PartialEq)]
pub struct Tracing {
    /// Sampling rate for requests that carry no sampling decision.
    pub sampling: Fraction,
    /// Sampling rate for requests in which the client forces tracing with the `x-client-trace-id` header.
    pub client_sampling: Fraction,
    /// Overall sampling rate, applied after `sampling` and `client_sampling`.
    pub overall_sampling: Fraction,
    /// Maximum length of the request path in a span.
    pub max_path_bytes: usize,
    /// Custom attributes that are exported to a collector in addition to the standard ones.
    pub tags: Vec<SpanTag>,
    /// The external trace collector. If it is `None`, spans are sent to the built-in trace store on the control plane
    /// servers.
    pub collector: Option<Arc<Collector>>,
}

/// A collector that receives spans through the OpenTelemetry protocol (OTLP).
#[derive(Clone, Debug, PartialEq)]
pub struct Collector {
    /// The cluster and call settings of the collector.
    pub service: ExternalService,
    /// The path for OTLP over HTTP. `None` selects gRPC.
    pub http_path: Option<Arc<str>>,
    /// The service name that the spans report. `None` uses the workload's service name.
    pub service_name: Option<Arc<str>>,
}

/// A custom span attribute.
#[derive(Clone, Debug, PartialEq)]
pub struct SpanTag {
    /// The attribute key.
    pub name: Arc<str>,
    /// The source of the value.
    pub source: TagSource,
    /// The value to use if `source` yields no value.
    pub default: Arc<str>,
}

/// The source of a span attribute's value.
#[derive(Clone, Debug, PartialEq)]
pub enum TagSource {
    /// A format string that is evaluated for the request.
    Format(Format),
    /// An environment variable of the proxy.
    Environment(Arc<str>),
}

/// A change to one or all of the Istio standard metrics, which disables the metric or sets or removes a label. `T` is
/// the type of a new label's value: a format string in the configuration, or the string that results from evaluating
/// it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MetricOverride<T = Format> {
    /// The metric name without the `istio_` prefix. `None` applies to all metrics.
    pub metric: Option<Arc<str>>,
    /// The change to apply.
    pub change: MetricChange<T>,
}

/// A change to a metric.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MetricChange<T> {
    /// Disables the metric.
    Drop,
    /// Removes this label.
    Remove(Arc<str>),
    /// Adds or overwrites this label.
    Set(Arc<str>, T),
}

impl<T> MetricOverride<T> {
    /// Returns the override with its label value converted by `convert`.
    pub fn map<U>(&self, convert: impl FnOnce(&T) -> U) -> MetricOverride<U> {
        let change = match &self.change {
            MetricChange::Drop => MetricChange::Drop,
            MetricChange::Remove(label) => MetricChange::Remove(label.clone()),
            MetricChange::Set(label, value) => MetricChange::Set(label.clone(), convert(value)),
        };
        MetricOverride {
            metric: self.metric.clone(),
            change,
        }
    }
}
