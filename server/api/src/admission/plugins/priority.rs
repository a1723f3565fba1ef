//! Priority admission plugin: resolves a new pod's priority from its PriorityClass, and validates PriorityClass writes.

use trireme_model::kinds::{POD, PRIORITY_CLASS};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::kinds::SYSTEM_CLASSES;

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};
use crate::storage::store::{Store, Stored};

const NAME: &str = "Priority";

pub(super) struct Priority;

/// The admission plugin for PriorityClass objects. It protects the system classes from deletion, and allows at most one
/// class with `globalDefault: true`.
pub(super) struct PriorityClasses;

impl BuiltinPlugin for Priority {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        (review.creates() || review.writes_main_resource()) && *review.kind() == *POD
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if !review.creates() {
            let old = review.old().map(|old| old["spec"].clone());
            preserve_priority(&mut review.object["spec"], &old.unwrap_or_default());
            return Ok(());
        }
        let store = &review.context().store;
        let pod = &mut review.object;
        let name = pod["spec"]["priorityClassName"].as_str().unwrap_or("");
        let class = if name.is_empty() {
            default_class(store)?
        } else {
            let class = store.read_value(&PRIORITY_CLASS.key("", name))?;
            let unknown = || {
                let message = format!("no PriorityClass with name {name} was found");
                Status::forbidden(POD, meta::name(pod), &message)
            };
            Some(class.ok_or_else(unknown)?)
        };
        prioritize(pod, class.as_ref())
    }
}

impl BuiltinPlugin for PriorityClasses {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        *review.kind() == *PRIORITY_CLASS
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let name = review.name();
        if review.operation() == Operation::Delete {
            if !SYSTEM_CLASSES.iter().any(|(known, ..)| *known == name) {
                return Ok(());
            }
            let message = "this is a system priority class and cannot be deleted";
            return Err(Status::forbidden(PRIORITY_CLASS, name, message));
        }
        if review.object()["globalDefault"] != true {
            return Ok(());
        }
        // Two concurrent writes can both pass this check and create two default classes. In that case, the class with
        // the lower priority value is used as the default.
        match default_class(&review.context().store)? {
            Some(other) if meta::name(&other) != name => {
                let other = meta::name(&other);
                let message = format!(
                    "PriorityClass {other} is already marked as default. Only one default can exist"
                );
                Err(Status::forbidden(PRIORITY_CLASS, name, &message))
            }
            _ => Ok(()),
        }
    }
}

/// Preserves the computed priority fields when an update omits them.
fn preserve_priority(spec: &mut Value, old: &Value) {
    for field in ["priority", "preemptionPolicy"] {
        if spec[field].is_null() && !old[field].is_null() {
            spec[field] = old[field].clone();
        }
    }
}

fn default_class(store: &Store) -> Result<Option<Value>, Status> {
    let mut found: Option<Value> = None;
    for kv in store.read_prefix(&PRIORITY_CLASS.prefix(None))?.0 {
        // This runs for every new pod, and most classes lack the field.
        if memchr::memmem::find(&kv.value, b"\"globalDefault\"").is_none() {
            continue;
        }
        let class = Stored::new(&kv).value()?;
        let is_lower = |other: &Value| class["value"].as_i64() < other["value"].as_i64();
        if class["globalDefault"] == true && found.as_ref().is_none_or(is_lower) {
            found = Some(class);
        }
    }
    Ok(found)
}

/// Sets the pod's priority and preemption policy from its PriorityClass. Rejects the pod if it specifies values that
/// differ from the PriorityClass.
fn prioritize(pod: &mut Value, class: Option<&Value>) -> Result<(), Status> {
    let value = class.and_then(|class| class["value"].as_i64()).unwrap_or(0);
    let policy = class.and_then(|class| class["preemptionPolicy"].as_str());
    let policy = policy.unwrap_or("PreemptLowerPriority");
    let name = meta::name(pod).to_owned();
    let reject = |specified: String, computed: &dyn std::fmt::Display| {
        let message = format!(
            "the {specified} must not be provided in pod spec; priority admission controller computed {computed} from \
             the given PriorityClass name"
        );
        Err(Status::forbidden(POD, &name, &message))
    };
    let Some(spec) = pod.get_mut("spec").and_then(Value::as_object_mut) else {
        return Ok(());
    };

    let specified = spec.get("priority").and_then(Value::as_i64);
    if let Some(specified) = specified.filter(|specified| *specified != value) {
        return reject(format!("integer value of priority ({specified})"), &value);
    }
    let specified = spec.get("preemptionPolicy").and_then(Value::as_str);
    if let Some(specified) = specified.filter(|specified| *specified != policy) {
        return reject(
            format!("string value of PreemptionPolicy ({specified})"),
            &policy,
        );
    }

    spec.insert("priority".to_owned(), value.into());
    spec.insert("preemptionPolicy".to_owned(), policy.into());
    if let Some(class) = class {
        spec.insert("priorityClassName".to_owned(), meta::name(class).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn update_preserves_omitted_priority_fields() {
        let old = json!({"priority": 0, "preemptionPolicy": "Never"});
        let mut spec = json!({"preemptionPolicy": "Other"});
        preserve_priority(&mut spec, &old);
        assert_eq!(spec, json!({"priority": 0, "preemptionPolicy": "Other"}));
    }

    #[test]
    fn priority_comes_from_the_class() {
        let class = json!({"metadata": {"name": "gold"}, "value": 7, "preemptionPolicy": "Never"});
        let mut pod = json!({"spec": {}});
        prioritize(&mut pod, Some(&class)).unwrap();
        let expected = json!({"spec": {"priority": 7, "preemptionPolicy": "Never", "priorityClassName": "gold"}});
        assert_eq!(pod, expected);
        prioritize(&mut pod, Some(&class)).unwrap();
        assert_eq!(pod, expected);
        for wrong in [
            json!({"spec": {"priority": 8}}),
            json!({"spec": {"preemptionPolicy": "PreemptLowerPriority"}}),
        ] {
            let rejection = prioritize(&mut wrong.clone(), Some(&class)).unwrap_err();
            assert_eq!(rejection.code, 403);
        }
        let mut pod = json!({"spec": {}});
        prioritize(&mut pod, None).unwrap();
        assert_eq!(
            pod,
            json!({"spec": {"priority": 0, "preemptionPolicy": "PreemptLowerPriority"}})
        );
    }
}
