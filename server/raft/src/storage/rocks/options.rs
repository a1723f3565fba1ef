//! RocksDB tuning options and their rationale.
//!
//! Servers that link different RocksDB versions, from 7.8 on, exchange SST files and open each other's stores. The file
//! format and the compression must therefore not depend on RocksDB's defaults.

use std::sync::OnceLock;

use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel, Options};

use crate::storage::engine::{Column, Tuning};

/// The newest SST format that RocksDB 7.8 and [`table_properties`](super::table_properties) can read.
const SST_FORMAT_VERSION: i32 = 5;
/// Bounds of the write buffer (memtable) size. Smaller buffers would be flushed and compacted constantly under load.
const MIN_WRITE_BUFFER_BYTES: usize = 3 << 20;
const MAX_WRITE_BUFFER_BYTES: usize = 5 << 20;
/// In a large store, a compaction rewrites much more than was flushed. Its state therefore gets write buffers this many
/// times as large. They still fit in `CRITICAL_BYTES`.
const LARGE_STORE_BUFFER_FACTOR: u64 = 3;
const VERY_LARGE_BUFFER_FACTOR: u64 = 8;
/// With headroom on the disk, a large store collects more flushes for each compaction, and has fewer levels.
const HEADROOM_COMPACTION_TRIGGER: u64 = 24;
const HEADROOM_BASE_LEVEL_BYTES: u64 = 256 << 20;
/// Under sustained writes, each flush of the log holds the newest entries and a purge of the oldest, so each compaction
/// rewrites the whole log. With write buffers this many times as large, most entries are purged before that.
const HEADROOM_LOG_BUFFER_FACTOR: u64 = 3;
/// Numbers of uncompacted flushes at which RocksDB slows down and stops writes. They leave time to finish a compaction
/// that starts at the largest trigger.
const SLOWDOWN_TRIGGER: i32 = 40;
const STOP_TRIGGER: i32 = 56;
/// Number of write buffers per column family. When all buffers are full, writes stall and block the calling task. Such
/// a stall should happen only if the disk cannot keep up with the writes for a long time.
const WRITE_BUFFERS: i32 = 4;
/// Total size of the write buffers of all column families. Exceeding it triggers a flush.
const TOTAL_WRITE_BUFFER_BYTES: usize = 96 << 20;
/// Number of memtable flushes after which the state column family is compacted. Compactions are expensive: each flushed
/// file is small but spans the whole key space, so a compaction rewrites the entire next level, up to 64 MiB. A higher
/// value means fewer compactions, but makes every read check more files.
const STATE_COMPACTION_TRIGGER: i32 = 8;
/// The same for the Raft log, whose compactions rewrite all retained entries.
const LOG_COMPACTION_TRIGGER: i32 = 12;
const META_COMPACTION_TRIGGER: i32 = 4;
/// Size of the SST files that a compaction writes.
const FILE_BYTES: u64 = 16 << 20;
/// Size limit of the level that flushed files are compacted into.
const BASE_LEVEL_BYTES: u64 = 64 << 20;
/// Size of the block cache. It only needs to hold frequently read blocks, because the operating system's page cache
/// holds the other blocks.
const BLOCK_CACHE_BYTES: usize = 12 << 20;
/// Block size of the state. Neighboring objects are similar, and Snappy handles all but the first one in a block several
/// times faster. A point read decompresses a whole block, which limits the size.
const STATE_BLOCK_BYTES: usize = 32 << 10;
/// The log is read sequentially, so its blocks are as large as Snappy's window.
const LOG_BLOCK_BYTES: usize = 64 << 10;
/// When the WAL exceeds this size, RocksDB flushes the column families that still have data in the oldest WAL files.
/// Those files can then be deleted, which keeps restarts fast.
const WAL_LIMIT_BYTES: u64 = 64 << 20;

