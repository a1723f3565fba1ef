//! Scheduled backups and their retention.

#[cfg(test)]
mod tests;

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_raft::Replica;

use super::KeySource;
use super::{Backup, Bucket, Header};
use crate::storage::directory::Identity;
use crate::storage::store_space::StoreSpace;

const EXTENSION: &str = ".backup";
/// Format of the time in a file name.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const TIME_BYTES: usize = "20260131T120000Z".len();
/// Delay before retrying a failed backup.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of file names tried for one backup. A file name consists of the server name and the time in seconds,
/// so names can collide if another cluster writes to the same directory and has a server with the same name.
const MAX_NAME_ATTEMPTS: i64 = 60;
/// The free space is checked at this interval, and after this much of a backup. Both are small beside the store's reserve.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const SPACE_CHECK_BYTES: usize = 8 << 20;
/// A larger difference between the wall clock and the monotonic clock means that the wall clock was set.
const MAX_CLOCK_DRIFT: Duration = Duration::from_secs(60);

/// Settings for scheduled backups. Every server writes its own backups, so that a backup is still available if only one
/// server survives.
#[derive(Clone, Debug)]
pub struct Schedule {
    pub directory: PathBuf,
    pub interval: Duration,
    /// Number of this server's backups to keep; older ones are deleted.
    pub keep: usize,
    /// Also receives the backups, in a folder that is named after the cluster's ID.
    pub bucket: Option<Bucket>,
    /// Omit the encryption key for Secrets from the backups.
    pub without_key: bool,
}

/// The time of a backup, which stays correct when the wall clock is corrected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackupTime {
    wall_clock: SystemTime,
    monotonic: Instant,
}

impl BackupTime {
    /// Returns `None` for a time in the future, which stems from a wrong clock.
    fn at(wall_clock: SystemTime) -> Option<BackupTime> {
        let age = SystemTime::now().duration_since(wall_clock).ok()?;
        Some(BackupTime {
            wall_clock,
            monotonic: Instant::now().checked_sub(age)?,
        })
    }

    /// Returns the time by the current wall clock.
    pub fn wall_clock(self) -> SystemTime {
        let corrected = SystemTime::now() - self.monotonic.elapsed();
        let step = corrected.duration_since(self.wall_clock);
        match step.unwrap_or_else(|error| error.duration()) > MAX_CLOCK_DRIFT {
            true => corrected,
            false => self.wall_clock,
        }
    }
}

async fn write_backup(
    series: &Series,
    replica: &Arc<Replica>,
    identity: &Identity,
    keys: &KeySource,
) -> io::Result<PathBuf> {
    replica.read_barrier().await.map_err(io::Error::other)?;
    let series = series.clone();
    let replica = replica.clone();
    let identity = identity.clone();
    let keys = keys.clone();
    let writing = tokio::task::spawn_blocking(move || {
        series.add(Timestamp::now(), |out| {
            super::write(&replica, &identity, &keys, &series.cluster_id, out).map(drop)
        })
    });
    writing.await.map_err(io::Error::other)?
}

/// The scheduled backups of one server of one cluster. Other servers and clusters may share the directory.
#[derive(Clone)]
pub(crate) struct Series {
    pub schedule: Schedule,
    pub server: String,
    pub cluster_id: String,
    pub store_space: StoreSpace,
}

/// Writes a backup, and makes room for the store after every [`SPACE_CHECK_BYTES`].
struct SpaceGuard<'a> {
    series: &'a Series,
    out: &'a mut dyn Write,
    unchecked_bytes: usize,
}

