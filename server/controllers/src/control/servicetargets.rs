//! Service target controller: reports Services whose selector or target port matches no pod. It sets a condition on the
//! Service while the problem lasts, and emits an event when the problem first appears.

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::kinds::{self, Kind};
use trireme_model::service_targets::{self, Problem, Source};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan};

use super::servicecondition::{DesiredCondition, conditions};
use super::{Controller, backend, is_namespace_terminating};
use crate::encoding::object_value;
use crate::labels::{Labels, map_selects};
use crate::pod::is_finished;
use crate::view::{Object, Store, TemplateRef, View, in_namespace};

const NAME: &str = "service-target-controller";
/// Condition type: no pod matches the Service's selector.
const SELECTOR_ERROR: &str = "SelectorError";
/// Condition type: the selected pods have no port with the name in `targetPort`.
const PORT_ERROR: &str = "TargetPortError";
/// How long after a Service's creation the controller waits before it reports problems with the Service. Many manifests
/// create the Service before its pods.
const GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(10);

pub(crate) struct ServiceTargetController;

/// Returns a workload's pod template.
fn template(object: &Object) -> Option<TemplateRef<'_>> {
    let typed = match object {
        Object::Deployment(deployment) => return deployment.template().map(TemplateRef::Compact),
        Object::ReplicaSet(set) => return set.template().map(TemplateRef::Compact),
        Object::StatefulSet(set) => &set.spec.as_ref()?.template,
        Object::DaemonSet(set) => &set.spec.as_ref()?.template,
        Object::ReplicationController(controller) => controller.spec.as_ref()?.template.as_ref()?,
        Object::Job(job) => &job.spec.as_ref()?.template,
        Object::CronJob(cron_job) => &cron_job.spec.job_template.spec.as_ref()?.template,
        _ => return None,
    };
    Some(TemplateRef::Typed(typed))
}

/// Returns the pod template of a top-level workload, if `selector` matches it. Returns `None` for an owned workload, such
/// as a Deployment's ReplicaSet: its template may be outdated, and the owner's template describes the future pods.
fn source(object: &Object, selector: &Labels) -> Option<Source> {
    let owners = object.metadata().owner_references.iter().flatten();
    if owners.count() > 0 {
        return None;
    }
    let is_selected =
        |template: &TemplateRef<'_>| map_selects(selector, template.labels().as_deref());
    let template = template(object).filter(is_selected)?.decode();
    let name = format!("{} {}", object.kind().kind(), object.key().name);
    let spec = template.spec.as_ref()?;
    Some(Source::new(name, template.metadata.as_ref(), spec))
}

/// Returns the workloads in a namespace.
fn workloads(view: &View, namespace: &str) -> Vec<Object> {
    fn of<T: Send + Sync + 'static>(
        all: &Store<T>,
        namespace: &str,
        object: fn(Arc<T>) -> Object,
    ) -> Vec<Object> {
        let all = all.in_namespace(namespace);
        all.map(|(_, workload)| object(workload.clone())).collect()
    }
    let objects = &view.objects;
    [
        of(&objects.deployments, namespace, Object::Deployment),
        of(&objects.stateful_sets, namespace, Object::StatefulSet),
        of(&objects.daemon_sets, namespace, Object::DaemonSet),
        of(&objects.replica_sets, namespace, Object::ReplicaSet),
        of(
            &objects.replication_controllers,
            namespace,
            Object::ReplicationController,
        ),
        of(&objects.jobs, namespace, Object::Job),
        of(&objects.cron_jobs, namespace, Object::CronJob),
    ]
    .concat()
}

