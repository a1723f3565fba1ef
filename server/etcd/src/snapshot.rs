//! Snapshots of the key space in etcd's own file format, so that `etcdutl snapshot restore` can move the data to etcd.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use prost::Message;
use ring::digest;
use tokio::sync::mpsc;
use trireme_proto_etcd as pb;
use trireme_state::etcd::{Error, Store};

use crate::Result;
use crate::bbolt::{self, Layout, Output, Pair, Writer};
use crate::message::{MessageStream, RpcResponse};
use crate::session::Session;

/// etcd's chunk size.
const CHUNK_BYTES: usize = 32 << 10;
/// The number of chunks by which the writing thread may run ahead of the client.
const MAX_BUFFERED_CHUNKS: usize = 8;
/// A stalled client must not pin old files of the store for long.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The revision with which a scan selects the current version of each key.
const CURRENT_REVISION: i64 = 0;
/// The buckets that etcd expects, but whose content does not move to another cluster.
const EMPTY_BUCKETS: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];

/// Handles `Maintenance.Snapshot`: streams the file, which a blocking thread writes from one consistent state.
pub async fn snapshot(session: &Session) -> Result<MessageStream> {
    // The data of a cluster without a quorum must still be recoverable.
    session.server.read_barrier().await.ok();
    session.require_root()?;
    let permit = session.server.limits.admit_snapshot()?;

    let server = session.server.clone();
    let runtime = tokio::runtime::Handle::current();
    let (sender, mut receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    let writer_task = session.server.tasks.spawn_blocking(move || {
        let _permit = permit;
        let send = |response| {
            let sending = sender.send_timeout(server.frame(response), SEND_TIMEOUT);
            runtime.block_on(sending).map_err(|_| Error::TIMEOUT)
        };
        server.read(|store| write_snapshot(store, &send))
    });

    let chunks = stream::poll_fn(move |context| receiver.poll_recv(context));
    let writer_error = stream::once(writer_task).filter_map(|joined| async {
        match joined {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Err(error)),
            Err(_) => Some(Err(Error::STOPPED)),
        }
    });
    Ok(chunks.chain(writer_error).boxed_local())
}

/// Sends the file in chunks, followed by its SHA-256 digest.
fn write_snapshot(store: &Store, send: &dyn Fn(RpcResponse) -> Result<()>) -> Result<()> {
    let keys = keys_by_revision(store)?;
    let send_blob = |remaining_bytes, blob: &[u8]| {
        let response = pb::SnapshotResponse {
            header: None,
            remaining_bytes,
            blob: Bytes::copy_from_slice(blob),
        };
        send(RpcResponse::new(store.state.revision, response))
    };

    // The start of the file points to its last page, so a first pass only measures.
    let layout = write_buckets(store, &keys, &mut |_| Ok(()))?;

    let mut remaining_bytes = layout.page_count * bbolt::PAGE_BYTES as u64;
    let mut hasher = digest::Context::new(&digest::SHA256);
    let mut output = |bytes: &[u8]| -> Result<()> {
        hasher.update(bytes);
        for chunk in bytes.chunks(CHUNK_BYTES) {
            remaining_bytes -= chunk.len() as u64;
            send_blob(remaining_bytes, chunk)?;
        }
        Ok(())
    };
    output(&bbolt::first_pages(layout))?;
    write_buckets(store, &keys, &mut output)?;

    send_blob(0, hasher.finish().as_ref())
}

/// The current version of a key. Versions sort in the order in which etcd stores them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeyVersion {
    mod_revision: i64,
    key: Bytes,
}

/// Returns all keys, sorted by the revision of their last change. The values are read again later, to limit memory use.
fn keys_by_revision(store: &Store) -> Result<Vec<KeyVersion>> {
    let mut keys = Vec::new();
    // The range from the empty key to a zero byte contains all keys.
    for kv in store.scan(&[], &[0], CURRENT_REVISION) {
        let kv = kv?;
        keys.push(KeyVersion {
            mod_revision: kv.mod_revision,
            key: kv.key,
        });
    }
    keys.sort();
    Ok(keys)
}

fn write_buckets(store: &Store, keys: &[KeyVersion], output: Output) -> Result<Layout> {
    let mut writer = Writer::new(output);
    write_key_buckets(&mut writer, store, keys)?;
    write_lease_bucket(&mut writer, store)?;
    write_auth_buckets(&mut writer, store)?;
    for name in EMPTY_BUCKETS {
        writer.write_bucket(name, [])?;
    }
    writer.finish()
}

fn write_key_buckets(writer: &mut Writer, store: &Store, keys: &[KeyVersion]) -> Result<()> {
    let versions = keys.iter().enumerate().flat_map(|(index, version)| {
        store
            .scan(&version.key, &[], CURRENT_REVISION)
            .map(move |kv| {
                let key = revision_key(version.mod_revision, index);
                Ok(Pair::new(key, kv?.encode_to_vec()))
            })
    });
    writer.write_bucket("key", versions)?;

    // The snapshot has no history, so it is compacted at its own revision.
    let compacted = revision_key(store.state.revision, 0);
    let meta = [
        Pair::new("finishedCompactRev", compacted.clone()),
        Pair::new("scheduledCompactRev", compacted),
    ];
    writer.write_bucket("meta", meta.map(Ok))
}

fn write_lease_bucket(writer: &mut Writer, store: &Store) -> Result<()> {
    let leases = store.all_leases()?;
    let pairs = leases
        .iter()
        .map(|lease| Pair::new(lease.id.to_be_bytes(), lease.encode_to_vec()));
    writer.write_bucket("lease", pairs.map(Ok))
}

fn write_auth_buckets(writer: &mut Writer, store: &Store) -> Result<()> {
    let settings = [
        Pair::new("authEnabled", [u8::from(store.state.auth_enabled)]),
        Pair::new("authRevision", store.state.auth_revision.to_be_bytes()),
    ];
    writer.write_bucket("auth", settings.map(Ok))?;

    let roles = store.all_roles()?;
    let roles = roles
        .iter()
        .map(|role| Pair::new(role.name.clone(), role.encode_to_vec()));
    writer.write_bucket("authRoles", roles.map(Ok))?;

    let users = store.all_users()?.into_iter().map(|mut user| {
        // etcd has no such field, and the key would let a reader of the file sign tokens.
        user.token_key = Bytes::new();
        Pair::new(user.name.clone(), user.encode_to_vec())
    });
    writer.write_bucket("authUsers", users.map(Ok))
}

/// Returns the key under which etcd stores a version: its revision, and a number that orders the changes of one revision.
fn revision_key(revision: i64, sub_revision: usize) -> Vec<u8> {
    let sub_revision = sub_revision as u64;
    [
        &revision.to_be_bytes()[..],
        b"_",
        &sub_revision.to_be_bytes(),
    ]
    .concat()
}
