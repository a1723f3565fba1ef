//! The output of a reconciliation: a [`Plan`] of [`Intent`]s. Each intent is one action on one object, with its reason,
//! its preconditions and the event to record.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::kinds::{DEPLOYMENT, Kind, REPLICA_SET};

/// The result of one reconciliation or scheduling pass.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The planned writes (intents), most important first. Each has a stage number, [`Intent::wave`], and is attempted
    /// only after all writes with a lower number have succeeded.
    pub intents: Vec<Intent>,
    /// Reconcile the same key again after this delay, even if no watched object changes.
    pub requeue_after: Option<SignedDuration>,
    /// The replica counts that an HPA recommended in this reconciliation, for its stabilization windows. The caller
    /// passes them to `View::record_recommendations`, even if the planned writes fail.
    pub recommended: Vec<i32>,
}

impl Plan {
    /// Removes the status update of a Deployment or ReplicaSet if the plan's other writes are about to outdate it. Those
    /// writes cause another reconciliation, which updates the status.
    pub fn skip_transient_status(&mut self) {
        let is_status = |intent: &Intent| matches!(&intent.action, Action::UpdateStatus { kind, .. } if kind == DEPLOYMENT || kind == REPLICA_SET);
        if !self.intents.iter().all(is_status) {
            self.intents.retain(|intent| !is_status(intent));
        }
    }

    /// Returns true if the plan has no writes.
    pub fn is_empty(&self) -> bool {
        self.intents.is_empty()
    }

    /// Appends a write to the plan.
    pub fn push(&mut self, intent: Intent) {
        self.intents.push(intent);
    }

    /// Requests another reconciliation after a delay. The earliest request wins.
    pub fn requeue(&mut self, after: SignedDuration) {
        // Use a delay of at least one millisecond, because a zero delay would make the caller reconcile in a busy loop.
        // No precision is lost, because the caller's timer has a resolution of one millisecond.
        let after = after.max(SignedDuration::from_millis(1));
        self.requeue_after = Some(self.requeue_after.map_or(after, |now| now.min(after)));
    }
}

/// One write that a controller plans to perform.
#[derive(Clone, Debug)]
pub struct Intent {
    /// The controller's name, used as the event's reporting component and as the field manager.
    pub controller: &'static str,
    /// Why the write is needed, for logs and `trireme explain`.
    pub reason: String,
    pub action: Action,
    /// The intent's ordering group, called a wave. The intent is attempted only after all intents of lower waves have
    /// succeeded, and intents of the same wave may run concurrently. Pods are created in slow-start waves of 1, 2, 4
    /// pods and so on, so a pod template that admission always rejects costs one rejected request rather than hundreds.
    pub wave: u32,
    /// The Kubernetes Event to record when the planned write succeeds. For [`Action::Record`], which writes nothing,
    /// the Event is recorded immediately.
    pub event: Option<EventRecord>,
    /// Objects that must not exist for this write to be performed. They are looked up in the API server, because the
    /// controllers' cache may be stale. If any of them exists, the write is dropped and the reconciliation key is
    /// requeued.
    pub absent: Vec<Absent>,
    /// Event to record if the action fails for a reason other than a conflict. The error text is appended to its
    /// message.
    pub failure_event: Option<EventRecord>,
}

/// An object whose absence is a precondition of a controller's planned write (intent). An object with the same name but
/// a different UID counts as absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Absent {
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
    /// The object's UID, or empty to match any object with that name.
    pub uid: String,
}

