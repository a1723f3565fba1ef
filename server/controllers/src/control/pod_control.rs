//! Pod operations shared by the workload controllers: adopting, releasing, creating from a template and deleting.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{self as core, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use trireme_model::import_hold;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Propagation};

use super::ownership::{self, Claim, claim};
use crate::digest::{fnv1a, mix, name_suffix};
use crate::encoding::object_value;
use crate::pod::{Pod, is_placeholder};
use crate::view::View;

/// Maximum length of the prefix of a generated name: 63 (the limit for label values and hostnames) minus the 5
/// characters of the random suffix.
const MAX_GENERATED_BASE_LENGTH: usize = 58;

/// A workload that owns pods, and the name of the controller that reconciles the workload.
#[derive(Clone, Copy)]
pub(super) struct Parent<'a> {
    pub controller: &'static str,
    pub kind: &'static Kind,
    pub metadata: &'a ObjectMeta,
}

impl<'a> Parent<'a> {
    pub fn name(&self) -> &'a str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn namespace(&self) -> &'a str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// Returns true if the workload is being deleted, in which case it does not adopt, create or delete pods.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Returns the workload's pods, including matching orphans that it is about to adopt. Adds writes to `plan` that
    /// adopt those orphans, and that release pods that the selector no longer matches.
    ///
    /// When the workload's import hold has ended, this also deletes its placeholder pods. Their replacements pass the
    /// admission webhooks that did not run during the hold.
    pub fn claim_pods<'v>(
        &self,
        view: &'v View,
        selector: &LabelSelector,
        adopts: impl Fn(&Pod) -> bool,
        plan: &mut Plan,
    ) -> Vec<&'v Arc<Pod>> {
        let uid = self.metadata.uid.as_deref().unwrap_or_default();
        let name = self.controller;
        let kind = self.kind;
        let owner = self.metadata;
        let mut pods = Vec::new();
        for pod in view.pods_of(uid).chain(view.orphan_pods(self.namespace())) {
            let object = &pod.metadata;
            match claim(owner, self.is_terminating(), selector, object, pod.labels()) {
                Claim::Owned if is_placeholder(pod) && !import_hold::is_held(owner) => {
                    plan.push(self.delete("the workload's import hold has ended".to_owned(), pod));
                    pods.push(pod);
                }
                Claim::Owned => pods.push(pod),
                Claim::Adopt if !adopts(pod) => {}
                Claim::Adopt => {
                    plan.push(ownership::adopt(name, kind, owner, kinds::POD, object));
                    pods.push(pod);
                }
                Claim::Release => {
                    plan.push(ownership::release(name, kind, owner, kinds::POD, object));
                }
                Claim::Ignore => {}
            }
        }
        pods
    }

    /// Builds an unnamed pod from the template.
    pub fn pod(&self, template: Option<&PodTemplateSpec>) -> Pod {
        let template = template.cloned().unwrap_or_default();
        let mut metadata = template.metadata.unwrap_or_default();
        // Only the workload decides whether its pods are held, or a template could make it replace them forever.
        if import_hold::is_held(self.metadata) {
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.insert(
                import_hold::ANNOTATION.to_owned(),
                import_hold::PLACEHOLDER.to_owned(),
            );
        } else if let Some(annotations) = &mut metadata.annotations {
            annotations.remove(import_hold::ANNOTATION);
        }

        Pod::from(core::Pod {
            metadata: ObjectMeta {
                namespace: Some(self.namespace().to_owned()),
                labels: metadata.labels,
                annotations: metadata.annotations,
                finalizers: metadata.finalizers,
                owner_references: Some(vec![ownership::controller_reference(
                    self.kind,
                    self.metadata,
                )]),
                ..ObjectMeta::default()
            },
            spec: template.spec,
            status: None,
        })
    }

    pub fn create(&self, reason: String, pod: &Pod) -> Intent {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let action = Action::Create {
            kind: kinds::POD.clone(),
            namespace: self.namespace().to_owned(),
            object: object_value(pod),
        };
        Intent::new(self.controller, reason, action)
            .with_event(self.normal("SuccessfulCreate", format!("Created pod: {name}")))
            .with_failure_event(self.warning("FailedCreate", "Error creating: "))
    }

    pub fn delete(&self, reason: String, pod: &Pod) -> Intent {
        let key = ObjectKey::of(&pod.metadata);
        let event = self.normal("SuccessfulDelete", format!("Deleted pod: {}", key.name));
        let action = Action::Delete {
            kind: kinds::POD.clone(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            resource_version: None,
            grace_seconds: None,
            propagation: Propagation::Background,
        };
        Intent::new(self.controller, reason, action)
            .with_event(event)
            .with_failure_event(self.warning("FailedDelete", "Error deleting: "))
    }

    pub fn normal(&self, reason: &'static str, message: impl Into<String>) -> EventRecord {
        EventRecord::normal(self.kind, self.metadata, reason, message)
    }

    pub fn warning(&self, reason: &'static str, message: impl Into<String>) -> EventRecord {
        EventRecord::warning(self.kind, self.metadata, reason, message)
    }
}

/// Generates random pod names that are not in use.
pub(super) struct NameGenerator<'v> {
    view: &'v View,
    namespace: String,
    random: u64,
    generated: BTreeSet<String>,
}

impl<'v> NameGenerator<'v> {
    pub fn new(view: &'v View, parent: &Parent<'_>, seed: u64) -> NameGenerator<'v> {
        let identity = parent.metadata.uid.as_deref().unwrap_or_default();
        NameGenerator {
            view,
            namespace: parent.namespace().to_owned(),
            random: mix(seed ^ fnv1a(identity.as_bytes())),
            generated: BTreeSet::new(),
        }
    }

    /// Gives the pod a generated name that starts with `base`.
    pub fn assign(&mut self, pod: &mut Pod, base: &str) {
        let mut base = format!("{base}-");
        base.truncate(MAX_GENERATED_BASE_LENGTH);
        let name = loop {
            let name = format!("{base}{}", name_suffix(self.random));
            self.random = mix(self.random);
            let key = ObjectKey::new(self.namespace.clone(), name.clone());
            if self.view.pod(&key).is_none() && self.generated.insert(name.clone()) {
                break name;
            }
        };
        pod.metadata.generate_name = Some(base);
        pod.metadata.name = Some(name);
    }
}

/// Returns the number of the batch (wave) in which the `index`-th new pod is created. As in Kubernetes' slow start, the
/// batches contain 1, 2, 4 pods and so on.
pub(super) fn slow_start_wave(index: usize) -> u32 {
    (index + 1).ilog2()
}

/// Returns a planned write (intent) that removes a finalizer from a pod.
pub(super) fn without_finalizer(
    controller: &'static str,
    reason: String,
    pod: &Pod,
    finalizer: &str,
) -> Intent {
    ownership::without_finalizer(controller, reason, kinds::POD, &pod.metadata, finalizer)
}
