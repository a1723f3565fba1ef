//! The pod dispatcher's handling of static pods. It starts and stops them as their manifests change, and matches them
//! to their mirror pods in the API server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;
use trireme_model::meta;
use trireme_node_lifecycle::manifest;

use crate::context::mailbox::{MirrorEvent, PodMessage};
use crate::pod::backend::later;
use crate::pod::dispatcher::Dispatcher;
use crate::pod::manifests::ManifestEvent;
use crate::pod::mirror_pod;

/// The namespace and name of a static pod, which its mirror pod also has.
type Name = (String, String);

#[derive(Default)]
pub(crate) struct StaticPods {
    /// True once the initial scan of the manifest directory is complete. After that, a static pod without a manifest
    /// file is considered removed.
    is_listed: bool,
    /// Static pods that are waiting to start until the previous static pod with the same name has terminated.
    waiting: BTreeMap<Name, Pod>,
    /// The mirror pods in the API server.
    mirrors: BTreeMap<Name, Arc<Value>>,
    /// UIDs of the mirror pods that are being deleted.
    deleting: BTreeSet<String>,
}

fn name_of(pod: &Pod) -> Name {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    (text(&pod.metadata.namespace), text(&pod.metadata.name))
}

impl Dispatcher {
    /// Returns the UID of the static pod with this name.
    fn find_static(&self, name: &Name) -> Option<String> {
        let all = self.context.pods.all().into_iter();
        let mut pods = all.map(|handle| handle.snapshot.borrow().pod.clone());
        let found = pods.find(|pod| manifest::is_static(pod) && name_of(pod) == *name);
        found.and_then(|pod| pod.metadata.uid.clone())
    }

    pub async fn handle_manifest_event(&mut self, found: ManifestEvent) {
        match found {
            ManifestEvent::Pod(pod) => self.add_static(*pod).await,
            ManifestEvent::Removed(uid) => {
                let waiting = &mut self.statics.waiting;
                waiting.retain(|_, pod| pod.metadata.uid.as_ref() != Some(&uid));
                self.terminate_static(&uid).await;
            }
            ManifestEvent::Listed(uids) => {
                self.statics.is_listed = true;
                for handle in self.context.pods.all() {
                    let pod = handle.snapshot.borrow().pod.clone();
                    let uid = pod.metadata.uid.clone().unwrap_or_default();
                    if manifest::is_static(&pod) && !uids.contains(&uid) {
                        self.terminate_static(&uid).await;
                    }
                }
                self.delete_orphaned_mirrors();
            }
        }
    }

    async fn add_static(&mut self, pod: Pod) {
        let name = name_of(&pod);
        let Some(running) = self.find_static(&name) else {
            return self.start_static(pod).await;
        };
        let handle = self.context.pods.get(&running);
        let existing = handle.map(|handle| handle.snapshot.borrow().pod.clone());
        let unchanged = existing.filter(|existing| {
            existing.metadata.uid == pod.metadata.uid
                && existing.metadata.deletion_timestamp.is_none()
        });
        match unchanged {
            // The static pod is already running with an unchanged manifest, because the previous agent process started
            // it. Send the pod to its worker to confirm that it still exists.
            Some(existing) => self.send(&running, PodMessage::Pod(existing)).await,
            None => drop(self.statics.waiting.insert(name, pod)),
        }
    }

    async fn start_static(&mut self, pod: Pod) {
        let mut runtime = self.new_runtime(&pod);
        // Static pods skip the admission check for free node resources, because they take precedence over the other
        // pods on the node.
        if let Err(outcome) = self.backend.check_security(&pod) {
            self.reject(&pod, &mut runtime, outcome);
        }
        let mirror = self.statics.mirrors.get(&name_of(&pod)).cloned();
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.start(pod, runtime, None);
        if let Some(mirror) = mirror {
            self.send(&uid, PodMessage::Mirror(MirrorEvent::Present(mirror)))
                .await;
        }
    }

    /// Terminates a static pod whose manifest was removed, as a graceful deletion would.
    async fn terminate_static(&mut self, uid: &str) {
        let Some(handle) = self.context.pods.get(uid) else {
            return;
        };
        let mut pod = Pod::clone(&handle.snapshot.borrow().pod);
        if pod.metadata.deletion_timestamp.is_some() {
            return;
        }
        let spec = pod.spec.as_ref();
        let grace_s = spec.and_then(|spec| spec.termination_grace_period_seconds);
        let grace_s = grace_s.unwrap_or(30).max(0);
        let end = later(trireme_client::now(), SignedDuration::from_secs(grace_s));
        pod.metadata.deletion_timestamp = Some(Time(end));
        pod.metadata.deletion_grace_period_seconds = Some(grace_s);
        self.send(uid, PodMessage::Pod(Arc::new(pod))).await;
    }

    /// Starts each waiting static pod whose name is no longer used by another static pod. Called when a pod worker
    /// exits.
    pub async fn start_waiting_statics(&mut self) {
        let waiting = std::mem::take(&mut self.statics.waiting);
        for (name, pod) in waiting {
            if self.find_static(&name).is_some() {
                self.statics.waiting.insert(name, pod);
            } else {
                self.start_static(pod).await;
            }
        }
        self.delete_orphaned_mirrors();
    }

    /// Handles the creation or update of one of this node's mirror pods.
    pub async fn handle_mirror_update(&mut self, object: Value) {
        let name = (
            meta::namespace(&object).to_owned(),
            meta::name(&object).to_owned(),
        );
        let object = Arc::new(object);
        self.statics.mirrors.insert(name.clone(), object.clone());
        match self.find_static(&name) {
            Some(uid) => {
                self.send(&uid, PodMessage::Mirror(MirrorEvent::Present(object)))
                    .await
            }
            None => self.delete_orphaned_mirrors(),
        }
    }

    /// Handles a pod deletion. Returns true if the pod was a mirror pod.
    pub async fn handle_mirror_deletion(&mut self, uid: &str) -> bool {
        self.statics.deleting.remove(uid);
        let mut mirrors = self.statics.mirrors.iter();
        let found = mirrors.find(|(_, object)| meta::uid(object) == uid);
        let Some(name) = found.map(|(name, _)| name.clone()) else {
            return false;
        };
        self.statics.mirrors.remove(&name);
        if let Some(pod) = self.find_static(&name) {
            let deleted = MirrorEvent::Deleted(uid.to_owned());
            self.send(&pod, PodMessage::Mirror(deleted)).await;
        }
        true
    }

    /// Deletes the mirror pods that have no static pod.
    fn delete_orphaned_mirrors(&mut self) {
        if !self.statics.is_listed {
            return;
        }
        let orphaned: Vec<Arc<Value>> = self
            .statics
            .mirrors
            .iter()
            .filter(|(name, _)| {
                self.find_static(name).is_none() && !self.statics.waiting.contains_key(*name)
            })
            .map(|(_, object)| object.clone())
            .collect();
        for object in orphaned {
            if !self.statics.deleting.insert(meta::uid(&object).to_owned()) {
                continue;
            }
            // Reap finished background tasks.
            while self.background.try_join_next().is_some() {}
            let context = self.context.clone();
            let shutdown = self.shutdown.clone();
            self.background.spawn(async move {
                tokio::select! {
                    () = mirror_pod::remove_with_retry(context, object) => {}
                    () = shutdown.cancelled() => {}
                }
            });
        }
    }
}
