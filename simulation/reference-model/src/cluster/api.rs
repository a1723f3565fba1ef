//! The API: objects with Kubernetes' rules of precondition, deletion and generation.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value, json};
use trireme_controllers::{Action, Change, Intent, ObjectKey, Subresource};
use trireme_model::kinds::{self, Kind};
use trireme_model::status::FieldError;
use trireme_model::{defaults, devices, metallb, schema, strategy, validate};

use super::{Id, Refusal, World, at};

pub(crate) fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().unwrap().remove(key);
        } else {
            merge(&mut target[key.as_str()], value);
        }
    }
}

/// What the API does with an object before it judges it.
fn admit(kind: &Kind, object: &mut Value) -> Result<(), Refusal> {
    schema::check(kind, object, schema::FieldValidation::Strict)
        .map_err(|status| Refusal::Invalid(vec![status.message]))?;
    defaults::apply(kind, object);
    Ok(())
}

/// Whether it is a pod that runs no more.
pub(super) fn has_ended(object: &Value) -> bool {
    matches!(
        at(object, "/status/phase").as_str(),
        Some("Succeeded" | "Failed")
    )
}

fn judge(faults: Vec<FieldError>) -> Result<(), Refusal> {
    if faults.is_empty() {
        return Ok(());
    }
    Err(Refusal::Invalid(
        faults.iter().map(ToString::to_string).collect(),
    ))
}

impl World {
    pub(super) fn id(kind: &Kind, object: &Value) -> Id {
        let namespace = if kind.is_namespaced() {
            at(object, "/metadata/namespace")
        } else {
            json!("")
        };
        let text = |value: Value| value.as_str().unwrap_or_default().to_owned();
        (
            kind.clone(),
            ObjectKey::new(text(namespace), text(at(object, "/metadata/name"))),
        )
    }

    pub(super) fn store(&mut self, id: Id, mut object: Value) {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        self.publish(&id.0, Change::Upsert(object.clone()));
        self.objects.insert(id, object);
    }

    pub(super) fn erase(&mut self, id: &Id) {
        self.revision += 1;
        self.objects.remove(id);
        self.publish(&id.0, Change::Delete(id.1.clone()));
    }

    pub(super) fn publish(&mut self, kind: &Kind, change: Change) {
        self.pending
            .entry(kind.clone())
            .or_default()
            .push_back((self.revision, change));
    }

    pub fn create(&mut self, kind: &Kind, mut object: Value) -> Result<(), Refusal> {
        let id = Self::id(kind, &object);
        if self.objects.contains_key(&id) {
            return Err(Refusal::AlreadyExists);
        }
        let uid = format!("uid-{}", self.revision + 1);
        if self.admits {
            admit(kind, &mut object)?;
            strategy::prepare_create(kind, &mut object, &uid, self.now);
            judge(validate::create(kind, &object))?;
        }
        if self.stages {
            self.admit_new(kind, &mut object)?;
        }
        object["metadata"]["uid"] = json!(uid);
        object["metadata"]["generation"] = json!(1);
        object["metadata"]["creationTimestamp"] = json!(self.now.to_string());
        if kind == kinds::POD && object.get("status").is_none() {
            object["status"] = json!({"phase": "Pending"});
        }
        if kind == kinds::NAMESPACE {
            object["spec"] = json!({"finalizers": ["kubernetes"]});
            object["status"] = json!({"phase": "Active"});
        }
        self.store(id, object);
        Ok(())
    }

    fn checked(&self, id: &Id, sent: &Value) -> Result<Value, Refusal> {
        let known = self.objects.get(id).ok_or(Refusal::NotFound)?;
        for field in ["/metadata/uid", "/metadata/resourceVersion"] {
            let wanted = at(sent, field);
            if !wanted.is_null() && wanted != at(known, field) {
                return Err(Refusal::Conflict);
            }
        }
        Ok(known.clone())
    }

