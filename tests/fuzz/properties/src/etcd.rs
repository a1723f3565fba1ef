//! Properties of the etcd API's decoders and state machine.

use bytes::Bytes;
use prost::Message;
use trireme_state::etcd::{self, pb};
use trireme_state::{Command, MemoryView, Reply};

/// Applies a command. A rejected one must not change the revision or the size.
fn apply(view: &mut MemoryView, command: Bytes) {
    let before = etcd::state(view).unwrap();
    let applied = trireme_state::apply(view, &Command::Etcd(vec![command]))
        .expect("no command stops the log");
    assert!(
        applied.events.is_empty() && applied.mutations.iter().all(|it| it.key.starts_with(b"e")),
        "the command left its key space"
    );
    view.write(applied.mutations);
    let after = etcd::state(view).unwrap();
    assert!(
        matches!(applied.reply, Reply::Etcd(replies) if replies[0].code == 0)
            || (before.revision, before.bytes) == (after.revision, after.bytes)
    );
    trireme_state::events(
        &etcd::Space::new(view),
        b"k",
        b"l",
        etcd::meta(&after).compacted,
        usize::MAX,
    )
    .expect("the history is readable");
}

/// Any sequence of commands can be applied. Each starts with its length.
pub fn commands(mut bytes: &[u8]) {
    let mut view = MemoryView::new();
    while let Some((command, rest)) = bytes
        .split_first()
        .and_then(|(length, rest)| rest.split_at_checked((*length).into()))
    {
        if pb::Command::decode(command)
            .unwrap_or_default()
            .request
            .is_none_or(|it| etcd::validate(&it, etcd::DEFAULT_MAX_TXN_OPERATIONS).is_ok())
        {
            apply(&mut view, Bytes::copy_from_slice(command));
        }
        bytes = rest;
    }
}

/// The JSON gateway consumes each document that it accepts, and the result can be applied.
pub fn gateway(bytes: &[u8]) {
    let mut buffer = bytes.to_vec();
    let mut view = MemoryView::new();
    let mut length = bytes.len();
    while let Ok(Some(message)) = pb::json::take_message("etcd.TxnRequest", &mut buffer) {
        assert!(buffer.len() < std::mem::replace(&mut length, buffer.len()));
        let request = pb::TxnRequest::decode(&*message)
            .ok()
            .map(pb::Request::Txn)
            .filter(|it| etcd::validate(it, etcd::DEFAULT_MAX_TXN_OPERATIONS).is_ok());
        apply(
            &mut view,
            pb::Command {
                request,
                quota_bytes: u64::MAX,
                ..Default::default()
            }
            .encode_to_vec()
            .into(),
        );
    }
}
