//! Creates the objects in the Trireme cluster. Every step checks the target first, so a repeated run continues an
//! interrupted one without any saved state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use trireme_import::Stage;
use trireme_model::meta;

use super::api::{Api, Reply, Resource, escape};
use super::{EXISTS, IMPORTED, REJECTED, Results, describe};

/// How long the kind of a new CRD may take to be served.
const DISCOVERY_ATTEMPTS: u32 = 50;
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(200);

struct Item {
    object: Value,
    /// The UID and the owner references in the source.
    uid: String,
    owners: Vec<Value>,
    notes: Vec<String>,
}

/// An object in the target that still lacks owner references.
struct Orphan {
    name: String,
    path: String,
    owners: Vec<Value>,
}

struct Importer<'a> {
    api: Api,
    is_dry_run: bool,
    results: &'a mut Results,
    /// By API version and kind.
    resources: BTreeMap<(String, String), Option<Resource>>,
    /// The groups and kinds that the source's accepted CRDs define.
    custom_kinds: BTreeSet<(String, String)>,
    /// The namespaces that a dry run would have created.
    absent_namespaces: BTreeSet<String>,
    /// The target's UID for each of the source's.
    uids: BTreeMap<String, String>,
    orphans: Vec<Orphan>,
}

pub async fn import(
    api: Api,
    objects: Vec<Value>,
    is_dry_run: bool,
    results: &mut Results,
) -> Result<()> {
    let known: BTreeSet<_> = objects.iter().map(|it| meta::uid(it).to_owned()).collect();
    let mut stages = BTreeMap::<_, VecDeque<_>>::new();
    for mut object in objects {
        let uid = meta::uid(&object).to_owned();
        // The garbage collector would delete an object whose owner does not exist.
        let (owners, lost): (Vec<_>, Vec<_>) = meta::owner_references(&object)
            .into_iter()
            .partition(|it| it["uid"].as_str().is_some_and(|it| known.contains(it)));
        let lost = lost
            .iter()
            .map(|it| format!("loses its owner {}, which is not imported", it["name"]));
        let notes = trireme_import::prepare(&mut object)
            .map(String::from)
            .into_iter()
            .chain(lost)
            .collect();
        stages
            .entry(Stage::of(&object))
            .or_default()
            .push_back(Item {
                object,
                uid,
                owners,
                notes,
            });
    }

    let mut importer = Importer {
        api,
        is_dry_run,
        results,
        resources: BTreeMap::new(),
        custom_kinds: BTreeSet::new(),
        absent_namespaces: BTreeSet::new(),
        uids: BTreeMap::new(),
        orphans: Vec::new(),
    };
    for mut queue in stages.into_values() {
        while let Some(item) = queue.pop_front() {
            // A Service that needs a new address goes last, so that it cannot take that of another.
            queue.extend(importer.import(item).await?);
        }
        importer.restore_owners().await?;
    }
    Ok(())
}

