//! Tests of the keyring on single-member replicas.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use trireme_identity::{KeyMaterial, encryption_key_number, new_material};
use trireme_model::kinds::{CONFIG_MAP, SECRET};
use trireme_raft::{Member, Replica, ReplicaConfig, Timing};
use trireme_state::{Command, EventKind, KeyValue, Operation, RangeRequest, Reply, Txn};

use super::Keyring;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Tests search the data files for plaintext by looking for pieces of a random marker string. This is the length of one
/// piece, which is long enough not to occur by chance.
const CHUNK_BYTES: usize = 12;

pub(crate) async fn replica(folder: &Path) -> Arc<Replica> {
    let replica = Replica::open(ReplicaConfig {
        timing: Timing {
            finalize_ms: 0,
            ..Timing::default()
        },
        ..ReplicaConfig::single(1, folder)
    });
    let replica = replica.await.unwrap();
    if !replica.is_initialized().await.unwrap() {
        let member = Member {
            name: "s1".to_owned(),
            peer_address: "127.0.0.1:1".to_owned(),
            api_address: "127.0.0.1:2".to_owned(),
        };
        let members = BTreeMap::from([(1, member)]);
        replica.initialize(members).await.unwrap();
    }
    replica.wait_for_leader(TEST_TIMEOUT).await.unwrap();
    replica
}

/// Returns a unique random marker string.
fn needle() -> String {
    let random: [u8; 48] = rand::random();
    random.map(|byte| format!("{byte:02x}")).concat()
}

fn secret(name: &str) -> Bytes {
    SECRET.key("default", name).into()
}

async fn put(replica: &Replica, key: &Bytes, value: &str) {
    let txn = Txn {
        success: vec![Operation::Put {
            key: key.clone(),
            value: format!("{{\"metadata\":{{}},\"data\":\"{value}\"}}").into(),
        }],
        ..Txn::default()
    };
    let reply = replica.propose(Command::Txn(txn)).await.unwrap();
    assert!(matches!(reply, Reply::Txn(reply) if reply.succeeded));
}

fn one(key: &Bytes) -> RangeRequest {
    RangeRequest {
        start: key.clone(),
        ..RangeRequest::default()
    }
}

/// Returns the decrypted value that is stored under `key`, and the number of the encryption key that encrypts the value
/// on disk.
fn read(replica: &Replica, key: &Bytes) -> (String, Option<u32>) {
    let decrypted = replica.range(&one(key)).unwrap().kvs.remove(0);
    let stored = replica.range_raw(&one(key)).unwrap().kvs.remove(0);
    let text = String::from_utf8(decrypted.value.to_vec()).unwrap();
    (text, encryption_key_number(&stored.value))
}

/// Returns true if any file under `folder` contains a chunk of `text`. A search for the whole text could fail even
/// though the text is stored, because compression replaces any four-byte sequence that occurred earlier in the block
/// with a back-reference.
fn files_contain(folder: &Path, text: &str) -> bool {
    std::fs::read_dir(folder).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return files_contain(&path, text);
        }
        let bytes = std::fs::read(&path).unwrap();
        let mut parts = text.as_bytes().chunks(CHUNK_BYTES);
        parts.any(|part| bytes.windows(part.len()).any(|window| window == part))
    })
}

async fn wait_until(message: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let stopped = tokio::time::timeout(TEST_TIMEOUT, waiting).await;
    stopped.unwrap_or_else(|_| panic!("{message}"));
}

