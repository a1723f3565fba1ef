//! Tests that a store that has lost synced data is rejected and left unchanged, and that a store with only a torn write
//! opens.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use trireme_raft::damage::damage_of;
use trireme_raft::engine::{Column, Engine, Write};
use trireme_raft::rocks::{Owner, RocksEngine};

use crate::fleet::TIMEOUT;
use crate::fleet::recorded::{self, RecordedStores};

/// The files of a store, by relative path.
type Image = BTreeMap<PathBuf, Vec<u8>>;

fn image_of(store: &Path) -> Image {
    let entries =
        [store.to_owned(), store.join("db")].map(|directory| std::fs::read_dir(directory).unwrap());
    let paths = entries
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        Some((
            path.strip_prefix(store).ok()?.into(),
            std::fs::read(&path).ok()?,
        ))
    };
    paths.filter_map(read).collect()
}

fn restore(image: &Image) -> TempDir {
    let store = TempDir::new().unwrap();
    std::fs::create_dir(store.path().join("db")).unwrap();
    for (path, bytes) in image {
        std::fs::write(store.path().join(path), bytes).unwrap();
    }
    store
}

fn files_with(image: &Image, part: &str) -> Vec<PathBuf> {
    let paths = image
        .keys()
        .filter(|path| path.to_str().unwrap().contains(part));
    paths.cloned().collect()
}

fn key(number: usize) -> Bytes {
    format!("test/{number:04}").into()
}

fn persist(engine: &RocksEngine, column: Column, number: usize, bytes: usize) -> io::Result<()> {
    persist_value(engine, column, key(number), random_value(number, bytes))
}

/// Returns a value that does not compress, so that most of an SST file consists of data blocks.
fn random_value(seed: usize, bytes: usize) -> Bytes {
    let mut random = StdRng::seed_from_u64(seed as u64);
    (0..bytes).map(|_| random.random::<u8>()).collect()
}

fn persist_value(engine: &RocksEngine, column: Column, key: Bytes, value: Bytes) -> io::Result<()> {
    let (done, result) = mpsc::channel();
    let put = Write::Put { column, key, value };
    engine.persist(
        vec![put],
        Box::new(move |result| done.send(result).unwrap()),
    );
    result.recv().unwrap()
}

fn checkpoint(engine: &RocksEngine) {
    let (done, result) = mpsc::channel();
    engine.checkpoint(Box::new(move |made| done.send(made.map(drop)).unwrap()));
    result.recv().unwrap().unwrap();
}

/// Performs `count` synced writes of `bytes` bytes each, and then simulates a crash. Returns the store's files.
fn crashed_after(count: usize, bytes: usize) -> Image {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    for number in 0..count {
        // Send the first write to the `Meta` column family. That column family is rarely flushed, so the write keeps
        // RocksDB from deleting the oldest WAL file.
        let column = if number == 0 {
            Column::Meta
        } else {
            Column::State
        };
        persist(&engine, column, number, bytes).unwrap();
    }
    // Drop without `close`, which would record a clean shutdown.
    drop(engine);
    image_of(store.path())
}

/// Writes the files in `image` to a new directory, opens them as a store, and returns how many of the test's writes it
/// contains. If opening fails, asserts that no file was modified and returns the error.
fn open_as(image: &Image, owner: &Owner) -> io::Result<usize> {
    let store = restore(image);
    let engine = RocksEngine::open(store.path(), owner).inspect_err(|error| {
        assert!(
            image_of(store.path()) == *image,
            "the rejected store was modified; the error was: {error}"
        );
    })?;
    let mut count = 0;
    for column in [Column::Meta, Column::State] {
        let mut visit = |_: &[u8], _: &[u8]| {
            count += 1;
            true
        };
        engine.scan(column, b"test/", b"test0", &mut visit).unwrap();
    }
    Ok(count)
}

fn open_after(image: &Image, file: &Path, damage: impl FnOnce(&mut Vec<u8>)) -> io::Result<usize> {
    let mut image = image.clone();
    damage(image.get_mut(file).unwrap());
    open_as(&image, &Owner::new(1))
}

