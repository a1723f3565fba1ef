//! Creates the objects in the Trireme cluster. Every step checks the target first, so a repeated run continues an
//! interrupted one without any saved state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use trireme_import::Stage;
use trireme_model::kinds::Kinds;
use trireme_model::meta;

use super::discovery::{Resource, discover};
use super::results::{Outcome, Results, describe};
use crate::rest::{Rejection, Reply, RestClient};

/// The kind of a new CRD may take 10 s to be served.
const NEW_CRD_DISCOVERY_ATTEMPTS: u32 = 50;
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(200);

/// Creates `objects` stage by stage, and reports each of them. Fails only if the target is unreachable.
pub async fn import(
    client: RestClient<'_>,
    objects: Vec<Value>,
    is_dry_run: bool,
    results: &mut Results,
) -> Result<()> {
    let mut importer = Importer {
        client,
        is_dry_run,
        results,
        resources: BTreeMap::new(),
        custom_kinds: BTreeSet::new(),
        absent_namespaces: BTreeSet::new(),
        target_uids: BTreeMap::new(),
        orphans: Vec::new(),
    };

    for mut queue in group_by_stage(objects).into_values() {
        while let Some(mut item) = queue.pop_front() {
            match importer.import(&mut item).await? {
                Attempt::Reported => {}
                // A Service that needs a new address goes last, so that it cannot take that of another.
                Attempt::Retry => queue.push_back(item),
            }
        }
        importer.restore_owners().await?;
    }
    Ok(())
}

fn group_by_stage(objects: Vec<Value>) -> BTreeMap<Stage, VecDeque<Item>> {
    let imported_uids: BTreeSet<_> = objects
        .iter()
        .map(|object| meta::uid(object).to_owned())
        .collect();

    let mut stages = BTreeMap::<Stage, VecDeque<Item>>::new();
    for object in objects {
        let item = Item::prepare(object, &imported_uids);
        let stage = Stage::of(&item.object);
        stages.entry(stage).or_default().push_back(item);
    }
    stages
}

/// An object that is ready to be created.
struct Item {
    object: Value,
    source_uid: String,
    /// The references to the owners that are also imported, with their UIDs in the source.
    source_owners: Vec<Value>,
    /// The differences from the original, which are reported with the object.
    notes: Vec<String>,
}

impl Item {
    fn prepare(mut object: Value, imported_uids: &BTreeSet<String>) -> Item {
        let source_uid = meta::uid(&object).to_owned();
        // The garbage collector would delete an object whose owner does not exist.
        let (source_owners, lost_owners): (Vec<_>, Vec<_>) = meta::owner_references(&object)
            .into_iter()
            .partition(|owner| {
                let uid = owner["uid"].as_str();
                uid.is_some_and(|uid| imported_uids.contains(uid))
            });

        let mut notes = Vec::new();
        if let Some(change) = trireme_import::prepare(&mut object) {
            notes.push(change.to_string());
        }
        for owner in lost_owners {
            let name = &owner["name"];
            notes.push(format!("loses its owner {name}, which is not imported"));
        }

        Item {
            object,
            source_uid,
            source_owners,
            notes,
        }
    }
}

/// An object in the target that still lacks owner references.
struct Orphan {
    description: String,
    path: String,
    source_owners: Vec<Value>,
}

/// The result of one attempt to import an object.
enum Attempt {
    /// The object is done, and its outcome has been reported.
    Reported,
    /// The target rejected the object. It has been changed, and must be tried again.
    Retry,
}

/// An object as the target stores it.
struct Stored {
    object: Value,
    /// True if this run has created the object.
    is_new: bool,
}

struct Importer<'a> {
    client: RestClient<'a>,
    is_dry_run: bool,
    results: &'a mut Results,
    /// The results of discovery, by API version and kind. `None` is a kind that the target does not serve.
    resources: BTreeMap<(String, String), Option<Resource>>,
    /// The groups and kinds that the source's accepted CRDs define.
    custom_kinds: BTreeSet<(String, String)>,
    /// The namespaces that a dry run would have created.
    absent_namespaces: BTreeSet<String>,
    /// The UID in the target for each UID in the source.
    target_uids: BTreeMap<String, String>,
    orphans: Vec<Orphan>,
}

