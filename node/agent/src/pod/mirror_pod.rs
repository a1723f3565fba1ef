//! Mirror pods are the API objects that represent static pods. A mirror pod carries its static pod's status. If the
//! mirror pod is deleted, the node recreates it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};
use tokio::sync::watch;
use trireme_backoff::Backoff;
use trireme_client::{Client, DeleteOptions, PatchType};
use trireme_model::typed::Written;
use trireme_model::{kinds, meta, mirror_pod};

use crate::context::mailbox::MirrorEvent;
use crate::pod::WorkerContext;
use crate::pod::status::{INITIAL_BACKOFF, MAX_BACKOFF, revision, status_patch};

/// The reason that a static pod's mirror pod could not be created or updated.
#[derive(Debug, thiserror::Error)]
enum MirrorPodError {
    #[error(transparent)]
    Api(#[from] trireme_client::Error),
    #[error(transparent)]
    EncodeStatus(#[from] serde_json::Error),
    #[error("the Node object has not been received yet")]
    NodeUnknown,
    #[error("a pod that is not a mirror pod already has the same name as the static pod")]
    NameTaken,
    #[error("an outdated mirror pod with the same name exists")]
    Outdated,
}

/// Maintains one static pod's mirror pod until this value is dropped.
pub(crate) struct Mirror {
    desired: watch::Sender<Option<PodStatus>>,
    events: watch::Sender<Option<MirrorEvent>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Mirror {
    pub fn start(context: Arc<WorkerContext>, pod: &Pod) -> Mirror {
        let (desired, statuses) = watch::channel(None);
        let (event, events) = watch::channel(None);
        let pod = pod.write().unwrap_or_else(|error| {
            // Not expected, because the pod was parsed from JSON.
            tracing::error!(%error, "failed to serialize a static pod");
            Value::Null
        });
        let syncer = MirrorSyncer {
            context,
            pod,
            cached: None,
            watched_revision: 0,
        };
        Mirror {
            desired,
            events: event,
            task: tokio::spawn(syncer.run(statuses, events)),
        }
    }

    pub fn report(&self, status: &PodStatus) {
        self.desired.send_if_modified(|desired| {
            let is_new = desired.as_ref() != Some(status);
            if is_new {
                *desired = Some(status.clone());
            }
            is_new
        });
    }

    pub fn observe(&self, event: MirrorEvent) {
        self.events.send_replace(Some(event));
    }
}

struct MirrorSyncer {
    context: Arc<WorkerContext>,
    /// The static pod as defined in its manifest.
    pod: Value,
    /// The latest known mirror pod.
    cached: Option<Arc<Value>>,
    /// The revision of the last mirror pod that the watch delivered.
    watched_revision: u64,
}

impl MirrorSyncer {
    async fn run(
        mut self,
        mut statuses: watch::Receiver<Option<PodStatus>>,
        mut events: watch::Receiver<Option<MirrorEvent>>,
    ) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut last_error = String::new();
        loop {
            let status = statuses.borrow_and_update().clone();
            let event = events.borrow_and_update().clone();
            self.apply_event(event);
            if let Some(status) = status
                && let Err(error) = self.sync(&status).await
            {
                let error = error.to_string();
                if last_error != error {
                    let namespace = meta::namespace(&self.pod);
                    let pod = meta::name(&self.pod);
                    tracing::info!(
                        namespace,
                        pod,
                        error,
                        "failed to sync a mirror pod; retrying"
                    );
                    last_error = error;
                }
                tokio::time::sleep(backoff.next_delay()).await;
                continue;
            }

            last_error.clear();
            backoff.reset();
            tokio::select! {
                changed = statuses.changed() => if changed.is_err() { return },
                changed = events.changed() => if changed.is_err() { return },
            }
        }
    }

    fn apply_event(&mut self, event: Option<MirrorEvent>) {
        let version = |object: &Value| revision(meta::resource_version(object));
        match event {
            Some(MirrorEvent::Present(object)) => {
                // The watch goes back to an older revision only if the store was restored from an older copy.
                let was_restored = version(&object) < self.watched_revision;
                self.watched_revision = version(&object);
                let cached = self.cached.as_ref();
                if was_restored || cached.is_none_or(|cached| version(cached) < version(&object)) {
                    self.cached = Some(object);
                }
            }
            Some(MirrorEvent::Deleted(uid)) => {
                self.cached = self.cached.take().filter(|cached| meta::uid(cached) != uid)
            }
            None => {}
        }
    }

    /// Returns true if the mirror pod was created from the current version of the static pod's manifest, judging by its
    /// hash, and is not being deleted.
    fn is_current(&self, mirrored: &Value) -> bool {
        let hash = meta::annotation(&self.pod, mirror_pod::HASH);
        meta::annotation(mirrored, mirror_pod::MIRROR) == hash
            && meta::deletion_timestamp(mirrored).is_none()
    }

    async fn sync(&mut self, status: &PodStatus) -> Result<(), MirrorPodError> {
        let cached = match self.cached.take() {
            Some(cached) if self.is_current(&cached) => cached,
            Some(other) => {
                remove(&self.context.client, &other).await?;
                self.create().await?
            }
            None => self.create().await?,
        };
        let status = status.write()?;
        let Some(changes) = status_patch(&cached["status"], &status) else {
            self.cached = Some(cached);
            return Ok(());
        };
        let patch = json!({"metadata": {"uid": meta::uid(&cached)}, "status": changes});
        let namespace = meta::namespace(&cached);
        let name = meta::name(&cached);
        let client = &self.context.client;
        let kind = PatchType::StrategicMerge;
        let patched = client.patch(kinds::POD, namespace, name, "status", kind, &patch);
        // The patch may fail because the mirror pod was deleted or replaced. The cached mirror pod then stays cleared,
        // so the retry looks it up again.
        self.cached = Some(Arc::new(patched.await?));
        Ok(())
    }

    async fn create(&mut self) -> Result<Arc<Value>, MirrorPodError> {
        let node = self.context.node.borrow().clone();
        let uid = node.and_then(|node| node.metadata.uid.clone());
        let uid = uid.ok_or(MirrorPodError::NodeUnknown)?;
        let mut object = self.pod.clone();

        // The API server assigns these fields.
        for field in ["uid", "creationTimestamp", "generation"] {
            meta::metadata_mut(&mut object).remove(field);
        }
        let hash = meta::annotation(&object, mirror_pod::HASH).unwrap_or_default();
        let hash = hash.to_owned();
        meta::set_annotation(&mut object, mirror_pod::MIRROR, &hash);

        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": self.context.name,
            "uid": uid, "controller": true});
        meta::set_owner_references(&mut object, vec![owner]);
        let namespace = meta::namespace(&self.pod);
        let name = meta::name(&self.pod);
        let client = &self.context.client;
        match client.create(kinds::POD, namespace, &object).await {
            Ok(created) => return Ok(Arc::new(created)),
            Err(error) if error.is_already_exists() => {}
            Err(error) => return Err(error.into()),
        }

        let existing = client.get(kinds::POD, namespace, name).await;
        let existing = Arc::new(existing?);
        if self.is_current(&existing) {
            return Ok(existing);
        }

        if !mirror_pod::is_mirror(&existing) {
            return Err(MirrorPodError::NameTaken);
        }
        self.cached = Some(existing);
        Err(MirrorPodError::Outdated)
    }
}

/// Deletes a mirror pod. Succeeds if it does not exist.
async fn remove(client: &Client, object: &Value) -> Result<(), trireme_client::Error> {
    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        uid: meta::uid(object).to_owned(),
        ..DeleteOptions::default()
    };
    let namespace = meta::namespace(object);
    let name = meta::name(object);
    match client.delete(kinds::POD, namespace, name, &options).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}

/// Deletes the mirror pod of a removed static pod, retrying until it succeeds.
pub(crate) async fn remove_with_retry(context: Arc<WorkerContext>, object: Arc<Value>) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    while let Err(error) = remove(&context.client, &object).await {
        tracing::debug!(
            pod = meta::name(&object),
            error = error.to_string(),
            "failed to delete a mirror pod; retrying"
        );
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