    fn replace(&mut self, id: Id, known: Value, mut object: Value) {
        object["metadata"]["generation"] = known["metadata"]["generation"].clone();
        if object["spec"] != known["spec"] {
            let generation = known["metadata"]["generation"].as_i64().unwrap_or(1);
            object["metadata"]["generation"] = json!(generation + 1);
        }
        let leaving = !at(&object, "/metadata/deletionTimestamp").is_null();
        let held = at(&object, "/metadata/finalizers")
            .as_array()
            .is_some_and(|it| !it.is_empty());
        let waits = id.0 == *kinds::NAMESPACE
            || id.0 == *kinds::POD && at(&object, "/metadata/deletionGracePeriodSeconds") != 0;
        if leaving && !held && !waits {
            self.erase(&id);
        } else if object != known {
            self.store(id, object);
        }
    }

    pub fn update(&mut self, kind: &Kind, mut object: Value) -> Result<(), Refusal> {
        let id = Self::id(kind, &object);
        let known = self.checked(&id, &object)?;
        if self.admits {
            admit(kind, &mut object)?;
            strategy::prepare_update(kind, &mut object, &known);
            judge(validate::update(kind, &object, &known))?;
        }
        object["status"] = known["status"].clone();
        if object["status"].is_null() {
            object.as_object_mut().unwrap().remove("status");
        }
        self.replace(id, known, object);
        Ok(())
    }

    pub fn update_status(&mut self, kind: &Kind, object: Value) -> Result<(), Refusal> {
        let id = Self::id(kind, &object);
        let known = self.checked(&id, &object)?;
        let mut updated = known.clone();
        updated["status"] = object["status"].clone();
        if kind == kinds::SERVICE && self.is_taken(&id, &updated) {
            return Err(Refusal::Conflict);
        }
        if kind == kinds::RESOURCE_CLAIM {
            judge(validate::status_update(kind, &updated, &known))?;
            if self
                .all(kind)
                .iter()
                .any(|other| devices::clash(&updated, other).is_some())
            {
                return Err(Refusal::Conflict);
            }
        }
        if self.stages && kind == kinds::RESOURCE_QUOTA {
            self.recount(&mut updated);
        }
        self.replace(id, known, updated);
        Ok(())
    }

    /// Whether another Service has an address that this one is to have: each is a key, taken with the status.
    fn is_taken(&self, id: &Id, service: &Value) -> bool {
        let wanted = metallb::held(service);
        let others = self.objects.iter();
        let mut others = others.filter(|(other, _)| other.0 == *kinds::SERVICE && *other != id);
        others.any(|(_, other)| {
            let held = metallb::held(other);
            wanted.iter().any(|address| held.contains(address))
        })
    }

    pub fn patch(&mut self, kind: &Kind, key: ObjectKey, patch: &Value) -> Result<(), Refusal> {
        let id = (kind.clone(), key);
        let known = self.checked(&id, patch)?;
        let mut updated = known.clone();
        merge(&mut updated, patch);
        self.replace(id, known, updated);
        Ok(())
    }

    pub fn delete(
        &mut self,
        kind: &Kind,
        key: ObjectKey,
        grace: Option<u64>,
        propagation: &str,
    ) -> Result<(), Refusal> {
        let id = (kind.clone(), key);
        let mut object = self.objects.get(&id).cloned().ok_or(Refusal::NotFound)?;
        if at(&object, "/metadata/deletionTimestamp").is_null() {
            kind.rules().prepare_delete(&mut object, self.now);
        }
        let mut finalizers: Vec<Value> = at(&object, "/metadata/finalizers")
            .as_array()
            .cloned()
            .unwrap_or_default();
        match propagation {
            "Foreground" => finalizers.push(json!("foregroundDeletion")),
            "Orphan" => finalizers.push(json!("orphan")),
            _ => {}
        }
        // Nothing is left to wind down.
        let at_once = kind != kinds::POD
            || grace == Some(0)
            || at(&object, "/spec/nodeName").is_null()
            || has_ended(&object);
        if at_once && finalizers.is_empty() && kind != kinds::NAMESPACE {
            self.erase(&id);
            return Ok(());
        }
        if at(&object, "/metadata/deletionTimestamp").is_null() {
            object["metadata"]["deletionTimestamp"] = json!(self.now.to_string());
            if kind == kinds::POD && at_once {
                object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
            }
            if !finalizers.is_empty() {
                object["metadata"]["finalizers"] = json!(finalizers);
            }
            if kind == kinds::NAMESPACE {
                object["status"]["phase"] = json!("Terminating");
            }
            self.store(id, object);
        } else if grace == Some(0) && at(&object, "/metadata/deletionGracePeriodSeconds") != 0 {
            // Somebody's finalizer keeps it; its grace is over all the same.
            object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
            self.store(id, object);
        }
        Ok(())
    }

