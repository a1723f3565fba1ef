//! The production xDS source: configuration that `trireme-mesh` generates from the cluster's objects.
//!
//! The informer passes object changes to [`MeshSource::apply`], which wakes the streams. A stream regenerates the
//! affected resources of its workload only when it is ready to send. Work is therefore done at most once per change and
//! workload, and never for a client that is not reading.
//!
//! The informer omits the [workloads](Mesh::is_workload_kind) until something needs them, because they are most of the
//! mesh's cost. From then on, it keeps them until the server stops.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockWriteGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Extensions;
use trireme_mesh::secret::Requester;
use trireme_mesh::{
    Affected, Change, Invalidation, Mesh, ObjectKey, Scope, ScopeVersion, SigningCa, Subscription,
    Types, Workload as MeshWorkload,
};
use trireme_model::kinds::Kind as ObjectKind;
use trireme_proxy_xds::Kind;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_sync::lock;

use crate::source::{ChangeLog, Resource, Resources, Source, SourceError, View, Workload};

/// Maximum number of invalidations that are kept for xDS streams that have not processed them yet. An invalidation
/// lists the xDS resources that one batch of object changes made stale. A stream that falls further behind regenerates
/// all of its configuration. Even under heavy churn, it takes a few seconds to produce this many batches.
const MAX_RETAINED_INVALIDATIONS: usize = 1024;

/// The parameters for issuing a workload certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    pub ca: SigningCa,
    pub identity: String,
    pub lifetime: Duration,
    /// The PEM-encoded PKCS #10 CSR, if the workload generated its own key.
    pub csr: Option<String>,
}

/// A callback that issues a workload certificate. It returns the certificate and the private key, both in PEM format.
/// The key is empty if the request contains a CSR.
pub type IssueFn = Box<dyn Fn(&CertificateRequest) -> Option<(Vec<u8>, Vec<u8>)> + Send + Sync>;

/// The authenticated client of a stream.
pub struct Principal {
    /// The client's service account, or `None` for an administrator.
    pub service_account: Option<String>,
    /// True if the client's token is bound to the pod named in its node ID.
    pub is_pod: bool,
    /// Returns true if RBAC currently allows the client to `get` a Secret.
    pub may_read: Box<dyn Fn(&ObjectKey) -> bool + Send + Sync>,
}

/// A callback that returns the authenticated client (`Principal`) of an xDS stream, given the extensions of the
/// stream's gRPC request.
pub type IdentifyFn = Box<dyn Fn(&Extensions) -> Option<Principal> + Send + Sync>;

/// An xDS source backed by a [`Mesh`], shared by all streams of a server.
#[derive(Clone, Default)]
pub struct MeshSource {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: RwLock<State>,
    /// See [`MeshSource::lock_updates`].
    update_lock: Arc<tokio::sync::Mutex<()>>,
    issue: OnceLock<IssueFn>,
    identify: OnceLock<IdentifyFn>,
    /// Wakes the xDS streams when the mesh configuration changes. The value is the generation, a counter that increases
    /// with each batch of changes.
    changes: watch::Sender<u64>,
    /// Triggered by the first use of the workloads.
    needs_workloads: CancellationToken,
}

/// The watched kinds that have been listed. An object of another kind may exist in the cluster although the mesh lacks it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Loaded {
    #[default]
    Nothing,
    AllButWorkloads,
    All,
}

#[derive(Default)]
struct State {
    mesh: Mesh,
    loaded: Loaded,
    generation: u64,
    /// For each recent batch of object changes, its generation number and the xDS resources that it made stale. The
    /// newest batch is last.
    invalidations: VecDeque<(u64, Invalidation)>,
    /// The generation number of the newest entry that has been dropped from `invalidations`. A stream that has not
    /// processed that entry must regenerate all of its configuration.
    discarded: u64,
}

impl MeshSource {
    pub fn new() -> MeshSource {
        MeshSource::default()
    }

    /// Sets the function that issues workload certificates.
    pub fn set_issuer(&self, issue: IssueFn) {
        // Ignore the result. `set` only fails if the issuer is already set, and this method is called only once, during
        // server startup.
        let _ = self.shared.issue.set(issue);
    }

    /// Sets the callback that determines the authenticated client of each xDS stream. If the callback returns `None`
    /// for a client, that client gets no Secrets.
    pub fn set_identifier(&self, identify: IdentifyFn) {
        // Ignore the result. `set` only fails if the callback is already set, and this method is called only once,
        // during server startup.
        let _ = self.shared.identify.set(identify);
    }