#[track_caller]
fn assert_rejected(result: io::Result<usize>, case: impl std::fmt::Debug) {
    let is_rejected = result
        .as_ref()
        .is_err_and(|error| error.to_string().contains("the store is damaged"));
    assert!(is_rejected, "{case:?}: {result:?}");
}

#[test]
fn damage_to_synced_records_is_rejected() {
    let image = crashed_after(8, 100);
    assert_eq!(open_as(&image, &Owner::new(1)).unwrap(), 8);
    let wal = &files_with(&image, ".log")[0];
    let length = image[wal].len();
    // All records have the same size, so these offsets include every record boundary and a position in the last record.
    let boundaries = (0..8).map(|record| record * length / 8);
    for offset in boundaries
        .chain((0..length).step_by(67))
        .chain([length - 1])
    {
        assert_rejected(
            open_after(&image, wal, |bytes| bytes[offset] ^= 1),
            ("flip", offset),
        );
        assert_rejected(
            open_after(&image, wal, |bytes| bytes.truncate(offset)),
            ("cut", offset),
        );
    }
    assert_rejected(
        open_after(&image, wal, |bytes| bytes[512..1024].fill(0)),
        "zeros",
    );
}

#[test]
fn a_torn_unsynced_tail_is_discarded() {
    let image = crashed_after(8, 100);
    let later = crashed_after(9, 100);
    let wal = &files_with(&image, ".log")[0];
    let record = &later[wal][image[wal].len()..];
    let half = &record[..record.len() / 2];
    let padded = [half, &[0; 4096]].concat();
    for tail in [&record[..3], half, &padded, &[0; 4096], &[0xA5; 300]] {
        assert_eq!(
            open_after(&image, wal, |bytes| bytes.extend(tail)).unwrap(),
            8
        );
    }
    // Append a complete extra record to the WAL. This simulates a crash after a write was synced but before the
    // `synced` file recorded it. The store must open and contain that write.
    assert_eq!(
        open_after(&image, wal, |bytes| bytes.extend(record)).unwrap(),
        9
    );
}

#[test]
fn a_corrupt_or_missing_marker_does_not_reject_an_intact_store() {
    let mut image = crashed_after(3, 100);
    let marker = Path::new("synced");
    for offset in [0, 4, 8, 512, 530] {
        assert_eq!(
            open_after(&image, marker, |bytes| bytes[offset] ^= 4).unwrap(),
            3
        );
    }
    image.remove(marker).unwrap();
    assert_eq!(open_as(&image, &Owner::new(1)).unwrap(), 3);
}

#[test]
fn the_loss_of_any_file_or_block_is_rejected() {
    const WRITES: usize = 22;
    let image = crashed_after(WRITES, 256 << 10);
    assert_eq!(open_as(&image, &Owner::new(1)).unwrap(), WRITES);
    let wals = files_with(&image, ".log");
    assert!(wals.len() > 1, "{wals:?}");
    for file in [wals, files_with(&image, "MANIFEST")].concat() {
        let length = image[&file].len();
        assert_rejected(
            open_after(&image, &file, |bytes| bytes[length / 2] ^= 1),
            &file,
        );
        assert_rejected(open_after(&image, &file, Vec::clear), &file);
        let mut without = image.clone();
        without.remove(&file);
        assert_rejected(open_as(&without, &Owner::new(1)), &file);
    }
}

fn largest_sst(image: &Image) -> PathBuf {
    let files = files_with(image, ".sst").into_iter();
    files.max_by_key(|file| image[file].len()).unwrap()
}

#[test]
fn a_corrupt_sst_block_is_rejected_at_start() {
    // Opening the store flushes all its data to SST files.
    let store = restore(&crashed_after(20, 20_000));
    drop(RocksEngine::open(store.path(), &Owner::new(1)).unwrap());
    let image = image_of(store.path());
    let sst = largest_sst(&image);
    let middle = image[&sst].len() / 2;
    assert_rejected(open_after(&image, &sst, |bytes| bytes[middle] ^= 1), &sst);
    // Open the undamaged store files last. All copies of an SST file share their entries in the process's block cache,
    // so cached intact blocks could hide the corruption in a damaged copy.
    assert_eq!(open_as(&image, &Owner::new(1)).unwrap(), 20);
}