    pub(super) fn execute(&mut self, intent: &Intent) -> Result<(), Refusal> {
        for absent in &intent.absent {
            let id = (
                absent.kind.clone(),
                ObjectKey::new(absent.namespace.clone(), absent.name.clone()),
            );
            if let Some(found) = self.objects.get(&id)
                && (absent.uid.is_empty() || at(found, "/metadata/uid") == absent.uid.as_str())
            {
                return Err(Refusal::Conflict);
            }
        }
        match &intent.action {
            Action::Create { kind, object, .. } => self.create(kind, object.clone()),
            Action::Update { kind, object } => self.update(kind, object.clone()),
            Action::UpdateStatus { kind, object } => self.update_status(kind, object.clone()),
            Action::Patch {
                kind,
                namespace,
                name,
                subresource,
                patch,
            } => {
                let mut patch = patch.clone();
                if *subresource == Subresource::Status {
                    patch = json!({"metadata": patch["metadata"], "status": patch["status"]});
                }
                // The scale's replicas are the object's.
                self.patch(
                    kind,
                    ObjectKey::new(namespace.clone(), name.clone()),
                    &patch,
                )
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
                let key = ObjectKey::new(namespace.clone(), name.clone());
                let mut sent = json!({"metadata": {"uid": uid}});
                if let Some(version) = resource_version {
                    sent["metadata"]["resourceVersion"] = json!(version);
                }
                self.checked(&(kind.clone(), key.clone()), &sent)?;
                self.delete(kind, key, *grace_seconds, propagation.as_str())
            }
            Action::Bind {
                namespace,
                name,
                uid,
                node,
            } => {
                let id = (
                    kinds::POD.clone(),
                    ObjectKey::new(namespace.clone(), name.clone()),
                );
                let known = self.checked(&id, &json!({"metadata": {"uid": uid}}))?;
                let bound = !at(&known, "/spec/nodeName").is_null();
                if bound || !at(&known, "/metadata/deletionTimestamp").is_null() {
                    return Err(Refusal::Conflict);
                }
                let mut object = known;
                object["spec"]["nodeName"] = json!(node);
                *self.binds.entry(uid.clone()).or_default() += 1;
                self.store(id, object);
                Ok(())
            }
            Action::FinalizeNamespace { object, .. } => {
                let id = Self::id(kinds::NAMESPACE, object);
                self.checked(&id, object)?;
                // Whoever decided it may not have been told of the newest ones, so the executor looks.
                let mut left = self.objects.keys();
                if left.any(|(_, key)| key.namespace == id.1.name) {
                    return Err(Refusal::Conflict);
                }
                self.erase(&id);
                Ok(())
            }
            Action::FinalizeDefinition {
                objects,
                name,
                patch,
            } => {
                // As above.
                let mut left = self.objects.keys();
                if left.any(|(kind, _)| Some(kind) == objects.as_ref()) {
                    return Err(Refusal::Conflict);
                }
                let key = ObjectKey::cluster(name);
                self.patch(kinds::CUSTOM_RESOURCE_DEFINITION, key, patch)
            }
            Action::FillToken {
                namespace,
                name,
                uid,
                account,
                annotations,
                ca_pem,
                ..
            } => {
                let key = ObjectKey::new(namespace.clone(), name.clone());
                let data = [("token", account), ("ca.crt", ca_pem)];
                let data = data.map(|(entry, text)| (entry, BASE64_STANDARD.encode(text)));
                let patch = json!({
                    "metadata": {"uid": uid, "annotations": annotations},
                    "data": BTreeMap::from(data),
                });
                self.patch(kinds::SECRET, key, &patch)
            }
            Action::Certify { request } => {
                let mut request = request.clone();
                request["status"]["certificate"] = BASE64_STANDARD.encode("a certificate").into();
                self.update_status(kinds::CERTIFICATE_SIGNING_REQUEST, request)
            }
            Action::Record => Ok(()),
        }
    }
}