    /// Makes every xDS stream check again whether its client may read the Secrets that it subscribes to. Call this
    /// after an RBAC change.
    pub fn reauthorize(&self) {
        let state = trireme_sync::write(&self.shared.state);
        let invalidation = Invalidation {
            types: Types::SECRETS,
            ..Invalidation::default()
        };
        self.notify_streams(state, invalidation);
    }

    /// Applies a batch of Kubernetes and Istio object changes atomically, and wakes the xDS streams. Returns the xDS
    /// resources that the batch made stale. Malformed objects are logged and ignored.
    pub fn apply(
        &self,
        batch: impl IntoIterator<Item = (&'static ObjectKind, Change)>,
    ) -> Invalidation {
        let mut state = trireme_sync::write(&self.shared.state);
        let mut all = Invalidation::default();
        for (kind, change) in batch {
            if Mesh::depends_on_workloads(kind) {
                self.request_workloads();
            }
            match state.mesh.update(kind, change) {
                Ok(invalidation) => all.merge(invalidation),
                Err(error) => {
                    tracing::warn!(%error, "failed to parse a mesh object; ignoring the change")
                }
            }
        }
        if !all.is_empty() {
            self.notify_streams(state, all.clone());
        }
        all
    }

    fn notify_streams(&self, mut state: RwLockWriteGuard<'_, State>, invalidation: Invalidation) {
        state.generation += 1;
        let generation = state.generation;
        state.invalidations.push_back((generation, invalidation));
        if state.invalidations.len() > MAX_RETAINED_INVALIDATIONS
            && let Some((oldest, _)) = state.invalidations.pop_front()
        {
            state.discarded = oldest;
        }
        drop(state);
        self.shared.changes.send_replace(generation);
    }

    /// Records that the initial list of all watched objects has been loaded. xDS streams only receive configuration
    /// after this call.
    pub fn complete(&self) {
        self.set_loaded(Loaded::All);
    }

    /// Records that all watched objects except the workloads have been loaded.
    pub fn complete_without_workloads(&self) {
        self.set_loaded(Loaded::AllButWorkloads);
    }

    /// Makes the informer load the workloads, unless it has already.
    fn request_workloads(&self) {
        self.shared.needs_workloads.cancel();
    }

    pub fn needs_workloads(&self) -> bool {
        self.shared.needs_workloads.is_cancelled()
    }

    /// Waits until [`MeshSource::needs_workloads`] returns true.
    pub async fn until_workloads_are_needed(&self) {
        self.shared.needs_workloads.cancelled().await;
    }

    fn set_loaded(&self, loaded: Loaded) {
        let mut state = trireme_sync::write(&self.shared.state);
        state.loaded = loaded;
        let generation = state.generation;
        drop(state);
        self.shared.changes.send_replace(generation);
    }

    /// Clears all state before a relist. Connected workloads keep their current configuration.
    pub fn restart(&self) {
        let mut state = trireme_sync::write(&self.shared.state);
        let generation = state.generation + 1;
        *state = State {
            generation,
            discarded: generation,
            ..State::default()
        };
        drop(state);
        self.shared.changes.send_replace(generation);
    }

    /// Serializes updates with long reads on other threads. Both hold the returned guard, so that an update waits for a
    /// read without blocking its async runtime.
    pub async fn lock_updates(&self) -> tokio::sync::OwnedMutexGuard<()> {
        self.shared.update_lock.clone().lock_owned().await
    }

    /// Calls a function with the whole mesh. Returns `None` until the informer has loaded the workloads, which this call
    /// requests.
    pub fn with_workloads<R>(&self, inspect: impl FnOnce(&Mesh) -> R) -> Option<R> {
        self.request_workloads();
        self.with(inspect)
    }

    /// Calls a function with the mesh, which lacks the workloads unless one of its objects depends on them. Returns `None`
    /// until the initial list is complete.
    pub fn with<R>(&self, inspect: impl FnOnce(&Mesh) -> R) -> Option<R> {
        let state = trireme_sync::read(&self.shared.state);
        let is_ready = match state.loaded {
            Loaded::Nothing => false,
            Loaded::AllButWorkloads => !self.needs_workloads(),
            Loaded::All => true,
        };
        is_ready.then(|| inspect(&state.mesh))
    }
}

impl Source for MeshSource {
    /// Waits only for the workloads, which come from the local replica. The initial list needs a quorum, so until it is
    /// complete, a client is better off with another server.
    fn prepare(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.request_workloads();
            let mut changes = self.shared.changes.subscribe();
            while trireme_sync::read(&self.shared.state).loaded == Loaded::AllButWorkloads {
                // `self` owns the sender, so this cannot fail.
                _ = changes.changed().await;
            }
        })
    }

    fn workload(&self, node: &Node) -> Result<Arc<dyn Workload>, SourceError> {
        self.connect_workload(node, None)
    }

    fn workload_for(
        &self,
        node: &Node,
        extensions: &Extensions,
    ) -> Result<Arc<dyn Workload>, SourceError> {
        let identify = self.shared.identify.get();
        self.connect_workload(node, identify.and_then(|identify| identify(extensions)))
    }
}

