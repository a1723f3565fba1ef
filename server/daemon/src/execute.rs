//! Executes the writes that the controllers plan. The writes go through the API, like those of any other client.

mod time_slice;

use futures_util::StreamExt;
use serde_json::json;
use trireme_client::{Client, DeleteOptions, Error, EventRecorder, ListOptions, PatchType};
use trireme_controllers::{Absent, Action, Intent, Plan};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_state::Revision;

use crate::{bind, event};
pub(crate) use time_slice::TimeSlice;

/// Maximum number of concurrent writes from one reconciliation. This is enough to fill a batch of Raft log entries, but
/// low enough that users' writes are not starved.
const MAX_CONCURRENT_WRITES: usize = 64;

/// The lifetime of a service account token that is stored in a Secret. The token must stay valid as long as the Secret
/// exists, so this is the maximum lifetime that can be requested.
const MAX_TOKEN_LIFETIME_SECONDS: u64 = 1 << 32;

/// The result of executing a plan.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The store revision of the executed writes. The controllers' cache must reach this revision before the same key
    /// is reconciled again.
    pub written: WrittenRevision,
    /// Pods whose binding failed. They must be removed from the scheduler's assumed pods.
    pub unbound: Vec<(String, String)>,
    /// True if a write's precondition failed because the controllers' cache was stale. The key must be reconciled again
    /// after the cache has caught up.
    pub conflict: bool,
    /// The first error other than a conflict.
    pub rejection: Option<String>,
}

/// Executes the writes that a reconciliation planned. The writes are grouped into numbered stages, called waves. A wave
/// starts only after all writes of the previous wave have succeeded.
pub async fn execute(
    client: &Client,
    recorder: &EventRecorder,
    kinds: &Kinds,
    plan: Plan,
) -> Outcome {
    let intents = plan.intents;
    if !intents.is_empty() && intents.iter().all(is_binding) {
        return bind::bind_all(client, recorder, kinds, intents).await;
    }
    // Encoding the requests and parsing the responses of many large writes must not block the async runtime.
    let slice = TimeSlice::new();
    slice
        .run(execute_waves(client, recorder, kinds, intents, &slice))
        .await
}

async fn execute_waves(
    client: &Client,
    recorder: &EventRecorder,
    kinds: &Kinds,
    mut intents: Vec<Intent>,
    slice: &TimeSlice,
) -> Outcome {
    let mut outcome = Outcome::default();
    intents.sort_by_key(|intent| intent.wave);
    let mut rest = intents.into_iter().peekable();
    while let Some(wave) = rest.peek().map(|intent| intent.wave) {
        let mut batch = Vec::new();
        while let Some(intent) = rest.next_if(|intent| intent.wave == wave) {
            batch.push(intent);
        }
        let mut results = futures_util::stream::iter(batch)
            .map(|intent| slice.limit(execute_intent(client, recorder, kinds, intent)))
            .buffer_unordered(MAX_CONCURRENT_WRITES);
        let mut failed = false;
        while let Some(result) = results.next().await {
            match result {
                Ok(written) => outcome.written = outcome.written.max(written),
                Err(failure) => {
                    failed = true;
                    outcome.add(failure);
                }
            }
        }
        if failed {
            for intent in rest {
                outcome.unbound.extend(binding_of(&intent.action));
            }
            break;
        }
    }
    outcome
}

pub(crate) struct Failure {
    conflict: bool,
    message: String,
    unbound: Option<(String, String)>,
}

impl Failure {
    /// Creates the `Failure` for a planned write (intent) whose outcome is unknown, because the request failed in a way
    /// that does not show whether it took effect.
    pub(crate) fn unknown(intent: &Intent, error: &Error) -> Failure {
        Failure {
            conflict: false,
            message: error.to_string(),
            unbound: binding_of(&intent.action),
        }
    }
}

impl Outcome {
    pub(crate) fn add(&mut self, failure: Failure) {
        self.unbound.extend(failure.unbound);
        if failure.conflict {
            self.conflict = true;
        } else if self.rejection.is_none() {
            self.rejection = Some(failure.message);
        }
    }
}

pub(crate) type WrittenRevision = Option<Revision>;

