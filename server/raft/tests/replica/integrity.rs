//! Tests that a damaged store, or one that belongs to another server or cluster, is rejected with a specific error and
//! left unchanged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::StreamExt;
use tempfile::TempDir;
use trireme_raft::{Member, OpenError, Release, Replica, ReplicaConfig, Storage, Timing};

use crate::fleet::recorded::{FIRST, RecordedStores, objects};
use crate::fleet::{Fleet, create, wait_until, wait_until_closed};

/// Returns the contents of every file under a directory.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files.extend(contents(&path)),
            false => {
                files.insert(path.clone(), std::fs::read(&path).unwrap());
            }
        }
    }
    files
}

/// Creates a copy of a store for the test to damage. SST files are hard links, because they are large and RocksDB never
/// modifies them. To damage one, replace it.
fn copy(files: &BTreeMap<PathBuf, Vec<u8>>, from: &Path) -> TempDir {
    let directory = TempDir::new().unwrap();
    for (source, bytes) in files {
        let path = directory.path().join(source.strip_prefix(from).unwrap());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        if source.extension() == Some("sst".as_ref()) {
            std::fs::hard_link(source, path).unwrap();
        } else {
            std::fs::write(path, bytes).unwrap();
        }
    }
    directory
}

async fn open(store: &Path, id: u64) -> Result<Arc<Replica>, OpenError> {
    Replica::open(ReplicaConfig {
        storage: Storage::Directory(store.to_owned()),
        cluster: Some("this".into()),
        member: true,
        ..ReplicaConfig::single(id, "")
    })
    .await
}

async fn close(replica: Arc<Replica>, store: &Path) {
    replica.shutdown().await;
    drop(replica);
    wait_until_closed(store).await;
}

/// Returns the lengths to truncate a file to: every length for a small file, and a sample for a large one.
fn truncation_lengths(bytes: usize) -> Vec<usize> {
    match bytes {
        0..300 => (0..bytes).collect(),
        _ => {
            let even = (0..4).map(|part| bytes * part / 4);
            even.chain([7, bytes - 1]).collect()
        }
    }
}

/// Returns true for files that a store does not need: RocksDB's informational files, the sync marker and the snapshot.
fn is_optional(path: &Path) -> bool {
    let name = path.file_name().unwrap().to_str().unwrap();
    let is_informational = name.starts_with("OPTIONS") || name.starts_with("LOG");
    let copy = path.to_str().unwrap().contains("/snapshot-");
    is_informational || copy || matches!(name, "IDENTITY" | "LOCK" | "synced")
}

/// The number of truncated copies that are open at once. Opening a store mostly waits for the disk.
const CONCURRENT_COPIES: usize = 4;

/// An undamaged store, against which the truncated copies are checked.
struct IntactStore {
    directory: PathBuf,
    id: u64,
    clean_shutdown: bool,
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// A replica that runs on an undamaged copy.
    replica: Arc<Replica>,
}

/// The result of opening a store with a truncated file.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Rejected,
    OpenedWithTruncatedWal,
    OpenedWithoutOptionalFile,
}

impl IntactStore {
    /// Opens a copy in which `file` is truncated to `length`. The copy must either be rejected and left unchanged, or
    /// open with only its most recent writes missing. Missing writes are allowed only if a WAL was truncated, because
    /// the tail of a WAL may never have been synced.
    async fn open_truncated(self: Arc<Self>, file: PathBuf, length: usize) -> Outcome {
        let bytes = &self.files[&file];
        let name = file.file_name().unwrap().to_str().unwrap();
        let case = format!("{name} truncated to {length} of {} bytes", bytes.len());

        let damaged = copy(&self.files, &self.directory);
        let path = damaged
            .path()
            .join(file.strip_prefix(&self.directory).unwrap());
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, &bytes[..length]).unwrap();
        let before = contents(damaged.path());

        let opened = match open(damaged.path(), self.id).await {
            Ok(opened) => opened,
            Err(error) => {
                assert!(!is_optional(&path), "{case}: {error}");
                let after = contents(damaged.path());
                let names: Vec<_> = after.keys().collect();
                assert!(
                    before == after,
                    "{case}: the store was modified after {error}; its files are {names:?}"
                );
                assert!(error.to_string().contains("damaged"), "{case}: {error}");
                return Outcome::Rejected;
            }
        };

        let outcome = if is_optional(&path) {
            assert_eq!(objects(&opened), objects(&self.replica), "{case}");
            Outcome::OpenedWithoutOptionalFile
        } else {
            let is_unsynced_wal = name.ends_with(".log") && !self.clean_shutdown;
            assert!(
                is_unsynced_wal,
                "{case}: the store should have been rejected"
            );
            Outcome::OpenedWithTruncatedWal
        };
        self.assert_has_earlier_state(&opened, &case);
        close(opened, damaged.path()).await;
        outcome
    }

    /// Asserts that `opened` has exactly the objects that the intact store had at the same revision.
    fn assert_has_earlier_state(&self, opened: &Replica, case: &str) {
        let revision = opened.revision();
        assert!(revision <= self.replica.revision(), "{case}");
        if revision < self.replica.compacted() {
            return;
        }

        let everything = trireme_state::RangeRequest {
            start: "/".into(),
            end: "0".into(),
            revision: Some(revision),
            ..Default::default()
        };
        let expected = self.replica.range(&everything).unwrap();
        let actual = opened.range(&everything).unwrap();
        assert!(actual.kvs == expected.kvs, "{case}");
    }
}