/// Returns true if the authenticated xDS client (`principal`) may receive the configuration of `workload`.
///
/// If a pod with the workload's name exists, the workload's labels are taken from the Pod object and not from the
/// client. The client must then be an administrator or have that pod's service account. This check also covers a client
/// that connects under a pod name before the pod exists. If the pod is later created with another service account, the
/// client does not receive the pod's configuration.
fn is_authenticated_as(
    mesh: &Mesh,
    workload: &MeshWorkload,
    principal: Option<&Principal>,
) -> bool {
    principal.is_none_or(|principal| match mesh.view().pods.get(&workload.key()) {
        Some(pod) => principal
            .service_account
            .as_ref()
            .is_none_or(|account| *account == pod.service_account),
        None => !principal.is_pod,
    })
}

impl MeshSource {
    fn connect_workload(
        &self,
        node: &Node,
        principal: Option<Principal>,
    ) -> Result<Arc<dyn Workload>, SourceError> {
        let state = trireme_sync::read(&self.shared.state);
        if state.loaded != Loaded::All {
            return Err(SourceError::NotReady(
                "the server has not finished loading the cluster's objects; retry later".to_owned(),
            ));
        }

        let workload = state.mesh.workload(node);
        let workload = workload.map_err(|error| SourceError::Node(error.to_string()))?;
        if !is_authenticated_as(&state.mesh, &workload, principal.as_ref()) {
            return Err(SourceError::NotReady(format!(
                "the server has not yet observed pod {} running with the client's service account; retry later",
                workload.key()
            )));
        }

        let scope_version = state.mesh.scope(&workload).version;
        Ok(Arc::new(ConnectedWorkload {
            shared: self.shared.clone(),
            node: node.clone(),
            principal,
            generated: Mutex::new(Generated {
                workload,
                scope_version,
                applied: state.generation,
                clusters: None,
                listeners: None,
                logs: BTreeMap::new(),
                previous_clusters: Arc::default(),
                previous_listeners: Arc::default(),
                csr: trireme_proxy_xds::node::certificate_request(node).map(str::to_owned),
                certificate: None,
            }),
        }))
    }
}

/// The server-side state of one proxy that has an open xDS stream: its reported identity, its authenticated client, and
/// the configuration generated for it.
struct ConnectedWorkload {
    shared: Arc<Shared>,
    node: Node,
    principal: Option<Principal>,
    generated: Mutex<Generated>,
}

/// The configuration generated for one connected workload.
struct Generated {
    workload: MeshWorkload,
    scope_version: ScopeVersion,
    /// The generation number of the last batch of mesh changes that this workload's configuration takes into account.
    applied: u64,
    /// The generated clusters, or `None` if they must be regenerated.
    clusters: Option<Arc<Resources>>,
    listeners: Option<Arc<Resources>>,
    /// For each xDS resource type that clients request by name, such as endpoints and routes, a log of which resources
    /// have changed.
    logs: BTreeMap<Kind, ChangeLog>,
    /// The Envoy clusters that were last generated for this workload. When the clusters are regenerated, those that
    /// have not changed are reused from here.
    previous_clusters: Arc<Resources>,
    previous_listeners: Arc<Resources>,
    /// The CSR for the workload's most recent key.
    csr: Option<String>,
    /// The workload's certificate, and the request that it was issued for. If the client does not renew the
    /// certificate, the server closes the client's stream before the certificate expires.
    certificate: Option<(CertificateRequest, Arc<Resource>)>,
}