impl Importer<'_> {
    fn is_custom(&self, object: &Value) -> bool {
        self.custom_kinds.contains(&(
            trireme_import::group(object).into(),
            meta::kind(object).into(),
        ))
    }

    async fn resource(&mut self, object: &Value) -> Result<Option<Resource>> {
        let key = (
            meta::api_version(object).to_owned(),
            meta::kind(object).to_owned(),
        );
        let mut attempts = if self.is_custom(object) && !self.is_dry_run {
            DISCOVERY_ATTEMPTS
        } else {
            1
        };
        while !self.resources.contains_key(&key) {
            attempts -= 1;
            match self
                .api
                .discover(&key.0)
                .await?
                .unwrap_or_default()
                .remove(&key.1)
            {
                None if attempts > 0 => tokio::time::sleep(DISCOVERY_INTERVAL).await,
                found => drop(self.resources.insert(key.clone(), found)),
            }
        }
        Ok(self.resources[&key].clone())
    }

    /// Imports an object and reports the result. Returns the object instead if it has changed and must be tried again.
    async fn import(&mut self, mut item: Item) -> Result<Option<Item>> {
        let name = describe(&item.object);
        let Some(resource) = self.resource(&item.object).await? else {
            match self.is_dry_run && self.is_custom(&item.object) {
                true => self.results.add(
                    IMPORTED,
                    &name,
                    "not validated, because its CRD does not exist yet",
                ),
                false => self.results.add(
                    REJECTED,
                    &name,
                    &format!(
                        "the target does not serve this kind in {}",
                        meta::api_version(&item.object)
                    ),
                ),
            }
            return Ok(None);
        };

        let path = format!(
            "{}/{}",
            resource.path(meta::namespace(&item.object)),
            escape(meta::name(&item.object))
        );
        let (result, mut reply) = match self.api.get(&path).await? {
            Err((404, _)) => match self.create(&resource, &item.object).await? {
                Err((409, _)) => (EXISTS, self.api.get(&path).await?),
                reply => (IMPORTED, reply),
            },
            reply => (EXISTS, reply),
        };
        if let (Ok(stored), false) = (&reply, self.is_dry_run) {
            self.uids.insert(item.uid.clone(), meta::uid(stored).into());
            if meta::owner_references(stored).len() < item.owners.len() {
                self.orphans.push(Orphan {
                    name: name.clone(),
                    path: path.clone(),
                    owners: item.owners.clone(),
                });
            }
            reply = self
                .complete(&resource, &path, &item.object, stored, result == IMPORTED)
                .await?;
        }

        if let Err((_, error)) = reply {
            let Some(note) = trireme_import::release_allocations(&mut item.object, &error) else {
                self.results.add(REJECTED, &name, &error);
                return Ok(None);
            };
            item.notes.push(note.into());
            return Ok(Some(item));
        }

        let spec = &item.object["spec"];
        match Stage::of(&item.object) {
            Stage::Definitions => self.custom_kinds.extend(
                spec["group"]
                    .as_str()
                    .map(String::from)
                    .zip(spec["names"]["kind"].as_str().map(String::from)),
            ),
            Stage::Namespaces if self.is_dry_run && result == IMPORTED => self
                .absent_namespaces
                .extend([meta::name(&item.object).into()]),
            _ => {}
        }

        self.results.add(
            result,
            &name,
            &if result == IMPORTED {
                item.notes.join("; ")
            } else {
                String::new()
            },
        );
        Ok(None)
    }

    async fn create(&mut self, resource: &Resource, object: &Value) -> Result<Reply> {
        if !self.is_dry_run {
            return self
                .api
                .send("POST", &resource.path(meta::namespace(object)), object)
                .await;
        }
        let mut object = object.clone();
        if self.absent_namespaces.contains(meta::namespace(&object)) {
            meta::set_namespace(&mut object, "default");
        }
        Ok(
            match self
                .api
                .send(
                    "POST",
                    &format!("{}?dryRun=All", resource.path(meta::namespace(&object))),
                    &object,
                )
                .await?
            {
                // Admission misses the objects that a real run would have created first.
                Err((403 | 404 | 409, _)) => Ok(object),
                reply => reply,
            },
        )
    }

    /// Adds what a create cannot: a custom resource's status, and the settings of objects that every cluster has.
    async fn complete(
        &mut self,
        resource: &Resource,
        path: &str,
        object: &Value,
        stored: &Value,
        is_new: bool,
    ) -> Result<Reply> {
        let is_built_in = trireme_model::kinds::Kinds::built_in()
            .find_kind(meta::api_version(object), meta::kind(object))
            .is_some();
        // A new object can have a default status.
        let has_status = !is_new && stored["status"].is_object();
        if !is_built_in && resource.has_status && object["status"].is_object() && !has_status {
            return self
                .api
                .send(
                    "PATCH",
                    &format!("{path}/status"),
                    &json!({"status": object["status"]}),
                )
                .await;
        }

        let mut patch = json!({});
        if is_built_in && matches!(meta::kind(object), "Namespace" | "ServiceAccount") {
            for field in ["labels", "annotations"] {
                let entries = object["metadata"][field].as_object().into_iter().flatten();
                entries
                    .filter(|(key, _)| stored["metadata"][field][key].is_null())
                    .for_each(|(key, value)| patch["metadata"][field][key] = value.clone());
            }
            let fields = ["imagePullSecrets", "automountServiceAccountToken"].into_iter();
            fields
                .filter(|it| stored[it].is_null() && !object[it].is_null())
                .for_each(|it| patch[it] = object[it].clone());
        }

        if patch == json!({}) {
            Ok(Ok(patch))
        } else {
            self.api.send("PATCH", path, &patch).await
        }
    }

    /// Sets the owner references of the objects whose owners all exist by now.
    async fn restore_owners(&mut self) -> Result<()> {
        for orphan in std::mem::take(&mut self.orphans) {
            let mapped = orphan.owners.iter().cloned().map(|mut owner| {
                owner["uid"] = json!(self.uids.get(owner["uid"].as_str()?)?);
                Some(owner)
            });
            let Some(owners) = mapped.collect::<Option<Vec<_>>>() else {
                self.orphans.push(orphan);
                continue;
            };
            match self
                .api
                .send(
                    "PATCH",
                    &orphan.path,
                    &json!({"metadata": {"ownerReferences": owners}}),
                )
                .await?
            {
                // An owner can prune its old revisions at once.
                Ok(_) | Err((404, _)) => {}
                Err((_, error)) => self.results.add(
                    REJECTED,
                    &orphan.name,
                    &format!("failed to set its owners: {error}"),
                ),
            }
        }
        Ok(())
    }
}
