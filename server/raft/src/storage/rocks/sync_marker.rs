//! The sync marker: a record, outside the database, of how much of the database has been synced.
//!
//! A write-ahead log (WAL) that lost its tail looks exactly like a WAL whose tail was never synced, so the database
//! alone cannot show that acknowledged data is missing. The file `synced` next to the database holds two lower bounds:
//!
//! - **The sync counter.** Every group commit increments a counter in the database. After the WAL is synced, and before
//!   the writes are acknowledged, the new value is written to the marker. If a recovered database has a lower counter
//!   than the marker, it has lost data.
//! - **The sizes of the closed WAL files and the manifest.** They reveal the loss of an older file, which the counter
//!   would not detect.
//!
//! The marker never records more than is durable, so it never rejects a store that only lost unsynced writes. Syncing
//! the marker with every commit would double the commit latency, so a background thread syncs it within
//! [`FLUSH_INTERVAL`]. The marker is therefore exact after a process crash. After a power loss it can lag by that
//! interval, but [WAL verification](super::wal) still applies.
//!
//! Earlier releases ignore both the file and the counter. A missing or corrupt marker is rebuilt.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::store_metadata::ShutdownState as FileSizes;

/// The key, in the `meta` column family, of a counter that is incremented with each batch of synced writes (group
/// commit). Its value is a big-endian `u64`.
pub(super) const COUNTER_KEY: &[u8] = b"sync_counter";

const NAME: &str = "synced";
/// Offsets of the two records in the `synced` file. The record at `COUNTER_OFFSET` holds the number of synced commits,
/// and the record at `SIZES_OFFSET` holds the sizes of the database files. Each record starts in its own sector, and is
/// overwritten in place so that updates work on a full disk.
const COUNTER_OFFSET: usize = 0;
const SIZES_OFFSET: usize = 512;
/// Maximum delay between a commit and the fsync of the `synced` file that records it. Two additional syncs per second
/// do not affect commit latency.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);

/// The content of the `synced` file, which records how much of the database is known to be durable. A field is `None`
/// if its record in the file is missing or corrupt.
#[derive(Default)]
pub(super) struct MarkerContent {
    pub counter: Option<u64>,
    pub sizes: Option<FileSizes>,
}

impl MarkerContent {
    pub fn read(directory: &Path) -> io::Result<MarkerContent> {
        let bytes = match std::fs::read(directory.join(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(MarkerContent::default());
            }
            result => result?,
        };
        let synced = MarkerContent {
            counter: read_record(&bytes, COUNTER_OFFSET),
            sizes: read_record(&bytes, SIZES_OFFSET),
        };
        if synced.counter.is_none() || synced.sizes.is_none() {
            tracing::warn!(
                file = %directory.join(NAME).display(),
                "the sync marker file, which records the last synced write, is corrupt; verifying the store without it"
            );
        }
        Ok(synced)
    }
}

/// Reads the record at `offset`. A record consists of the payload's CRC-32C and the payload's length, each a
/// little-endian `u32`, followed by the JSON payload.
fn read_record<T: DeserializeOwned>(bytes: &[u8], offset: usize) -> Option<T> {
    let (checksum, rest) = bytes.get(offset..)?.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let payload = rest.get(..u32::from_le_bytes(*length) as usize)?;
    let is_intact = crc32c::crc32c(payload) == u32::from_le_bytes(*checksum);
    serde_json::from_slice(payload).ok().filter(|_| is_intact)
}

fn write_record(file: &File, offset: usize, value: &impl Serialize) -> io::Result<()> {
    let payload = serde_json::to_vec(value)?;
    let checksum = crc32c::crc32c(&payload).to_le_bytes();
    let length = (payload.len() as u32).to_le_bytes();
    file.write_all_at(&[&checksum[..], &length, &payload].concat(), offset as u64)
}

/// Keeps the `synced` file of an open store up to date. That file records how much of the database is durable, so that
/// data loss can be detected at the next start.
pub(super) struct SyncMarker {
    file: Arc<File>,
    /// Channels to the background thread that syncs the marker file. Sending on the first channel wakes the thread.
    /// Dropping both senders stops the thread.
    signals: Option<(mpsc::SyncSender<()>, mpsc::Sender<()>)>,
    thread: Option<JoinHandle<()>>,
}

