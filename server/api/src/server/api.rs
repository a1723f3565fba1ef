//! The API of one server: its configuration, caches and entry points.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_model::Value;
use trireme_model::kinds::Kinds;

use crate::admission::{Chain, OuterStages, Registered};
use crate::aggregation::{self, Aggregation};
use crate::audit::Audit;
use crate::authorize::Authorizer;
use crate::config::ApiConfig;
use crate::definitions::Definitions;
use crate::identity::Identity;
use crate::issuers::Issuers;
use crate::metrics::Metrics;
use crate::offload::{Executor, Offload};
use crate::respond::Body;
use crate::store::Store;
use crate::token::TokenKey;
use crate::turns::Turns;
use crate::usage::Usage;
use crate::verb::watch::FrameCache;

/// Why an API could not be built.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("the service account key is not a PKCS#8 P-256 private key in PEM: {0}")]
    ServiceAccountKey(String),
    #[error("service CIDR {cidr:?}: {reason}")]
    ServiceCidr { cidr: String, reason: String },
}

/// Kubernetes' REST API and its gRPC form over one replica. Shared by every connection.
pub struct Api {
    pub(crate) config: ApiConfig,
    pub(crate) store: Store,
    /// What is served now. A request takes it once and holds it to its end.
    kinds: watch::Sender<Arc<Kinds>>,
    pub(crate) definitions: Definitions,
    pub(crate) aggregation: Aggregation,
    pub(crate) authorizer: Authorizer,
    pub(crate) metrics: Metrics,
    pub(crate) frames: FrameCache,
    pub(crate) chain: Chain,
    /// Webhooks and policies of users, whom the chain asks.
    pub(crate) registered: Registered,
    pub(crate) service_network: crate::admission::service::Network,
    pub(crate) token_key: TokenKey,
    /// Whom else it believes about who users are.
    pub(crate) issuers: Issuers,
    pub(crate) turns: Turns,
    pub(crate) usage: Usage,
    audit: OnceLock<Arc<Audit>>,
    pub(crate) offload: OnceLock<Offload>,
    /// Set when the server stops: open watches end.
    pub(crate) closing: CancellationToken,
}

impl Api {
    /// Builds the API and starts the tasks that keep the table of kinds, the RBAC rules and the flow schemas current; needs a tokio runtime.
    pub fn new(config: ApiConfig) -> Result<Arc<Api>, ConfigError> {
        Api::with_stages(config, OuterStages::default())
    }

    /// An API whose writes pass these stages too.
    pub fn with_stages(config: ApiConfig, stages: OuterStages) -> Result<Arc<Api>, ConfigError> {
        let service_network = crate::admission::service::Network::parse(&config.service_cidr)?;
        let issuer = format!("https://kubernetes.default.svc.{}", config.cluster_domain);
        let token_key = TokenKey::from_pem(&config.service_account_key_pem, issuer)?;
        let store = Store::new(config.replica.clone(), config.limits.max_object_bytes);
        let kinds = watch::Sender::new(Kinds::built_in());
        Ok(Arc::new(Api {
            definitions: Definitions::start(store.clone(), kinds.clone()),
            aggregation: Aggregation::start(store.clone()),
            authorizer: Authorizer::start(store.clone()),
            registered: Registered::start(store.clone()),
            turns: Turns::start(store.clone(), &config.limits),
            store,
            kinds,
            metrics: Metrics::default(),
            frames: FrameCache::default(),
            chain: Chain::new(stages),
            service_network,
            issuers: Issuers::new(token_key.issuer()),
            token_key,
            usage: Usage::default(),
            audit: OnceLock::new(),
            offload: OnceLock::new(),
            closing: CancellationToken::new(),
            config,
        }))
    }

    /// Notes requests from now on; to be said once.
    pub fn audit_by(&self, audit: Arc<Audit>) {
        self.audit.set(audit).ok();
    }

    /// Runs expensive requests on `executor` from now on, instead of on the runtime. Only the first call counts.
    pub fn offload_to(&self, executor: Arc<dyn Executor>) {
        self.offload.set(Offload::new(executor)).ok();
    }