fn root() -> KeyMaterial {
    new_material().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_file_contains_a_plaintext_secret() {
    let folder = tempfile::tempdir().unwrap();
    let hidden = needle();
    let later = needle();
    let plain = needle();
    let root = root();
    let replica = replica(folder.path()).await;
    wait_until("timed out waiting for the upgrade to be finalized", || {
        replica.cluster_version() > 1
    })
    .await;
    let keyring = Keyring::attach(&replica, &[root]).unwrap();
    let start = replica.revision();
    put(&replica, &secret("a"), &hidden).await;
    put(&replica, &CONFIG_MAP.key("default", "a").into(), &plain).await;
    keyring.rotate().await.unwrap();
    put(&replica, &secret("a"), &later).await;
    let (text, key_number) = read(&replica, &secret("a"));
    assert!(
        text.contains(&later) && key_number == Some(2),
        "{text} by {key_number:?}"
    );

    // Secret `a` was written twice. A watch that starts before both writes returns both values in plaintext, and a read
    // at an earlier revision returns the first value.
    let prefix = SECRET.prefix(None);
    let end = format!("{}0", prefix.trim_end_matches('/'));
    let mut watch = replica.watch(prefix.into(), end.into(), start).unwrap();
    let mut events = Vec::new();
    while events.len() < 2 {
        let batch = watch.next().await.unwrap().unwrap();
        events.extend(batch.events);
    }
    let has = |kv: &KeyValue, text: &str| String::from_utf8_lossy(&kv.value).contains(text);
    assert!(events.iter().all(|event| event.kind == EventKind::Put));
    assert!(has(&events[0].kv, &hidden) && has(&events[1].kv, &later));
    assert!(
        events[1]
            .previous
            .as_ref()
            .is_some_and(|value| has(value, &hidden))
    );
    let past = RangeRequest {
        revision: Some(events[0].kv.mod_revision),
        ..one(&secret("a"))
    };
    assert!(has(&replica.range(&past).unwrap().kvs[0], &hidden));

    replica.snapshot_now().await.unwrap();
    let snapshot = || replica.status().snapshot_index > 0;
    wait_until("timed out waiting for a snapshot", snapshot).await;
    replica.shutdown().await;
    assert!(
        files_contain(folder.path(), &plain),
        "the search should find unencrypted values"
    );
    assert!(!files_contain(folder.path(), &hidden) && !files_contain(folder.path(), &later));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_secrets_are_encrypted_and_old_keys_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let root = root();
    {
        // Write Secrets without a keyring, so that they are stored in plaintext as in a release without encryption.
        let before = replica(folder.path()).await;
        for n in 0..20 {
            put(&before, &secret(&format!("s{n}")), &format!("value {n}")).await;
        }
        before.shutdown().await;
    }
    let replica = replica(folder.path()).await;
    let keyring = Keyring::attach(&replica, &[root]).unwrap();
    let stopped = CancellationToken::new();
    let reencryption = tokio::spawn(
        keyring
            .clone()
            .run_reencryption(replica.clone(), stopped.clone()),
    );
    let status = || keyring.encryption_status().unwrap();
    wait_until("timed out waiting for all Secrets to be encrypted", || {
        let now = status();
        now.key == 1 && now.outdated == 0
    })
    .await;
    assert_eq!(status().secrets, 20);

    keyring.rotate().await.unwrap();
    assert_eq!(status().old_keys, [1]);
    wait_until(
        "timed out waiting for all Secrets to be re-encrypted",
        || status().outdated == 0,
    )
    .await;
    for n in 0..20 {
        let (text, key_number) = read(&replica, &secret(&format!("s{n}")));
        assert!(text.contains(&format!("\"value {n}\"")), "{text}");
        assert_eq!(key_number, Some(2));
    }
    // The old key is kept while the history needs it, and deleted after compaction.
    assert_eq!(status().old_keys, [1]);
    let waiting = async {
        while !status().old_keys.is_empty() {
            let revision = replica.revision();
            let compact = Command::Compact { revision };
            replica.propose(compact).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let deleted = tokio::time::timeout(TEST_TIMEOUT, waiting).await;
    deleted.expect("the old key should be deleted");
    stopped.cancel();
    reencryption.await.unwrap();

    // A wrong root key is rejected immediately.
    replica.shutdown().await;
    drop((replica, keyring));
    let again = self::replica(folder.path()).await;
    let error = Keyring::attach(&again, &[self::root()]).err().unwrap();
    assert!(
        error
            .to_string()
            .contains("cannot be decrypted with the key"),
        "{error}"
    );
    Keyring::attach(&again, &[root]).unwrap();
    let (text, _) = read(&again, &secret("s7"));
    assert!(text.contains("\"value 7\""), "{text}");
    again.shutdown().await;
}
