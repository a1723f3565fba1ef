//! Admits the pending requests for an in-place pod resize.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;
use trireme_node_lifecycle::Report;
use trireme_node_lifecycle::{numa, resize};

use crate::context::mailbox::PodMessage;
use crate::context::pod_index::{PodHandle, is_terminal};
use crate::context::resize_metrics::{self, RetryTrigger};
use crate::pod::WorkerContext;

/// Interval for retrying deferred resizes even if no capacity was released, as in the kubelet.
const RETRY_INTERVAL: Duration = Duration::from_secs(180);
/// How long to wait for a pod worker to record the resources that were granted for a resize. Workers respond within
/// milliseconds, so a timeout means that the worker has exited.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Admits the pending resizes that fit on the node, until `shutdown`.
pub(crate) async fn run(
    context: Arc<WorkerContext>,
    exclusive_resources: Vec<&'static str>,
    shutdown: CancellationToken,
) {
    let mut node = context.node.clone();
    let mut allocation = context.allocation_changed.subscribe();
    let mut trigger = RetryTrigger::Periodic;
    loop {
        admit_pending(&context, &exclusive_resources, trigger).await;
        trigger = tokio::select! {
            Ok(()) = allocation.changed() => *allocation.borrow_and_update(),
            // The kubelet has no trigger for a change to the Node, and finds it at the next periodic retry.
            Ok(()) = node.changed() => RetryTrigger::Periodic,
            () = tokio::time::sleep(RETRY_INTERVAL) => RetryTrigger::Periodic,
            () = shutdown.cancelled() => return,
        };
    }
}

async fn admit_pending(
    context: &WorkerContext,
    exclusive_resources: &[&str],
    mut trigger: RetryTrigger,
) {
    let Some(node) = context.node.borrow().clone() else {
        return;
    };
    // Hold the lock so that the same capacity is not allocated twice.
    let _allocation = context.allocation_lock.lock().await;
    let mut waiting: Vec<(resize::ResizePriority, PodHandle)> = Vec::new();
    for handle in context.pods.all() {
        let snapshot = handle.snapshot.borrow().clone();
        if !is_terminal(Some(&snapshot.status))
            && resize::pending_request(&snapshot.pod, &snapshot.runtime).is_some()
        {
            let priority =
                resize::resize_priority(&snapshot.pod, &snapshot.allocated, &snapshot.runtime);
            waiting.push((priority, handle));
        }
    }

    waiting.sort_by_key(|(priority, _)| *priority);
    for ((is_increase, ..), handle) in waiting {
        let snapshot = handle.snapshot.borrow().clone();
        let Some(requested) = resize::pending_request(&snapshot.pod, &snapshot.runtime) else {
            continue;
        };
        let uid = &snapshot.pod.metadata.uid;
        let others = context.pods.admitted().into_iter();
        let others: Vec<Arc<Pod>> = others
            .filter(|other| other.pod.metadata.uid != *uid)
            .map(|other| other.allocated)
            .collect();
        let others: Vec<&Pod> = others.iter().map(Arc::as_ref).collect();
        let rejection = numa::check_resize(exclusive_resources, &snapshot.allocated, &snapshot.pod)
            .and_then(|()| resize::admit_resize(&node, &others, &snapshot.pod))
            .err();
        let is_admitted = rejection.is_none();
        let report = Report::ResizeEvaluated {
            requested: Box::new(requested.clone()),
            generation: snapshot.pod.metadata.generation,
            rejection,
        };
        if handle
            .mailbox
            .send(PodMessage::report(report))
            .await
            .is_err()
            || !is_admitted
        {
            continue;
        }

        resize_metrics::count_admission(&snapshot, trigger);
        if !is_increase {
            // The remaining resizes can use the capacity that this one releases.
            trigger = RetryTrigger::PodResized;
        }

        // Wait until the pod worker has recorded the new allocation, so that the allocation counts against the node's
        // capacity when the next resize is evaluated.
        let mut snapshot = handle.snapshot.clone();
        let recorded =
            snapshot.wait_for(|snapshot| snapshot.runtime.allocated.as_ref() == Some(&requested));
        let _ = tokio::time::timeout(ALLOCATION_TIMEOUT, recorded).await;
    }
}
