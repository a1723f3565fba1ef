//! Mesh support on every server: feeds the mesh with objects from the local replica, and authorizes xDS clients.

pub(crate) mod conditions;
pub(crate) mod explain;
pub(crate) mod jwks;
pub(crate) mod mesh_ca;
pub(crate) mod policy_admission;
pub(crate) mod workload_certs;

use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Extensions, Status};
use trireme_api::{Api, Identity};
use trireme_controllers::{Change, ObjectKey};
use trireme_mesh::Mesh;
use trireme_model::istio::host_ownership::{CLAIMING_KINDS, CREATE_REVISION_ANNOTATION};
use trireme_model::kinds::{DEPLOYMENT, Kind, POD};
use trireme_model::meta::Skip;
use trireme_model::{Value, meta};
use trireme_proxy_xds::NodeId;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_raft::{Replica, Watch, WatchBatch};
use trireme_server_xds::mesh::{IdentifyFn, Principal};
use trireme_server_xds::{Admit, MeshSource};
use trireme_state::{Event, EventKind, KeyValue, RangeError, Revision};

use crate::controllers::execute::TimeSlice;
use crate::runtime::threads;
use crate::storage::stored::{self, InformerError, object};

/// Delay before relisting after the watch has ended, or while no leader confirms that this replica is up to date.
const RELIST_DELAY: Duration = Duration::from_millis(100);
/// Size of the objects that are applied at once. That takes a few milliseconds, without yielding.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The cluster is busy if this many events have accumulated while the previous ones were applied or during a pause.
const MIN_BUSY_EVENTS: usize = 16;
/// Minimum interval between two checks of all xDS streams. It batches the webhook responses for many new streams.
const MIN_REAUTHORIZE_INTERVAL: Duration = Duration::from_millis(500);
/// The key in a user's `extra` attributes whose value names the pod that the service account token is bound to.
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
/// Storage key prefix of all RBAC roles and bindings.
const RBAC_PREFIX: &[u8] = b"/registry/rbac.authorization.k8s.io/";
/// Large parts of a pod that the mesh does not read.
const UNUSED_POD_FIELDS: Skip<'static> = Skip(&[
    Skip::MANAGED_FIELDS,
    (
        "spec",
        Skip(&[
            ("containers", UNUSED_CONTAINER_FIELDS),
            ("initContainers", UNUSED_CONTAINER_FIELDS),
            ("tolerations", Skip::FIELD),
            ("volumes", Skip::FIELD),
        ]),
    ),
    (
        "status",
        Skip(&[
            ("allocatedResources", Skip::FIELD),
            ("conditions", UNUSED_CONDITION_FIELDS),
            ("containerStatuses", Skip::FIELD),
            ("hostIPs", Skip::FIELD),
            ("initContainerStatuses", Skip::FIELD),
            ("resources", Skip::FIELD),
            ("startTime", Skip::FIELD),
        ]),
    ),
]);
const UNUSED_CONDITION_FIELDS: Skip<'static> = Skip(&[
    ("lastProbeTime", Skip::FIELD),
    ("lastTransitionTime", Skip::FIELD),
]);
const UNUSED_CONTAINER_FIELDS: Skip<'static> = Skip(&[
    ("env", Skip::FIELD),
    ("image", Skip::FIELD),
    ("imagePullPolicy", Skip::FIELD),
    ("livenessProbe", Skip::FIELD),
    ("readinessProbe", Skip::FIELD),
    ("resources", Skip::FIELD),
    ("securityContext", Skip::FIELD),
    ("startupProbe", Skip::FIELD),
    ("terminationMessagePath", Skip::FIELD),
    ("terminationMessagePolicy", Skip::FIELD),
    ("volumeMounts", Skip::FIELD),
]);

