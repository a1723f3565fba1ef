//! Warnings for Services that lead nowhere, as far as it can be known at once.
//!
//! Many manifests have a Service before its pods, so that nobody answers to a new one's selector says little. It says more
//! where pods listen that no Service leads to. What stays wrong is told by the Service's condition and events.

use std::collections::BTreeMap;

use trireme_model::kinds::{
    CRON_JOB, DAEMON_SET, DEPLOYMENT, JOB, POD, REPLICA_SET, REPLICATION_CONTROLLER, SERVICE,
    STATEFUL_SET,
};
use trireme_model::status::Status;
use trireme_model::targets::{self, Fault, Source};
use trireme_model::typed::Typed;
use trireme_model::{Value, meta};

use crate::admission::InnerStage;
use crate::admission::review::Review;
use crate::storage::store::{Store, Stored};

/// Most objects of a namespace that are looked through on a write; in larger ones the condition alone tells.
const SCAN_MAX: usize = 2000;

pub(super) struct Warnings;

impl InnerStage for Warnings {
    fn name(&self) -> &'static str {
        "ServiceWarnings"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        review.writes_whole() && *review.kind() == *SERVICE
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let leads = |service: &Value| {
            let spec = &service["spec"];
            ["type", "selector", "ports"].map(|field| spec[field].clone())
        };
        let old = review.old().map(leads);
        if old.as_ref() == Some(&leads(review.object())) {
            return Ok(());
        }
        let names = Names {
            store: &review.context().store,
            namespace: review.namespace(),
        };
        // No write is refused for a warning, nor for one that cannot be found out.
        let found = names.warnings(review.object(), old.is_none());
        for warning in found.unwrap_or_default() {
            review.warn(warning);
        }
        Ok(())
    }
}

/// What there is beside the Service.
struct Names<'a> {
    store: &'a Store,
    namespace: &'a str,
}

impl Names<'_> {
    fn warnings(&self, service: &Value, is_new: bool) -> Result<Vec<String>, Status> {
        let mut found = Vec::new();
        // What is no Service is refused by its schema.
        let Ok(typed) = Typed::read(service.clone()) else {
            return Ok(found);
        };
        let (Some(selector), Some(sources)) = (targets::selector(&typed), self.sources()?) else {
            return Ok(found);
        };
        for fault in targets::faults(&typed, &sources) {
            let why = match fault {
                Fault::Port(why) => {
                    found.push(why);
                    continue;
                }
                Fault::Selector(why) => why,
            };
            let others = self.selectors(meta::name(service))?;
            let meant = sources.iter().find(|it| it.is_left_out(selector, &others));
            match meant {
                Some(source) => found.push(format!(
                    "spec.selector: {why}; no Service leads to {}, which has {}",
                    source.name,
                    source.shown(selector)
                )),
                None if is_new => {}
                None => found.push(format!("spec.selector: {why}")),
            }
        }
        Ok(found)
    }

    /// All pods of the namespace and all that makes some; `None` where there are too many.
    fn sources(&self) -> Result<Option<Vec<Source>>, Status> {
        let kinds = [
            (DEPLOYMENT, "/spec/template"),
            (STATEFUL_SET, "/spec/template"),
            (DAEMON_SET, "/spec/template"),
            (REPLICA_SET, "/spec/template"),
            (REPLICATION_CONTROLLER, "/spec/template"),
            (JOB, "/spec/template"),
            (CRON_JOB, "/spec/jobTemplate/spec/template"),
            (POD, ""),
        ];
        let (mut sources, mut seen) = (Vec::new(), 0);
        for (kind, place) in kinds {
            let (all, _) = self.store.read_prefix(&kind.prefix(Some(self.namespace)))?;
            seen += all.len();
            if seen > SCAN_MAX {
                return Ok(None);
            }
            for kv in &all {
                let object = Stored::new(kv).value()?;
                let ended = matches!(
                    object["status"]["phase"].as_str(),
                    Some("Succeeded" | "Failed")
                );
                let owners = object["metadata"]["ownerReferences"].as_array();
                // What is made by another one of these is spoken for by it.
                let made = *kind != *POD && owners.is_some_and(|all| !all.is_empty());
                if ended || made {
                    continue;
                }
                let name = format!("{} {}", kind.kind(), meta::name(&object));
                // A pod has all that a template has.
                let template = object.pointer(place).cloned().unwrap_or_default();
                sources.extend(Source::read(name, template));
            }
        }
        Ok(Some(sources))
    }

    /// How the other Services of the namespace select.
    fn selectors(&self, own: &str) -> Result<Vec<BTreeMap<String, String>>, Status> {
        let (all, _) = self
            .store
            .read_prefix(&SERVICE.prefix(Some(self.namespace)))?;
        let mut selectors = Vec::new();
        for kv in &all {
            let mut service = Stored::new(kv).value()?;
            if meta::name(&service) != own {
                let selector = service["spec"]["selector"].take();
                selectors.extend(serde_json::from_value(selector).ok());
            }
        }
        Ok(selectors)
    }
}
