//! Applies the cgroup limits of an in-place pod resize.

use std::time::Instant;

use k8s_openapi::api::core::v1::Container;
use trireme_container::{Cgroup, ContainerError, Limits};
use trireme_node_lifecycle::resize::{Allocation, Resized};

use super::execute::Context;
use crate::context::resize_metrics;
use crate::host::container_id::container_id;

/// The reason that new resource limits could not be applied.
#[derive(Debug, thiserror::Error)]
enum ResizeError {
    #[error(transparent)]
    Runtime(#[from] ContainerError),
    #[error(transparent)]
    MemoryInUse(#[from] MemoryInUse),
}

/// The error for a memory limit that would not exceed the current usage of a container or pod.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot decrease memory limits: attempting to set {subject} memory limit ({limit}) below current usage ({used})"
)]
struct MemoryInUse {
    subject: String,
    limit: u64,
    used: u64,
}

/// Updates the cgroup limits of the listed `containers` to the resources that were granted for a resize. `last` marks
/// the final step of the resize, in which the pod's cgroup also gets its final limits.
pub(crate) async fn apply_resize(
    context: Context,
    containers: Vec<(String, u32)>,
    last: bool,
) -> Resized {
    let allocation = Allocation::of(&context.pod);
    let mut result = Resized {
        allocation,
        containers: Vec::new(),
        widened: false,
        last: false,
        error: None,
    };
    let unchanged = result.clone();
    let work = move || {
        let start = Instant::now();
        let outcome = try_apply_resize(&context, &containers, last, &mut result);
        resize_metrics::record_duration(start.elapsed(), outcome.is_ok());
        result.error = outcome.err().map(|error| error.to_string());
        result
    };
    let joined = tokio::task::spawn_blocking(work).await;
    joined.unwrap_or_else(|error| Resized {
        error: Some(error.to_string()),
        ..unchanged
    })
}

fn try_apply_resize(
    context: &Context,
    containers: &[(String, u32)],
    last: bool,
    result: &mut Resized,
) -> Result<(), ResizeError> {
    let runtime = &context.manager.runtime;

    let before = runtime.sandbox_limits(&context.uid)?;
    let Some((before, sandboxed)) = before.zip(context.sandbox.as_ref()) else {
        // The pod has no sandbox, so there are no cgroups to update. The next sandbox and its containers are created
        // with the new limits.
        result.containers = containers.to_vec();
        result.widened = true;
        result.last = last;
        return Ok(());
    };
    let pod_target = context.manager.sandbox_limits(&context.pod);
    let widened = max_limits(&before, &pod_target);
    runtime.resize_sandbox(&context.uid, &widened)?;
    result.widened = true;

    let spec = context.pod.spec.iter();
    let specs = spec.flat_map(|spec| {
        spec.init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
    });
    let specs: Vec<&Container> = specs.collect();
    let mut updates = Vec::new();
    for (name, attempt) in containers {
        if let Some(spec) = specs.iter().find(|spec| spec.name == *name) {
            let id = container_id(&context.uid, name, *attempt);
            updates.push((
                name,
                *attempt,
                id,
                context.manager.container_limits(&context.pod, spec),
            ));
        }
    }
    // Check the new limits of all containers before applying any of them, so that a rejected limit does not leave the
    // pod partially resized.
    for (name, _, id, limits) in &updates {
        if let Some(status) = runtime.status(id)? {
            let subject = format!("container {name:?}");
            let cgroup = status.spec.cgroup_path();
            check_memory_limit(memory_usage(cgroup), &status.spec.limits, limits, &subject)?;
        }
    }
    if last {
        let cgroup = sandboxed.sandbox.cgroup_parent.clone();
        check_memory_limit(memory_usage(cgroup), &widened, &pod_target, "pod")?;
    }
    for (name, attempt, id, limits) in updates {
        match runtime.resize(&id, &limits) {
            // A container that has just exited gets the new limits at its next start.
            Ok(()) | Err(ContainerError::NotRunning { .. } | ContainerError::NotFound { .. }) => {
                result.containers.push((name.clone(), attempt));
            }
            Err(error) => return Err(error.into()),
        }
    }
    if last {
        runtime.resize_sandbox(&context.uid, &pod_target)?;
        result.last = true;
    }
    Ok(())
}

/// Returns a cgroup's memory usage in bytes, or `None` if it cannot be read.
fn memory_usage(cgroup: String) -> Option<u64> {
    let stats = Cgroup::new(cgroup).stats().ok()?;
    Some(stats.memory_usage_bytes)
}

/// Rejects lowering a memory limit to or below the current usage, which would trigger the OOM killer.
fn check_memory_limit(
    used: Option<u64>,
    before: &Limits,
    after: &Limits,
    subject: &str,
) -> Result<(), MemoryInUse> {
    let is_less = |limit: u64| before.memory_bytes.is_none_or(|before| limit < before);
    match (used, after.memory_bytes) {
        (Some(used), Some(limit)) if used >= limit && is_less(limit) => Err(MemoryInUse {
            subject: subject.to_owned(),
            limit,
            used,
        }),
        _ => Ok(()),
    }
}

/// Returns, for each resource, the larger of the two limits. The result is sufficient both before and after a resize.
fn max_limits(one: &Limits, other: &Limits) -> Limits {
    // `None` means unlimited, so the larger of two limits is `None` if either of them is.
    let larger = |one: Option<u64>, other: Option<u64>| Some(one?.max(other?));
    let quota = larger(one.cpu_quota_us, other.cpu_quota_us);
    Limits {
        memory_bytes: larger(one.memory_bytes, other.memory_bytes),
        cpu_shares: larger(one.cpu_shares, other.cpu_shares),
        cpu_quota_us: quota,
        cpu_period_us: quota.and(one.cpu_period_us),
        ..Limits::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_limit_applies_during_resize() {
        let limits = |memory_bytes, cpu_quota_us| Limits {
            memory_bytes,
            cpu_quota_us,
            cpu_period_us: cpu_quota_us.map(|_| 100_000),
            ..Limits::default()
        };
        let widened = max_limits(&limits(Some(5), Some(9)), &limits(Some(7), Some(3)));
        assert_eq!(widened, limits(Some(7), Some(9)));
        assert_eq!(
            max_limits(&limits(None, None), &limits(Some(7), Some(3))),
            limits(None, None)
        );
    }

    #[test]
    fn rejects_memory_limit_below_usage() {
        let limits = |memory_bytes| Limits {
            memory_bytes,
            ..Limits::default()
        };
        let none = limits(None);
        let ten = limits(Some(10));
        let twenty = limits(Some(20));
        assert_eq!(check_memory_limit(Some(9), &twenty, &ten, "pod"), Ok(()));
        assert_eq!(check_memory_limit(None, &twenty, &ten, "pod"), Ok(()));
        assert_eq!(check_memory_limit(Some(99), &none, &none, "pod"), Ok(()));
        // An unchanged limit is accepted even if usage has reached it, because the page cache can grow to fill any
        // limit.
        assert_eq!(check_memory_limit(Some(10), &ten, &ten, "pod"), Ok(()));
        assert!(check_memory_limit(Some(10), &none, &ten, "pod").is_err());
        let error = check_memory_limit(Some(10), &twenty, &ten, "container \"a\"").unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot decrease memory limits: attempting to set container \"a\" memory limit (10) below current usage (10)"
        );
    }
}
