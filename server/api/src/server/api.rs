//! The [`Api`] type, which assembles the API server from its components and exposes the crate's entry points.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use trireme_identity::OptionalClientAuth;
use trireme_metrics::Encoder;
use trireme_model::Value;
use trireme_model::kinds::Kinds;

use super::config::ApiConfig;
use crate::admission::ServiceNetwork;
use crate::admission::{AdmissionContext, Chain, DynamicConfig, ExternalPlugins};
use crate::aggregation::{self, Aggregation};
use crate::auth::authenticate::Authenticator;
use crate::auth::authorize::{Authorizer, InvalidAuthorizationConfig};
use crate::auth::oidc::mesh_jwks::{FetchResult, MeshJwksClient};
use crate::auth::token::TokenKey;
use crate::config::ConfigError;
use crate::controllers::bootstrap::{self, BootstrapConfig};
use crate::controllers::{availability, identity_lease, stale_tokens};
use crate::egress::Egress;
use crate::endpoints::grpc::{GrpcServices, LocalClient};
use crate::endpoints::{Handler, rest};
use crate::filters::audit::{Audit, Auditor};
use crate::filters::flowcontrol::FlowControl;
use crate::metrics::Metrics;
use crate::registry::Registry;
use crate::registry::resource_metrics::ResourceMetrics;
use crate::registry::verb::watch::{FrameCache, SharedLogs};
use crate::request::identity::Identity;
use crate::request::offload::Executor;
use crate::request::respond::Body;
use crate::storage::crd::CrdCache;
use crate::storage::quorum_monitor::QuorumMonitor;
use crate::storage::store::Store;
use crate::storage::watch_index::{Grouping, WatchIndex};

/// The API server on one replica, serving REST and gRPC. Shared by all connections.
pub struct Api {
    pub(super) handler: Arc<Handler>,
    pub(super) extra_grpc: GrpcServices,
    pub(super) open_grpc_methods: Vec<String>,
    pub(super) client_verifier: Option<Arc<OptionalClientAuth>>,
    bootstrap: BootstrapConfig,
    mesh_jwks: MeshJwksClient,
}

impl Api {
    /// Builds the API server and starts the watches on CRDs, RBAC and flow control configuration. Requires a Tokio
    /// runtime.
    pub fn new(config: ApiConfig) -> Result<Arc<Api>, ConfigError> {
        Api::with_admission_plugins(config, ExternalPlugins::default())
    }

    /// Builds an API server with additional external admission plugins.
    pub fn with_admission_plugins(
        config: ApiConfig,
        plugins: ExternalPlugins,
    ) -> Result<Arc<Api>, ConfigError> {
        let service_network = ServiceNetwork::parse(&config.service_cidr)?;
        let issuer = format!("https://kubernetes.default.svc.{}", config.cluster_domain);
        let token_key = TokenKey::from_pem(&config.service_account_key_pem, issuer)?;
        let store = Store::new(config.replica, config.limits.max_object_bytes);
        let egress = Egress::new(
            store.clone(),
            config.node_tls,
            config.node_dialer,
            config.client_verifier.is_some(),
        );
        let metrics = Arc::new(Metrics::default());
        let crds = Arc::new(CrdCache::start(store.clone(), config.disabled.clone()));
        let aggregation = Aggregation::start(store.clone(), egress.clone());
        let authorizer = Arc::new(Authorizer::start(store.clone()));
        let authenticator = Arc::new(Authenticator::new(
            store.clone(),
            authorizer.clone(),
            token_key,
        ));
        let admission = AdmissionContext {
            chain: Chain::new(plugins),
            dynamic: DynamicConfig::start(store.clone()),
            store: store.clone(),
            crds: crds.clone(),
            authorizer: authorizer.clone(),
            egress: egress.clone(),
            metrics: metrics.clone(),
            service_network,
            node_port_range: config.node_port_range,
            trim: config.trim,
            cluster_domain: config.cluster_domain.clone(),
        };

        let flow_control = FlowControl::start(store.clone(), &config.limits);
        let registry = Arc::new(Registry {
            store: store.clone(),
            crds,
            authorizer: authorizer.clone(),
            authenticator: authenticator.clone(),
            admission,
            aggregation,
            egress: egress.clone(),
            work_estimator: flow_control.work_estimator.clone(),
            runtime_lists: Arc::new(Semaphore::new(1)),
            pod_index: WatchIndex::start(store.clone(), Grouping::PodsByNode),
            topology_index: WatchIndex::start(store.clone(), Grouping::NodeTopology),
            frames: FrameCache::default(),
            shared_logs: SharedLogs::default(),
            resource_metrics: ResourceMetrics::new(store.clone(), egress.clone()),
            metrics: metrics.clone(),
            quorum: QuorumMonitor::start(store.clone()),
            closing: CancellationToken::new(),
        });

        let handler = Arc::new(Handler {
            registry,
            auditor: Auditor::new(authenticator.clone(), authorizer),
            authenticator,
            flow_control,
            metrics,
            limits: config.limits,
            server_address: config.server_addresses.first().copied(),
            maintenance: Default::default(),
        });
        Ok(Arc::new(Api {
            handler,
            extra_grpc: config.extra_grpc,
            open_grpc_methods: config.open_grpc_methods,
            client_verifier: config.client_verifier,
            bootstrap: BootstrapConfig {
                service_network,
                cluster_domain: config.cluster_domain.clone(),
                server_addresses: config.server_addresses,
                add_ons: config.add_ons,
                disabled: config.disabled,
            },
            mesh_jwks: MeshJwksClient {
                store,
                egress,
                cluster_domain: config.cluster_domain,
            },
        }))
    }

