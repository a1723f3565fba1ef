//! A copy of the committed objects and the running pods, in the form that the controller invariants of [`crate::logic`] read.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::Value;
use trireme_controllers::ObjectKey;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_reference_model::cluster::invariants::{bound_once, not_overcommitted};
use trireme_reference_model::cluster::{Machines, World as Model};
use trireme_state::{Event, EventKind, Revision};

use crate::disk::Disk;
use crate::logic::drive::{Invariant, Workload};
use crate::logic::violation::Violation;
use crate::record::Record;
use crate::scenarios::api;

/// Number of revisions per read, far more than a cluster commits between two reads.
const PAGE_REVISIONS: usize = 1024;

pub struct Mirror {
    /// Only holds the state. Its own controllers never run.
    pub model: Model,
    /// Absent while the workload is set up, and after the first violation.
    pub invariant: Option<Invariant>,
    name: &'static str,
    revision: Revision,
    hidden: BTreeSet<(Kind, ObjectKey)>,
}

impl Mirror {
    pub fn new(workload: &Workload) -> Mirror {
        let mut model = Model::new(0);
        // The checks run between the writes of one decision, which the model does only after a crash.
        model.crashes = 1;
        let tasks = workload.tasks.iter();
        let tasks = tasks.map(|(app, task)| ((*app).to_owned(), *task));
        model.machines = Some(Machines::new(tasks));
        Mirror {
            model,
            invariant: None,
            name: workload.name,
            revision: 0,
            hidden: BTreeSet::new(),
        }
    }

    /// Ignores the existing objects of the kinds that workloads count, such as the Service `kubernetes`.
    pub fn hide_built_in_objects(&mut self) {
        let counted = [
            kinds::SERVICE,
            kinds::ENDPOINTS,
            kinds::ENDPOINT_SLICE,
            kinds::IP_ADDRESS,
            kinds::SERVICE_CIDR,
            kinds::SECRET,
        ];
        let objects = &mut self.model.objects;
        let built_in = objects.extract_if(.., |(kind, _), _| counted.contains(&kind));
        self.hidden = built_in.map(|(id, _)| id).collect();
    }

    /// Copies the new revisions from a server's disk, and checks the state after each.
    pub fn follow(&mut self, disk: &Disk, record: &Record) -> Result<()> {
        let page = disk.with_state(|view| {
            trireme_state::events(view, &[0], &[u8::MAX], self.revision, PAGE_REVISIONS)
        })?;

        for revision in page.revisions {
            self.revision = revision.revision;
            let applied = revision.events.iter().filter_map(|event| self.apply(event));
            if applied.count() > 0 {
                self.check(record);
            }
        }
        Ok(())
    }

    /// Returns `None` for a key that no invariant reads.
    fn apply(&mut self, event: &Event) -> Option<()> {
        let stored = if event.kind == EventKind::Put {
            &event.kv
        } else {
            event.previous.as_ref()?
        };
        let mut object: Value = serde_json::from_slice(&stored.value).ok()?;
        let kind = api::kind_of(&object)
            .ok()
            .filter(|kind| kind != kinds::LEASE)?;
        let key = ObjectKey::new(meta::namespace(&object), meta::name(&object));
        let id = (kind, key);
        let is_recorded_event = id.0 == *kinds::EVENT && object["source"]["component"].is_string();
        if is_recorded_event || self.hidden.contains(&id) {
            return None;
        }

        let old = self.model.objects.remove(&id).unwrap_or_default();
        if event.kind == EventKind::Put {
            if id.0 == *kinds::POD && old["spec"]["nodeName"] != object["spec"]["nodeName"] {
                let uid = meta::uid(&object).into();
                *self.model.binds.entry(uid).or_default() += 1;
            }
            meta::set_resource_version(&mut object, &self.revision.to_string());
            self.model.objects.insert(id, object);
        }
        Some(())
    }

    pub fn check(&mut self, record: &Record) {
        let Some(invariant) = &mut self.invariant else {
            return;
        };
        self.model.now = trireme_client::now();
        let scheduling = bound_once(&self.model).and_then(|()| not_overcommitted(&self.model));
        if let Err(error) = invariant(&self.model).and(scheduling.map_err(Violation::reported)) {
            record.violation(format_args!(
                "{} at revision {}: {error}",
                self.name, self.revision
            ));
            self.invariant = None;
        }
    }
}
