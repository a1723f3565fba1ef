//! The registry: the verbs and subresources of every kind, independent of REST and gRPC.
//!
//! A verb authorizes its caller, runs admission and conversion, and reads or commits through the store.

pub(crate) mod auth_review;
mod component_status;
pub(crate) mod resource_metrics;
pub(crate) mod subresource;
pub(crate) mod verb;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use trireme_model::kinds::Kind;

use crate::admission::AdmissionContext;
use crate::aggregation::Aggregation;
use crate::auth::authenticate::Authenticator;
use crate::auth::authorize::Authorizer;
use crate::egress::Egress;
use crate::filters::flowcontrol::WorkEstimator;
use crate::metrics::Metrics;
use crate::storage::crd::CrdCache;
use crate::storage::quorum_monitor::QuorumMonitor;
use crate::storage::store::Store;
use crate::storage::watch_index::WatchIndex;
use resource_metrics::ResourceMetrics;
use verb::watch::{FrameCache, SharedLogs};

/// The dependencies and caches that the implementations of the API verbs, such as get and create, share.
pub(crate) struct Registry {
    pub store: Store,
    pub crds: Arc<CrdCache>,
    pub authorizer: Arc<Authorizer>,
    /// The authenticator, which issues tokens for TokenRequests and verifies tokens for TokenReviews.
    pub authenticator: Arc<Authenticator>,
    pub admission: AdmissionContext,
    /// The client for aggregated API servers. Namespace finalization needs it to delete the namespace's objects on
    /// those servers too.
    pub aggregation: Aggregation,
    /// Connects to conversion webhooks and node agents.
    pub egress: Egress,
    /// The work estimator of API Priority and Fairness. List requests report the size of their collection to it.
    pub work_estimator: Arc<WorkEstimator>,
    /// Limits the large lists that run on the async runtime.
    pub runtime_lists: Arc<Semaphore>,
    pub pod_index: WatchIndex,
    pub topology_index: WatchIndex,
    pub frames: FrameCache,
    pub shared_logs: SharedLogs,
    pub resource_metrics: ResourceMetrics,
    pub metrics: Arc<Metrics>,
    pub quorum: QuorumMonitor,
    /// Cancelled when the server shuts down, which ends open watches.
    pub closing: CancellationToken,
}

impl Registry {
    /// Looks up a kind again, because its CRD may have changed during a watch. Returns `None` if the CRD was deleted.
    pub fn current_kind(&self, kind: &Kind) -> Option<Kind> {
        if !kind.is_from_crd() {
            return Some(kind.clone());
        }
        let kinds = self.crds.kinds();
        kinds
            .find(kind.group(), kind.version(), kind.plural())
            .cloned()
    }
}