impl Workload for ConnectedWorkload {
    fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    fn certificate_lifetime(&self) -> Option<Duration> {
        lock(&self.generated)
            .certificate
            .as_ref()
            .map(|(issue_request, _)| issue_request.lifetime)
    }

    fn renew(&self, request: &str) {
        let mut generated = lock(&self.generated);
        generated.csr = Some(request.to_owned());
        let secrets = generated.logs.entry(Kind::Secret).or_default();
        secrets.record(trireme_mesh::mtls::WORKLOAD_CERT_SECRET.into());
    }

    fn with_view(&self, visit: &mut dyn FnMut(&mut dyn View)) {
        let state = trireme_sync::read(&self.shared.state);
        if state.loaded != Loaded::All {
            // The watched objects are being listed again, so the mesh is incomplete. Send nothing, because objects that
            // have not been loaded yet would look as if they had been deleted.
            return;
        }
        let mut generated = lock(&self.generated);
        generated.catch_up(&state, &self.node, self.principal.as_ref());
        visit(&mut WorkloadView {
            mesh: &state.mesh,
            issue: self.shared.issue.get(),
            principal: self.principal.as_ref(),
            generated: &mut generated,
            scope: None,
        });
    }
}

impl Generated {
    fn catch_up(&mut self, state: &State, node: &Node, principal: Option<&Principal>) {
        if self.applied == state.generation {
            return;
        }
        let affected = if self.applied < state.discarded {
            None
        } else {
            let newer = state.invalidations.iter().rev();
            let newer = newer.take_while(|(generation, _)| *generation > self.applied);
            let mut invalidation = Invalidation::default();
            for (_, one) in newer {
                invalidation.merge(one.clone());
            }
            let is_own_pod = invalidation.workloads.contains(&self.workload.key());
            (!is_own_pod).then(|| {
                state
                    .mesh
                    .affected(&invalidation, &self.workload, self.scope_version)
            })
        };
        self.applied = state.generation;

        let affected = affected.unwrap_or_else(|| {
            // The workload's own pod changed, or the stream is too far behind. Reload the workload's labels and
            // locality.
            if let Ok(workload) = state.mesh.workload(node)
                && is_authenticated_as(&state.mesh, &workload, principal)
            {
                self.workload = workload;
            }
            Affected {
                types: Types::ALL,
                endpoints: BTreeSet::new(),
                scope_version: state.mesh.scope(&self.workload).version,
            }
        });
        self.scope_version = affected.scope_version;
        if affected.types.contains(Types::CLUSTERS)
            && let Some(before) = self.clusters.take()
        {
            self.previous_clusters = before;
        }

        if affected.types.contains(Types::LISTENERS)
            && let Some(before) = self.listeners.take()
        {
            self.previous_listeners = before;
        }

        for kind in [Kind::Route, Kind::Endpoint, Kind::Secret] {
            if affected.types.contains(Types::of(kind)) {
                self.logs.entry(kind).or_default().record_all();
            }
        }

        let endpoints = self.logs.entry(Kind::Endpoint).or_default();
        for name in &affected.endpoints {
            endpoints.record(name.as_str().into());
        }
    }
}

/// Gives one xDS stream access to its workload's resources, generating them on demand. It exists only while the read
/// lock on the mesh state is held.
struct WorkloadView<'a> {
    mesh: &'a Mesh,
    issue: Option<&'a IssueFn>,
    principal: Option<&'a Principal>,
    generated: &'a mut Generated,
    /// The services and rules that are visible to the workload (its scope). The scope is cached here because a new
    /// stream requests the endpoints of every cluster, and each of those lookups needs it.
    scope: Option<Arc<Scope>>,
}

