//! Request authorization. Members of `system:masters` are always allowed. Requests from nodes are checked by the Node
//! authorizer first. RBAC decides every request that has not been allowed by then.

pub(crate) mod node;
pub(crate) mod rbac;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trireme_model::status::Status;
use trireme_state::{Event, EventKind, Revision};

use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::{errors, offload};
use crate::storage::store::{Store, WatchCache, spawn_watch_cache};
use rbac::Policy;

/// Storage key prefix of Roles, ClusterRoles, RoleBindings and ClusterRoleBindings.
const RBAC_PREFIX: &str = "/registry/rbac.authorization.k8s.io/";
/// How long an RBAC write request waits for the change to take effect on this server, so that the client's next request
/// is authorized with the new rules. The cached rules lag behind the store by at most one watch event.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    pub allowed: bool,
    /// The rule that allowed the request, reported in access reviews.
    pub reason: String,
}

impl Decision {
    fn allow(reason: impl Into<String>) -> Decision {
        Decision {
            allowed: true,
            reason: reason.into(),
        }
    }

    fn no_opinion() -> Decision {
        Decision {
            allowed: false,
            reason: String::new(),
        }
    }
}

#[derive(Clone, Default)]
struct Rules {
    policy: Arc<Policy>,
    revision: Revision,
}

pub(crate) struct Authorizer {
    store: Store,
    /// The Node authorizer's graph of the objects that each node may read.
    graph: node::Graph,
    rules: watch::Receiver<Rules>,
    _watcher: AbortOnDropHandle<()>,
}

impl Authorizer {
    /// Starts watching the RBAC objects on the local replica.
    pub fn start(store: Store) -> Authorizer {
        let (sender, rules) = watch::channel(Rules::default());
        Authorizer {
            _watcher: spawn_watch_cache(store.clone(), RBAC_PREFIX.to_owned(), sender),
            graph: node::Graph::new(store.clone()),
            store,
            rules,
        }
    }

    pub fn policy(&self) -> Arc<Policy> {
        self.rules.borrow().policy.clone()
    }

    pub fn decide(&self, identity: &Identity, attributes: &Attributes<'_>) -> Decision {
        if identity.is_master() {
            return Decision::allow("allowed because the user is in group system:masters");
        }
        if let Some(node) = identity.node()
            && node::allows(&self.store, &self.graph, node, attributes)
        {
            return Decision::allow("node authorizer");
        }
        self.policy().decide(identity, attributes)
    }

    /// Authorizes a request. A denial carries the same message as in Kubernetes.
    pub fn check(&self, identity: &Identity, attributes: &Attributes<'_>) -> Result<(), Status> {
        if self.decide(identity, attributes).allowed {
            return Ok(());
        }
        if identity.is_anonymous() {
            return Err(Status::unauthorized());
        }
        Err(match attributes.path {
            Some(path) => errors::forbidden_path(identity, attributes.verb, path),
            None => errors::forbidden_resource(
                identity,
                attributes.verb,
                attributes.group,
                attributes.resource,
                attributes.subresource,
                attributes.namespace,
                attributes.name,
            ),
        })
    }

    /// Like [`check`](Self::check), but repeats a denied check off the async runtime if it depends on the Node
    /// authorizer's graph, which denies access on the runtime while it is not up to date.
    pub async fn check_with_graph(
        &self,
        identity: &Identity,
        attributes: &Attributes<'_>,
    ) -> Result<(), Status> {
        let decision = self.check(identity, attributes);
        if decision.is_ok() || identity.node().is_none() || !node::uses_graph(attributes) {
            return decision;
        }
        offload::leave_runtime().await;
        self.check(identity, attributes)
    }

    /// Waits until this server authorizes requests with the RBAC change that was stored at `revision`. Logs a warning
    /// and returns after `SYNC_TIMEOUT`.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut rules = self.rules.clone();
        let reached = rules.wait_for(|rules| rules.revision >= revision);
        if tokio::time::timeout(SYNC_TIMEOUT, reached).await.is_err() {
            tracing::warn!(
                revision,
                "timed out waiting for an RBAC change to take effect"
            );
        }
    }
}

impl WatchCache for watch::Sender<Rules> {
    const DESCRIPTION: &'static str = "RBAC rules";

    fn reload(&mut self, store: &Store) -> Result<Revision, Status> {
        let (kvs, revision) = store.read_prefix(RBAC_PREFIX)?;
        let mut policy = Policy::default();
        for kv in &kvs {
            policy.insert(&kv.key, &kv.value);
        }
        self.send_replace(Rules {
            policy: Arc::new(policy),
            revision,
        });
        Ok(revision)
    }

    fn apply_events(
        &mut self,
        _: &Store,
        events: &[Arc<Event>],
        revision: Revision,
    ) -> Result<(), Status> {
        let mut policy = self.borrow().policy.clone();
        if !events.is_empty() {
            let mut changed = Policy::clone(&policy);
            for event in events {
                match event.kind {
                    EventKind::Put => changed.insert(&event.kv.key, &event.kv.value),
                    EventKind::Delete => changed.remove(&event.kv.key),
                }
            }
            policy = Arc::new(changed);
        }
        self.send_replace(Rules { policy, revision });
        Ok(())
    }
}
