//! HPA errors. Their messages appear in the HPA's conditions and events, and are worded as in Kubernetes.

use trireme_model::aggregation::RequestError;
use trireme_model::selector::SelectorError;
use trireme_reconcile::ObjectKey;

/// The reason why an HPA's scale target cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum TargetError {
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { kind: String, group: String },
    #[error("{resource} does not implement the scale subresource")]
    NotScalable { resource: String },
    #[error("{resource} {name:?} not found")]
    NotFound { resource: String, name: String },
}

/// The reason why the pods of a custom resource cannot be selected.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidSelector {
    #[error("the HPA target's scale is missing a selector")]
    Missing,
    #[error("couldn't convert selector into a corresponding internal selector object: {0}")]
    Syntax(#[from] SelectorError),
    #[error("the operators > and < are not supported in the selector of a scale target")]
    Comparison,
}

/// The reason why an HPA's metrics yield no replica count.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicasError {
    #[error("pods by selector {selector} are controlled by multiple HPAs: [{}]", .autoscalers.join(" "))]
    AmbiguousSelector {
        selector: String,
        autoscalers: Vec<String>,
    },
    #[error("no metrics are specified")]
    NoMetrics,
    #[error("invalid metrics ({invalid} invalid out of {total}), first error is: {first}")]
    InvalidMetrics {
        invalid: usize,
        total: usize,
        first: String,
    },
}

/// The reason why one metric cannot be evaluated.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetricError {
    #[error("the metric has no target value")]
    NoTarget,
    #[error("the metric has no pods, object or external source")]
    NoSource,
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("no metrics returned matched known pods")]
    NoMatchingPods,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoReadyPods,
    #[error("no metrics were returned")]
    NoValues,
    #[error(
        "unable to get metrics for resource {resource}: no metrics returned from resource metrics API"
    )]
    NotMeasured { resource: String },
    #[error("container {container} not present in metrics for pod {pod}")]
    ContainerNotMeasured { container: String, pod: ObjectKey },
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest {
        resource: String,
        container: String,
        pod: String,
    },
    #[error("missing pod-level request for {resource} in Pod {pod}")]
    MissingPodRequest { resource: String, pod: String },
    /// `api` is `custom` or `external`.
    #[error(
        "unable to get metric {metric}: unable to fetch metrics from {api} metrics API: {source}"
    )]
    Fetch {
        metric: String,
        api: &'static str,
        source: AdapterError,
    },
}

/// The reason why a metrics adapter provides no response to a query.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdapterError {
    #[error("no {api} metrics API ({api}.metrics.k8s.io) registered")]
    NotRegistered { api: &'static str },
    #[error(transparent)]
    Request(RequestError),
}