    fn registry(&self) -> &Arc<Registry> {
        &self.handler.registry
    }

    pub(super) fn authorizer(&self) -> &Arc<Authorizer> {
        &self.registry().authorizer
    }

    /// Enables audit logging. Only the first call has an effect.
    pub fn enable_audit(&self, audit: Arc<Audit>) {
        self.handler.auditor.enable(audit);
    }

    /// Adds the metrics that `write` encodes to `/metrics`. Only the first call has an effect.
    pub fn add_metrics(&self, write: impl Fn(&mut Encoder<'_>) + Send + Sync + 'static) {
        self.handler.metrics.extra.set(Box::new(write)).ok();
    }

    /// Runs expensive requests and cache updates on `executor` instead of the runtime. Only the first call has an effect.
    pub fn offload_to(&self, executor: Arc<dyn Executor>) {
        self.registry().store.offloader().enable(executor);
    }

    /// Serves `/maintenance/`. Only the first call has an effect.
    pub fn serve_maintenance(&self, handler: trireme_model::daemon::MaintenanceHandler) {
        self.handler.maintenance.set(handler).ok();
    }

    /// Returns the kinds that are currently served.
    pub fn kinds(&self) -> Arc<Kinds> {
        self.registry().crds.kinds()
    }

    /// Subscribes to changes of the served kinds.
    pub fn subscribe_kinds(&self) -> watch::Receiver<Arc<Kinds>> {
        self.registry().crds.subscribe()
    }

    /// Overrides the set of resource kinds that the API server serves, until the next CRD change rebuilds it. In-flight
    /// requests keep using the set that was served when they started.
    pub fn serve_kinds(&self, kinds: Arc<Kinds>) {
        self.registry().crds.set_kinds(kinds);
    }

    /// Applies an AuthenticationConfiguration, given as the file's content, to subsequent requests.
    ///
    /// # Errors
    /// Returns an error that lists the invalid fields. The previous configuration then stays in effect.
    pub fn set_authentication_config(
        &self,
        file: &str,
    ) -> Result<(), trireme_rules::authentication::InvalidConfiguration> {
        self.handler
            .authenticator
            .issuers
            .set_authentication_config(file)
    }

    /// Applies an AuthorizationConfiguration, given as the file's content, to subsequent requests. Reads the kubeconfig
    /// files that it refers to.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or if it replaces another one that has different authorizers other than
    /// webhooks. The previous configuration then stays in effect.
    pub fn set_authorization_config(&self, file: &str) -> Result<(), InvalidAuthorizationConfig> {
        self.authorizer().set_config(file)
    }

    /// Counts an automatic reload of the AuthorizationConfiguration in the metrics.
    pub fn record_authorization_reload(&self, succeeded: bool) {
        self.authorizer().record_reload(succeeded);
    }

    /// Handles one request in-process. If `identity` is `None`, the request authenticates with its bearer token or is
    /// anonymous.
    pub fn handle(
        self: &Arc<Self>,
        identity: Option<Identity>,
        request: http::Request<Bytes>,
    ) -> BoxFuture<'_, http::Response<Body>> {
        Box::pin(rest::handle(&self.handler, identity, request))
    }