#[test]
fn a_corrupt_meta_or_state_sst_is_reported_as_damage() {
    // There is one SST file for the `Meta` column family and one for `State`. Each case needs a new store, because all
    // copies of a file share their entries in the process's block cache, where an intact block would hide the damage.
    for position in 0..2 {
        let store = TempDir::new().unwrap();
        let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
        persist(&engine, Column::Meta, 0, 100).unwrap();
        persist(&engine, Column::State, 1, 100).unwrap();
        // A checkpoint flushes every column family without reading the new files.
        checkpoint(&engine);
        drop(engine);
        let image = image_of(store.path());
        let sst = &files_with(&image, ".sst")[position];
        // Every SST file begins with a data block.
        assert_rejected(open_after(&image, sst, |bytes| bytes[10] ^= 1), sst);
        assert_eq!(open_as(&image, &Owner::new(1)).unwrap(), 2);
    }
}

#[test]
fn a_corrupt_sync_counter_is_reported_as_damage() {
    const COUNTER: &[u8] = b"sync_counter";
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    // Opening reads the key `state_family` before the counter. Separate the two by more than a block, so that only the
    // read of the counter fails.
    persist_value(
        &engine,
        Column::Meta,
        "state_padding".into(),
        random_value(0, 40_000),
    )
    .unwrap();
    checkpoint(&engine);
    drop(engine);
    let image = image_of(store.path());
    let sst = largest_sst(&image);
    let offset = image[&sst]
        .windows(COUNTER.len())
        .position(|window| window == COUNTER)
        .unwrap();
    assert_rejected(open_after(&image, &sst, |bytes| bytes[offset] ^= 1), &sst);
}

#[test]
fn corruption_found_by_a_read_stops_all_writes() {
    // Do not reopen the store: RocksDB would then compact the SST file in the background, and delete it.
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    for number in 1..20 {
        persist(&engine, Column::State, number, 20_000).unwrap();
    }
    checkpoint(&engine);
    let sst = store.path().join(largest_sst(&image_of(store.path())));
    let mut bytes = std::fs::read(&sst).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&sst, bytes).unwrap();
    assert!((1..20).any(|number| engine.get(Column::State, &key(number)).is_err()));
    let error = persist(&engine, Column::Meta, 100, 1).unwrap_err();
    assert!(
        error.to_string().contains("the store is damaged"),
        "{error}"
    );
}

/// Damages the first file whose name contains `part` in a running store, and then writes the meta key number 9.
fn damage_while_running(part: &str, damage: impl FnOnce(&Path)) -> (RocksEngine, TempDir) {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    persist(&engine, Column::Meta, 0, 100).unwrap();
    persist(&engine, Column::State, 1, 100).unwrap();
    checkpoint(&engine);
    damage(
        &store
            .path()
            .join(&files_with(&image_of(store.path()), part)[0]),
    );
    persist(&engine, Column::Meta, 9, 100).unwrap();
    (engine, store)
}

fn truncate(path: &Path, length: impl FnOnce(u64) -> u64) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_len(length(file.metadata().unwrap().len()))
        .unwrap();
}

/// Returns the offsets of the records in a small manifest. Each has a 7-byte header with its length at offset 4.
fn record_offsets(manifest: &Path) -> Vec<u64> {
    let bytes = std::fs::read(manifest).unwrap();
    let next = |at: &usize| {
        Some(at + 7 + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]])))
            .filter(|offset| *offset < bytes.len())
    };
    std::iter::successors(Some(0), next)
        .map(|offset| offset as u64)
        .collect()
}

