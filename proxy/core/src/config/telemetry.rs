//! Traces, and changes to Istio's metrics.

use std::sync::Arc;

use super::ext_authz::ExternalService;
use super::matcher::Fraction;
use crate::format::Format;

/// Which requests become spans, and where those go.
#[derive(Clone, Debug, PartialEq)]
pub struct Tracing {
    /// The share of those that nobody has decided about.
    pub sampling: Fraction,
    /// The share of those that ask for it by `x-client-trace-id`.
    pub client_sampling: Fraction,
    /// The share that is left of both.
    pub overall_sampling: Fraction,
    /// The most that a span tells of a path.
    pub max_path_bytes: usize,
    /// What a collector is told beside the usual.
    pub tags: Vec<SpanTag>,
    /// None is the store of the cluster's servers.
    pub collector: Option<Arc<Collector>>,
}

/// Takes spans by OpenTelemetry's protocol.
#[derive(Clone, Debug, PartialEq)]
pub struct Collector {
    /// Who it is.
    pub callee: ExternalService,
    /// Where they are posted; none is gRPC.
    pub http_path: Option<Arc<str>>,
    /// Whose they are; none is the workload's.
    pub service_name: Option<Arc<str>>,
}

/// An attribute of spans.
#[derive(Clone, Debug, PartialEq)]
pub struct SpanTag {
    /// Its key.
    pub name: Arc<str>,
    /// Where its value comes from.
    pub source: TagSource,
    /// Its value where that has none.
    pub default: Arc<str>,
}

/// Where the value of a tag comes from.
#[derive(Clone, Debug, PartialEq)]
pub enum TagSource {
    /// The request.
    Format(Format),
    /// A variable of the proxy's environment.
    Environment(Arc<str>),
}

/// A change to Istio's metrics; `T` is a label's value, or what makes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MetricOverride<T = Format> {
    /// The metric without `istio_`; none is all.
    pub metric: Option<Arc<str>>,
    /// What becomes of it.
    pub change: MetricChange<T>,
}

/// What becomes of a metric.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MetricChange<T> {
    /// It is not told.
    Drop,
    /// It lacks this label.
    Remove(Arc<str>),
    /// It has this label.
    Set(Arc<str>, T),
}

impl<T> MetricOverride<T> {
    /// The same with another value.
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
