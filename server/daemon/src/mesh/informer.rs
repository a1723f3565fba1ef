//! The informer for the mesh. It feeds a [`MeshSource`] with objects from the local replica.

use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_api::Api;
use trireme_controllers::Change;
use trireme_mesh::Mesh;
use trireme_model::istio::host_ownership::{CLAIMING_KINDS, CREATE_REVISION_ANNOTATION};
use trireme_model::kinds::{DEPLOYMENT, Kind, POD};
use trireme_model::meta::Skip;
use trireme_model::{Value, meta};
use trireme_raft::{Replica, Watch, WatchBatch};
use trireme_server_xds::MeshSource;
use trireme_state::{Event, EventKind, KeyValue, RangeError, Revision};

use crate::controllers::execute::TimeSlice;
use crate::storage::stored::{self, InformerError, object};

/// Delay before relisting after the watch has ended, or while no leader confirms that this replica is up to date.
const RELIST_DELAY: Duration = Duration::from_millis(100);
/// Size of the objects that are applied at once. That takes a few milliseconds, without yielding.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The cluster is busy if this many events have accumulated while the previous ones were applied or during a pause.
const MIN_BUSY_EVENTS: usize = 16;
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

    let mut revision = replica.revision();
    let served = api.upgrade().map(|api| api.kinds());
    let mut kinds = Mesh::watched().to_vec();
    kinds.retain(|kind| {
        served
            .as_ref()
            .is_none_or(|served| served.is_built_in(kind.group(), kind.plural()))
    });
    drop(served);
    let mut omitted: Vec<&Kind> = kinds
        .extract_if(.., |kind| Mesh::is_workload_kind(kind))
        .collect();

    let mut watch = stored::watch(replica, revision)?;
    let guard = source.lock_updates().await;
    if is_relist {
        source.restart();
    }

    // Proxies receive no configuration until `complete` is called, so the list can be applied in parts.
    for &kind in &kinds {
        load(replica, source, kind, revision, slice).await?;
    }

    source.complete_without_workloads();
    drop(guard);
    conditions.send_modify(|round| *round += 1);
    let mut is_affected = true;
    let mut events_since_pause = 0;
    loop {
        if !omitted.is_empty() && source.needs_workloads() {
            let _guard = source.lock_updates().await;
            for &kind in &omitted {
                load(replica, source, kind, revision, slice).await?;
            }
            kinds.append(&mut omitted);
            source.complete();
            conditions.send_modify(|round| *round += 1);
        }

        let batch = match watch.try_next() {
            Poll::Ready(batch) => batch,
            Poll::Pending => {
                let was_affected = std::mem::take(&mut is_affected);
                if std::mem::take(&mut events_since_pause) >= MIN_BUSY_EVENTS {
                    tokio::time::sleep(stored::BUSY_PAUSE).await;
                } else if !was_affected {
                    tokio::time::sleep(stored::UNAFFECTED_PAUSE).await;
                }
                tokio::select! {
                    biased;
                    () = source.until_workloads_are_needed(), if !omitted.is_empty() => continue,
                    batch = watch.next() => batch,
                }
            }
        };
        slice.yield_if_exhausted().await;

        let mut batch = stored::require_batch(batch)?;
        extend_with_ready_events(&mut batch, &mut watch)?;
        revision = batch.revision;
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

fn is_watched(kind: &Kind, key: &str) -> bool {
    kind.parse_key(key)
        .is_some_and(|(namespace, name)| Mesh::reads(kind, namespace, name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds::{DESTINATION_RULE, GATEWAY_CLASS};
    use trireme_server_xds::Source;
    use trireme_state::{Command, Operation, Txn};

    use super::*;
    use crate::security::secrets::tests::replica;

    /// A replica with the pod `first`, and an informer that has listed it.
    struct Fixture {
        replica: Arc<Replica>,
        source: MeshSource,
        conditions: watch::Receiver<u64>,
        _directory: tempfile::TempDir,
    }

    impl Fixture {
        async fn start() -> Fixture {
            let directory = tempfile::tempdir().unwrap();
            let (sender, conditions) = watch::channel(0);
            let mut fixture = Fixture {
                replica: replica(directory.path()).await,
                source: MeshSource::new(),
                conditions,
                _directory: directory,
            };
            fixture.put_pod("first").await;
            let class = json!({"controllerName": "istio.io/gateway-controller"});
            fixture.put(GATEWAY_CLASS, "istio", class).await;

            tokio::spawn(run_informer(
                fixture.replica.clone(),
                Weak::new(),
                fixture.source.clone(),
                sender,
                CancellationToken::new(),
            ));
            fixture.conditions.changed().await.unwrap();
            fixture
        }

        async fn put(&self, kind: &Kind, name: &str, spec: Value) {
            let namespace = if kind.is_namespaced() { "shop" } else { "" };
            let object = json!({"metadata": {"name": name, "namespace": namespace}, "spec": spec});
            let put = Operation::Put {
                key: kind.key(namespace, name).into(),
                value: object.to_string().into(),
            };
            let txn = Txn {
                success: vec![put],
                ..Txn::default()
            };
            self.replica.propose(Command::Txn(txn)).await.unwrap();
        }

        async fn put_pod(&self, name: &str) {
            let spec = json!({"nodeName": "one", "containers": []});
            self.put(POD, name, spec).await;
        }

        fn pod_count(&self) -> Option<usize> {
            self.source.with(|mesh| mesh.view().pods.len())
        }
    }

    #[tokio::test]
    async fn the_first_client_waits_for_the_pods_and_then_sees_their_changes() {
        let mut fixture = Fixture::start().await;
        assert_eq!(fixture.pod_count(), Some(0));

        fixture.source.prepare().await;
        assert_eq!(fixture.pod_count(), Some(1));

        fixture.put_pod("second").await;
        while fixture.pod_count() != Some(2) {
            fixture.conditions.changed().await.unwrap();
        }
        fixture.replica.shutdown().await;
    }

    #[tokio::test]
    async fn an_istio_object_is_never_analyzed_without_the_pods() {
        let mut fixture = Fixture::start().await;
        fixture.put_pod("second").await;
        let rule = json!({"host": "web"});
        fixture.put(DESTINATION_RULE, "web", rule).await;

        let counts = |mesh: &Mesh| (mesh.view().destination_rules.len(), mesh.view().pods.len());
        loop {
            fixture.conditions.changed().await.unwrap();
            if let Some((1, pods)) = fixture.source.with(counts) {
                assert_eq!(pods, 2);
                break;
            }
        }
        fixture.replica.shutdown().await;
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
}