/// Lists and watches the service mesh's objects in this server's replica, and feeds them to `source`, from which proxy
/// configuration is built. Runs until shutdown. `conditions` is notified when the objects' status conditions need to be
/// recomputed.
pub async fn run_informer(
    replica: Arc<Replica>,
    api: Weak<Api>,
    source: MeshSource,
    conditions: watch::Sender<u64>,
    shutdown: CancellationToken,
) {
    let mut is_relist = false;
    let slice = TimeSlice::new();
    loop {
        let informer = list_and_watch(&replica, &api, &source, &conditions, is_relist, &slice);
        tokio::select! {
            Err(error) = slice.run(informer) => {
                tracing::debug!(error = error.to_string(), "relisting the objects that the mesh control plane watches");
            }
            () = shutdown.cancelled() => return,
        }
        is_relist = true;
        tokio::select! {
            () = tokio::time::sleep(RELIST_DELAY) => {}
            () = shutdown.cancelled() => return,
        }
    }
}

/// Calls `read` on another thread, for work whose cost grows with the mesh. Returns `None` until the mesh is loaded.
pub async fn read_off_runtime<T: Send + 'static>(
    source: &MeshSource,
    read: impl FnOnce(&trireme_mesh::Mesh) -> T + Send + 'static,
) -> Option<T> {
    let guard = source.lock_updates().await;
    let source = source.clone();
    let reading = threads::blocking(move || {
        let _guard = guard;
        source.with(read)
    });
    reading.await.flatten()
}

/// Lists the mesh's objects, then watches them until the watch ends or an error occurs. Returns the reason for
/// stopping.
async fn list_and_watch(
    replica: &Replica,
    api: &Weak<Api>,
    source: &MeshSource,
    conditions: &watch::Sender<u64>,
    is_relist: bool,
    slice: &TimeSlice,
) -> Result<!, InformerError> {
    // Catch up with the leader first. A server that has just joined has no objects yet, and must not send an empty
    // configuration to proxies.
    replica.read_barrier().await?;

    let revision = replica.revision();
    let served = api.upgrade().map(|api| api.kinds());
    let mut kinds = Mesh::watched().to_vec();
    kinds.retain(|kind| {
        served
            .as_ref()
            .is_none_or(|served| served.is_built_in(kind.group(), kind.plural()))
    });
    drop(served);

    let mut watch = stored::watch(replica, revision)?;
    let guard = source.lock_updates().await;
    if is_relist {
        source.restart();
    }

    // Proxies receive no configuration until `complete` is called, so the list can be applied in parts.
    for &kind in &kinds {
        load(replica, source, kind, revision, slice).await?;
    }

    source.complete();
    drop(guard);
    conditions.send_modify(|round| *round += 1);
    let mut is_affected = true;
    let mut events_since_pause = 0;
    loop {
        let batch = match watch.try_next() {
            Poll::Ready(batch) => batch,
            Poll::Pending => {
                let was_affected = std::mem::take(&mut is_affected);
                if std::mem::take(&mut events_since_pause) >= MIN_BUSY_EVENTS {
                    tokio::time::sleep(stored::BUSY_PAUSE).await;
                } else if !was_affected {
                    tokio::time::sleep(stored::UNAFFECTED_PAUSE).await;
                }
                watch.next().await
            }
        };
        slice.yield_if_exhausted().await;

        let mut batch = stored::require_batch(batch)?;
        extend_with_ready_events(&mut batch, &mut watch)?;
        events_since_pause += batch.events.len();
        stored::remove_superseded(&mut batch.events);

        if batch
            .events
            .iter()
            .any(|event| event.kv.key.starts_with(RBAC_PREFIX))
            && let Some(api) = api.upgrade()
        {
            // RBAC changed in this batch of watch events. Authorize the connected xDS clients again before applying the
            // batch, so that a client whose access was revoked does not receive a Secret that changed after the
            // revocation.
            api.wait_for_rbac(batch.revision).await;
            let _guard = source.lock_updates().await;
            source.reauthorize();
        }

        let mut changes = Vec::new();
        for event in &batch.events {
            slice.yield_if_exhausted().await;
            changes.extend(change(&kinds, event));
        }
        if changes.is_empty() {
            continue;
        }

        is_affected = true;
        let _guard = source.lock_updates().await;
        if source.apply(changes).conditions {
            conditions.send_modify(|round| *round += 1);
        }
    }
}

