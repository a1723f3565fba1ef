//! Pod Security Admission: enforces the Pod Security Standards selected by a namespace's labels.

mod checks;
mod policy;

use std::collections::BTreeMap;

use trireme_model::kinds::{NAMESPACE, POD};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};
use checks::{Subject, violations};
use policy::{Level, PREFIX, Policy, Standard};

/// Maximum number of existing pods checked when a namespace's enforce level is tightened, as in Kubernetes.
const MAX_PODS_CHECKED: usize = 3000;

pub(super) struct PodSecurity;

impl BuiltinPlugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        if review.operation() == Operation::Delete {
            return false;
        }
        match review.subresource() {
            "" => {
                let kind = review.kind();
                *kind == *NAMESPACE || *kind == *POD || template(review.object()).is_some()
            }
            "ephemeralcontainers" => true,
            _ => false,
        }
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if *review.kind() == *NAMESPACE {
            return admit_namespace(review);
        }
        let is_pod = *review.kind() == *POD;
        if is_pod
            && let Some(old) = review.old()
            && images(old) == images(review.object())
        {
            return Ok(());
        }

        let key = NAMESPACE.key("", review.namespace());
        let Some(stored) = review.context().store.read_cached(&key)? else {
            return Ok(());
        };

        // Most namespaces have no Pod Security labels. Search the raw text first, to avoid parsing those Namespace
        // objects.
        if !std::str::from_utf8(&stored.raw).is_ok_and(|text| text.contains(PREFIX)) {
            return Ok(());
        }

        let (policy, _) = Policy::of(&stored.value()?);
        let object = review.object();
        let subject = match is_pod {
            true => Subject {
                metadata: &object["metadata"],
                spec: &object["spec"],
            },
            false => match template(object) {
                Some(subject) => subject,
                None => return Ok(()),
            },
        };
        if is_pod && let Some(found) = format_violations(policy.enforce, subject) {
            let message = format!("violates PodSecurity \"{}\": {found}", policy.enforce);
            return Err(Status::forbidden(review.kind(), review.name(), &message));
        }

        let would_violate = |standard: Standard| {
            let found = format_violations(standard, subject)?;
            Some(format!("would violate PodSecurity \"{standard}\": {found}"))
        };
        let warning = would_violate(policy.warn);
        let annotation = would_violate(policy.audit);
        if let Some(warning) = warning {
            review.warn(warning);
        }
        if let Some(annotation) = annotation {
            review.add_audit_annotation("pod-security.kubernetes.io/audit-violations", annotation);
        }
        Ok(())
    }
}

/// Returns the pod template of a workload object.
fn template(object: &Value) -> Option<Subject<'_>> {
    let template = object.get("spec")?.get("template")?;
    template.get("spec").map(|spec| Subject {
        metadata: &template["metadata"],
        spec,
    })
}

/// Returns the names and images of a pod's containers. A pod update needs a new Pod Security check only if these
/// change, because no other mutable field of a pod affects the check.
fn images(pod: &Value) -> Vec<(&Value, &Value)> {
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .filter_map(|list| pod["spec"][list].as_array())
        .flatten()
        .map(|container| (&container["name"], &container["image"]))
        .collect()
}

/// Formats the violations as `reason (detail), reason (detail)`. Returns `None` if there are no violations.
fn format_violations(standard: Standard, subject: Subject<'_>) -> Option<String> {
    let found: Vec<String> = violations(standard, subject)
        .into_iter()
        .map(|one| format!("{} ({})", one.reason, one.detail))
        .collect();
    (!found.is_empty()).then(|| found.join(", "))
}

/// Validates a namespace's Pod Security labels. If the enforce level becomes stricter, warns about the existing pods
/// that violate the new level.
fn admit_namespace(review: &mut Review<'_>) -> Result<(), Status> {
    let (policy, errors) = Policy::of(review.object());
    let Some(old) = review.old() else {
        return match errors.is_empty() {
            true => Ok(()),
            false => Err(Status::invalid(review.kind(), review.name(), errors)),
        };
    };
    let (before, old_errors) = Policy::of(old);
    if !errors.is_empty() && errors != old_errors {
        return Err(Status::invalid(review.kind(), review.name(), errors));
    }
    let new = policy.enforce;
    let old = before.enforce;
    let is_relaxed = new.minor == old.minor && new.level <= old.level;
    if new == old || new.level == Level::Privileged || is_relaxed {
        return Ok(());
    }
    for warning in existing_pod_warnings(review, new)? {
        review.warn(warning);
    }
    Ok(())
}

/// Returns warnings for the existing pods that violate `standard`.
fn existing_pod_warnings(review: &Review<'_>, standard: Standard) -> Result<Vec<String>, Status> {
    let name = review.name();
    let (pods, _) = review
        .context()
        .store
        .read_prefix(&POD.prefix(Some(name)))?;
    let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
    for kv in pods.iter().take(MAX_PODS_CHECKED) {
        let Ok(pod) = serde_json::from_slice::<Value>(&kv.value) else {
            continue;
        };
        let subject = Subject {
            metadata: &pod["metadata"],
            spec: &pod["spec"],
        };
        let reasons: Vec<String> = violations(standard, subject)
            .into_iter()
            .map(|one| one.reason)
            .collect();
        if !reasons.is_empty() {
            // Count the pods that violate the Pod Security level for the same reasons, to report them in one warning.
            // That warning names the first such pod, which is the alphabetically first because pods are listed in name
            // order.
            let first = || (meta::name(&pod).to_owned(), 0);
            found.entry(reasons.join(", ")).or_insert_with(first).1 += 1;
        }
    }

    let mut warnings = Vec::new();
    if pods.len() > MAX_PODS_CHECKED {
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {MAX_PODS_CHECKED} of {} existing pods",
            pods.len()
        ));
    }

    if !found.is_empty() {
        warnings.push(format!(
            "existing pods in namespace {name:?} violate the new PodSecurity enforce level \"{standard}\""
        ));
    }

    let mut lines: Vec<String> = found
        .into_iter()
        .map(|(reasons, (pod, count))| match count {
            1 => format!("{pod}: {reasons}"),
            2 => format!("{pod} (and 1 other pod): {reasons}"),
            _ => format!("{pod} (and {} other pods): {reasons}", count - 1),
        })
        .collect();
    lines.sort();
    warnings.extend(lines);
    Ok(warnings)
}
