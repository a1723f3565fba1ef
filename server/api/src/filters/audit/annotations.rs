//! What webhooks and policies have to say to the audit of the request that they are asked about, also where they refuse it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::request::route::Target;

/// Notes of one request, which may be for a whole collection: a line of the log stays readable.
const NOTES_MAX: usize = 100;

/// By their names.
pub(crate) type Notes = BTreeMap<String, String>;

tokio::task_local! {
    static NOTES: RefCell<Notes>;
}

/// Carries a request out, and answers also with what was noted meanwhile.
pub(crate) async fn noting<Work: Future>(work: Work) -> (Work::Output, Notes) {
    let noted = async { (work.await, NOTES.with(RefCell::take)) };
    NOTES.scope(RefCell::default(), noted).await
}

/// Of writes that are no request over REST, the server's log has the notes.
pub(crate) fn note(target: &Target, name: &str, note: &str) {
    let kept = NOTES.try_with(|notes| {
        let mut notes = notes.borrow_mut();
        if notes.len() < NOTES_MAX {
            notes.insert(name.to_owned(), note.to_owned());
        }
    });
    if kept.is_err() {
        tracing::debug!(
            resource = target.kind.plural(),
            object = target.name,
            name,
            note
        );
    }
}