impl Importer<'_> {
    async fn import(&mut self, item: &mut Item) -> Result<Attempt> {
        let description = describe(&item.object);
        let Some(resource) = self.find_resource(&item.object).await? else {
            self.report_unserved_kind(&item.object, &description);
            return Ok(Attempt::Reported);
        };

        match self.write(&resource, item).await? {
            Ok(stored) => {
                self.record_definition(&item.object, stored.is_new);
                if stored.is_new {
                    let notes = item.notes.join("; ");
                    self.results.add(Outcome::Imported, &description, &notes);
                } else {
                    self.results.add(Outcome::Exists, &description, "");
                }
            }
            Err(rejection) => {
                let fields = &rejection.invalid_fields;
                if let Some(change) = trireme_import::release_allocations(&mut item.object, fields)
                {
                    item.notes.push(change.to_string());
                    return Ok(Attempt::Retry);
                }
                self.results
                    .add(Outcome::Rejected, &description, &rejection.message);
            }
        }
        Ok(Attempt::Reported)
    }

    /// Returns the target's resource for the kind of `object`, or `None` if the target does not serve that kind.
    async fn find_resource(&mut self, object: &Value) -> Result<Option<Resource>> {
        let api_version = meta::api_version(object);
        let kind = meta::kind(object);
        let key = (api_version.to_owned(), kind.to_owned());
        if let Some(cached) = self.resources.get(&key) {
            return Ok(cached.clone());
        }

        let has_new_crd = self.is_custom(object) && !self.is_dry_run;
        let mut attempt = 1;
        let resource = loop {
            let served = discover(&mut self.client, api_version).await?;
            let resource = served.unwrap_or_default().remove(kind);
            if resource.is_some() || !has_new_crd || attempt == NEW_CRD_DISCOVERY_ATTEMPTS {
                break resource;
            }
            attempt += 1;
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
        };

        self.resources.insert(key, resource.clone());
        Ok(resource)
    }

    /// Returns true if one of the source's accepted CRDs defines the kind of `object`.
    fn is_custom(&self, object: &Value) -> bool {
        let group = trireme_import::group(object).to_owned();
        let kind = meta::kind(object).to_owned();
        self.custom_kinds.contains(&(group, kind))
    }

    fn report_unserved_kind(&mut self, object: &Value, description: &str) {
        if self.is_dry_run && self.is_custom(object) {
            let note = "not validated, because its CRD does not exist yet";
            self.results.add(Outcome::Imported, description, note);
        } else {
            let api_version = meta::api_version(object);
            let reason = format!("the target does not serve this kind in {api_version}");
            self.results.add(Outcome::Rejected, description, &reason);
        }
    }

    /// Records an accepted CRD or Namespace, because it affects how later objects are imported.
    fn record_definition(&mut self, object: &Value, is_new: bool) {
        match Stage::of(object) {
            Stage::Definitions => {
                let spec = &object["spec"];
                if let Some(group) = spec["group"].as_str()
                    && let Some(kind) = spec["names"]["kind"].as_str()
                {
                    self.custom_kinds
                        .insert((group.to_owned(), kind.to_owned()));
                }
            }
            Stage::Namespaces if self.is_dry_run && is_new => {
                self.absent_namespaces.insert(meta::name(object).to_owned());
            }
            _ => {}
        }
    }

    /// Creates an object unless it exists, and then adds what a create request cannot set.
    async fn write(
        &mut self,
        resource: &Resource,
        item: &Item,
    ) -> Result<Result<Stored, Rejection>> {
        let object = &item.object;
        let path = resource.object_path(meta::namespace(object), meta::name(object));
        let stored = match self.get_or_create(resource, &path, object).await? {
            Ok(stored) => stored,
            Err(rejection) => return Ok(Err(rejection)),
        };
        if self.is_dry_run {
            return Ok(Ok(stored));
        }

        let target_uid = meta::uid(&stored.object).to_owned();
        self.target_uids.insert(item.source_uid.clone(), target_uid);
        if meta::owner_references(&stored.object).len() < item.source_owners.len() {
            self.orphans.push(Orphan {
                description: describe(object),
                path: path.clone(),
                source_owners: item.source_owners.clone(),
            });
        }

        let reply = if let Some(patch) = status_patch(resource, object, &stored) {
            let status_path = format!("{path}/status");
            self.client.merge_patch(&status_path, &patch).await?
        } else if let Some(patch) = settings_patch(object, &stored.object) {
            self.client.merge_patch(&path, &patch).await?
        } else {
            return Ok(Ok(stored));
        };
        Ok(reply.map(|_| stored))
    }

    async fn get_or_create(
        &mut self,
        resource: &Resource,
        path: &str,
        object: &Value,
    ) -> Result<Result<Stored, Rejection>> {
        let mut existing = self.client.get(path).await?;
        if existing.as_ref().is_err_and(Rejection::is_not_found) {
            let created = self.create(resource, object).await?;
            if !created.as_ref().is_err_and(Rejection::is_conflict) {
                return Ok(created.map(|object| Stored {
                    object,
                    is_new: true,
                }));
            }
            // A controller, or an earlier attempt of the same request, has created the object in the meantime.
            existing = self.client.get(path).await?;
        }

        Ok(existing.map(|object| Stored {
            object,
            is_new: false,
        }))
    }

    async fn create(&mut self, resource: &Resource, object: &Value) -> Result<Reply> {
        if self.is_dry_run {
            return self.create_dry_run(resource, object.clone()).await;
        }
        let path = resource.collection_path(meta::namespace(object));
        self.client.post(&path, object).await
    }

    async fn create_dry_run(&mut self, resource: &Resource, mut object: Value) -> Result<Reply> {
        if self.absent_namespaces.contains(meta::namespace(&object)) {
            meta::set_namespace(&mut object, "default");
        }
        let collection = resource.collection_path(meta::namespace(&object));
        let path = format!("{collection}?dryRun=All");

        match self.client.post(&path, &object).await? {
            // Admission misses the objects that a real run would have created first.
            Err(rejection)
                if rejection.is_forbidden()
                    || rejection.is_not_found()
                    || rejection.is_conflict() =>
            {
                Ok(Ok(object))
            }
            reply => Ok(reply),
        }
    }

    /// Sets the owner references of the objects whose owners all exist by now.
    async fn restore_owners(&mut self) -> Result<()> {
        for orphan in std::mem::take(&mut self.orphans) {
            let Some(owners) = self.with_target_uids(&orphan.source_owners) else {
                self.orphans.push(orphan);
                continue;
            };

            let patch = json!({"metadata": {"ownerReferences": owners}});
            let reply = self.client.merge_patch(&orphan.path, &patch).await?;
            // The object can be gone, because an owner can prune its old revisions at once.
            if let Err(rejection) = reply
                && !rejection.is_not_found()
            {
                let reason = format!("failed to set its owners: {rejection}");
                self.results
                    .add(Outcome::Rejected, &orphan.description, &reason);
            }
        }
        Ok(())
    }

    /// Returns the owner references with the target's UIDs, or `None` if an owner does not exist there yet.
    fn with_target_uids(&self, source_owners: &[Value]) -> Option<Vec<Value>> {
        let mut owners = source_owners.to_vec();
        for owner in &mut owners {
            let target_uid = self.target_uids.get(owner["uid"].as_str()?)?;
            owner["uid"] = target_uid.as_str().into();
        }
        Some(owners)
    }
}

