//! The stages of admission that go by other objects: a namespace that ends takes nothing new, what may be in use is protected,
//! and quotas are kept.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_model::quota::{Amounts, Quota, Subject, Tally, read, selects, usage, write};
use trireme_model::typed::Typed;
use trireme_model::volumes::{CLAIM_PROTECTION, VOLUME_PROTECTION};

use super::{Id, Refusal, World};

fn quota(stored: &Value) -> Quota {
    Quota::read(stored.clone()).expect("the API stores what parses")
}

impl World {
    /// What becomes of a new object; or why there is none.
    pub(super) fn admit_new(&mut self, kind: &Kind, object: &mut Value) -> Result<(), Refusal> {
        if kind.is_namespaced() {
            let namespace = meta::namespace(object);
            let home = self.get(kinds::NAMESPACE, "", namespace);
            if meta::deletion_timestamp(home.ok_or(Refusal::NotFound)?).is_some() {
                let why = format!("namespace {namespace} is being terminated");
                return Err(Refusal::Forbidden(why));
            }
        }
        for (protected, finalizer) in [
            (kinds::PERSISTENT_VOLUME_CLAIM, CLAIM_PROTECTION),
            (kinds::PERSISTENT_VOLUME, VOLUME_PROTECTION),
        ] {
            let mut finalizers = meta::finalizers(object);
            if kind == protected && !finalizers.iter().any(|it| it == finalizer) {
                finalizers.push(finalizer.to_owned());
                meta::set_finalizers(object, &finalizers);
            }
        }
        self.charge(kind, object)
    }

    /// Adds a new object to what its namespace's quotas say to be in use.
    fn charge(&mut self, kind: &Kind, object: &Value) -> Result<(), Refusal> {
        let mut charged: Vec<(Id, Value)> = Vec::new();
        for (id, stored) in &self.objects {
            if id.0 != *kinds::RESOURCE_QUOTA || id.1.namespace != meta::namespace(object) {
                continue;
            }
            let known = quota(stored);
            let spec = known.spec.unwrap_or_default();
            let status = known.status.unwrap_or_default();
            let more = Subject::read(kind, object, |subject| {
                selects(&spec, subject).then(|| usage(kind, subject, self.now))
            });
            let hard = read(status.hard.as_ref());
            let mut more: Amounts = more.ok().flatten().unwrap_or_default();
            more.retain(|name, amount| hard.contains_key(name) && !amount.is_zero());
            let mut used = read(status.used.as_ref());
            for (name, amount) in &more {
                let Some(known) = used.get_mut(name) else {
                    let why = format!("nobody has counted {name} of quota {} yet", id.1.name);
                    return Err(Refusal::Forbidden(why));
                };
                *known = known.add(*amount);
                if *known > hard[name] {
                    let why = format!("quota {} leaves no more {name}", id.1.name);
                    return Err(Refusal::Forbidden(why));
                }
            }
            if !more.is_empty() {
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

    /// Counts anew what a quota's status says to be in use: who writes it may not have been told of the newest objects.
    pub(super) fn recount(&self, stored: &mut Value) {
        let known = quota(stored);
        let spec = known.spec.unwrap_or_default();
        let hard = known.status.unwrap_or_default().hard.unwrap_or_default();
        let mut tally = Tally::new(&spec, hard.keys().map(String::as_str));
        for kind in &Kinds::built_in().followed() {
            if !kind.is_namespaced() || !tally.follows(kind) {
                continue;
            }
            let of_kind = self.all(kind).into_iter();
            for object in of_kind.filter(|it| meta::namespace(it) == meta::namespace(stored)) {
                Subject::read(kind, object, |subject| tally.add(kind, subject, self.now))
                    .expect("the API stores what parses");
            }
        }
        stored["status"]["used"] = json!(write(&tally.used()));
    }
}