    /// Returns a client that writes in-process as this user.
    pub fn local_client(&self, identity: Identity) -> LocalClient {
        LocalClient::new(self.handler.clone(), identity)
    }

    /// Creates the missing bootstrap objects: namespaces, roles, bindings, the default StorageClass and the
    /// `kubernetes` Service. Existing objects are kept. Called by the leader.
    pub fn ensure_bootstrap(
        self: &Arc<Self>,
    ) -> BoxFuture<'_, Result<(), trireme_model::status::Status>> {
        Box::pin(bootstrap::ensure(self.registry(), &self.bootstrap))
    }

    /// Returns true if the `kubernetes` Service or its endpoints have been deleted. Pods use that Service to reach the
    /// API servers. `published` is the last argument of [`Api::publish_servers`].
    pub fn is_api_service_missing(&self, published: &[std::net::SocketAddr]) -> bool {
        bootstrap::is_api_service_missing(&self.registry().store, published)
    }

    /// Runs the APIService controller until `cancel` is cancelled. The leader calls this method. The controller
    /// registers the locally served API groups and checks the availability of APIServices. It also publishes two CAs to
    /// extension API servers: the front-proxy CA, and `client_ca` (PEM).
    ///
    /// Alongside that controller, this method removes the tokens that a restore has invalidated from their Secrets.
    pub fn run_api_service_controller<'a>(
        self: &'a Arc<Self>,
        client_ca: &'a str,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let controllers = futures_util::future::join(
                availability::run(self.registry(), client_ca),
                stale_tokens::run(self.registry()),
            );
            cancel.run_until_cancelled(controllers).await;
        })
    }

    /// Replaces the service account keys. The first key in `pem` signs, and all of them verify.
    ///
    /// # Errors
    /// Returns an error, and keeps the current keys, if a key is invalid.
    pub fn set_service_account_keys(&self, pem: &str) -> Result<(), ConfigError> {
        self.handler.authenticator.token_key.replace(pem)
    }

    /// Returns the ID of the key that signs service account tokens.
    pub fn service_account_key_id(&self) -> String {
        self.handler.authenticator.token_key.signing_key_id()
    }

    /// Maintains this server's identity Lease in `kube-system`, and deletes expired ones, until the future is dropped.
    pub fn run_identity_lease(self: Arc<Self>, server_name: String) -> BoxFuture<'static, ()> {
        Box::pin(async move { identity_lease::run(self.registry(), &server_name).await })
    }

    /// Fetches a path from the extension API server of a group, such as a metrics adapter, using the cluster's own
    /// identity. `path` is relative to the group version. Returns `None` if the group is not aggregated.
    pub fn fetch_from_group<'a>(
        &'a self,
        group: &'a str,
        path: &'a str,
        query: &'a [(&'a str, String)],
    ) -> BoxFuture<'a, Option<Result<Value, trireme_model::aggregation::RequestError>>> {
        Box::pin(aggregation::fetch_from_group(
            &self.registry().aggregation,
            group,
            path,
            query,
        ))
    }

    /// Fetches a JSON document for the service mesh, such as a JWKS, from `url`. Returns the document and how long it
    /// may be cached. The URL's host may be a Service. The caller must apply a timeout.
    pub fn fetch_document<'a>(&'a self, url: &'a str) -> BoxFuture<'a, FetchResult> {
        self.mesh_jwks.fetch_document(url)
    }

    /// Sets the endpoints of the `kubernetes` Service to the given server addresses.
    pub fn publish_servers<'a>(
        self: &'a Arc<Self>,
        addresses: &'a [std::net::SocketAddr],
    ) -> BoxFuture<'a, Result<(), trireme_model::status::Status>> {
        Box::pin(bootstrap::publish_servers(
            self.registry(),
            self.bootstrap.service_network,
            addresses,
        ))
    }
}

/// Returns the objects that [`Api::ensure_bootstrap`] creates.
pub fn bootstrap_objects() -> Vec<Value> {
    bootstrap::objects()
}
