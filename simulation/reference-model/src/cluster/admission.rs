//! The simulated API server's admission plugins, for those plugins that read other objects: NamespaceLifecycle,
//! StorageObjectInUseProtection and ResourceQuota.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_model::quota::{
    Amounts, ExtendedUsage, Quota, Subject, Tally, read, selects, usage, write,
};
use trireme_model::typed::Typed;
use trireme_model::volumes::{CLAIM_PROTECTION, VOLUME_PROTECTION};

use super::{Id, Rejection, World};

fn quota(stored: &Value) -> Quota {
    Quota::read(stored.clone()).expect("objects stored by the API should parse")
}

impl World {
    /// Runs the admission plugins on a new object, which they may mutate or reject.
    pub(super) fn admit_new(&mut self, kind: &Kind, object: &mut Value) -> Result<(), Rejection> {
        if kind.is_namespaced() {
            let namespace = meta::namespace(object);
            let namespace_object = self.get(kinds::NAMESPACE, "", namespace);
            if meta::deletion_timestamp(namespace_object.ok_or(Rejection::NotFound)?).is_some() {
                let reason = format!("namespace {namespace} is being terminated");
                return Err(Rejection::Forbidden(reason));
            }
        }
        for (protected, finalizer) in [
            (kinds::PERSISTENT_VOLUME_CLAIM, CLAIM_PROTECTION),
            (kinds::PERSISTENT_VOLUME, VOLUME_PROTECTION),
        ] {
            let mut finalizers = meta::finalizers(object);
            if kind == protected && !finalizers.iter().any(|other| other == finalizer) {
                finalizers.push(finalizer.to_owned());
                meta::set_finalizers(object, &finalizers);
            }
        }
        self.charge(kind, object)
    }

    /// Adds a new object's usage to the quotas of its namespace, and rejects the object if it would exceed any quota.
    fn charge(&mut self, kind: &Kind, object: &Value) -> Result<(), Rejection> {
        let mut charged: Vec<(Id, Value)> = Vec::new();
        for (id, stored) in self.entries(kinds::RESOURCE_QUOTA) {
            if id.1.namespace != meta::namespace(object) {
                continue;
            }
            let current = quota(stored);
            let spec = current.spec.unwrap_or_default();
            let status = current.status.unwrap_or_default();
            let requested = Subject::read(kind, object, |subject| {
                selects(&spec, subject).then(|| usage(kind, subject, self.now))
            });
            let hard = read(status.hard.as_ref());
            let mut requested: Amounts = requested.ok().flatten().unwrap_or_default();
            requested.retain(|name, amount| hard.contains_key(name) && !amount.is_zero());

            let mut used = read(status.used.as_ref());
            for (name, amount) in &requested {
                let Some(current) = used.get_mut(name) else {
                    let reason = format!(
                        "usage of {name} in quota {} has not been calculated yet",
                        id.1.name
                    );
                    return Err(Rejection::Forbidden(reason));
                };
                *current = current.add(*amount);
                if *current > hard[name] {
                    let reason = format!("exceeded quota {} for {name}", id.1.name);
                    return Err(Rejection::Forbidden(reason));
                }
            }

            if !requested.is_empty() {
                let mut quota = stored.clone();
                quota["status"]["used"] = json!(write(&used));
                charged.push((id.clone(), quota));
            }
        }

        for (id, quota) in charged {
            self.store(id, quota);
        }
        Ok(())
    }

    /// Recalculates `status.used` of a ResourceQuota, because the controller that writes this field may not have seen
    /// the latest objects.
    pub(super) fn recount(&self, stored: &mut Value) {
        let current = quota(stored);
        let spec = current.spec.unwrap_or_default();
        let hard = current.status.unwrap_or_default().hard.unwrap_or_default();
        let mut tally = Tally::new(&spec, hard.keys().map(String::as_str));
        for kind in &Kinds::built_in().watchable() {
            if !kind.is_namespaced() || !tally.track(kind) {
                continue;
            }
            let of_kind = self.all(kind).into_iter();
            for object in
                of_kind.filter(|object| meta::namespace(object) == meta::namespace(stored))
            {
                Subject::read(kind, object, |subject| tally.add(kind, subject, self.now))
                    .expect("objects stored by the API should parse");
            }
        }
        if tally.counts_extended_usage() {
            tally.add_amounts(self.extended_usage(meta::namespace(stored)));
        }
        stored["status"]["used"] = json!(write(&tally.used()));
    }

    fn extended_usage(&self, namespace: &str) -> Amounts {
        let mut extended = ExtendedUsage::default();
        for kind in [kinds::DEVICE_CLASS, kinds::POD, kinds::RESOURCE_CLAIM] {
            for object in self.all(kind) {
                if !kind.is_namespaced() || meta::namespace(object) == namespace {
                    extended
                        .add_object(kind, object.clone(), self.now)
                        .expect("objects stored by the API should parse");
                }
            }
        }
        extended.take_used()
    }
}