/// A server that stops without knowing of the damage exits, instead of repairing itself.
#[test]
fn damage_found_by_a_snapshot_is_reported() {
    let mut missed = Vec::new();
    let mut check = |case: String, (engine, _store): (RocksEngine, TempDir)| {
        let (done, result) = mpsc::channel();
        engine.checkpoint(Box::new(move |made| {
            done.send(made.and_then(|checkpoint| checkpoint.meta(&key(9))))
                .unwrap()
        }));
        let result = result.recv().unwrap();
        if result.is_ok() || engine.damage().is_none() {
            missed.push(format!("{case}: {result:?}"));
        }
    };
    for part in ["MANIFEST", ".sst"] {
        check(
            format!("half of {part}"),
            damage_while_running(part, |file| truncate(file, |length| length / 2)),
        );
        check(
            format!("no {part}"),
            damage_while_running(part, |file| std::fs::remove_file(file).unwrap()),
        );
    }

    // A manifest that ends at a record boundary has valid checksums.
    for lost in 0..5 {
        let damage = |file: &Path| {
            truncate(file, |_| {
                record_offsets(file).into_iter().nth_back(lost).unwrap()
            })
        };
        check(
            format!("{} lost records", lost + 1),
            damage_while_running("MANIFEST", damage),
        );
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn a_zeroed_manifest_record_is_rejected_at_start() {
    let (engine, store) = damage_while_running("MANIFEST", |_| {});
    drop(engine);
    let image = image_of(store.path());
    let manifest = &files_with(&image, "MANIFEST")[0];
    for record in record_offsets(&store.path().join(manifest)).windows(2) {
        assert_rejected(
            open_after(&image, manifest, |bytes| {
                bytes[record[0] as usize..record[1] as usize].fill(0)
            }),
            record,
        );
    }
}

#[test]
fn a_truncated_sst_found_by_a_compaction_is_reported() {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    for number in 1..20 {
        persist(&engine, Column::State, number, 20_000).unwrap();
    }
    checkpoint(&engine);
    truncate(
        &store.path().join(largest_sst(&image_of(store.path()))),
        |_| 150_001,
    );
    // An overlapping key makes the compaction rewrite the file instead of moving it.
    persist(&engine, Column::State, 5, 100).unwrap();
    let (done, result) = mpsc::channel();
    engine.compact(
        Column::State,
        Bytes::new(),
        u64::MAX,
        Box::new(move |_| done.send(()).unwrap()),
    );
    result.recv().unwrap();
    assert!(persist(&engine, Column::Meta, 100, 1).is_err());
    assert!(engine.damage().is_some());
}

#[test]
fn damage_found_by_an_upgrade_is_reported() {
    let (engine, _store) = damage_while_running("store.json", |file| truncate(file, |_| 5));
    let (done, result) = mpsc::channel();
    engine.require_cluster_version(2, Box::new(move |result| done.send(result).unwrap()));
    assert!(result.recv().unwrap().is_err());
    assert!(engine.damage().is_some());
}

#[test]
fn a_clean_shutdown_during_a_scrub_leaves_an_intact_store() {
    let store = TempDir::new().unwrap();
    for round in 0..20 {
        let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
        persist(&engine, Column::State, round, 100_000).unwrap();
        let scrubbed = mpsc::channel();
        let closed = mpsc::channel();
        engine.scrub(Box::new(move |result| scrubbed.0.send(result).unwrap()));
        // Close the store at a different point of the scrub in each round.
        std::thread::sleep(Duration::from_micros(300) * round as u32);
        engine.close(Box::new(move |result| closed.0.send(result).unwrap()));
        closed.1.recv().unwrap().unwrap();
        let scrub_error = scrubbed.1.recv().unwrap().err();
        assert_eq!(scrub_error.as_ref().and_then(damage_of), None);
    }
    assert_eq!(
        open_as(&image_of(store.path()), &Owner::new(1)).unwrap(),
        20
    );
}

fn close(engine: &RocksEngine) {
    let (done, result) = mpsc::channel();
    engine.close(Box::new(move |closed| done.send(closed).unwrap()));
    result.recv().unwrap().unwrap();
}

/// The files of purged log entries are deleted after the purge is acknowledged, so the store can close in between.
#[test]
fn a_clean_shutdown_right_after_a_purge_leaves_an_intact_store() {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    let log_key = |index: u64| Bytes::copy_from_slice(&index.to_be_bytes());
    persist_value(&engine, Column::Log, log_key(1), random_value(1, 100)).unwrap();
    let (done, compacted) = mpsc::channel();
    let report = Box::new(move |result| done.send(result).unwrap());
    engine.compact(Column::Log, log_key(0), u64::MAX, report);
    compacted.recv().unwrap().unwrap();

    let purge = Write::DeleteRange {
        column: Column::Log,
        start: log_key(0),
        end: log_key(10),
    };
    let (done, purged) = mpsc::channel();
    let (resume, resumed) = mpsc::channel();
    let pause_writer = Box::new(move |result| {
        done.send(result).unwrap();
        resumed.recv().unwrap()
    });
    engine.persist(vec![purge], pause_writer);
    purged.recv().unwrap().unwrap();
    close(&engine);
    let at_close = image_of(store.path());
    resume.send(()).unwrap();
    drop(engine);

    let image = image_of(store.path());
    let manifest = files_with(&image, "MANIFEST-").pop().unwrap();
    assert_eq!(image[&manifest].len(), at_close[&manifest].len());
    open_as(&image, &Owner::new(1)).unwrap();
}

#[test]
fn snapshots_after_a_clean_shutdown_fail_and_leave_the_manifest_unchanged() {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    persist(&engine, Column::State, 0, 100).unwrap();
    let create_checkpoint = || {
        let (done, created) = mpsc::channel();
        engine.checkpoint(Box::new(move |result| done.send(result).unwrap()));
        created.recv().unwrap()
    };
    let checkpoint = create_checkpoint().unwrap();
    close(&engine);
    let at_close = image_of(store.path());

    assert!(create_checkpoint().is_err());
    let (done, installed) = mpsc::channel();
    let report = Box::new(move |result| done.send(result).unwrap());
    engine.install(checkpoint, Vec::new(), report);
    assert!(installed.recv().unwrap().is_err());
    let image = image_of(store.path());
    let manifest = files_with(&image, "MANIFEST-").pop().unwrap();
    assert_eq!(image[&manifest].len(), at_close[&manifest].len());
}

/// Releases up to 0.3.0 can extend the manifest after they have recorded a clean shutdown.
#[test]
fn a_manifest_that_grew_after_a_clean_shutdown_is_accepted() {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    persist(&engine, Column::State, 0, 100).unwrap();
    close(&engine);
    drop(engine);

    let mut metadata: serde_json::Map<String, serde_json::Value> =
        serde_json::from_slice(&image_of(store.path())[Path::new("store.json")]).unwrap();
    metadata.remove("checksum").unwrap();
    let closed = &mut metadata["closed"];
    let manifest = closed["manifest"].as_str().unwrap().to_owned();
    let size = closed["files"][&manifest].as_u64().unwrap();
    closed["files"][&manifest] = (size - 20).into();
    let text = serde_json::to_vec(&metadata).unwrap();
    std::fs::write(store.path().join("store.json"), text).unwrap();

    assert_eq!(open_as(&image_of(store.path()), &Owner::new(1)).unwrap(), 1);
}

/// A crash can occur after RocksDB has deleted an obsolete WAL file, while the `synced` file still lists that file. The
/// missing WAL file must not be reported as data loss.
#[test]
fn a_wal_that_rocksdb_deleted_is_not_a_loss() {
    let store = TempDir::new().unwrap();
    let engine = RocksEngine::open(store.path(), &Owner::new(1)).unwrap();
    let before = image_of(store.path());
    persist(&engine, Column::State, 0, 100).unwrap();
    // Create a checkpoint, which flushes every column family and so lets RocksDB delete the first WAL file.
    checkpoint(&engine);
    let wal = store.path().join(&files_with(&before, ".log")[0]);
    let deadline = Instant::now() + TIMEOUT;
    while wal.exists() {
        assert!(Instant::now() < deadline, "{wal:?} is never deleted");
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(engine);
    let marker = Path::new("synced");
    let stale = |bytes: &mut Vec<u8>| bytes.clone_from(&before[marker]);
    assert_eq!(
        open_after(&image_of(store.path()), marker, stale).unwrap(),
        1
    );
}

#[test]
fn a_bit_flip_in_the_wal_of_a_release_is_rejected() {
    for version in recorded::ALL {
        let recorded = RecordedStores::unpack(version);
        let mut image = image_of(&recorded.store("server-2"));
        let wal = files_with(&image, ".log").pop().unwrap();
        let wal = image.get_mut(&wal).unwrap();
        let middle = wal.len() / 2;
        wal[middle] ^= 1;
        assert_rejected(
            open_as(&image, &Owner::new(recorded.ids["server-2"])),
            version,
        );
    }
}