pub(crate) async fn execute_intent(
    client: &Client,
    recorder: &EventRecorder,
    kinds: &Kinds,
    intent: Intent,
) -> Result<WrittenRevision, Failure> {
    let client = client.with_field_manager(intent.controller);
    for object in &intent.absent {
        if let Some(failure) = check_absent(&client, object, &intent.action).await {
            return Err(failure);
        }
    }
    let started_at = jiff::Timestamp::now();
    let result = perform(&client, kinds, &intent.action).await;
    report_result(recorder, intent, started_at, result)
}

/// Logs the result of a controller's planned write (intent), and records the Kubernetes Event for its success or
/// failure. `started_at` is the time at which the write was sent.
pub(crate) fn report_result(
    recorder: &EventRecorder,
    intent: Intent,
    started_at: jiff::Timestamp,
    result: Result<WrittenRevision, Error>,
) -> Result<WrittenRevision, Failure> {
    let Intent {
        controller,
        reason,
        action,
        event,
        failure_event,
        ..
    } = intent;
    match result {
        Ok(written) => {
            tracing::debug!(controller, reason, "executed a controller action");
            if let Some(event) = event {
                event::record(recorder, controller, event, started_at);
            }
            Ok(written)
        }
        Err(error) => {
            let conflict = error.is_conflict() || error.is_already_exists();
            if !conflict {
                tracing::warn!(controller, reason, %error, "failed to execute a controller action");
                if let Some(mut event) = failure_event {
                    event.message.push_str(&error.to_string());
                    event::record(recorder, controller, event, started_at);
                }
            }
            Err(Failure {
                conflict,
                message: error.to_string(),
                unbound: binding_of(&action),
            })
        }
    }
}

/// Asks the API server whether `object` is absent, which is a precondition of a controller's planned write. Returns a
/// failure if the object exists or if the lookup fails.
async fn check_absent(client: &Client, object: &Absent, action: &Action) -> Option<Failure> {
    let (conflict, message) = match client
        .get(&object.kind, &object.namespace, &object.name)
        .await
    {
        Ok(found) if object.uid.is_empty() || meta::uid(&found) == object.uid => (
            true,
            "the action is blocked by an object that must be deleted first and still exists"
                .to_owned(),
        ),
        Ok(_) => return None,
        Err(error) if error.is_not_found() => return None,
        Err(error) => (false, error.to_string()),
    };
    Some(Failure {
        conflict,
        message,
        unbound: binding_of(action),
    })
}

