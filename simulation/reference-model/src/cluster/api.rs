//! The model API server, with Kubernetes' rules for preconditions, deletion and `metadata.generation`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use trireme_controllers::{Action, Change, Intent, ObjectKey, Subresource};
use trireme_model::kinds::{self, Kind};
use trireme_model::status::FieldError;
use trireme_model::{dra, meta, metallb};
use trireme_rules::kinds::KindRules;
use trireme_rules::{defaults, schema, strategy, validate};

use super::{Id, Rejection, World, at, is_terminated, is_terminating};

/// Checks an object against its schema and applies the defaults, as the API server does before validation.
fn admit(kind: &Kind, object: &mut Value) -> Result<(), Rejection> {
    schema::check(kind, object, schema::FieldValidation::Strict)
        .map_err(|status| Rejection::Invalid(vec![status.message]))?;
    defaults::apply(kind, object);
    Ok(())
}

fn reject_if_invalid(errors: Vec<FieldError>) -> Result<(), Rejection> {
    if errors.is_empty() {
        return Ok(());
    }
    Err(Rejection::Invalid(
        errors.iter().map(ToString::to_string).collect(),
    ))
}

impl World {
    pub(super) fn id(kind: &Kind, object: &Value) -> Id {
        let key = match kind.is_namespaced() {
            true => ObjectKey::new(meta::namespace(object), meta::name(object)),
            false => ObjectKey::cluster(meta::name(object)),
        };
        (kind.clone(), key)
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

    fn publish(&mut self, kind: &Kind, change: Change) {
        self.pending
            .entry(kind.clone())
            .or_default()
            .push_back((self.revision, change));
    }

    pub fn create(&mut self, kind: &Kind, mut object: Value) -> Result<(), Rejection> {
        let id = Self::id(kind, &object);
        if self.objects.contains_key(&id) {
            return Err(Rejection::AlreadyExists);
        }
        let uid = format!("uid-{}", self.revision + 1);
        if self.validates {
            admit(kind, &mut object)?;
            strategy::prepare_create(kind, &mut object, &uid, self.now);
            reject_if_invalid(validate::create(kind, &object))?;
        }
        if self.admission_plugins {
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

    fn check_preconditions(&self, id: &Id, request_object: &Value) -> Result<Value, Rejection> {
        let current = self.objects.get(id).ok_or(Rejection::NotFound)?;
        for field in ["/metadata/uid", "/metadata/resourceVersion"] {
            let requested = at(request_object, field);
            if !requested.is_null() && requested != at(current, field) {
                return Err(Rejection::Conflict);
            }
        }
        Ok(current.clone())
    }

    fn replace(&mut self, id: Id, current: Value, mut object: Value) {
        object["metadata"]["generation"] = current["metadata"]["generation"].clone();
        if object["spec"] != current["spec"] {
            let generation = current["metadata"]["generation"].as_i64().unwrap_or(1);
            object["metadata"]["generation"] = json!(generation + 1);
        }
        let has_finalizers = !meta::finalizers(&object).is_empty();
        let waits = id.0 == *kinds::NAMESPACE
            || id.0 == *kinds::POD && at(&object, "/metadata/deletionGracePeriodSeconds") != 0;
        if is_terminating(&object) && !has_finalizers && !waits {
            self.erase(&id);
        } else if object != current {
            self.store(id, object);
        }
    }

    pub fn update(&mut self, kind: &Kind, mut object: Value) -> Result<(), Rejection> {
        let id = Self::id(kind, &object);
        let current = self.check_preconditions(&id, &object)?;
        if self.validates {
            admit(kind, &mut object)?;
            strategy::prepare_update(kind, &mut object, &current);
            reject_if_invalid(validate::update(kind, &object, &current))?;
        }
        object["status"] = current["status"].clone();
        if object["status"].is_null() {
            object.as_object_mut().unwrap().remove("status");
        }
        self.replace(id, current, object);
        Ok(())
    }

    pub fn update_status(&mut self, kind: &Kind, object: Value) -> Result<(), Rejection> {
        let id = Self::id(kind, &object);
        let current = self.check_preconditions(&id, &object)?;
        let mut updated = current.clone();
        updated["status"] = object["status"].clone();
        if kind == kinds::DEPLOYMENT
            && let Some(annotations) = object["metadata"].get("annotations")
        {
            updated["metadata"]["annotations"] = annotations.clone();
        }
        if kind == kinds::SERVICE && self.has_address_conflict(&id, &updated) {
            return Err(Rejection::Conflict);
        }
        if kind == kinds::RESOURCE_CLAIM {
            reject_if_invalid(validate::status_update(kind, &updated, &current))?;
            let conflicts = |other| dra::allocation_conflict(&updated, other).is_some();
            if self.all(kind).into_iter().any(conflicts) {
                return Err(Rejection::Conflict);
            }
        }
        if self.admission_plugins && kind == kinds::RESOURCE_QUOTA {
            self.recount(&mut updated);
        }
        self.replace(id, current, updated);
        Ok(())
    }

    /// Returns true if another Service already has one of this Service's load balancer IPs. The real API server
    /// prevents such conflicts by reserving a storage key for each IP in the same transaction as the status update.
    fn has_address_conflict(&self, id: &Id, service: &Value) -> bool {
        let own_ips = metallb::allocated_ips(service);
        let mut others = self
            .entries(kinds::SERVICE)
            .filter(|(other, _)| *other != id);
        others.any(|(_, other)| {
            let allocated = metallb::allocated_ips(other);
            own_ips.iter().any(|address| allocated.contains(address))
        })
    }

    pub fn patch(&mut self, kind: &Kind, key: ObjectKey, patch: &Value) -> Result<(), Rejection> {
        let id = (kind.clone(), key);
        let current = self.check_preconditions(&id, patch)?;
        let mut updated = current.clone();
        json_patch::merge(&mut updated, patch);
        self.replace(id, current, updated);
        Ok(())
    }

    pub fn delete(
        &mut self,
        kind: &Kind,
        key: ObjectKey,
        grace: Option<u64>,
        propagation: &str,
    ) -> Result<(), Rejection> {
        let id = (kind.clone(), key);
        let mut object = self.objects.get(&id).cloned().ok_or(Rejection::NotFound)?;
        if !is_terminating(&object) {
            kind.rules().prepare_delete(&mut object, self.now);
        }

        let mut finalizers = meta::finalizers(&object);
        match propagation {
            "Foreground" => finalizers.push("foregroundDeletion".to_owned()),
            "Orphan" => finalizers.push("orphan".to_owned()),
            _ => {}
        }

        // Graceful termination applies only to pods that are bound to a node, have not terminated, and are deleted with
        // a nonzero grace period.
        let immediately = kind != kinds::POD
            || grace == Some(0)
            || at(&object, "/spec/nodeName").is_null()
            || is_terminated(&object);
        if immediately && finalizers.is_empty() && kind != kinds::NAMESPACE {
            self.erase(&id);
            return Ok(());
        }

        if !is_terminating(&object) {
            object["metadata"]["deletionTimestamp"] = json!(self.now.to_string());
            if kind == kinds::POD && immediately {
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
            // A finalizer prevents the object from being removed, but this delete request still sets the object's grace
            // period to zero.
            object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
            self.store(id, object);
        }
        Ok(())
    }

    pub(super) fn execute(&mut self, intent: &Intent) -> Result<(), Rejection> {
        for absent in &intent.absent {
            if let Some(found) = self.get(&absent.kind, &absent.namespace, &absent.name)
                && (absent.uid.is_empty() || meta::uid(found) == absent.uid)
            {
                return Err(Rejection::Conflict);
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
                // A patch of the `scale` subresource needs no special handling. It is applied directly to the object,
                // where it sets `spec.replicas`.
                self.patch(kind, ObjectKey::new(namespace, name), &patch)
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
                let key = ObjectKey::new(namespace, name);
                let mut request_object = json!({"metadata": {"uid": uid}});
                if let Some(version) = resource_version {
                    request_object["metadata"]["resourceVersion"] = json!(version);
                }
                self.check_preconditions(&(kind.clone(), key.clone()), &request_object)?;
                self.delete(kind, key, *grace_seconds, propagation.as_str())
            }
            Action::Bind {
                namespace,
                name,
                uid,
                node,
            } => {
                let id = (kinds::POD.clone(), ObjectKey::new(namespace, name));
                let current = self.check_preconditions(&id, &json!({"metadata": {"uid": uid}}))?;
                let bound = !at(&current, "/spec/nodeName").is_null();
                if bound || is_terminating(&current) {
                    return Err(Rejection::Conflict);
                }
                let mut object = current;
                object["spec"]["nodeName"] = json!(node);
                *self.binds.entry(uid.clone()).or_default() += 1;
                self.store(id, object);
                Ok(())
            }
            Action::FinalizeNamespace { object, .. } => {
                let id = Self::id(kinds::NAMESPACE, object);
                self.check_preconditions(&id, object)?;
                // Check again that the namespace is empty before removing it, because the namespace controller's cache
                // may not contain the latest objects.
                let mut left = self.objects.keys();
                if left.any(|(_, key)| key.namespace == id.1.name) {
                    return Err(Rejection::Conflict);
                }
                self.erase(&id);
                Ok(())
            }
            Action::FinalizeCrd {
                objects,
                name,
                patch,
            } => {
                // Check again that no custom resources of the CRD remain before removing its finalizer, because the
                // controller's cache may not contain the latest objects.
                let mut left = self.objects.keys();
                if left.any(|(kind, _)| Some(kind) == objects.as_ref()) {
                    return Err(Rejection::Conflict);
                }
                let key = ObjectKey::cluster(name);
                self.patch(kinds::CUSTOM_RESOURCE_DEFINITION, key, patch)
            }
            Action::PopulateTokenSecret {
                namespace,
                name,
                uid,
                account,
                annotations,
                ca_pem,
                ..
            } => {
                let key = ObjectKey::new(namespace, name);
                let data = [("token", account), ("ca.crt", ca_pem)];
                let data = data.map(|(entry, text)| (entry, BASE64_STANDARD.encode(text)));
                let patch = json!({
                    "metadata": {"uid": uid, "annotations": annotations},
                    "data": BTreeMap::from(data),
                });
                self.patch(kinds::SECRET, key, &patch)
            }
            Action::SignCsr { request } => {
                let mut request = request.clone();
                request["status"]["certificate"] = BASE64_STANDARD.encode("a certificate").into();
                self.update_status(kinds::CERTIFICATE_SIGNING_REQUEST, request)
            }
            Action::Record => Ok(()),
        }
    }
}