/// Appends the events that are ready, up to `MAX_BATCH_BYTES`.
fn extend_with_ready_events(
    batch: &mut WatchBatch,
    watch: &mut Watch,
) -> Result<(), InformerError> {
    let mut bytes = 0;
    while bytes < MAX_BATCH_BYTES
        && let Poll::Ready(next) = watch.try_next()
    {
        let next = stored::require_batch(next)?;
        bytes += next
            .events
            .iter()
            .map(|event| event.kv.value.len())
            .sum::<usize>();
        batch.revision = next.revision;
        batch.events.extend(next.events);
    }
    Ok(())
}

/// Decodes an event, or returns `None` if the mesh does not need it.
fn change(kinds: &[&'static Kind], event: &Event) -> Option<(&'static Kind, Change)> {
    let key = std::str::from_utf8(&event.kv.key).ok()?;
    let kind = kinds.iter().find(|kind| kind.parse_key(key).is_some());
    let kind = kind.filter(|kind| is_watched(kind, key))?;
    let change = match event.kind {
        EventKind::Put => Change::Upsert(read(kind, &event.kv)?),
        EventKind::Delete => Change::Delete(stored::key(kind, &event.kv)?),
    };
    Some((*kind, change))
}

/// Feeds the objects of one kind to the mesh, page by page. Decoded objects are much larger than what the mesh keeps of
/// them, so only one page is decoded at a time.
async fn load(
    replica: &Replica,
    source: &MeshSource,
    kind: &'static Kind,
    revision: Revision,
    slice: &TimeSlice,
) -> Result<(), RangeError> {
    let range = stored::prefix_range(&kind.prefix(None));
    for page in stored::pages(replica, range, Some(revision)) {
        source.apply(
            page?
                .iter()
                .filter(|kv| std::str::from_utf8(&kv.key).is_ok_and(|key| is_watched(kind, key)))
                .filter_map(|kv| Some((kind, Change::Upsert(read(kind, kv)?)))),
        );
        slice.yield_if_exhausted().await;
    }
    Ok(())
}

/// Decodes a stored object for the service mesh. If its kind can claim hostnames, the object is annotated with the
/// store revision at which it was created. The mesh uses that revision to order competing claims to a hostname by age.
fn read(kind: &Kind, kv: &KeyValue) -> Option<Value> {
    if kind == POD {
        if awaits_scheduler(kv) {
            return None;
        }
        return stored::object_without(kv, UNUSED_POD_FIELDS);
    }
    // Of a Deployment that no Gateway owns, the mesh needs to know only that it exists.
    if kind == DEPLOYMENT
        && std::str::from_utf8(&kv.value).is_ok_and(|json| !json.contains("\"Gateway\""))
    {
        return stored::object_without(
            kv,
            Skip(&[
                Skip::MANAGED_FIELDS,
                ("spec", Skip::FIELD),
                ("status", Skip::FIELD),
            ]),
        );
    }
    let mut value = object(kv)?;
    if CLAIMING_KINDS.contains(&kind) {
        let revision = kv.create_revision.to_string();
        meta::set_annotation(&mut value, CREATE_REVISION_ANNOTATION, &revision);
    }
    Some(value)
}

/// Returns true for a new pod without a node. It has no proxy and no endpoint, and the scheduler is about to update it,
/// so the mesh need not decode this version.
fn awaits_scheduler(pod: &KeyValue) -> bool {
    pod.create_revision == pod.mod_revision
        && std::str::from_utf8(&pod.value)
            .is_ok_and(|json| !json.contains("\"nodeName\"") && !json.contains("\"PodScheduled\""))
}

/// Returns a function that identifies the client of an xDS stream. The stream must already have been accepted by
/// [`admit`].
pub fn identify(api: &Arc<Api>) -> IdentifyFn {
    // Hold only a weak reference to the `Api`, to avoid a reference cycle. The `Api` owns the xDS service, which owns
    // the returned function.
    let api = Arc::downgrade(api);
    Box::new(move |extensions: &Extensions| {
        let identity = extensions.get::<Identity>()?;
        let access = api.upgrade().map(|api| api.secret_access(identity.clone()));
        let account = identity.service_account().filter(|_| !identity.is_master());
        let account = account.map(|(_, name)| name.to_owned());
        Some(Principal {
            is_pod: account.is_some()
                && identity
                    .extra
                    .get(POD_NAME)
                    .is_some_and(|names| !names.is_empty()),
            service_account: account,
            may_read: Box::new(move |secret| {
                let access = access.as_ref();
                access.is_some_and(|access| access.may_get(&secret.namespace, &secret.name))
            }),
        })
    })
}

/// Makes the xDS streams check their access to Secrets again whenever `changes` announces a new result of authorization.
pub(crate) async fn reauthorize_on_change(mut changes: watch::Receiver<()>, source: MeshSource) {
    while changes.changed().await.is_ok() {
        let guard = source.lock_updates().await;
        source.reauthorize();
        drop(guard);
        tokio::time::sleep(MIN_REAUTHORIZE_INTERVAL).await;
    }
}

fn is_watched(kind: &Kind, key: &str) -> bool {
    kind.parse_key(key)
        .is_some_and(|(namespace, name)| Mesh::reads(kind, namespace, name))
}

/// Returns the authorizer of xDS streams, which only lets a workload request its own configuration.
///
/// A client claims to be a workload through the xDS `Node` in its request. That workload must be the pod that the
/// client's token is bound to. If the token is not bound to a pod, the workload must run as the token's service
/// account. Cluster administrators may claim any workload.
pub fn admit(source: MeshSource) -> Admit {
    Arc::new(move |extensions: &Extensions, node: &Node| {
        let identity = extensions.get::<Identity>().ok_or_else(|| {
            Status::unauthenticated("a service account token or client certificate is required")
        })?;
        check(identity, node, |key| {
            source
                .with(|mesh| {
                    mesh.view()
                        .pods
                        .get(key)
                        .map(|pod| pod.service_account.clone())
                })
                .flatten()
        })
    })
}

fn check(
    identity: &Identity,
    node: &Node,
    account_of: impl Fn(&ObjectKey) -> Option<String>,
) -> Result<(), Status> {
    if identity.is_master() {
        return Ok(());
    }
    let denied = |reason: String| {
        Err(Status::permission_denied(format!(
            "node {:?} does not belong to user {:?}: {reason}",
            node.id, identity.user
        )))
    };
    let Some((namespace, account)) = identity.service_account() else {
        return denied(
            "only the service accounts of workloads may request mesh configuration".to_owned(),
        );
    };

    let id: NodeId = node
        .id
        .parse()
        .map_err(|error| Status::invalid_argument(format!("{error}")))?;
    let metadata = trireme_proxy_xds::node::metadata(node);
    let claimed = |claimed: &str, actual: &str| claimed.is_empty() || claimed == actual;
    if id.namespace != namespace || !claimed(&metadata.namespace, namespace) {
        return denied(format!("the token belongs to namespace {namespace:?}"));
    }
    if !claimed(&metadata.service_account, account) {
        return denied(format!("the token belongs to service account {account:?}"));
    }
    if !claimed(&metadata.name, &id.pod) {
        return denied("the xDS node metadata names a different pod than the node ID".to_owned());
    }

    let bound = identity.extra.get(POD_NAME).and_then(|names| names.first());
    if let Some(pod) = bound {
        if *pod != id.pod {
            return denied(format!("the token is bound to pod {pod:?}"));
        }
        return Ok(());
    }

    match account_of(&ObjectKey::new(id.namespace, id.pod)) {
        Some(pod_account) if pod_account != account => denied(format!(
            "the pod in the xDS node ID uses service account {pod_account:?}"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use trireme_proxy_xds::node::NodeMetadata;

    use super::*;

    fn node(pod: &str, namespace: &str) -> Node {
        Node {
            id: format!("sidecar~10.42.0.7~{pod}.{namespace}~{namespace}.svc.cluster.local"),
            ..Node::default()
        }
    }

    fn bound(pod: &str) -> Identity {
        let mut identity = Identity::of_service_account("shop", "reviews", "uid");
        identity
            .extra
            .insert(POD_NAME.to_owned(), vec![pod.to_owned()]);
        identity
    }

    #[test]
    fn only_a_new_pod_that_awaits_the_scheduler_is_skipped() {
        let is_read = |mod_revision, members: &str| {
            let pod = KeyValue {
                value: format!(r#"{{"metadata":{{"name":"web"}},{members}}}"#).into(),
                create_revision: 1,
                mod_revision,
                key: POD.key("shop", "web").into(),
                version: mod_revision,
            };
            read(POD, &pod).is_some()
        };
        assert!(!is_read(1, r#""spec":{}"#));
        assert!(is_read(2, r#""spec":{}"#));
        assert!(is_read(1, r#""spec":{"nodeName":"one"}"#));
        assert!(is_read(
            1,
            r#""status":{"conditions":[{"type":"PodScheduled"}]}"#
        ));
    }

    #[test]
    fn bound_token_only_authorizes_its_own_pod() {
        let nothing = |_: &ObjectKey| None;
        let authorize = |identity: &Identity, node: &Node| {
            check(identity, node, nothing).map_err(|status| status.message().to_owned())
        };
        assert_eq!(
            authorize(&bound("reviews-1"), &node("reviews-1", "shop")),
            Ok(())
        );

        let denied = authorize(&bound("reviews-1"), &node("reviews-2", "shop"));
        assert!(denied.is_err_and(|reason| reason.contains("bound to pod \"reviews-1\"")));
        let denied = authorize(&bound("reviews-1"), &node("reviews-1", "bank"));
        assert!(denied.is_err_and(|reason| reason.contains("to namespace \"shop\"")));
        let mut other = node("reviews-1", "shop");
        other.metadata = Some(
            NodeMetadata {
                service_account: "admin".into(),
                ..NodeMetadata::default()
            }
            .to_struct(),
        );

        let denied = authorize(&bound("reviews-1"), &other);
        assert!(denied.is_err_and(|reason| reason.contains("to service account \"reviews\"")));
        other.metadata = Some(
            NodeMetadata {
                name: "ledger-1".into(),
                ..NodeMetadata::default()
            }
            .to_struct(),
        );
        assert!(authorize(&bound("reviews-1"), &other).is_err());
    }

    #[test]
    fn unbound_token_authorizes_workloads_of_its_service_account() {
        let unbound = Identity::of_service_account("shop", "reviews", "uid");
        let of = |account: &'static str| move |_: &ObjectKey| Some(account.to_owned());
        assert!(check(&unbound, &node("reviews-1", "shop"), of("reviews")).is_ok());
        assert!(check(&unbound, &node("ledger-1", "shop"), of("ledger")).is_err());
        assert!(check(&unbound, &node("machine", "shop"), |_| None).is_ok());
    }

    #[test]
    fn only_administrators_may_claim_any_node() {
        let admin = Identity::new("kubernetes-admin", ["system:masters"]);
        assert!(check(&admin, &node("a", "b"), |_| None).is_ok());
        let person = Identity::new("jane", ["developers"]);
        assert!(check(&person, &node("a", "b"), |_| None).is_err());
        let agent = Identity::new("system:node:one", ["system:nodes"]);
        assert!(check(&agent, &node("a", "b"), |_| None).is_err());
    }
}
