//! Request authorization. Members of `system:masters` are always allowed. By default, the Node authorizer and then RBAC
//! decide all other requests. An AuthorizationConfiguration replaces these two with its own chain of authorizers.

mod chain;
mod config;
mod deferred;
mod metrics;
pub(crate) mod node;
pub(crate) mod rbac;
mod request_scope;
mod stream_checks;
mod webhook;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trireme_metrics::{Encoder, Labels};
use trireme_model::status::Status;
use trireme_state::{Event, EventKind, Revision};

use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::{errors, offload};
use crate::storage::store::{Store, WatchCache, spawn_watch_cache};
pub(crate) use chain::WebhookCall;
use chain::{Chain, Link, Method, Responses, Verdict};
pub use config::{InvalidAuthorizationConfig, validate_authorization_config};
pub(crate) use deferred::DeferredChecks;
use metrics::AuthorizationMetrics;
use rbac::Policy;
pub(crate) use request_scope::DecisionSlot;
use request_scope::RequestScope;
pub(crate) use stream_checks::StreamChecks;

/// Storage key prefix of Roles, ClusterRoles, RoleBindings and ClusterRoleBindings.
const RBAC_PREFIX: &str = "/registry/rbac.authorization.k8s.io/";
/// How long an RBAC write request waits for the change to take effect on this server, so that the client's next request
/// is authorized with the new rules. The cached rules lag behind the store by at most one watch event.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of authorization. If it neither allows nor denies, no authorizer had an opinion, and the request is
/// rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Decision {
    pub allowed: bool,
    /// True if a webhook denied the request, so that later authorizers were not consulted.
    pub denied: bool,
    /// The authorizer's explanation, such as the RBAC binding that allowed the request.
    pub reason: String,
    /// The failure of a webhook that might have allowed the request.
    pub error: Option<String>,
}

impl Decision {
    fn allow(reason: impl Into<String>) -> Decision {
        Decision {
            allowed: true,
            reason: reason.into(),
            ..Decision::default()
        }
    }

    fn no_opinion() -> Decision {
        Decision::default()
    }

    /// Converts the decision on a request to the same error as in Kubernetes.
    fn into_result(self, identity: &Identity, attributes: &Attributes<'_>) -> Result<(), Status> {
        match self.error {
            _ if self.allowed => Ok(()),
            _ if identity.is_anonymous() => Err(Status::unauthorized()),
            Some(error) => Err(Status::internal(error)),
            None => Err(forbidden(identity, attributes, &self.reason)),
        }
    }
}

/// Returns the 403 error for a request that is not allowed. `reason` may be empty.
pub(crate) fn forbidden(identity: &Identity, attributes: &Attributes<'_>, reason: &str) -> Status {
    let mut status = match attributes.path {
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
    };
    if !reason.is_empty() {
        status.message = format!("{}: {reason}", status.message);
    }
    status
}