/// Returns the problems of a Service whose selector matches no pod, or whose named target port no selected pod has. The
/// pod templates of workloads are checked as well as existing pods, so a Service whose workload is scaled to zero is
/// not reported.
fn target_errors(view: &View, namespace: &str, service: &Service) -> Vec<Problem> {
    let Some(selector) = backend::selector(service) else {
        return Vec::new();
    };
    // The labels of a source only decide whether the Service selects it, and it selects all these pods.
    let selected = ObjectMeta {
        labels: Some(selector.clone()),
        ..ObjectMeta::default()
    };
    let pods = view.pods_labelled(namespace, selector).into_iter();
    let pods = pods.filter(|pod| !is_finished(pod)).filter_map(|pod| {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let spec = pod.spec.as_deref()?;
        Some(Source::new(format!("pod {name}"), Some(&selected), spec))
    });
    let mut pod_sources: Vec<Source> = pods.collect();
    let errors = service_targets::problems(service, &pod_sources);
    if errors.is_empty() {
        return errors;
    }
    let workloads = workloads(view, namespace);
    pod_sources.extend(
        workloads
            .iter()
            .filter_map(|workload| source(workload, selector)),
    );
    service_targets::problems(service, &pod_sources)
}

fn to_condition(error: Problem) -> DesiredCondition {
    let (type_, reason, message) = match error {
        Problem::Selector(message) => (SELECTOR_ERROR, "NoPodSelected", message),
        Problem::Port(message) => (PORT_ERROR, "NoSuchPort", message),
    };
    DesiredCondition {
        type_,
        is_true: true,
        reason,
        message,
    }
}

impl Controller for ServiceTargetController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::SERVICE {
            return after.map(Object::key).into_iter().collect();
        }
        if kind == kinds::POD {
            return backend::affected_services(view, kind, before, after);
        }
        let old = before.and_then(template);
        let new = after.and_then(template);
        let Some(object) = before.or(after).filter(|_| old != new) else {
            return Vec::new();
        };
        let namespace = object.key().namespace.clone();
        let labelled = [old, new].into_iter().flatten();
        let labelled: Vec<_> = labelled.filter_map(TemplateRef::labels).collect();
        in_namespace(&view.objects.services, &namespace)
            .filter(|(_, service)| {
                let selector = backend::selector(service);
                selector.is_some_and(|selector| {
                    labelled.iter().any(|pod| map_selects(selector, Some(pod)))
                })
            })
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(service) = view.service(key) else {
            return plan;
        };
        let metadata = &service.metadata;
        // The deletion of a namespace removes the pods before their Services.
        if metadata.deletion_timestamp.is_some() || is_namespace_terminating(view, &key.namespace) {
            return plan;
        }

        let mut errors = target_errors(view, &key.namespace, service);
        // Report only the first error, because several bad ports usually have the same cause.
        errors.truncate(1);
        let old = service.status.as_ref();
        let old = old.and_then(|status| status.conditions.as_ref());
        let age = metadata.creation_timestamp.as_ref();
        let age = age.map_or(GRACE_PERIOD, |at| view.now().duration_since(at.0));
        if !errors.is_empty() && age < GRACE_PERIOD {
            plan.requeue(GRACE_PERIOD - age);
            return plan;
        }

        let desired: Vec<DesiredCondition> = errors.into_iter().map(to_condition).collect();
        let reported = desired.first().cloned();
        let new = conditions(view, service, &[SELECTOR_ERROR, PORT_ERROR], desired);
        if old == new.as_ref() {
            return plan;
        }

        let mut updated = Service::clone(service);
        updated.status.get_or_insert_default().conditions = new;
        let reason = match &reported {
            Some(condition) => format!("Service {key} has no backends: {}", condition.message),
            None => format!("Service {key} has backends again"),
        };
        let mut intent = Intent::new(
            NAME,
            reason,
            Action::UpdateStatus {
                kind: kinds::SERVICE.clone(),
                object: object_value(&updated),
            },
        );
        if let Some(condition) = reported {
            intent = intent.with_event(EventRecord::warning(
                kinds::SERVICE,
                metadata,
                condition.reason,
                format!("Service has no backends: {}", condition.message),
            ));
        }
        plan.push(intent);
        plan
    }
}
