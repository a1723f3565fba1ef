//! Tests of an empty store, which is at revision 1 without any changes.

use trireme_state::{MemoryView, events};

#[test]
fn a_watch_from_revision_zero_of_an_empty_store_is_up_to_date() {
    let page = events(&MemoryView::new(), b"a", b"z", 0, 3).unwrap();
    assert!(page.revisions.is_empty());
    assert_eq!((page.through, page.newest), (1, 1));
}