impl Write for SpaceGuard<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unchecked_bytes >= SPACE_CHECK_BYTES {
            self.series.make_room()?;
            self.unchecked_bytes = 0;
        }
        let written = self.out.write(bytes)?;
        self.unchecked_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Series {
    /// Writes backups until shutdown, and publishes the time of the newest one to `last_backup`.
    pub async fn run(
        self,
        replica: Arc<Replica>,
        identity: Identity,
        keys: KeySource,
        last_backup: watch::Sender<Option<BackupTime>>,
        shutdown: CancellationToken,
    ) {
        // With a bucket, a backup counts once it is verified there. An outage of the bucket must not affect the local
        // series.
        let (last_backup, _uploads) = match self.schedule.bucket.clone() {
            Some(bucket) => {
                let (written, receiver) = watch::channel(None);
                let task = tokio::spawn(self.clone().keep_uploading(bucket, receiver, last_backup));
                (written, Some(AbortOnDropHandle::new(task)))
            }
            None => (last_backup, None),
        };
        let mut delay = self.resume(&last_backup).await;
        let _room = AbortOnDropHandle::new(tokio::spawn(self.clone().keep_making_room()));

        let interval = self.schedule.interval;
        loop {
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = shutdown.cancelled() => return,
            }
            delay = match write_backup(&self, &replica, &identity, &keys).await {
                Ok(path) => {
                    tracing::info!(file = %path.display(), "wrote a scheduled backup");
                    last_backup.send_replace(BackupTime::at(SystemTime::now()));
                    interval
                }
                Err(error) => {
                    let directory = self.schedule.directory.display();
                    tracing::error!(%error, %directory, "failed to write a scheduled backup; retrying");
                    interval.min(RETRY_INTERVAL)
                }
            };
        }
    }

    /// Publishes the time of the backup from before this start, and returns the time until the next one. A damaged file does
    /// not count as a backup, and is followed by a new one at once.
    async fn resume(&self, last_backup: &watch::Sender<Option<BackupTime>>) -> Duration {
        if self.verified_newest().await.is_err() {
            return Duration::ZERO;
        }
        last_backup.send_replace(self.newest_time());
        self.time_until_next()
    }

    /// Frees space as the store grows between two backups.
    async fn keep_making_room(self) {
        loop {
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
            let series = self.clone();
            // A shortage that remains is reported by the next backup.
            let _ = tokio::task::spawn_blocking(move || series.make_room()).await;
        }
    }

    /// Deletes the oldest backups while the store needs their space. The newest intact one always stays.
    fn make_room(&self) -> io::Result<()> {
        while let Err(shortage) = self.store_space.check(&self.schedule.directory) {
            let [oldest, .., newest] = &self.list()?[..] else {
                return Err(shortage);
            };
            let expendable = match Backup::open(newest) {
                Ok(_) => oldest,
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::InvalidData | ErrorKind::UnexpectedEof
                    ) =>
                {
                    newest
                }
                Err(error) => return Err(error),
            };
            tracing::warn!(file = %expendable.display(), "deleting a backup early, because the store needs its space");
            // The periodic check and a backup in progress can both choose the same file.
            std::fs::remove_file(expendable).or_else(|error| match error.kind() {
                ErrorKind::NotFound => Ok(()),
                _ => Err(error),
            })?;
        }
        Ok(())
    }

    async fn keep_uploading(
        self,
        bucket: Bucket,
        mut written: watch::Receiver<Option<BackupTime>>,
        uploaded: watch::Sender<Option<BackupTime>>,
    ) {
        while written.changed().await.is_ok() {
            let Some(time) = *written.borrow_and_update() else {
                continue;
            };
            match self.upload_newest(&bucket).await {
                Ok(()) => _ = uploaded.send_replace(Some(time)),
                Err(error) => {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "failed to upload a backup; retrying"
                    );
                    tokio::time::sleep(self.schedule.interval.min(RETRY_INTERVAL)).await;
                    written.mark_changed();
                }
            }
        }
    }

    /// Returns the path of the newest backup, if its checksum is correct.
    async fn verified_newest(&self) -> anyhow::Result<PathBuf> {
        let path = self
            .list()?
            .pop()
            .ok_or(io::Error::from(ErrorKind::NotFound))?;
        let checked = path.clone();
        tokio::task::spawn_blocking(move || Backup::open(&checked).map(drop))
            .await?
            .with_context(|| format!("failed to read {}", path.display()))?;
        Ok(path)
    }

    /// Uploads the newest backup unless the bucket has an intact copy. Once that copy is verified, deletes this server's
    /// oldest uploads.
    async fn upload_newest(&self, bucket: &Bucket) -> anyhow::Result<()> {
        // The file may have been damaged since it was written, and must then not replace an intact upload.
        let path = self.verified_newest().await?;

        let folder = format!("{}/", self.cluster_id);
        let name = format!("{folder}{}", path.file_name().unwrap_or_default().display());
        let mut older = bucket.list(&folder).await?;
        if older.iter().any(|object| object.name == name) {
            // An earlier attempt may have ended before it verified the object.
            bucket.verify_or_replace(&path, &name).await?;
        } else {
            bucket.upload(&path, &name).await?;
            tracing::info!(name, "uploaded a backup");
        }

        older.retain(|object| {
            object.name != name
                && object
                    .name
                    .strip_prefix(&folder)
                    .is_some_and(|file| self.is_own_name(file))
        });
        // The bucket's clock orders the uploads, because the names depend on this machine's.
        older.sort_by_key(|object| object.modified.parse::<Timestamp>().ok());
        for object in older.iter().rev().skip(self.schedule.keep - 1) {
            if let Err(error) = bucket.delete(&object.name).await {
                tracing::warn!(%error, "failed to delete old backups from the bucket");
                break;
            }
        }
        Ok(())
    }

    fn is_own_name(&self, file: &str) -> bool {
        let time = || {
            file.strip_prefix(&self.server)?
                .strip_prefix('-')?
                .strip_suffix(EXTENSION)
        };
        time().is_some_and(|time| time.len() == TIME_BYTES && !time.contains('-'))
    }

    /// Writes a backup and verifies it. Older backups are deleted only after the verification succeeds, unless the store
    /// needs their space.
    fn add(
        &self,
        now: Timestamp,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        std::fs::create_dir_all(&self.schedule.directory)?;
        self.make_room()?;
        let path = self.reserve(now)?;
        let written = trireme_atomic_file::replace_with(&path, |out| {
            write(&mut SpaceGuard {
                series: self,
                out,
                unchecked_bytes: 0,
            })
        });
        if let Err(error) = written.and_then(|()| Backup::open(&path)) {
            std::fs::remove_file(&path).ok();
            return Err(error);
        }
        // If deleting old backups fails, only log the error. The new backup is valid, and reporting a failure would
        // cause an early retry that writes another backup and fills the disk.
        if let Err(error) = self.prune(&path) {
            let directory = self.schedule.directory.display();
            tracing::warn!(%error, %directory, "failed to delete old backups");
        }
        Ok(path)
    }

    /// Returns an unused file name for a new backup. To reserve the name, this method creates the temporary file to
    /// which `trireme_atomic_file::replace_with` will later write.
    fn reserve(&self, now: Timestamp) -> io::Result<PathBuf> {
        for seconds in 0..MAX_NAME_ATTEMPTS {
            let name = self.file_name(now + SignedDuration::from_secs(seconds));
            let path = self.schedule.directory.join(&name);
            let temporary = path.with_file_name(name + trireme_atomic_file::TEMP_SUFFIX);
            let mut options = OpenOptions::new();
            options.write(true).create_new(true).mode(0o600);
            match options.open(&temporary) {
                Ok(_) if !path.exists() => return Ok(path),
                Ok(_) => std::fs::remove_file(&temporary)?,
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::Error::other(format!(
            "failed to find a free backup file name: the next {MAX_NAME_ATTEMPTS} names are in use"
        )))
    }

    /// Deletes this server's oldest backups, so that only the configured number remain. `written` is the backup that
    /// was just created. It is never deleted.
    fn prune(&self, written: &Path) -> io::Result<()> {
        let mut older = self.list()?;
        older.retain(|path| path != written);
        older.truncate((older.len() + 1).saturating_sub(self.schedule.keep));
        older.iter().try_for_each(std::fs::remove_file)
    }

    /// Returns the modification time of the newest backup file, unless that is in the future.
    fn newest_time(&self) -> Option<BackupTime> {
        let newest = self.list().ok()?.pop()?;
        BackupTime::at(std::fs::metadata(newest).ok()?.modified().ok()?)
    }

    /// Returns the time until the next backup. It is counted from the newest backup file, so that a restart does not
    /// cause an additional backup.
    fn time_until_next(&self) -> Duration {
        let age = self.newest_time().map(|time| time.monotonic.elapsed());
        age.map_or(Duration::ZERO, |age| {
            self.schedule.interval.saturating_sub(age)
        })
    }

    /// Returns the paths of this server's scheduled backups, oldest first. Files whose header has another cluster's ID
    /// are excluded.
    ///
    /// The revision gives the order, because no clock affects it. At equal revisions, a name from the future is older.
    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let latest_name =
            self.file_name(Timestamp::now() + SignedDuration::from_secs(MAX_NAME_ATTEMPTS));
        let mut backups = Vec::new();
        for entry in std::fs::read_dir(&self.schedule.directory)? {
            let entry = entry?;
            let path = entry.path();
            if let Some(name) = entry.file_name().to_str()
                && self.is_own_name(name)
                && path.is_file()
                && let Ok(header) = Header::read(&path)
                && header.scheduled_by == self.cluster_id
            {
                backups.push((header.revision, *name <= *latest_name, path));
            }
        }
        backups.sort();
        Ok(backups.into_iter().map(|(_, _, path)| path).collect())
    }

    fn file_name(&self, time: Timestamp) -> String {
        format!("{}-{}{EXTENSION}", self.server, time.strftime(TIME_FORMAT))
    }
}