/// The authorizers that contribute to a SelfSubjectRulesReview.
pub(crate) struct RuleSources {
    pub rbac: bool,
    pub always_allow: bool,
    /// True if a webhook is configured. A webhook cannot list its rules.
    pub webhook: bool,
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
    /// The configured chain, or `None` for the default authorizers.
    chain: watch::Sender<Option<Arc<Chain>>>,
    /// True once `chain` is set. Requests read this flag first, so that the default authorizers need no lock for it.
    has_chain: AtomicBool,
    /// Announces that the checks of open streams may have a new result.
    changes: watch::Sender<()>,
    /// Runs the webhook calls for streams, whose checks may be made on any thread.
    runtime: tokio::runtime::Handle,
    metrics: Arc<AuthorizationMetrics>,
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
            chain: watch::Sender::new(None),
            has_chain: AtomicBool::new(false),
            changes: watch::Sender::new(()),
            runtime: tokio::runtime::Handle::current(),
            metrics: Arc::new(AuthorizationMetrics::new()),
        }
    }

    pub fn policy(&self) -> Arc<Policy> {
        self.rules.borrow().policy.clone()
    }

    /// Applies the content of an AuthorizationConfiguration file. An invalid file changes nothing.
    pub fn set_config(&self, text: &str) -> Result<(), InvalidAuthorizationConfig> {
        let chain = config::load(text, &self.metrics)?;
        let types = chain.builtin_types();
        if let Some(previous) = self.chain()
            && let Some(changed) = previous.builtin_types().symmetric_difference(&types).next()
        {
            return Err(InvalidAuthorizationConfig::TypeChanged(changed));
        }
        if !types.contains("Node") && !types.contains("AlwaysAllow") {
            tracing::warn!(
                "the Node authorizer is not configured; nodes cannot run pods unless another authorizer allows their requests"
            );
        }

        self.chain.send_replace(Some(Arc::new(chain)));
        self.has_chain.store(true, Ordering::Release);
        self.metrics.record_config(text);
        self.changes.send_replace(());
        Ok(())
    }

    pub fn record_reload(&self, succeeded: bool) {
        self.metrics.record_reload(succeeded);
    }

    pub fn subscribe_changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub fn encode_metrics(&self, encoder: &mut Encoder<'_>) {
        let server_id = self.store.replica().status().id.to_string();
        self.metrics.encode(encoder, &server_id);
    }

    fn chain(&self) -> Option<Arc<Chain>> {
        let has_chain = self.has_chain.load(Ordering::Acquire);
        has_chain.then(|| self.chain.borrow().clone()).flatten()
    }

    pub fn rule_sources(&self) -> RuleSources {
        let chain = self.chain();
        let links = chain.as_ref().map_or(&[][..], |chain| &chain.links);
        let has = |is_type: fn(&Method) -> bool| links.iter().any(|link| is_type(&link.method));
        RuleSources {
            rbac: chain.is_none() || has(|method| matches!(method, Method::Rbac)),
            always_allow: has(|method| matches!(method, Method::AlwaysAllow)),
            webhook: has(|method| matches!(method, Method::Webhook(_))),
        }
    }

    /// Runs one API request, so that it sends each review to a webhook only once.
    pub fn request_scope<Work: Future>(
        &self,
        work: Work,
    ) -> impl Future<Output = Work::Output> + use<Work> {
        let has_chain = self.has_chain.load(Ordering::Acquire);
        request_scope::enter(has_chain.then(RequestScope::default), work)
    }

    /// Returns the chain that applies to this identity, or `None` if the built-in rules decide its requests.
    fn chain_for(&self, identity: &Identity) -> Option<Arc<Chain>> {
        self.chain().filter(|_| !identity.is_master())
    }

    fn decide_by_default(&self, identity: &Identity, attributes: &Attributes<'_>) -> Decision {
        if identity.is_master() {
            return Decision::allow("allowed because the user is in group system:masters");
        }
        let decision = self.decide_for_node(identity, attributes);
        match decision.allowed {
            true => decision,
            false => self.policy().decide(identity, attributes),
        }
    }

    fn decide_for_node(&self, identity: &Identity, attributes: &Attributes<'_>) -> Decision {
        match identity.node() {
            Some(node) if node::allows(&self.store, &self.graph, node, attributes) => {
                Decision::allow("node authorizer")
            }
            _ => Decision::no_opinion(),
        }
    }

    /// Decides without waiting. `response_to` returns a webhook's decision if the caller has it.
    ///
    /// # Errors
    /// Returns the first webhook call for which `response_to` has no decision.
    pub fn try_decide(
        &self,
        identity: &Identity,
        attributes: &Attributes<'_>,
        response_to: &dyn Fn(&WebhookCall) -> Option<Decision>,
    ) -> Result<Decision, WebhookCall> {
        match self.chain_for(identity) {
            Some(chain) => Ok(chain
                .evaluate(self, identity, attributes, response_to)?
                .decision),
            None => Ok(self.decide_by_default(identity, attributes)),
        }
    }

    /// Decides on an action other than the current request, such as the subject of an access review.
    pub async fn decide(&self, identity: &Identity, attributes: &Attributes<'_>) -> Decision {
        let Some(chain) = self.chain_for(identity) else {
            return self.decide_by_default(identity, attributes);
        };
        let verdict = Box::pin(self.run_chain(&chain, identity, attributes)).await;
        self.count(&verdict);
        verdict.decision
    }

    /// Authorizes the current request.
    pub async fn check(
        &self,
        identity: &Identity,
        attributes: &Attributes<'_>,
    ) -> Result<(), Status> {
        let decision = match self.chain_for(identity) {
            Some(chain) => {
                let verdict = Box::pin(self.run_chain(&chain, identity, attributes)).await;
                if request_scope::record(attributes, &verdict.decision) {
                    self.count(&verdict);
                }
                verdict.decision
            }
            None => {
                let decision = self.decide_by_default(identity, attributes);
                if decision.allowed || !needs_graph(identity, attributes) {
                    return decision.into_result(identity, attributes);
                }
                offload::leave_runtime().await;
                self.decide_by_default(identity, attributes)
            }
        };
        decision.into_result(identity, attributes)
    }

    async fn run_chain<'c>(
        &self,
        chain: &'c Chain,
        identity: &Identity,
        attributes: &Attributes<'_>,
    ) -> Verdict<'c> {
        // Let the Node authorizer load its graph before a later authorizer decides in its place.
        if needs_graph(identity, attributes) && !self.decide_for_node(identity, attributes).allowed
        {
            offload::leave_runtime().await;
        }
        let mut responses = Responses::default();
        loop {
            let call = match chain.evaluate(self, identity, attributes, &|call| responses.get(call))
            {
                Ok(verdict) => return verdict,
                Err(call) => call,
            };
            let decision = request_scope::send(&call).await;
            responses.insert(&call, decision);
        }
    }

    fn count(&self, verdict: &Verdict<'_>) {
        let Some(Link { name, method }) = verdict.decided_by else {
            return;
        };
        let decision = match verdict.decision.allowed {
            true => "allowed",
            false => "denied",
        };
        let labels = Labels::of("decision", decision)
            .with("name", name)
            .with("type", method.type_name());
        self.metrics.decisions.add(&labels, 1);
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

/// Returns true if the decision may depend on the Node authorizer's graph. On the async runtime, the graph denies access
/// while it is not up to date, so a denied check must be repeated off the runtime.
fn needs_graph(identity: &Identity, attributes: &Attributes<'_>) -> bool {
    identity.node().is_some() && node::uses_graph(attributes)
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