pub(super) fn options() -> Options {
    let mut options = Options::default();
    // Use one background job for flushes and one for compactions.
    options.set_max_background_jobs(2);
    options.set_max_total_wal_size(WAL_LIMIT_BYTES);
    options.set_db_write_buffer_size(TOTAL_WRITE_BUFFER_BYTES);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // Buffer WAL writes until the next sync, and then write them in one system call. Writing them earlier would only
    // put them in the page cache, which adds no safety. A machine crash loses unsynced writes either way, and after a
    // process crash the state changes are replayed from the Raft log.
    options.set_manual_wal_flush(true);
    options.set_keep_log_file_num(2);
    // Log only fatal errors, because errors are returned to the caller anyway. On a full disk, RocksDB keeps writing
    // its info log after a failed write, which trips its own assertions and aborts the process.
    options.set_log_level(LogLevel::Fatal);
    options.set_max_open_files(256);
    // Leave readahead to the kernel. In Debian's build of RocksDB, an assertion in the readahead buffer aborts the
    // process when a compaction reads a truncated file.
    options.set_compaction_readahead_size(0);
    // The advice disables the kernel's readahead, and since 9.0, RocksDB does not withdraw it for a compaction.
    options.set_advise_random_on_open(false);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

/// Disables RocksDB's performance counters for the calling thread. By default they count every key comparison, and
/// Trireme does not use them.
pub(super) fn disable_perf_counters() {
    rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
}

/// Returns a write buffer size that differs between servers.
///
/// A memtable flush slows a member down. All members write the same data, so with equal buffer sizes they would all
/// flush at the same time, and every possible quorum would be slow. With 64 clients, simultaneous flushes raise the p99
/// latency of puts by 50%. Multiplying the server ID by the golden ratio spreads consecutive IDs evenly over the size
/// range.
pub(super) fn write_buffer_bytes(id: u64) -> usize {
    const GOLDEN_RATIO_OF_2_64: u64 = 0x9E37_79B9_7F4A_7C15;
    let spread = (MAX_WRITE_BUFFER_BYTES - MIN_WRITE_BUFFER_BYTES) as u128;
    let share = u128::from(id.wrapping_mul(GOLDEN_RATIO_OF_2_64));
    MIN_WRITE_BUFFER_BYTES + ((spread * share) >> 64) as usize
}

/// Returns the table options that all column families have in common: the SST format and the shared block cache.
fn table_options() -> BlockBasedOptions {
    static CACHE: OnceLock<Cache> = OnceLock::new();

    let mut table = BlockBasedOptions::default();
    table.set_format_version(SST_FORMAT_VERSION);
    table.set_block_cache(CACHE.get_or_init(|| Cache::new_lru_cache(BLOCK_CACHE_BYTES)));
    table
}

fn compaction_trigger(column: Column) -> i32 {
    match column {
        Column::State => STATE_COMPACTION_TRIGGER,
        Column::Log => LOG_COMPACTION_TRIGGER,
        Column::Meta => META_COMPACTION_TRIGGER,
    }
}

/// Returns the options of the column family that stores a column.
pub(super) fn family_options(column: Column, write_buffer_bytes: usize) -> Options {
    let mut options = Options::default();
    // Release binaries support only Snappy. Since 11.5, RocksDB prefers LZ4 if it was built with it.
    options.set_compression_type(DBCompressionType::Snappy);
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_max_write_buffer_number(WRITE_BUFFERS);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_level_zero_file_num_compaction_trigger(compaction_trigger(column));
    options.set_level_zero_slowdown_writes_trigger(SLOWDOWN_TRIGGER);
    options.set_level_zero_stop_writes_trigger(STOP_TRIGGER);

    let mut table = table_options();
    // The index and filter blocks of each open file (about 1% of its size) stay in memory, because each lookup consults
    // several files.
    table.set_block_size(match column {
        Column::Log => LOG_BLOCK_BYTES,
        Column::State | Column::Meta => STATE_BLOCK_BYTES,
    });
    // Only the state column family gets the following tuning. The Raft log column family keeps the same compression
    // setting, which pays off because RocksDB rewrites each log SST file twice: when the file reaches the last level,
    // and again after a purge.
    if column == Column::State {
        // Use Bloom filters, because most writes create a new key, so most lookups are for keys that do not exist.
        options.set_memtable_prefix_bloom_ratio(0.05);
        options.set_memtable_whole_key_filtering(true);
        table.set_bloom_filter(10.0, false);
    }
    options.set_block_based_table_factory(&table);
    options
}

/// Returns the options that determine the size of a compaction, which can be changed while the database is open.
///
/// A compaction deletes its input only after it has written all of its output. Small compactions write less than
/// `CRITICAL_BYTES`, so they fit on a disk that is almost full. Normal ones use the values of `family_options` and
/// RocksDB's defaults.
pub(super) fn compaction_options(
    column: Column,
    tuning: Tuning,
    write_buffer_bytes: usize,
) -> [(&'static str, u64); 5] {
    let buffer_factor = match (tuning, column) {
        (Tuning::LargeStore | Tuning::LargeStoreWithHeadroom, Column::State) => {
            LARGE_STORE_BUFFER_FACTOR
        }
        (Tuning::VeryLargeStore, Column::State) => VERY_LARGE_BUFFER_FACTOR,
        (Tuning::LargeStoreWithHeadroom | Tuning::VeryLargeStore, Column::Log) => {
            HEADROOM_LOG_BUFFER_FACTOR
        }
        _ => 1,
    };
    let (file_bytes, base_level_bytes, input_bytes, flushes) = match (tuning, column) {
        (Tuning::ConserveSpace, _) => (4 << 20, 8 << 20, 12 << 20, 2),
        (Tuning::LargeStoreWithHeadroom | Tuning::VeryLargeStore, Column::State | Column::Log) => (
            FILE_BYTES,
            HEADROOM_BASE_LEVEL_BYTES,
            25 * FILE_BYTES,
            HEADROOM_COMPACTION_TRIGGER,
        ),
        _ => (
            FILE_BYTES,
            BASE_LEVEL_BYTES,
            25 * FILE_BYTES,
            compaction_trigger(column) as u64,
        ),
    };
    [
        (
            "write_buffer_size",
            buffer_factor * write_buffer_bytes as u64,
        ),
        ("target_file_size_base", file_bytes),
        ("max_bytes_for_level_base", base_level_bytes),
        ("max_compaction_bytes", input_bytes),
        ("level0_file_num_compaction_trigger", flushes),
    ]
}

/// Returns the options of the empty column family that stops older releases from opening this store. Its custom
/// comparator is unknown to those releases. The comparator's name states the store's cluster version, and appears in
/// their error message.
pub(super) fn version_marker_options(cluster_version: &str) -> Options {
    let mut options = Options::default();
    let name = format!("of a newer release of trireme: this store is of level {cluster_version}");
    options.set_comparator(&name, Box::new(|one, other| one.cmp(other)));
    options.set_block_based_table_factory(&table_options());
    options
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::table_properties::properties_of;
    use super::super::{Database, descriptors};
    use super::*;

    /// The highest checksum type that RocksDB 7.8 knows.
    const XXH3: u8 = 4;

    fn assert_readable_by_rocksdb_7_8(path: &Path) {
        let bytes = std::fs::read(path).unwrap();
        // The footer has a checksum type, 40 bytes of block handles, the format version and a magic number.
        let footer = bytes.last_chunk::<53>().unwrap();
        assert!(footer[0] <= XXH3, "checksum type {}", footer[0]);
        assert_eq!(footer[41..45], 5u32.to_le_bytes(), "format version");

        let properties = properties_of(path).unwrap();
        assert_eq!(properties[&b"rocksdb.compression"[..]], b"Snappy");
    }

    #[test]
    fn every_column_family_with_data_writes_the_format_of_rocksdb_7_8() {
        let directory = tempfile::TempDir::new().unwrap();
        let names = ["default", "log", "meta", "state-0"].map(String::from);
        let mut options = options();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let families = descriptors(&names, MIN_WRITE_BUFFER_BYTES);
        let database = Database::open_cf_descriptors(&options, directory.path(), families).unwrap();

        for name in &names {
            let family = database.cf_handle(name).unwrap();
            database.put_cf(&family, "key", "value").unwrap();
            database.flush_cf(&family).unwrap();
        }

        let files = database.live_files().unwrap();
        assert_eq!(files.len(), names.len());
        for file in files {
            let name = file.name.trim_start_matches('/');
            assert_readable_by_rocksdb_7_8(&directory.path().join(name));
        }
    }

    #[test]
    fn snapshot_imports_write_the_format_of_rocksdb_7_8() {
        let directory = tempfile::TempDir::new().unwrap();
        let path = directory.path().join("import.sst");
        let options = family_options(Column::State, MIN_WRITE_BUFFER_BYTES);
        let mut writer = rocksdb::SstFileWriter::create(&options);
        writer.open(&path).unwrap();
        writer.put("key", "value").unwrap();
        writer.finish().unwrap();

        assert_readable_by_rocksdb_7_8(&path);
    }
}
