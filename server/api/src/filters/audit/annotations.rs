//! Audit annotations that admission webhooks and policies add to a request, even if the request is rejected.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::request::route::Target;

/// Maximum number of audit annotations per request. A request for a collection can add annotations for many objects,
/// and the limit keeps its log line readable.
const MAX_ANNOTATIONS: usize = 100;

/// Audit annotations by key.
pub(crate) type Annotations = BTreeMap<String, String>;

tokio::task_local! {
    static ANNOTATIONS: RefCell<Annotations>;
}

/// Runs a request, and returns its result with the audit annotations that were added while it ran.
pub(crate) async fn collect_annotations<Work: Future>(work: Work) -> (Work::Output, Annotations) {
    let scoped = async { (work.await, ANNOTATIONS.with(RefCell::take)) };
    ANNOTATIONS.scope(RefCell::default(), scoped).await
}

/// Adds an audit annotation to the current request. Outside a REST request, writes it to the server's debug log
/// instead.
pub(crate) fn add_annotation(target: &Target, name: &str, value: &str) {
    if !annotate_audit_event(name, value) {
        tracing::debug!(
            resource = target.kind.plural(),
            object = target.name,
            name,
            value
        );
    }
}

/// Adds an annotation to the audit event of the current request. Returns false if there is no such event.
pub fn annotate_audit_event(name: &str, value: &str) -> bool {
    let recorded = ANNOTATIONS.try_with(|annotations| {
        let mut annotations = annotations.borrow_mut();
        if annotations.len() < MAX_ANNOTATIONS {
            annotations.insert(name.to_owned(), value.to_owned());
        }
    });
    recorded.is_ok()
}
