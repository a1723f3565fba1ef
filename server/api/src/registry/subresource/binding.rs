//! `pods/binding` and the legacy `bindings` resource: assign a pod to a node, at most once.

use serde_json::{Value, json};
use trireme_model::kinds::POD;
use trireme_model::status::{FieldError, Status};
use trireme_model::{meta, schema, validate};
use trireme_state::Txn;

use crate::admission::{Feedback, Operation, Options};
use crate::registry::verb::create::{check_type_of, set_request_namespace};
use crate::registry::verb::guaranteed_update::{Proposal, guaranteed_update};
use crate::registry::verb::{Caller, Outcome, check_preconditions};
use crate::request::clock;
use crate::request::params::WriteOptions;
use crate::request::route::Target;

pub(crate) async fn bind(
    caller: &Caller<'_>,
    target: &Target,
    binding: Value,
    options: &WriteOptions,
) -> Result<Outcome, Status> {
    caller.authorize("create", target, None).await?;
    apply_binding(caller, target, binding, options).await
}

/// Handles a POST to the `bindings` collection, where only the body names the pod.
pub(crate) async fn post(
    caller: &Caller<'_>,
    target: &Target,
    mut binding: Value,
    options: &WriteOptions,
) -> Result<Outcome, Status> {
    caller.authorize("create", target, None).await?;
    set_request_namespace(target, &mut binding)?;
    let name = meta::name(&binding).to_owned();
    if name.is_empty() {
        let error = FieldError::required("metadata.name", "name or generateName is required");
        return Err(Status::invalid_kind("", "Binding", "", vec![error]));
    }
    let pod = Target {
        subresource: POD.subresource("binding"),
        ..Target::object(POD, target.namespace(), &name)
    };
    apply_binding(caller, &pod, binding, options).await
}

async fn apply_binding(
    caller: &Caller<'_>,
    target: &Target,
    mut binding: Value,
    options: &WriteOptions,
) -> Result<Outcome, Status> {
    check_type_of("v1", "Binding", &binding)?;
    schema::check_type(
        "io.k8s.api.core.v1.Binding",
        "v1",
        &mut binding,
        Vec::new(),
        schema::FieldValidation::Ignore,
    )?;
    set_request_namespace(target, &mut binding)?;

    let name = meta::name(&binding);
    if !name.is_empty() && name != target.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }

    let (binding, feedback) = super::admit(caller, target, options, binding).await?;
    let to = |field: &str| {
        binding
            .get("target")
            .and_then(|to| to.get(field))
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_owned()
    };
    let node = to("name");
    let mut errors = Vec::new();
    if !matches!(to("kind").as_str(), "" | "Node") {
        errors.push(FieldError::not_supported(
            "target.kind",
            to("kind"),
            &["Node"],
        ));
    }

    if node.is_empty() {
        errors.push(FieldError::required("target.name", ""));
    }
    let metadata = &binding["metadata"];
    validate::metadata::labels(&metadata["labels"], "metadata.labels", &mut errors);
    validate::metadata::annotations(
        &metadata["annotations"],
        "metadata.annotations",
        &mut errors,
    );
    if !errors.is_empty() {
        return Err(Status::invalid_kind("", "Binding", &target.name, errors));
    }

    let mut write = caller.write(target, Operation::Create, Options::Write(options));
    write.allows_partial_pod =
        meta::labels(&binding).is_empty() && meta::annotations(&binding).is_empty();
    guaranteed_update(caller.registry, &write, |_, pod| {
        check_preconditions(
            &target.kind,
            pod,
            meta::uid(&binding),
            meta::resource_version(&binding),
        )?;
        let mut object = assign(target, pod, &node, clock::now())?;
        copy_metadata(&binding, &mut object);
        let proposal = Proposal::Put {
            object,
            txn: Txn::default(),
        };
        Ok((proposal, Feedback::default()))
    })
    .await?;
    Ok(super::success(target, feedback))
}

/// Copies the Binding's labels and annotations to the pod. Schedulers pass their decisions to device plugins this way.
fn copy_metadata(binding: &Value, pod: &mut Value) {
    for (key, value) in meta::labels(binding) {
        meta::set_label(pod, &key, &value);
    }
    for (key, value) in meta::annotations(binding) {
        meta::set_annotation(pod, &key, &value);
    }
}

/// Returns the pod as it is once it is bound to `node`.
fn assign(target: &Target, pod: &Value, node: &str, now: jiff::Timestamp) -> Result<Value, Status> {
    let conflict = |message: String| Err(Status::conflict(&target.kind, &target.name, &message));
    if meta::deletion_timestamp(pod).is_some() {
        return conflict(format!(
            "pod {} is being deleted, cannot be assigned to a host",
            target.name
        ));
    }

    let bound = pod
        .get("spec")
        .and_then(|spec| spec.get("nodeName"))
        .and_then(Value::as_str)
        .unwrap_or("");
    if !bound.is_empty() {
        return conflict(format!(
            "pod {} is already assigned to node {bound:?}",
            target.name
        ));
    }

    let gates = pod
        .get("spec")
        .and_then(|spec| spec.get("schedulingGates"))
        .and_then(Value::as_array);
    if gates.is_some_and(|gates| !gates.is_empty()) {
        return conflict(format!(
            "pod {} has non-empty .spec.schedulingGates",
            target.name
        ));
    }

    let mut new = pod.clone();
    new["spec"]["nodeName"] = node.into();
    // Release the capacity that preemption reserved on the nominated node.
    if let Some(status) = new["status"].as_object_mut() {
        status.remove("nominatedNodeName");
    }

    set_scheduled_condition(&mut new, now);
    Ok(new)
}

/// Sets the `PodScheduled` condition.
fn set_scheduled_condition(pod: &mut Value, now: jiff::Timestamp) {
    let condition = json!({
        "type": "PodScheduled",
        "status": "True",
        "lastProbeTime": null,
        "lastTransitionTime": meta::timestamp(now),
    });
    let status = &mut pod["status"];
    match status.get_mut("conditions").and_then(Value::as_array_mut) {
        Some(conditions) => {
            conditions.retain(|one| one.get("type") != condition.get("type"));
            conditions.push(condition);
        }
        None => status["conditions"] = json!([condition]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_bound_once() {
        let target = Target::object(POD, "a", "x");
        let pod = json!({"metadata": {"name": "x"}, "spec": {}, "status": {"nominatedNodeName": "n2",
            "conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]}});
        let now = jiff::Timestamp::UNIX_EPOCH;
        let object = assign(&target, &pod, "n1", now).unwrap();
        assert_eq!(object["spec"]["nodeName"], "n1");
        assert_eq!(object["status"].get("nominatedNodeName"), None);
        let conditions = object["status"]["conditions"].as_array().unwrap();
        assert_eq!(
            (conditions.len(), &conditions[0]["status"]),
            (1, &json!("True"))
        );
        assert_eq!(
            assign(&target, &object, "n2", now)
                .err()
                .map(|status| status.code),
            Some(409)
        );
        let gated = json!({"spec": {"schedulingGates": [{"name": "g"}]}});
        assert_eq!(
            assign(&target, &gated, "n1", now)
                .err()
                .map(|status| status.code),
            Some(409)
        );
    }
}
