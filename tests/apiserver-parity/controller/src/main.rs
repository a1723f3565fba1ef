//! A typical kube-rs controller and a client that exercises it. It covers a CRD, an owned object, status updates by
//! server-side apply and a finalizer. It runs against the cluster in `KUBECONFIG` and exits successfully once
//! everything is reconciled.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{self, Event, finalizer};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::watcher::Config;
use kube::{Api, Client, CustomResource, CustomResourceExt as _, Resource as _, ResourceExt as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const NAME: &str = "note";

/// Text that the controller copies into a ConfigMap.
#[derive(CustomResource, Serialize, Deserialize, Clone, Debug, JsonSchema)]
#[kube(group = "parity.example.com", version = "v1", kind = "Note")]
#[kube(namespaced, status = "NoteStatus")]
pub struct NoteSpec {
    text: String,
}

#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
pub struct NoteStatus {
    /// The generation that was reconciled.
    seen: i64,
}

struct Apis {
    notes: Api<Note>,
    maps: Api<ConfigMap>,
}

async fn reconcile(
    note: Arc<Note>,
    apis: Arc<Apis>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let Apis { notes, maps } = &*apis;
    let follow = |event: Event<Note>| async move {
        if let Event::Apply(note) = event {
            let (name, we) = (note.name_any(), PatchParams::apply("notes").force());
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"text": note.spec.text},
                "metadata": {"ownerReferences": [note.controller_owner_ref(&())]}});
            maps.patch(&name, &we, &Patch::Apply(map)).await?;
            let status = json!({"apiVersion": "parity.example.com/v1", "kind": "Note",
                "status": {"seen": note.metadata.generation}});
            notes
                .patch_status(&name, &we, &Patch::Apply(status))
                .await?;
        }
        Ok(Action::await_change())
    };
    finalizer(notes, "parity.example.com/end", note, follow).await
}

async fn exercise_controller(client: Client) -> Result<()> {
    let user = PatchParams::apply("user");
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    let definition = Patch::Apply(Note::crd());
    definitions
        .patch(Note::crd_name(), &user, &definition)
        .await?;
    await_condition(
        definitions,
        Note::crd_name(),
        conditions::is_crd_established(),
    )
    .await?;

    let apis = Arc::new(Apis {
        notes: Api::default_namespaced(client.clone()),
        maps: Api::default_namespaced(client),
    });
    let Apis { notes, maps } = &*apis;
    let running = Controller::new(notes.clone(), Config::default())
        .owns(maps.clone(), Config::default())
        .run(
            reconcile,
            |_, _, _| Action::requeue(RETRY_INTERVAL),
            apis.clone(),
        );
    tokio::spawn(running.for_each(|_| async {}));

    let says = |text: &'static str| {
        move |map: Option<&ConfigMap>| {
            map.and_then(|it| it.data.as_ref())
                .is_some_and(|it| it["text"] == text)
        }
    };
    for (generation, text) in [(1, "one"), (2, "two")] {
        let note = Note::new(NAME, NoteSpec { text: text.into() });
        notes.patch(NAME, &user, &Patch::Apply(note)).await?;
        await_condition(maps.clone(), NAME, says(text)).await?;
        let seen = |note: Option<&Note>| {
            note.and_then(|it| Some(it.status.as_ref()?.seen)) == Some(generation)
        };
        await_condition(notes.clone(), NAME, seen).await?;
    }
    // The owned ConfigMap is recreated when deleted, and is garbage collected with its owner.
    maps.delete(NAME, &DeleteParams::default()).await?;
    await_condition(maps.clone(), NAME, says("two")).await?;
    notes.delete(NAME, &DeleteParams::default()).await?;
    await_condition(notes.clone(), NAME, |it: Option<&Note>| it.is_none()).await?;
    await_condition(maps.clone(), NAME, |it: Option<&ConfigMap>| it.is_none()).await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let using = exercise_controller(Client::try_default().await?);
    let in_time = tokio::time::timeout(TIMEOUT, using).await;
    in_time.context("timed out waiting for reconciliation")?
}