async fn perform(
    client: &Client,
    served: &Kinds,
    action: &Action,
) -> Result<WrittenRevision, Error> {
    let revision = |object: &serde_json::Value| meta::resource_version(object).parse().unwrap_or(0);
    match action {
        Action::Create {
            kind,
            namespace,
            object,
        } => {
            let stored = client.create(kind, namespace, object).await?;
            Ok(Some(revision(&stored)))
        }
        Action::Update { kind, object } => {
            let stored = client.update(kind, object).await?;
            Ok(Some(revision(&stored)))
        }
        Action::UpdateStatus { kind, object } => {
            let stored = client.update_status(kind, object).await?;
            Ok(Some(revision(&stored)))
        }
        Action::Patch {
            kind,
            namespace,
            name,
            subresource,
            patch,
        } => {
            let subresource = subresource.as_str();
            let stored = client
                .patch(kind, namespace, name, subresource, PatchType::Merge, patch)
                .await?;
            Ok(Some(revision(&stored)))
        }
        Action::Delete {
            kind,
            namespace,
            name,
            uid,
            resource_version,
            grace_seconds,
            propagation,
        } => {
            let options = DeleteOptions {
                grace_period_seconds: *grace_seconds,
                propagation_policy: propagation.as_str().to_owned(),
                uid: uid.clone(),
                resource_version: resource_version.clone().unwrap_or_default(),
            };
            match client.delete(kind, namespace, name, &options).await {
                Ok(deletion) if deletion.deleted => Ok(None),
                Ok(deletion) => Ok(Some(revision(&deletion.object))),
                // Another client has already deleted the object, which is the desired result.
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            }
        }
        Action::Bind {
            namespace,
            name,
            uid,
            node,
        } => {
            // Return no revision to wait for. The controllers' cache already treats the pod as bound from the moment
            // that the scheduler chose its node (`View::assume`).
            client.bind(namespace, name, uid, node).await?;
            Ok(None)
        }
        Action::FinalizeNamespace { name, object } => {
            // The controllers' cache may not include the newest objects yet, so ask the API server whether the
            // namespace is really empty before finalizing it.
            let watched = served.watchable().into_iter();
            let remaining =
                first_nonempty_kind(client, watched.filter(Kind::is_namespaced), Some(name));
            if let Some(remaining) = remaining.await? {
                return Err(Error::Request(format!(
                    "namespace {name} still contains {remaining}"
                )));
            }
            let stored = client
                .update_subresource(kinds::NAMESPACE, "finalize", object)
                .await;
            match stored {
                // Removing the last finalizer deletes the namespace, so return no revision for the controllers' cache
                // to catch up to.
                Ok(_) => Ok(None),
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            }
        }
        Action::FinalizeCrd {
            objects,
            name,
            patch,
        } => {
            // The controllers' cache may not include the newest custom resources yet, so ask the API server whether any
            // remain before finalizing the CRD.
            let objects = objects.iter().cloned();
            if let Some(remaining) = first_nonempty_kind(client, objects, None).await? {
                return Err(Error::Request(format!(
                    "custom resources of the CRD still exist: {remaining}"
                )));
            }
            let crd = kinds::CUSTOM_RESOURCE_DEFINITION;
            let stored = client
                .patch(crd, "", name, "", PatchType::Merge, patch)
                .await;
            match stored {
                // Removing the last finalizer deletes the CRD, so return no revision for the controllers' cache to
                // catch up to.
                Ok(_) => Ok(None),
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            }
        }
        Action::PopulateTokenSecret {
            namespace,
            name,
            uid,
            account,
            annotations,
            ca_pem,
        } => {
            let request = json!({
                "apiVersion": "authentication.k8s.io/v1",
                "kind": "TokenRequest",
                "spec": {
                    "expirationSeconds": MAX_TOKEN_LIFETIME_SECONDS,
                    "boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": name, "uid": uid},
                },
            });
            let response = client
                .create_subresource(
                    kinds::SERVICE_ACCOUNT,
                    namespace,
                    account,
                    "token",
                    &request,
                )
                .await?;
            let entries = json!({
                "token": response["status"]["token"],
                "namespace": namespace,
                "ca.crt": ca_pem,
            });
            let patch = json!({"metadata": {"uid": uid, "annotations": annotations}, "stringData": entries});
            let stored = client
                .patch(kinds::SECRET, namespace, name, "", PatchType::Merge, &patch)
                .await?;
            Ok(Some(revision(&stored)))
        }
        // A `SignCsr` action should never get here, because the `csr_signer` module replaces it with a status update
        // before the writes are executed.
        Action::SignCsr { request } => {
            let name = meta::name(request);
            Err(Error::Request(format!(
                "no signer has processed CertificateSigningRequest {name}"
            )))
        }
        Action::Record => Ok(None),
    }
}

pub(crate) fn is_binding(intent: &Intent) -> bool {
    matches!(intent.action, Action::Bind { .. })
}

/// Returns the first kind in `kinds` of which at least one object exists. Searches only `namespace` if it is set, and
/// the whole cluster otherwise.
async fn first_nonempty_kind(
    client: &Client,
    kinds: impl Iterator<Item = Kind>,
    namespace: Option<&String>,
) -> Result<Option<String>, Error> {
    let check = |kind: Kind| async move {
        let options = ListOptions {
            namespace: namespace.cloned(),
            ..ListOptions::default()
        };
        let remaining = !client.list(&kind, &options).await?.items.is_empty();
        Ok::<_, Error>(remaining.then(|| kind.group_resource()))
    };
    let checks: Vec<_> = kinds.map(check).collect();
    let mut checks = futures_util::stream::iter(checks).buffer_unordered(MAX_CONCURRENT_WRITES);
    while let Some(remaining) = checks.next().await {
        if let Some(remaining) = remaining? {
            return Ok(Some(remaining));
        }
    }
    Ok(None)
}

fn binding_of(action: &Action) -> Option<(String, String)> {
    match action {
        Action::Bind {
            namespace, name, ..
        } => Some((namespace.clone(), name.clone())),
        _ => None,
    }
}