fn is_built_in(object: &Value) -> bool {
    Kinds::built_in()
        .find_kind(meta::api_version(object), meta::kind(object))
        .is_some()
}

/// Returns the patch that restores the status of a custom resource, unless the target already has one.
fn status_patch(resource: &Resource, object: &Value, stored: &Stored) -> Option<Value> {
    // The status of a new object is only the default of its schema.
    let has_status = !stored.is_new && stored.object["status"].is_object();
    let needs_status = !is_built_in(object)
        && resource.has_status_subresource
        && object["status"].is_object()
        && !has_status;
    needs_status.then(|| json!({"status": object["status"]}))
}

/// Returns the patch that adds the source's settings to a Namespace or a ServiceAccount, if `stored` lacks any. Every
/// cluster creates some of these objects itself, so they can exist before they are imported.
fn settings_patch(object: &Value, stored: &Value) -> Option<Value> {
    if !is_built_in(object) || !matches!(meta::kind(object), "Namespace" | "ServiceAccount") {
        return None;
    }

    // Indexing turns null into an object, so the patch stays null if nothing is missing.
    let mut patch = Value::Null;
    for field in ["labels", "annotations"] {
        for (key, value) in object["metadata"][field].as_object().into_iter().flatten() {
            if stored["metadata"][field][key].is_null() {
                patch["metadata"][field][key] = value.clone();
            }
        }
    }
    for field in ["imagePullSecrets", "automountServiceAccountToken"] {
        if stored[field].is_null() && !object[field].is_null() {
            patch[field] = object[field].clone();
        }
    }

    (!patch.is_null()).then_some(patch)
}