impl SyncMarker {
    /// Rewrites the `synced` file with the commit counter and file sizes of a database that has just been recovered and
    /// verified. Then starts the background thread that syncs the file.
    pub fn start(directory: &Path, database: &Path, counter: u64) -> io::Result<SyncMarker> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        let file = Arc::new(options.open(directory.join(NAME))?);
        write_record(&file, COUNTER_OFFSET, &counter)?;
        let mut flusher = Flusher {
            file: file.clone(),
            database: database.to_owned(),
            recorded: BTreeMap::new(),
        };
        flusher.flush()?;
        File::open(directory)?.sync_all()?;
        let (wake, woken) = mpsc::sync_channel(1);
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("sync-marker".into())
            .spawn(move || flusher.run(&woken, &stopped))?;
        Ok(SyncMarker {
            file,
            signals: Some((wake, stop)),
            thread: Some(thread),
        })
    }

    /// Records that the group commit with this number is durable.
    pub fn advance(&self, counter: u64) -> io::Result<()> {
        write_record(&self.file, COUNTER_OFFSET, &counter)?;
        if let Some((wake, _)) = &self.signals {
            // A full channel means that a flush is already pending.
            wake.try_send(()).ok();
        }
        Ok(())
    }
}

impl Drop for SyncMarker {
    fn drop(&mut self) {
        self.signals.take();
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

struct Flusher {
    file: Arc<File>,
    database: PathBuf,
    /// The database file sizes that were last written to the `synced` file, keyed by file name. The entry for the
    /// active WAL is zero, so that its growth does not count as a change.
    recorded: BTreeMap<String, u64>,
}

impl Flusher {
    fn run(mut self, woken: &mpsc::Receiver<()>, stopped: &mpsc::Receiver<()>) {
        while woken.recv().is_ok() {
            // Wait for `FLUSH_INTERVAL`, so that one sync covers many commits. The wait ends early when the store
            // closes.
            stopped.recv_timeout(FLUSH_INTERVAL).ok();
            // Discard any pending wakeup, because this flush also covers the commits that happened during the wait.
            woken.try_recv().ok();
            // A failure to update the `synced` file is not fatal. The values that it already contains remain valid
            // lower bounds on the durable data.
            match self.flush() {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(%error, "failed to update the sync marker file, which records the last synced write");
                }
                // RocksDB deleted an obsolete file during the update; the next flush catches up.
                Err(_) | Ok(()) => {}
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        let recorded = self.record_sizes();
        self.file.sync_data()?;
        recorded
    }

    fn record_sizes(&mut self) -> io::Result<()> {
        let mut sizes = FileSizes::measure(&self.database)?;
        // Ignore the size of the active WAL. The sync counter already detects data loss in that file, and its size is
        // no lower bound: when RocksDB closes the file, it removes what a failed write has left on a full disk.
        let wals = sizes
            .files
            .iter_mut()
            .filter(|(name, _)| name.ends_with(".log"));
        if let Some((_, size)) = wals.max_by_key(|(name, _)| name.len()) {
            *size = 0;
        }
        if sizes.files == self.recorded {
            return Ok(());
        }
        // Sync each file first. A recorded size is a valid lower bound only once that many bytes are durable.
        for name in sizes.files.keys() {
            File::open(self.database.join(name))?.sync_data()?;
        }
        File::open(&self.database)?.sync_all()?;
        write_record(&self.file, SIZES_OFFSET, &sizes)?;
        self.recorded = sizes.files;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::verify::verify_files;
    use super::*;

    #[test]
    fn only_the_active_wal_may_shrink() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let write = |name: &str, content: &str| std::fs::write(path.join(name), content).unwrap();
        write("CURRENT", "MANIFEST-000005\n");
        write("MANIFEST-000005", "");
        write("000004.log", "synced");
        write("000010.log", "part of a failed write");
        drop(SyncMarker::start(path, path, 1).unwrap());
        let bytes = std::fs::read(path.join(NAME)).unwrap();
        let marker = MarkerContent {
            counter: Some(1),
            sizes: read_record(&bytes, SIZES_OFFSET),
        };

        write("000010.log", "");
        verify_files(path, &marker).unwrap();

        write("000004.log", "");
        let error = verify_files(path, &marker).unwrap_err().to_string();
        assert!(error.contains("000004.log has 0 bytes"), "{error}");
    }
}
