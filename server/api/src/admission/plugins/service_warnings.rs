//! Admission warnings for Services whose selector or target ports match no workload.
//!
//! Manifests often list a Service before its pods, so it is normal for a new Service to select nothing. A new Service
//! therefore gets a selector warning only if there is a sign that the selector is wrong: the namespace has a workload
//! that declares ports and that no Service selects. Problems that persist are reported in the Service's status
//! condition and in events.

use std::collections::BTreeMap;

use trireme_model::kinds::{
    CRON_JOB, DAEMON_SET, DEPLOYMENT, JOB, POD, REPLICA_SET, REPLICATION_CONTROLLER, SERVICE,
    STATEFUL_SET,
};
use trireme_model::service_targets::{self, Problem, Source};
use trireme_model::status::Status;
use trireme_model::typed::Typed;
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::{Store, Stored};

/// Maximum number of pods and workloads that admission scans to check a Service's selector and ports. In a larger
/// namespace, the client gets no warning, and problems are reported only in the Service's status condition.
const MAX_SCANNED_OBJECTS: usize = 2000;

pub(super) struct Warnings;

impl BuiltinPlugin for Warnings {
    fn name(&self) -> &'static str {
        "ServiceWarnings"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.writes_main_resource() && *review.kind() == *SERVICE
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let routing_fields = |service: &Value| {
            let spec = &service["spec"];
            ["type", "selector", "ports"].map(|field| spec[field].clone())
        };
        let old = review.old().map(routing_fields);
        if old.as_ref() == Some(&routing_fields(review.object())) {
            return Ok(());
        }
        let lookup = Lookup {
            store: &review.context().store,
            namespace: review.namespace(),
        };
        // Errors while computing a warning are ignored, so that they do not fail the write.
        let found = lookup.warnings(review.object(), old.is_none());
        for warning in found.unwrap_or_default() {
            review.warn(warning);
        }
        Ok(())
    }
}

/// Looks up objects in the Service's namespace.
struct Lookup<'a> {
    store: &'a Store,
    namespace: &'a str,
}

impl Lookup<'_> {
    fn warnings(&self, service: &Value, is_new: bool) -> Result<Vec<String>, Status> {
        let mut found = Vec::new();
        // Return no warnings for a malformed Service, because schema validation rejects it.
        let Ok(typed) = Typed::read(service.clone()) else {
            return Ok(found);
        };
        let Some(selector) = service_targets::selector(&typed) else {
            return Ok(found);
        };

        // Usually a workload matches. To find it, decode only the objects that mention the selector's labels.
        let labels: Vec<String> = selector
            .iter()
            .map(|(key, value)| format!("\"{key}\":\"{value}\""))
            .collect();
        let is_correct = |sources: &[Source]| service_targets::problems(&typed, sources).is_empty();
        if self
            .sources(&labels, is_correct)?
            .is_none_or(|sources| is_correct(&sources))
        {
            return Ok(found);
        }

        let Some(sources) = self.sources(&[], |_| false)? else {
            return Ok(found);
        };
        for problem in service_targets::problems(&typed, &sources) {
            let message = match problem {
                Problem::Port(message) => {
                    found.push(message);
                    continue;
                }
                Problem::Selector(message) => message,
            };
            let others = self.selectors(meta::name(service))?;
            let likely_target = sources
                .iter()
                .find(|source| source.is_likely_target(selector, &others));
            match likely_target {
                Some(source) => found.push(format!(
                    "spec.selector: {message}; the intended target may be {}, which no Service selects and which has {}",
                    source.name,
                    source.labels_for(selector)
                )),
                None if is_new => {}
                None => found.push(format!("spec.selector: {message}")),
            }
        }
        Ok(found)
    }

    /// Returns the pods and pod templates in the namespace whose JSON contains all of `texts`, or `None` if the namespace
    /// has too many. Reads no further kinds once the result `is_enough`.
    fn sources(
        &self,
        texts: &[String],
        is_enough: impl Fn(&[Source]) -> bool,
    ) -> Result<Option<Vec<Source>>, Status> {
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
        let mut sources = Vec::new();
        let mut scanned = 0;
        for (kind, pointer) in kinds {
            if is_enough(&sources) {
                break;
            }
            let (all, _) = self.store.read_prefix(&kind.prefix(Some(self.namespace)))?;
            scanned += all.len();
            if scanned > MAX_SCANNED_OBJECTS {
                return Ok(None);
            }

            for kv in &all {
                let json = std::str::from_utf8(&kv.value).unwrap_or_default();
                if !texts.iter().all(|text| json.contains(text)) {
                    continue;
                }
                let object = Stored::new(kv).decode_partial()?;
                let is_finished = matches!(
                    object["status"]["phase"].as_str(),
                    Some("Succeeded" | "Failed")
                );
                let owners = object["metadata"]["ownerReferences"].as_array();
                // Skip a workload that has an owner, such as a Deployment's ReplicaSet, because the owner's pod
                // template already describes the same pods.
                let is_owned = *kind != *POD && owners.is_some_and(|all| !all.is_empty());
                if is_finished || is_owned {
                    continue;
                }
                let name = format!("{} {}", kind.kind(), meta::name(&object));
                // A pod has the same `metadata` and `spec` fields as a pod template, so both are read in the same way.
                let template = object.pointer(pointer).cloned().unwrap_or_default();
                sources.extend(Source::read(name, template));
            }
        }
        Ok(Some(sources))
    }

    /// Returns the selectors of the other Services in the namespace.
    fn selectors(&self, own_name: &str) -> Result<Vec<BTreeMap<String, String>>, Status> {
        let (all, _) = self
            .store
            .read_prefix(&SERVICE.prefix(Some(self.namespace)))?;
        let mut selectors = Vec::new();
        for kv in &all {
            let mut service = Stored::new(kv).decode_partial()?;
            if meta::name(&service) != own_name {
                let selector = service["spec"]["selector"].take();
                selectors.extend(serde_json::from_value(selector).ok());
            }
        }
        Ok(selectors)
    }
}