#[derive(Clone, Debug)]
pub enum Action {
    /// Creates `object`, which already has a name. An `AlreadyExists` error means that the controllers' cache was
    /// stale, so the reconciliation key is requeued.
    Create {
        kind: Kind,
        namespace: String,
        object: Value,
    },
    /// Replaces the object. Its UID and resource version are preconditions.
    Update { kind: Kind, object: Value },
    /// Replaces the object's status. Its UID and resource version are preconditions.
    UpdateStatus { kind: Kind, object: Value },
    /// Applies a JSON merge patch. The patch carries its own preconditions. It contains `metadata.uid`, and also
    /// `metadata.resourceVersion` if it was computed from the object's current content.
    Patch {
        kind: Kind,
        namespace: String,
        name: String,
        subresource: Subresource,
        patch: Value,
    },
    Delete {
        kind: Kind,
        namespace: String,
        name: String,
        /// The UID that the object must have for the deletion to proceed.
        uid: String,
        /// Resource version precondition, set if the decision depends on the object's content.
        resource_version: Option<String>,
        /// Grace period override. `None` uses the object's own grace period.
        grace_seconds: Option<u64>,
        propagation: Propagation,
    },
    /// Binds a pod through its `binding` subresource, with the pod's UID as a precondition.
    Bind {
        namespace: String,
        name: String,
        uid: String,
        node: String,
    },
    /// Writes a namespace's `finalize` subresource. `object` is the namespace with the finalizer removed from
    /// `spec.finalizers`, and includes its UID and resource version.
    FinalizeNamespace { name: String, object: Value },
    /// Removes a CRD's cleanup finalizer once none of its custom resources remain. `patch` includes the UID and
    /// resource version as preconditions.
    FinalizeCrd {
        /// The kind of the CRD's custom resources, if it is served.
        objects: Option<Kind>,
        name: String,
        patch: Value,
    },
    /// Issues a service account token and stores it in a Secret. Deleting the Secret invalidates the token.
    PopulateTokenSecret {
        namespace: String,
        /// The Secret's name. The `uid` field below is the Secret's UID, which is a precondition of the write.
        name: String,
        uid: String,
        account: String,
        annotations: BTreeMap<String, String>,
        /// The cluster's CA certificate, for clients that use the token.
        ca_pem: String,
    },
    /// Signs a CertificateSigningRequest (CSR), or records in the CSR's status why signing failed. The CSR's UID and
    /// resource version are preconditions.
    SignCsr { request: Value },
    /// Changes no object. Used when a controller only needs to record the Kubernetes Event in `Intent::event`.
    Record,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    Main,
    Scale,
    Status,
}

impl Subresource {
    /// Returns the subresource's URL path segment, which is empty for the main resource.
    pub fn as_str(self) -> &'static str {
        match self {
            Subresource::Main => "",
            Subresource::Scale => "scale",
            Subresource::Status => "status",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    Background,
    Foreground,
    Orphan,
}

impl Propagation {
    /// Returns the value for `propagationPolicy` in `DeleteOptions`.
    pub fn as_str(self) -> &'static str {
        match self {
            Propagation::Background => "Background",
            Propagation::Foreground => "Foreground",
            Propagation::Orphan => "Orphan",
        }
    }
}

/// The object that an event refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Regarding {
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
}

impl Regarding {
    pub fn of(kind: &Kind, metadata: &ObjectMeta) -> Self {
        Self {
            kind: kind.clone(),
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: metadata.resource_version.clone().unwrap_or_default(),
        }
    }

    /// Returns the `involvedObject` reference for a core/v1 Event.
    pub fn reference(&self) -> Value {
        let mut reference = serde_json::json!({
            "apiVersion": self.kind.api_version(),
            "kind": self.kind.kind(),
            "name": self.name,
            "uid": self.uid,
        });
        if !self.namespace.is_empty() {
            reference["namespace"] = Value::from(self.namespace.as_str());
        }
        if !self.resource_version.is_empty() {
            reference["resourceVersion"] = Value::from(self.resource_version.as_str());
        }
        reference
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Normal,
    Warning,
}

impl EventKind {
    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::Normal => "Normal",
            EventKind::Warning => "Warning",
        }
    }
}

/// A Kubernetes Event for a controller to record. The code that executes the controllers' plans merges repeated Events
/// into one Event with a count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventRecord {
    pub regarding: Regarding,
    pub kind: EventKind,
    pub reason: &'static str,
    pub message: String,
}

impl EventRecord {
    /// Returns a `Normal` Event about the object with this kind and metadata.
    pub fn normal(
        kind: &Kind,
        metadata: &ObjectMeta,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            regarding: Regarding::of(kind, metadata),
            kind: EventKind::Normal,
            reason,
            message: message.into(),
        }
    }

    /// Returns a `Warning` Event about the object with this kind and metadata.
    pub fn warning(
        kind: &Kind,
        metadata: &ObjectMeta,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            kind: EventKind::Warning,
            ..Self::normal(kind, metadata, reason, message)
        }
    }
}

impl Intent {
    /// Returns an intent in the first wave, without events.
    pub fn new(controller: &'static str, reason: impl Into<String>, action: Action) -> Self {
        Self {
            controller,
            reason: reason.into(),
            action,
            wave: 0,
            event: None,
            absent: Vec::new(),
            failure_event: None,
        }
    }

    /// Sets the Event to record when the write succeeds.
    pub fn with_event(mut self, event: EventRecord) -> Self {
        self.event = Some(event);
        self
    }

    /// Sets the Event to record when the write fails.
    pub fn with_failure_event(mut self, event: EventRecord) -> Self {
        self.failure_event = Some(event);
        self
    }

    /// Sets the objects that must not exist for the write to be performed.
    pub fn provided_absent(mut self, absent: Vec<Absent>) -> Self {
        self.absent = absent;
        self
    }

    /// Sets the intent's ordering group. See [`Intent::wave`].
    pub fn in_wave(mut self, wave: u32) -> Self {
        self.wave = wave;
        self
    }
}