/// Truncates every file of a store to several lengths, and checks each result with [`IntactStore::open_truncated`].
async fn truncate_every_file(store: &Path, id: u64, clean_shutdown: bool) {
    let files = contents(store);
    let original = copy(&files, store);
    let replica = open(original.path(), id).await.unwrap();
    let intact = Arc::new(IntactStore {
        directory: store.to_owned(),
        id,
        clean_shutdown,
        files,
        replica: replica.clone(),
    });

    let mut cases = Vec::new();
    for (file, bytes) in &intact.files {
        for length in truncation_lengths(bytes.len()) {
            cases.push(intact.clone().open_truncated(file.clone(), length));
        }
    }
    let outcomes: Vec<Outcome> = futures_util::stream::iter(cases)
        .map(tokio::spawn)
        .buffer_unordered(CONCURRENT_COPIES)
        .map(Result::unwrap)
        .collect()
        .await;

    let rejections = outcomes
        .iter()
        .filter(|outcome| **outcome == Outcome::Rejected)
        .count();
    assert!(rejections > 20, "{rejections}");
    assert_eq!(
        outcomes.contains(&Outcome::OpenedWithTruncatedWal),
        !clean_shutdown
    );
    drop(intact);
    close(replica, original.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn truncation_of_a_first_release_store_is_detected() {
    let recorded = RecordedStores::unpack(FIRST);
    let name = "server-2";
    truncate_every_file(&recorded.store(name), recorded.ids[name], false).await;
}

/// Starts a replica and writes enough data that its store contains every kind of file, including a Raft snapshot.
async fn populate(store: &Path) -> Arc<Replica> {
    let config = ReplicaConfig {
        storage: Storage::Directory(store.to_owned()),
        cluster: Some("this".into()),
        timing: Timing {
            snapshot_entries: 20,
            keep_entries: 10,
            ..Timing::default()
        },
        ..ReplicaConfig::single(1, "")
    };
    let replica = Replica::open(config).await.unwrap();
    let member = BTreeMap::from([(1, Member::default())]);
    replica.initialize(member).await.unwrap();
    for number in 0..40 {
        let value = format!("{number}{}", "x".repeat(160 << 10));
        let put = create(format!("/{number}"), value);
        replica.propose(put).await.unwrap();
    }
    wait_until(&replica, "the log is purged after a snapshot", |status| {
        status.purged_index > 0
    })
    .await;
    replica
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn truncation_after_a_clean_shutdown_is_detected() {
    let store = TempDir::new().unwrap();
    let replica = populate(store.path()).await;
    close(replica, store.path()).await;
    truncate_every_file(store.path(), 1, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_of_another_owner_is_rejected() {
    let store = TempDir::new().unwrap();
    let replica = populate(store.path()).await;
    let error = open(store.path(), 1).await.err().unwrap().to_string();
    assert!(error.contains("already open in this process"), "{error}");
    let after = replica.propose(create("/after", "")).await;
    after.unwrap();
    close(replica, store.path()).await;

    let metadata_path = store.path().join("store.json");
    let text = std::fs::read_to_string(&metadata_path).unwrap();
    // Rename the checksum field, so that an edited file is not reported as damaged.
    let unchecked = text.replace("checksum", "ignored");
    let before = contents(store.path());
    for (from, to, id, expected) in [
        ("\"level\": 1", "\"level\": 9", 1, "newer release (trireme"),
        (
            "\"this\"",
            "\"other\"",
            1,
            "belongs to another cluster (other; this server belongs to this)",
        ),
        (
            "",
            "",
            2,
            "belongs to another server (id 1; this server is 2)",
        ),
    ] {
        let changed = unchecked.replacen(from, to, 1);
        std::fs::write(&metadata_path, &changed).unwrap();
        let error = open(store.path(), id).await.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(std::fs::read_to_string(&metadata_path).unwrap(), changed);
        std::fs::write(&metadata_path, &text).unwrap();
        assert!(contents(store.path()) == before, "{expected}");
    }

    // Opening must also fail if the store's directory is empty, or if RocksDB's `CURRENT` file is missing.
    let empty = TempDir::new().unwrap();
    let error = open(empty.path(), 1).await.err().unwrap().to_string();
    assert!(error.contains("its store is empty"), "{error}");
    std::fs::remove_file(store.path().join("db/CURRENT")).unwrap();
    let error = open(store.path(), 1).await.err().unwrap().to_string();
    assert!(error.contains("db/CURRENT is missing"), "{error}");
}

/// Checks that a store written by a newer release is rejected even if its `store.json` file is missing, for example
/// after an incomplete copy. This works because the cluster version is also stored in the state machine's data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_of_a_newer_release_is_rejected_without_its_metadata() {
    let mut fleet = Fleet::new(Timing {
        release: Release::Next,
        finalize_ms: 0,
        ..Timing::default()
    });
    fleet.start(1).await;
    let members = BTreeMap::from([(1, fleet.members[&1].clone())]);
    fleet.at(1).initialize(members).await.unwrap();
    wait_until(
        fleet.at(1),
        "the next cluster version is finalized",
        |status| status.cluster_version == trireme_state::MAX_CLUSTER_VERSION + 1,
    )
    .await;
    fleet.kill(1).await;
    let store = fleet.path(1);
    std::fs::remove_file(store.join("store.json")).unwrap();
    let before = contents(&store);
    let error = open(&store, 1).await.err().unwrap().to_string();
    assert!(error.contains("newer release"), "{error}");
    assert!(contents(&store) == before);
}