    pub(crate) fn audit(&self) -> Option<&Arc<Audit>> {
        self.audit.get()
    }

    /// The table of what is served now.
    pub fn kinds(&self) -> Arc<Kinds> {
        self.kinds.borrow().clone()
    }

    /// The table from now on, and each that replaces it.
    pub fn follow_kinds(&self) -> watch::Receiver<Arc<Kinds>> {
        self.kinds.subscribe()
    }

    /// Serves these kinds from now on, until a definition changes. Requests under way go on with the table that they began
    /// with.
    pub fn serve_kinds(&self, kinds: Arc<Kinds>) {
        self.kinds.send_replace(kinds);
    }

    /// Believes others about who users are, from the next request on: `file` is an AuthenticationConfiguration.
    ///
    /// # Errors
    /// What is wrong with it, by field. Nothing changes then.
    pub fn believe(
        &self,
        file: &str,
    ) -> Result<(), trireme_model::authentication::InvalidConfiguration> {
        self.issuers.believe(file)
    }

    /// Answers one request without a socket. `identity` is `None` for an anonymous caller; a bearer
    /// token in the request is honoured then.
    pub fn handle(
        self: &Arc<Self>,
        identity: Option<Identity>,
        request: http::Request<Bytes>,
    ) -> BoxFuture<'_, http::Response<Body>> {
        Box::pin(crate::handle::answer(self, identity, request))
    }

    /// Creates what every cluster has from its first moment: namespaces, roles, bindings, the default storage class and
    /// the `kubernetes` Service. What exists stays as it is. The leader calls it.
    pub fn ensure_bootstrap(
        self: &Arc<Self>,
    ) -> BoxFuture<'_, Result<(), trireme_model::status::Status>> {
        Box::pin(crate::bootstrap::ensure(self))
    }

    /// Whether the `kubernetes` Service or its endpoints were deleted: pods find the servers by them.
    pub fn has_lost_its_service(&self) -> bool {
        crate::bootstrap::is_gone(self)
    }

    /// Keeps the APIServices true until `ended`: one for each group that is served, and in each whether somebody answers.
    /// Aggregated servers are told whom to believe, and that clients have their certificates from `client_authority`, a PEM.
    /// The leader calls it.
    pub fn keep_api_services<'a>(
        self: &'a Arc<Self>,
        client_authority: &'a str,
        ended: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let kept = aggregation::duty::keep(self, client_authority);
            ended.run_until_cancelled(kept).await;
        })
    }

    /// Asks the server that an APIService names for a group, such as an adapter for metrics, on behalf of the cluster itself.
    /// `path` is what follows the group's version. `None`: nobody serves the group.
    pub fn ask_group<'a>(
        &'a self,
        group: &'a str,
        path: &'a str,
        query: &'a [(&'a str, String)],
    ) -> BoxFuture<'a, Option<Result<Value, trireme_model::aggregation::RequestError>>> {
        Box::pin(aggregation::ask_group(self, group, path, query))
    }

    /// Sets the endpoints of the `kubernetes` Service to these servers' API addresses.
    pub fn publish_servers<'a>(
        self: &'a Arc<Self>,
        addresses: &'a [std::net::SocketAddr],
    ) -> BoxFuture<'a, Result<(), trireme_model::status::Status>> {
        Box::pin(crate::bootstrap::publish_servers(self, addresses))
    }

    /// A leader is known, and this replica has applied what was committed when it was asked.
    pub(crate) fn ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.store.ready())
    }

    /// The time that objects are stamped with.
    pub(crate) fn now(&self) -> jiff::Timestamp {
        // Kubernetes' times have whole seconds.
        let now = jiff::Timestamp::now();
        jiff::Timestamp::from_second(now.as_second()).unwrap_or(now)
    }
}

/// The objects that [`Api::ensure_bootstrap`] creates.
pub fn bootstrap_objects() -> Vec<Value> {
    crate::bootstrap::objects()
}
