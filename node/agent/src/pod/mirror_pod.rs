//! What the API shows of a static pod: a mirror, made anew where somebody deletes it, with the status of what runs.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};
use tokio::sync::watch;
use trireme_client::{Client, DeleteOptions, PatchType};
use trireme_model::typed::Written;
use trireme_model::{kinds, meta, mirror};

use crate::context::NodeContext;
use crate::context::mailbox::Seen;
use crate::pod::status::{RETRY_FIRST, RETRY_MAX, difference, revision};

/// Keeps one pod's mirror as long as it lives.
pub(crate) struct Mirror {
    wanted: watch::Sender<Option<PodStatus>>,
    seen: watch::Sender<Option<Seen>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Mirror {
    pub fn start(context: Arc<NodeContext>, pod: &Pod) -> Mirror {
        let (wanted, statuses) = watch::channel(None);
        let (seen, sights) = watch::channel(None);
        let pod = pod.write().unwrap_or_else(|error| {
            // It was read from JSON.
            tracing::error!(%error, "a static pod cannot be written");
            Value::Null
        });
        let keeper = Keeper {
            context,
            pod,
            known: None,
        };
        Mirror {
            wanted,
            seen,
            task: tokio::spawn(keeper.run(statuses, sights)),
        }
    }

    pub fn report(&self, status: &PodStatus) {
        self.wanted.send_if_modified(|wanted| {
            let is_new = wanted.as_ref() != Some(status);
            if is_new {
                *wanted = Some(status.clone());
            }
            is_new
        });
    }

    pub fn observe(&self, seen: Seen) {
        self.seen.send_replace(Some(seen));
    }
}

struct Keeper {
    context: Arc<NodeContext>,
    /// As its file has it.
    pod: Value,
    /// The mirror as far as is known.
    known: Option<Arc<Value>>,
}

impl Keeper {
    async fn run(
        mut self,
        mut statuses: watch::Receiver<Option<PodStatus>>,
        mut sights: watch::Receiver<Option<Seen>>,
    ) {
        let mut pause = RETRY_FIRST;
        let mut told = String::new();
        loop {
            let status = statuses.borrow_and_update().clone();
            let seen = sights.borrow_and_update().clone();
            self.take(seen);
            if let Some(status) = status
                && let Err(why) = self.keep(&status).await
            {
                if told != why {
                    let (namespace, pod) = (meta::namespace(&self.pod), meta::name(&self.pod));
                    tracing::info!(
                        namespace,
                        pod,
                        why,
                        "the mirror of a static pod is not right yet"
                    );
                    told = why;
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY_MAX);
                continue;
            }
            told.clear();
            pause = RETRY_FIRST;
            tokio::select! {
                changed = statuses.changed() => if changed.is_err() { return },
                changed = sights.changed() => if changed.is_err() { return },
            }
        }
    }

    fn take(&mut self, seen: Option<Seen>) {
        let version = |object: &Value| revision(meta::resource_version(object));
        match seen {
            Some(Seen::There(object)) => {
                let known = self.known.as_ref();
                if known.is_none_or(|known| version(known) < version(&object)) {
                    self.known = Some(object);
                }
            }
            Some(Seen::Gone(uid)) => {
                self.known = self.known.take().filter(|it| meta::uid(it) != uid)
            }
            None => {}
        }
    }

    /// Whether it is the mirror of this very content, and stays.
    fn is_right(&self, mirrored: &Value) -> bool {
        let hash = meta::annotation(&self.pod, mirror::HASH);
        meta::annotation(mirrored, mirror::MIRROR) == hash
            && meta::deletion_timestamp(mirrored).is_none()
    }

    async fn keep(&mut self, status: &PodStatus) -> Result<(), String> {
        let known = match self.known.take() {
            Some(known) if self.is_right(&known) => known,
            Some(other) => {
                remove(&self.context.client, &other).await?;
                self.make().await?
            }
            None => self.make().await?,
        };
        let status = status.write().map_err(|error| error.to_string())?;
        let Some(changes) = difference(&known["status"], &status) else {
            self.known = Some(known);
            return Ok(());
        };
        let patch = json!({"metadata": {"uid": meta::uid(&known)}, "status": changes});
        let (namespace, name) = (meta::namespace(&known), meta::name(&known));
        let client = &self.context.client;
        let kind = PatchType::StrategicMerge;
        let patched = client.patch(kinds::POD, namespace, name, "status", kind, &patch);
        match patched.await {
            Ok(object) => {
                self.known = Some(Arc::new(object));
                Ok(())
            }
            // Deleted meanwhile, or another one by now: looked for anew.
            Err(error) => Err(error.to_string()),
        }
    }

    async fn make(&mut self) -> Result<Arc<Value>, String> {
        let node = self.context.node.borrow().clone();
        let uid = node.and_then(|node| node.metadata.uid.clone());
        let uid = uid.ok_or("the node itself is not known yet")?;
        let mut object = self.pod.clone();
        // The API gives it its own.
        for field in ["uid", "creationTimestamp", "generation"] {
            meta::metadata_mut(&mut object).remove(field);
        }
        let hash = meta::annotation(&object, mirror::HASH).unwrap_or_default();
        let hash = hash.to_owned();
        meta::set_annotation(&mut object, mirror::MIRROR, &hash);
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": self.context.config.name,
            "uid": uid, "controller": true});
        meta::set_owner_references(&mut object, vec![owner]);
        let (namespace, name) = (meta::namespace(&self.pod), meta::name(&self.pod));
        let client = &self.context.client;
        match client.create(kinds::POD, namespace, &object).await {
            Ok(made) => return Ok(Arc::new(made)),
            Err(error) if error.is_already_exists() => {}
            Err(error) => return Err(error.to_string()),
        }
        let there = client.get(kinds::POD, namespace, name).await;
        let there = Arc::new(there.map_err(|error| error.to_string())?);
        if self.is_right(&there) {
            return Ok(there);
        }
        if !mirror::is_mirror(&there) {
            return Err("a pod of the API has its name".to_owned());
        }
        self.known = Some(there);
        Err("an older mirror has its name".to_owned())
    }
}

/// Removes a mirror; that it is gone already is as good.
async fn remove(client: &Client, object: &Value) -> Result<(), String> {
    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        uid: meta::uid(object).to_owned(),
        ..DeleteOptions::default()
    };
    let (namespace, name) = (meta::namespace(object), meta::name(object));
    match client.delete(kinds::POD, namespace, name, &options).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.to_string()),
        _ => Ok(()),
    }
}

/// Removes the mirror of a pod that runs no more, as soon as a server answers.
pub(crate) async fn forget(context: Arc<NodeContext>, object: Arc<Value>) {
    let mut pause: Duration = RETRY_FIRST;
    while let Err(why) = remove(&context.client, &object).await {
        tracing::debug!(
            pod = meta::name(&object),
            why,
            "a mirror is not removed yet"
        );
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}
