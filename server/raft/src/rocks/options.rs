//! How RocksDB is set, and why.

use rocksdb::{BlockBasedOptions, Cache, DBRecoveryMode, LogLevel, Options};

use crate::engine::Column;

/// Smaller ones would be flushed, and compacted, all the time under load.
const MIN_WRITE_BUFFER_BYTES: usize = 3 << 20;
const MAX_WRITE_BUFFER_BYTES: usize = 5 << 20;
/// Of each column family. A write waits when all are full, and with it a task: only a disk that
/// cannot keep up for long may cause that.
const WRITE_BUFFERS: i32 = 4;
/// Of all families together; more than this is flushed.
const TOTAL_WRITE_BUFFER_BYTES: usize = 16 << 20;
/// The state is compacted after so many flushes. Each is small and has keys from everywhere, so that the whole next level is
/// written again, up to 64 MiB. With more of them, every read has more files to ask.
const STATE_COMPACTION_TRIGGER: i32 = 8;
/// Hot blocks; the operating system's page cache holds the rest.
const BLOCK_CACHE_BYTES: usize = 16 << 20;
/// Several objects, which are much alike and compress together.
const BLOCK_BYTES: usize = 16 << 10;
/// A compaction would read its files by the block otherwise, each with a call.
const COMPACTION_READ_BYTES: usize = 256 << 10;
/// Flushes column families that are behind, so that old logs go and restarts stay short.
const WAL_LIMIT_BYTES: u64 = 64 << 20;

pub(super) fn options() -> Options {
    let mut options = Options::default();
    // One for flushes and one for compactions.
    options.set_max_background_jobs(2);
    options.set_max_total_wal_size(WAL_LIMIT_BYTES);
    options.set_db_write_buffer_size(TOTAL_WRITE_BUFFER_BYTES);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // What is written goes to the file with the next sync, all of it in one call. Until then it would
    // only have been in the page cache: a crash of the machine loses it either way, and one of the
    // process loses what the log replays.
    options.set_manual_wal_flush(true);
    options.set_keep_log_file_num(2);
    // Its errors come back to whoever called. It writes its notes on after one that a full disk refused, which its own
    // assertions then end the process for.
    options.set_log_level(LogLevel::Fatal);
    options.set_max_open_files(256);
    options.set_compaction_readahead_size(COMPACTION_READ_BYTES);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

/// RocksDB counts every comparison of keys for the thread that calls it, unless that thread says this. Nobody reads those numbers.
pub(super) fn disable_perf_counters() {
    rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
}

/// A flush slows its member down. All write the same, so with buffers of one size all would flush at the same moments, and no
/// majority would be quick then: with 64 clients, the slowest hundredth of the puts took a half longer. Consecutive ids are
/// spread evenly, by the golden ratio.
pub(super) fn write_buffer_bytes(id: u64) -> usize {
    const GOLDEN_RATIO_OF_2_64: u64 = 0x9E37_79B9_7F4A_7C15;
    let spread = (MAX_WRITE_BUFFER_BYTES - MIN_WRITE_BUFFER_BYTES) as u128;
    let share = u128::from(id.wrapping_mul(GOLDEN_RATIO_OF_2_64));
    MIN_WRITE_BUFFER_BYTES + ((spread * share) >> 64) as usize
}

/// The options of a column's family.
pub(super) fn family_options(column: Column, write_buffer_bytes: usize) -> Options {
    use std::sync::OnceLock;
    static CACHE: OnceLock<Cache> = OnceLock::new();
    let mut options = Options::default();
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_max_write_buffer_number(WRITE_BUFFERS);
    options.set_target_file_size_base(16 << 20);
    options.set_max_bytes_for_level_base(64 << 20);
    options.set_level_compaction_dynamic_level_bytes(true);
    let mut table = BlockBasedOptions::default();
    if let Ok(cache) = Cache::new_lru_cache(BLOCK_CACHE_BYTES) {
        table.set_block_cache(CACHE.get_or_init(|| cache));
    }
    // An open file has its index and its filter in memory, a hundredth of its size: each key that is looked for asks several.
    table.set_block_size(BLOCK_BYTES);
    // The log is compressed like the state: RocksDB writes each of its files again when it has reached the last level, and
    // after a purge.
    if column == Column::State {
        options.set_level_zero_file_num_compaction_trigger(STATE_COMPACTION_TRIGGER);
        // New keys are the common case: most of what is looked for is not there.
        options.set_memtable_prefix_bloom_ratio(0.05);
        options.set_memtable_whole_key_filtering(true);
        table.set_bloom_filter(10.0, false);
    }
    options.set_block_based_table_factory(&table);
    options
}

/// The order of the family that says a store's level: its name is for people.
pub(super) fn version_marker_options(level: &str) -> Options {
    let mut options = Options::default();
    let name = format!("of a newer release of trireme: this store is of level {level}");
    options.set_comparator(&name, |one, other| one.cmp(other));
    options
}
