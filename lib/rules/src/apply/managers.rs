//! Field managers: parsing, updating and serializing `metadata.managedFields`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::status::abbreviated;

use super::set::FieldSet;

/// Maximum number of `Update` managers per object, as in Kubernetes. Above this limit, the oldest managers are merged
/// into a single entry, so that `managedFields` does not grow with every new client name.
pub const MAX_UPDATE_MANAGERS: usize = 10;

/// Name of the `managedFields` entry into which the oldest `Update` entries are merged when an object has too many of
/// them.
pub const ANCIENT_CHANGES: &str = "ancient-changes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Apply,
    Update,
}

/// The identity of a field manager.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Manager {
    pub name: String,
    pub operation: Operation,
    pub subresource: String,
    /// The API version that an `Update` manager wrote with. It is empty for an `Apply` manager, which counts as the
    /// same manager in every API version.
    pub api_version: String,
}

impl Manager {
    pub fn applier(name: &str, subresource: &str) -> Manager {
        Manager {
            name: name.to_string(),
            operation: Operation::Apply,
            subresource: subresource.to_string(),
            api_version: String::new(),
        }
    }

    pub fn updater(name: &str, subresource: &str, api_version: &str) -> Manager {
        Manager {
            name: name.to_string(),
            operation: Operation::Update,
            subresource: subresource.to_string(),
            api_version: api_version.to_string(),
        }
    }

    /// Formats the manager for a conflict message.
    pub fn describe(&self) -> String {
        let mut text = format!("{:?}", abbreviated(&self.name));
        if !self.subresource.is_empty() {
            text.push_str(&format!(
                " with subresource {:?}",
                abbreviated(&self.subresource)
            ));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", abbreviated(&self.api_version)));
        }
        text
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ownership {
    pub set: FieldSet,
    pub api_version: String,
    pub time: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Managers(pub BTreeMap<Manager, Ownership>);

impl Managers {
    pub fn read(object: &Value) -> Managers {
        Managers::from_entries(entries(object))
    }

    pub fn from_entries(entries: &[Value]) -> Managers {
        let mut managers = BTreeMap::new();
        for entry in entries {
            let text = |field: &str| entry[field].as_str().unwrap_or_default().to_string();
            let operation = match entry["operation"].as_str() {
                Some("Apply") => Operation::Apply,
                Some("Update") => Operation::Update,
                _ => continue,
            };
            let manager = Manager {
                name: text("manager"),
                operation,
                subresource: text("subresource"),
                api_version: match operation {
                    Operation::Apply => String::new(),
                    Operation::Update => text("apiVersion"),
                },
            };
            let ownership = Ownership {
                set: FieldSet::from_json(&entry["fieldsV1"]),
                api_version: text("apiVersion"),
                time: text("time"),
            };
            managers.insert(manager, ownership);
        }
        Managers(managers)
    }

    /// Returns true if `self` and `other` record the same field ownership, ignoring timestamps.
    pub fn same_fields(&self, other: &Managers) -> bool {
        self.0.len() == other.0.len()
            && self.0.iter().all(|(manager, ownership)| {
                other.0.get(manager).is_some_and(|other_ownership| {
                    other_ownership.set == ownership.set
                        && other_ownership.api_version == ownership.api_version
                })
            })
    }

    /// Returns all fields that any manager owns.
    pub fn union(&self) -> FieldSet {
        let mut all = FieldSet::default();
        for ownership in self.0.values() {
            all.union(&ownership.set);
        }
        all
    }

    /// Revokes the ownership of the fields in `set` from every field manager except `keeper`. Managers that then own no
    /// fields are removed.
    pub fn take_from_others(&mut self, keeper: &Manager, set: &FieldSet) {
        for (manager, ownership) in &mut self.0 {
            if manager != keeper {
                ownership.set.difference(set);
            }
        }
        self.0.retain(|_, ownership| !ownership.set.is_empty());
    }

    /// Merges the oldest `Update` managers until at most [`MAX_UPDATE_MANAGERS`] remain.
    fn cap(&mut self) {
        let updaters = self
            .0
            .iter()
            .filter(|(manager, _)| manager.operation == Operation::Update);
        let mut count = updaters.clone().count();
        if count <= MAX_UPDATE_MANAGERS {
            return;
        }

        let mut by_age: Vec<(String, Manager)> = updaters
            .filter(|(manager, _)| manager.name != ANCIENT_CHANGES)
            .map(|(manager, ownership)| (ownership.time.clone(), manager.clone()))
            .collect();
        by_age.sort();
        for (_, oldest) in by_age {
            if count <= MAX_UPDATE_MANAGERS {
                return;
            }
            let Some(ownership) = self.0.remove(&oldest) else {
                continue;
            };
            let ancient = Manager::updater(ANCIENT_CHANGES, "", &oldest.api_version);
            match self.0.get_mut(&ancient) {
                Some(existing) => {
                    existing.set.union(&ownership.set);
                    if ownership.time > existing.time {
                        existing.time = ownership.time;
                    }
                    count -= 1;
                }
                None => {
                    self.0.insert(ancient, ownership);
                }
            }
        }
    }

    /// Writes `metadata.managedFields` in the order that Kubernetes uses: `Apply` entries before `Update` entries, and
    /// each group sorted by time.
    pub fn write(self, object: &mut Value) {
        self.write_with(Vec::new(), object);
    }

    /// Like [`Managers::write`], but also writes the entries of `other` managers, which have not been parsed.
    pub fn write_with(mut self, other: Vec<Value>, object: &mut Value) {
        self.cap();
        let mut entries: Vec<Value> = self
            .0
            .into_iter()
            .map(|(manager, ownership)| {
                let mut entry = json!({
                    "manager": manager.name,
                    "operation": match manager.operation {
                        Operation::Apply => "Apply",
                        Operation::Update => "Update",
                    },
                    "apiVersion": ownership.api_version,
                    "fieldsType": "FieldsV1",
                });
                // Set `fieldsV1` by assignment, because passing it to the `json!` macro would make a deep copy of it.
                entry["fieldsV1"] = ownership.set.into_json();
                if !ownership.time.is_empty() {
                    entry["time"] = ownership.time.into();
                }
                if !manager.subresource.is_empty() {
                    entry["subresource"] = manager.subresource.into();
                }
                entry
            })
            .chain(other)
            .collect();
        entries.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
        meta::set_managed_fields(object, entries);
    }
}

/// Returns the entries of `metadata.managedFields`.
pub(super) fn entries(object: &Value) -> &[Value] {
    let entries = object["metadata"]["managedFields"].as_array();
    entries.map(Vec::as_slice).unwrap_or_default()
}

fn sort_key(entry: &Value) -> [&str; 5] {
    ["operation", "time", "manager", "subresource", "apiVersion"]
        .map(|field| entry[field].as_str().unwrap_or_default())
}
