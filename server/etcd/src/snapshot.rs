//! Streams the key space in etcd's own file format, so that `etcdutl snapshot restore` can move it to etcd.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use prost::Message;
use ring::digest;
use trireme_proto_etcd as pb;
use trireme_state::etcd::{Error, Store};

use crate::bbolt::{self, Layout, Writer};
use crate::server::{Answer, Session};
use crate::{Messages, Result};

/// etcd's chunk size.
const CHUNK_BYTES: usize = 32 << 10;
const BUFFERED_CHUNKS: usize = 8;
/// A stalled client must not pin old files of the store for long.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// etcd stores each version under its revision and a number that orders the changes of one revision.
fn revision_key(revision: i64, change: usize) -> Vec<u8> {
    [
        &revision.to_be_bytes()[..],
        b"_",
        &(change as u64).to_be_bytes(),
    ]
    .concat()
}

fn write_buckets(
    store: &Store,
    keys: &[(i64, Bytes)],
    out: &mut dyn FnMut(&[u8]) -> Result<()>,
) -> Result<Layout> {
    let mut writer = Writer::new(out);
    let state = &store.state;
    let versions = keys
        .iter()
        .enumerate()
        .flat_map(|(index, (revision, key))| {
            store
                .scan(key, &[], 0)
                .map(move |kv| Ok((revision_key(*revision, index), kv?.encode_to_vec())))
        });
    writer.bucket("key", versions)?;

    // Without history, the snapshot is compacted at its own revision.
    writer.bucket(
        "meta",
        ["finishedCompactRev", "scheduledCompactRev"]
            .map(|it| Ok((it.into(), revision_key(state.revision, 0)))),
    )?;
    writer.bucket(
        "lease",
        store
            .all_leases()?
            .iter()
            .map(|it| Ok((it.id.to_be_bytes().into(), it.encode_to_vec()))),
    )?;
    writer.bucket(
        "auth",
        [
            ("authEnabled".into(), vec![state.auth_enabled.into()]),
            (
                "authRevision".into(),
                state.auth_revision.to_be_bytes().into(),
            ),
        ]
        .map(Ok),
    )?;
    writer.bucket(
        "authRoles",
        store
            .all_roles()?
            .iter()
            .map(|it| Ok((it.name.clone().into(), it.encode_to_vec()))),
    )?;
    writer.bucket(
        "authUsers",
        store.all_users()?.into_iter().map(|it| {
            Ok((
                it.name.clone().into(),
                pb::User {
                    token_key: Bytes::new(),
                    ..it
                }
                .encode_to_vec(),
            ))
        }),
    )?;
    ["alarm", "cluster", "members", "members_removed"]
        .iter()
        .try_for_each(|it| writer.bucket(it, []))?;
    writer.finish()
}

fn write(store: &Store, send: &dyn Fn(Answer) -> Result<()>) -> Result<()> {
    let mut keys: Vec<_> = store
        .scan(&[], &[0], 0)
        .map(|kv| kv.map(|it| (it.mod_revision, it.key)))
        .collect::<Result<_>>()?;
    keys.sort();

    // The head of the file points to its last page, so a first pass only measures.
    let layout = write_buckets(store, &keys, &mut |_| Ok(()))?;
    let mut remaining = layout.pages * bbolt::PAGE_BYTES as u64;
    let mut hash = digest::Context::new(&digest::SHA256);
    let send = |remaining_bytes, blob: &[u8]| {
        send(Answer::new(
            store.state.revision,
            pb::SnapshotResponse {
                header: None,
                remaining_bytes,
                blob: Bytes::copy_from_slice(blob),
            },
        ))
    };

    let mut out = |bytes: &[u8]| {
        hash.update(bytes);
        bytes.chunks(CHUNK_BYTES).try_for_each(|chunk| {
            remaining -= chunk.len() as u64;
            send(remaining, chunk)
        })
    };
    out(&bbolt::head(layout))?;
    write_buckets(store, &keys, &mut out)?;
    send(0, hash.finish().as_ref())
}

impl Session {
    pub async fn snapshot(self) -> Result<Messages> {
        // A cluster without a quorum must still give its data back.
        self.server.barrier().await.ok();
        self.require_root()?;
        let server = self.server.clone();
        let runtime = tokio::runtime::Handle::current();
        let permit = server
            .limits
            .snapshots
            .clone()
            .try_acquire_owned()
            .or(Err(Error::TOO_MANY_REQUESTS))?;
        let (sender, mut chunks) = tokio::sync::mpsc::channel(BUFFERED_CHUNKS);
        let writing = self.server.tasks.spawn_blocking(move || {
            let _permit = permit;
            server.read(|store| {
                write(store, &|answer| {
                    runtime
                        .block_on(sender.send_timeout(server.frame(answer), SEND_TIMEOUT))
                        .or(Err(Error::TIMEOUT))
                })
            })
        });
        let failure = stream::once(writing)
            .filter_map(|it| async { it.unwrap_or(Err(Error::STOPPED)).err().map(Err) });
        Ok(stream::poll_fn(move |context| chunks.poll_recv(context))
            .chain(failure)
            .boxed_local())
    }
}