impl WorkloadView<'_> {
    fn secret(&mut self, name: &str) -> Option<Arc<Resource>> {
        let principal = self.principal;
        if !is_authenticated_as(self.mesh, &self.generated.workload, principal) {
            return None;
        }
        if name == trireme_mesh::mtls::WORKLOAD_CERT_SECRET {
            return self.workload_certificate();
        }
        let requester = Requester {
            is_pod: principal.is_some_and(|principal| principal.is_pod),
            may_read: &|key| principal.is_some_and(|principal| (principal.may_read)(key)),
        };
        let names = Subscription::Names(BTreeSet::from([name.to_owned()]));
        let found = self
            .mesh
            .secrets(&self.generated.workload, &names, &requester);
        let found = found.into_iter().find(|resource| resource.name == name);
        found.map(|resource| Arc::new(resource_of(Kind::Secret, resource)))
    }

    /// Returns the workload's own certificate, issuing a new one if needed.
    fn workload_certificate(&mut self) -> Option<Arc<Resource>> {
        let (ca, identity) = self.mesh.identity(&self.generated.workload)?;
        let issue_request = CertificateRequest {
            ca: ca.clone(),
            identity,
            lifetime: self.mesh.view().mesh.certificate_lifetime(),
            csr: self.generated.csr.clone(),
        };
        if let Some((existing, secret)) = &self.generated.certificate
            && *existing == issue_request
        {
            return Some(secret.clone());
        }
        let Some((certificate, key)) = self.issue?(&issue_request) else {
            // The previous certificate is better than none.
            return self
                .generated
                .certificate
                .as_ref()
                .map(|(_, secret)| secret.clone());
        };
        let secret = trireme_mesh::secret::workload_certificate(&certificate, &key);
        let secret = Arc::new(resource_of(Kind::Secret, secret));
        self.generated.certificate = Some((issue_request, secret.clone()));
        Some(secret)
    }

    fn generate_table(&self, kind: Kind, before: &Arc<Resources>) -> Arc<Resources> {
        let generated = self
            .mesh
            .generate(&self.generated.workload, kind, &Subscription::All);
        let mut same = generated.len() == before.len();
        let mut table = Resources::new();
        for resource in generated {
            let existing = before.get(resource.name.as_str());
            let existing = existing.filter(|existing| existing.version == resource.version);
            same &= existing.is_some();
            let resource = match existing {
                Some(existing) => existing.clone(),
                None => Arc::new(resource_of(kind, resource)),
            };
            table.insert(resource.name.clone(), resource);
        }
        if same {
            before.clone()
        } else {
            Arc::new(table)
        }
    }
}

fn resource_of(kind: Kind, resource: trireme_mesh::Resource) -> Resource {
    let name: Arc<str> = resource.name.into();
    Resource {
        // A cluster's EDS resource has the same name as the cluster. Setting `endpoints` is harmless for a cluster that
        // does not use EDS, because clients never subscribe to the endpoints of such a cluster.
        endpoints: (kind == Kind::Cluster).then(|| name.clone()),
        name,
        version: resource.version,
        body: resource.body,
    }
}

impl View for WorkloadView<'_> {
    fn all(&mut self, kind: Kind) -> Option<Arc<Resources>> {
        match kind {
            Kind::Cluster => {
                if self.generated.clusters.is_none() {
                    let before = std::mem::take(&mut self.generated.previous_clusters);
                    self.generated.clusters = Some(self.generate_table(kind, &before));
                }
                self.generated.clusters.clone()
            }
            Kind::Listener => {
                if self.generated.listeners.is_none() {
                    let before = std::mem::take(&mut self.generated.previous_listeners);
                    self.generated.listeners = Some(self.generate_table(kind, &before));
                }
                self.generated.listeners.clone()
            }
            Kind::Route | Kind::Endpoint | Kind::Secret => None,
        }
    }

    fn get(&mut self, kind: Kind, name: &str) -> Option<Arc<Resource>> {
        if let Some(all) = self.all(kind) {
            return all.get(name).cloned();
        }
        if kind == Kind::Secret {
            return self.secret(name);
        }
        if kind == Kind::Endpoint {
            let mesh = self.mesh;
            let workload = &self.generated.workload;
            let scope = self.scope.get_or_insert_with(|| mesh.scope(workload));
            let found = mesh.assignment(scope, workload, name);
            return found.map(|resource| Arc::new(resource_of(kind, resource)));
        }
        let names = Subscription::Names(BTreeSet::from([name.to_owned()]));
        let generated = self.mesh.generate(&self.generated.workload, kind, &names);
        let found = generated.into_iter().find(|resource| resource.name == name);
        found.map(|resource| Arc::new(resource_of(kind, resource)))
    }

    fn generation(&self, kind: Kind) -> u64 {
        self.generated
            .logs
            .get(&kind)
            .map_or(0, ChangeLog::generation)
    }

    fn changed_since(&self, kind: Kind, generation: u64) -> Option<Vec<Arc<str>>> {
        match self.generated.logs.get(&kind) {
            Some(log) => log.since(generation),
            None => Some(Vec::new()),
        }
    }
}
