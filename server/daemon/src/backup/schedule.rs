//! Scheduled backups and their retention.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_raft::Replica;

use super::KeySource;
use super::{Backup, Bucket, Header};
use crate::directory::Identity;

const EXTENSION: &str = ".backup";
/// Format of the time in a file name.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const TIME_BYTES: usize = "20260131T120000Z".len();
/// Delay before retrying a failed backup.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of file names tried for one backup. A file name consists of the server name and the time in seconds,
/// so names can collide if another cluster writes to the same directory and has a server with the same name.
const MAX_NAME_ATTEMPTS: i64 = 60;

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

impl Schedule {
    /// Writes backups until shutdown, and publishes the time of the newest one to `last_backup`.
    pub(crate) async fn run(
        self,
        replica: Arc<Replica>,
        identity: Identity,
        cluster_id: String,
        keys: KeySource,
        last_backup: watch::Sender<Option<SystemTime>>,
        shutdown: CancellationToken,
    ) {
        let series = Series {
            schedule: self.clone(),
            server: identity.name.clone(),
            cluster_id,
        };

        // With a bucket, a backup counts once it is verified there. An outage of the bucket must not affect the local
        // series.
        let (last_backup, _uploads) = match self.bucket.clone() {
            Some(bucket) => {
                let (written, receiver) = watch::channel(None);
                let task =
                    tokio::spawn(series.clone().keep_uploading(bucket, receiver, last_backup));
                (
                    written,
                    Some(tokio_util::task::AbortOnDropHandle::new(task)),
                )
            }
            None => (last_backup, None),
        };
        last_backup.send_replace(series.newest_time());

        let mut delay = series.time_until_next();
        loop {
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = shutdown.cancelled() => return,
            }
            delay = match write_backup(&series, &replica, &identity, &keys).await {
                Ok(path) => {
                    tracing::info!(file = %path.display(), "wrote a scheduled backup");
                    last_backup.send_replace(Some(SystemTime::now()));
                    self.interval
                }
                Err(error) => {
                    let directory = self.directory.display();
                    tracing::error!(%error, %directory, "failed to write a scheduled backup; retrying");
                    self.interval.min(RETRY_INTERVAL)
                }
            };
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
struct Series {
    schedule: Schedule,
    server: String,
    cluster_id: String,
}

impl Series {
    async fn keep_uploading(
        self,
        bucket: Bucket,
        mut written: watch::Receiver<Option<SystemTime>>,
        uploaded: watch::Sender<Option<SystemTime>>,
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

    /// Uploads the newest backup unless the bucket has an intact copy. Once that copy is verified, deletes this server's
    /// oldest uploads.
    async fn upload_newest(&self, bucket: &Bucket) -> anyhow::Result<()> {
        let path = self
            .list()?
            .pop()
            .ok_or(io::Error::from(ErrorKind::NotFound))?;
        // The file may have been damaged since it was written, and must then not replace an intact upload.
        let checked = path.clone();
        tokio::task::spawn_blocking(move || Backup::open(&checked).map(drop))
            .await?
            .with_context(|| format!("failed to read {}", path.display()))?;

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

    /// Writes a backup and verifies it. Older backups are deleted only after the verification succeeds.
    fn add(
        &self,
        now: Timestamp,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        std::fs::create_dir_all(&self.schedule.directory)?;
        let path = self.reserve(now)?;
        if let Err(error) =
            trireme_atomic_file::replace_with(&path, write).and_then(|()| Backup::open(&path))
        {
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
            let time = (now + SignedDuration::from_secs(seconds)).strftime(TIME_FORMAT);
            let name = format!("{}-{time}{EXTENSION}", self.server);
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
    /// was just created. It is never deleted, even if it sorts as the oldest because the clock was set back.
    fn prune(&self, written: &Path) -> io::Result<()> {
        let mut older = self.list()?;
        older.retain(|path| path != written);
        older.truncate((older.len() + 1).saturating_sub(self.schedule.keep));
        older.iter().try_for_each(std::fs::remove_file)
    }

    /// Returns the modification time of the newest backup file.
    fn newest_time(&self) -> Option<SystemTime> {
        let newest = self.list().ok()?.pop()?;
        std::fs::metadata(newest).ok()?.modified().ok()
    }

    /// Returns the time until the next backup. It is counted from the newest backup file, so that a restart does not
    /// cause an additional backup.
    fn time_until_next(&self) -> Duration {
        let Some(written) = self.newest_time() else {
            return Duration::ZERO;
        };
        // If the clock was set back, the file's modification time is in the future. Treat the file's age as zero, so
        // that the wait is at most one interval.
        let age = SystemTime::now()
            .duration_since(written)
            .unwrap_or(Duration::ZERO);
        self.schedule.interval.saturating_sub(age)
    }

    /// Returns the paths of this server's scheduled backups, oldest first. Files whose header has another cluster's ID
    /// are excluded.
    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(&self.schedule.directory)? {
            let entry = entry?;
            let file = entry.file_name();
            let path = entry.path();
            if file.to_str().is_some_and(|name| self.is_own_name(name))
                && path.is_file()
                && Header::read(&path).is_ok_and(|header| header.scheduled_by == self.cluster_id)
            {
                paths.push(path);
            }
        }
        paths.sort();
        Ok(paths)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::backup::s3::mock::{MockServer, Operation, Response, State};

    fn series(directory: &Path, server: &str, cluster_id: &str) -> Series {
        Series {
            schedule: Schedule {
                bucket: None,
                directory: directory.to_owned(),
                interval: Duration::from_secs(3600),
                keep: 2,
                without_key: false,
            },
            server: server.to_owned(),
            cluster_id: cluster_id.to_owned(),
        }
    }

    fn at(hour: i64) -> Timestamp {
        Timestamp::from_second(hour * 3600).unwrap()
    }

    fn add(series: &Series, hour: i64) -> PathBuf {
        let header = json!({
            "taken": "", "server": series.server, "revision": 1, "level": 1, "program": "", "cluster_cidr": "",
            "service_cidr": "", "cluster_domain": "", "cluster_dns": "", "scheduled_by": series.cluster_id,
        });
        let header = serde_json::from_value(header).unwrap();
        let write =
            |out: &mut dyn Write| super::super::file::write(&header, std::iter::empty(), out);
        series.add(at(hour), write).unwrap()
    }

    #[test]
    fn retention_deletes_only_the_backups_of_this_server_and_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let notes = directory.path().join("s1-19690101T000000Z.backup");
        std::fs::write(&notes, "not a backup").unwrap();
        let foreign = [
            add(&series(directory.path(), "s1", "theirs"), 1),
            add(&series(directory.path(), "s1", ""), 0),
            add(&series(directory.path(), "s1-a", "ours"), 1),
            notes,
        ];
        assert_eq!(local.time_until_next(), Duration::ZERO);
        // Write three backups. The first has the same server name and time as a backup of another cluster in the same
        // directory, which must be neither overwritten nor deleted.
        let written = [1, 2, 3].map(|hour| add(&local, hour));
        assert_eq!(local.list().unwrap(), written[1..]);
        assert!(foreign.iter().all(|path| path.exists()));
        assert_eq!(Header::read(&foreign[0]).unwrap().scheduled_by, "theirs");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 6);
        assert!(local.time_until_next() > Duration::ZERO);
    }

    #[test]
    fn the_new_backup_survives_a_clock_that_was_set_back() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let [_, newest, written] = [8, 9, 1].map(|hour| add(&local, hour));
        assert_eq!(local.list().unwrap(), [written, newest]);
    }

    #[test]
    fn a_failed_backup_is_an_error_and_deletes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let written = [1, 2].map(|hour| add(&local, hour));
        let full = |_: &mut dyn Write| Err(ErrorKind::StorageFull.into());
        assert!(local.add(at(3), full).is_err());
        let truncated = |out: &mut dyn Write| out.write_all(b"trireme backup 1\n");
        assert!(local.add(at(4), truncated).is_err());
        assert_eq!(local.list().unwrap(), written);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    fn key(hour: i64) -> String {
        format!("ours/s1-{}{EXTENSION}", at(hour).strftime(TIME_FORMAT))
    }

    fn put(server: &MockServer, key: &str, content: &[u8]) {
        let mut state = server.state();
        state.objects.insert(key.to_owned(), content.to_vec());
    }

    fn keys(server: &MockServer) -> Vec<String> {
        server.state().objects.keys().cloned().collect()
    }

    #[tokio::test]
    async fn retention_deletes_only_the_oldest_uploads_of_this_server() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let server = MockServer::start(State::handle);
        let foreign = key(1).replace("s1", "s2");
        for key in [key(1), key(2), key(3), foreign.clone()] {
            put(&server, &key, b"older");
        }

        add(&local, 4);
        local.upload_newest(&server.bucket()).await.unwrap();
        assert_eq!(keys(&server), [key(3), key(4), foreign]);
    }

    #[tokio::test]
    async fn an_unverified_upload_deletes_nothing_even_when_it_is_retried() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let server = MockServer::start(|state, request| match request.operation {
            Operation::Get => Response::error(403, "AccessDenied"),
            _ => state.handle(request),
        });
        put(&server, &key(1), b"older");
        put(&server, &key(2), b"older");

        add(&local, 3);
        for _ in 0..2 {
            assert!(local.upload_newest(&server.bucket()).await.is_err());
            assert_eq!(server.state().count(Operation::Delete), 0);
        }
    }

    #[tokio::test]
    async fn an_existing_upload_is_replaced_only_if_it_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let server = MockServer::start(State::handle);
        let content = std::fs::read(add(&local, 1)).unwrap();
        put(&server, &key(1), &content[..10]);

        for _ in 0..2 {
            local.upload_newest(&server.bucket()).await.unwrap();
            assert_eq!(server.state().objects[&key(1)], content);
            assert_eq!(server.state().count(Operation::Put), 1);
        }
    }

    #[tokio::test]
    async fn an_existing_upload_survives_a_proxy_that_alters_downloads() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let server = MockServer::start(|state, request| match request.operation {
            Operation::Get => Response::new(200, "<html>Sign in</html>"),
            _ => state.handle(request),
        });
        let content = std::fs::read(add(&local, 1)).unwrap();
        put(&server, &key(1), &content);

        assert!(local.upload_newest(&server.bucket()).await.is_err());
        assert_eq!(server.state().objects[&key(1)], content);
    }

    #[tokio::test]
    async fn a_damaged_local_file_is_not_uploaded() {
        let directory = tempfile::tempdir().unwrap();
        let local = series(directory.path(), "s1", "ours");
        let server = MockServer::start(State::handle);
        let path = add(&local, 1);
        let content = std::fs::read(&path).unwrap();
        std::fs::write(&path, &content[..content.len() - 1]).unwrap();

        assert!(local.upload_newest(&server.bucket()).await.is_err());
        assert!(keys(&server).is_empty());
    }
}
