//! What webhooks and policies have to say to the audit of the request that they are asked about, also where they refuse it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::request::route::Target;

/// Notes of one request, which may be for a whole collection: a line of the log stays readable.
const MAX_ANNOTATIONS: usize = 100;

/// By their names.
pub(crate) type Annotations = BTreeMap<String, String>;

tokio::task_local! {
    static ANNOTATIONS: RefCell<Annotations>;
}

/// Carries a request out, and answers also with what was noted meanwhile.
pub(crate) async fn collect_annotations<Work: Future>(work: Work) -> (Work::Output, Annotations) {
    let scoped = async { (work.await, ANNOTATIONS.with(RefCell::take)) };
    ANNOTATIONS.scope(RefCell::default(), scoped).await
}

/// Of writes that are no request over REST, the server's log has the notes.
pub(crate) fn add_annotation(target: &Target, name: &str, value: &str) {
    let recorded = ANNOTATIONS.try_with(|annotations| {
        let mut annotations = annotations.borrow_mut();
        if annotations.len() < MAX_ANNOTATIONS {
            annotations.insert(name.to_owned(), value.to_owned());
        }
    });
    if recorded.is_err() {
        tracing::debug!(
            resource = target.kind.plural(),
            object = target.name,
            name,
            value
        );
    }
}
