//! Fills a data directory in a way that is safe to interrupt.
//!
//! The data directory and its `store` can be mount points, so neither can be replaced by a rename. Each of them gets a
//! staging directory instead, from which the finished files are moved into place:
//!
//! 1. The restore writes its files to `DATA/.trireme-restore` and `DATA/store/.trireme-restore`.
//! 2. A manifest records the destination and the SHA-256 hash of each file.
//! 3. The files are moved. `server.json` is the last, and makes the directory a server's.
//!
//! A later restore deletes the staging directories, and the files that match the manifest. Any other file makes it fail
//! before it has deleted anything.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use digest_io::IoWrapper;
use sha2::{Digest, Sha256};

use crate::storage::contents::NOT_IN_STORE;
use crate::storage::directory::{IDENTITY, RESTORE_STAGING as STAGING};

const MANIFEST: &str = "manifest.json";
const STORE: &str = "store";
/// The subdirectories of the data directory that do not count as content. `trireme store set-aside` leaves them in
/// place, and `backups` may contain the backup that is restored.
const IGNORED_IN_DATA: [&str; 3] = ["backups", "lost+found", "set-aside"];
const DIRECTORY_MODE: u32 = 0o700;

/// The hash of each file that is moved before `server.json`, by its path relative to the data directory.
type Manifest = BTreeMap<PathBuf, String>;

/// The staging directories of a restore into one data directory.
pub(super) struct Staging {
    data: PathBuf,
    /// Locks the data directory against other restores.
    _lock: File,
}

impl Staging {
    /// Creates the staging directories, after removing what an interrupted restore has written. Fails if `data` has any
    /// other content.
    pub fn create(data: &Path) -> Result<Staging> {
        create_directory(data)?;
        let staging = Staging {
            data: data.to_owned(),
            _lock: lock(data)?,
        };
        staging.remove_moved_files()?;
        staging.remove_staging_directories()?;

        // The root of a new file system is readable by everyone. Only its owner can change that.
        match fs::set_permissions(data, Permissions::from_mode(DIRECTORY_MODE)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            result => result.with_context(|| failed("set the mode of", data))?,
        }
        create_directory(&staging.root())?;
        create_directory(&staging.store())?;
        Ok(staging)
    }

    /// Returns the directory for all files of the server except its store.
    pub fn root(&self) -> PathBuf {
        self.data.join(STAGING)
    }

    /// Returns the directory for the store.
    pub fn store(&self) -> PathBuf {
        self.data.join(STORE).join(STAGING)
    }

    /// Moves the staged files into the data directory.
    pub fn commit(&self) -> Result<()> {
        // A server may have been started on the directory while the store was written.
        self.require_only(&Manifest::new())?;

        for path in self.write_manifest()?.keys() {
            self.move_into_place(path)?;
        }
        self.move_into_place(Path::new(IDENTITY))?;

        if let Err(error) = self.remove_staging_directories() {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to clean up after the restore"
            );
        }
        Ok(())
    }

    /// Frees the space of a failed restore, as far as possible.
    pub fn discard(&self) {
        self.remove_moved_files().ok();
        self.remove_staging_directories().ok();
    }

    fn write_manifest(&self) -> Result<Manifest> {
        let mut paths = files_in(&self.root(), Path::new(""))?;
        paths.extend(files_in(&self.store(), Path::new(STORE))?);
        paths.retain(|path| path != Path::new(IDENTITY));

        let mut manifest = Manifest::new();
        for path in paths {
            let digest = hash(&self.staged_path(&path))?;
            manifest.insert(path, digest);
        }

        let file = self.root().join(MANIFEST);
        trireme_atomic_file::replace(&file, &serde_json::to_vec(&manifest)?)
            .with_context(|| failed("write", &file))?;
        sync(&self.data)?;
        Ok(manifest)
    }

    /// Returns the manifest, which is empty if no restore has started to move files.
    fn read_manifest(&self) -> Result<Manifest> {
        let file = self.root().join(MANIFEST);
        if !file.exists() {
            return Ok(Manifest::new());
        }
        let json = fs::read(&file).with_context(|| failed("read", &file))?;
        serde_json::from_slice(&json).with_context(|| failed("parse", &file))
    }

    fn staged_path(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(STORE) {
            Ok(in_store) => self.store().join(in_store),
            Err(_) => self.root().join(path),
        }
    }

    /// Durably moves one staged file. `path` is relative to the data directory.
    fn move_into_place(&self, path: &Path) -> Result<()> {
        let source = self.staged_path(path);
        let destination = self.data.join(path);
        ensure!(
            !destination.exists(),
            "failed to create {}: it already exists",
            destination.display()
        );

        sync(&source)?;
        create_directory(destination.parent().unwrap_or(&self.data))?;
        fs::rename(&source, &destination).with_context(|| failed("create", &destination))?;
        for directory in path.ancestors().skip(1) {
            sync(&self.data.join(directory))?;
        }
        Ok(())
    }

    /// Returns the files in the data directory. Fails if one of them does not match `manifest`.
    fn require_only(&self, manifest: &Manifest) -> Result<Vec<PathBuf>> {
        let paths = files_in(&self.data, Path::new(""))?;
        for path in &paths {
            let file = self.data.join(path);
            let is_restored = match manifest.get(path) {
                Some(digest) => file.is_file() && hash(&file)? == *digest,
                None => false,
            };
            ensure!(
                is_restored,
                "{data} is not empty (it contains {path}), but restoring creates a new server: use another --data, or \
                 stop the server and move its data aside with `trireme store set-aside --data {data}`",
                data = self.data.display(),
                path = path.display(),
            );
        }
        Ok(paths)
    }

    /// Removes the files that an unfinished restore has moved into place. Removes nothing if there is any other file.
    fn remove_moved_files(&self) -> Result<()> {
        for path in self.require_only(&self.read_manifest()?)? {
            let file = self.data.join(path);
            fs::remove_file(&file).with_context(|| failed("remove", &file))?;
            // The file must not outlast the manifest if the power fails.
            sync(file.parent().unwrap_or(&self.data))?;
        }
        Ok(())
    }

    fn remove_staging_directories(&self) -> Result<()> {
        for directory in [self.store(), self.root()] {
            match fs::remove_dir_all(&directory) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => result.with_context(|| failed("remove", &directory))?,
            }
        }
        Ok(())
    }
}

/// Returns everything below `directory` that is not a directory. `prefix` is the path of `directory` relative to the data
/// directory, and the returned paths start with it.
fn files_in(directory: &Path, prefix: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| failed("read", directory))? {
        let entry = entry.with_context(|| failed("read", directory))?;
        let path = prefix.join(entry.file_name());

        // Only the store and the ignored directories may be symbolic links.
        let is_ignored = is_ignored(&path);
        let is_directory = match is_ignored || path == Path::new(STORE) {
            true => entry.path().is_dir(),
            false => entry.file_type().is_ok_and(|file_type| file_type.is_dir()),
        };
        if !is_directory {
            paths.push(path);
        } else if !is_ignored && !is_staging_directory(&path) {
            paths.extend(files_in(&entry.path(), &path)?);
        }
    }
    paths.sort();
    Ok(paths)
}

fn is_ignored(path: &Path) -> bool {
    let (name, ignored) = match path.strip_prefix(STORE) {
        Ok(in_store) => (in_store, NOT_IN_STORE),
        Err(_) => (path, IGNORED_IN_DATA),
    };
    ignored.map(Path::new).contains(&name)
}

fn is_staging_directory(path: &Path) -> bool {
    path.strip_prefix(STORE).unwrap_or(path) == Path::new(STAGING)
}

fn lock(data: &Path) -> Result<File> {
    let directory = File::open(data).with_context(|| failed("open", data))?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => bail!(
            "{} is in use by another process: wait until it exits, or use another --data",
            data.display()
        ),
        // Some network file systems cannot lock a directory, which must not prevent a restore.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(directory),
    }
}

fn create_directory(path: &Path) -> Result<()> {
    let mut builder = DirBuilder::new();
    builder.recursive(true).mode(DIRECTORY_MODE);
    builder.create(path).with_context(|| failed("create", path))
}

fn hash(path: &Path) -> Result<String> {
    let mut hash = IoWrapper(Sha256::new());
    File::open(path)
        .and_then(|mut file| io::copy(&mut file, &mut hash))
        .with_context(|| failed("read", path))?;
    Ok(hex::encode(hash.0.finalize()))
}

fn sync(path: &Path) -> Result<()> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .with_context(|| failed("sync", path))
}

fn failed(operation: &str, path: &Path) -> String {
    format!("failed to {operation} {}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 5] = [
        "server.json",
        "store/db/CURRENT",
        "store/store.json",
        "tls/ca.pem",
        "token",
    ];

    fn write(file: &Path, text: &str) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    fn read(file: &Path) -> String {
        fs::read_to_string(file).unwrap()
    }

    fn stage(data: &Path, text: &str) -> Staging {
        let staging = Staging::create(data).unwrap();
        for path in FILES {
            write(&staging.staged_path(Path::new(path)), text);
        }
        staging
    }

    /// Runs a restore that stops after it has moved `count` files.
    fn interrupt(data: &Path, count: usize) {
        let staging = stage(data, "first");
        for path in staging.write_manifest().unwrap().keys().take(count) {
            staging.move_into_place(path).unwrap();
        }
    }

    fn assert_restores(data: &Path) {
        stage(data, "restored").commit().unwrap();
        for path in FILES {
            assert_eq!(read(&data.join(path)), "restored");
        }
        assert!(!data.join(STAGING).exists());
        assert!(!data.join(STORE).join(STAGING).exists());
    }

    fn assert_is_not_empty(data: &Path) {
        let error = Staging::create(data).err().unwrap().to_string();
        assert!(error.contains("is not empty"), "{error}");
    }

    #[test]
    fn creates_a_missing_directory() {
        let parent = tempfile::tempdir().unwrap();
        assert_restores(&parent.path().join("a/b"));
    }

    #[test]
    fn keeps_what_does_not_count_as_content() {
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        let kept = [
            "backups/1",
            "lost+found/1",
            "set-aside/1",
            "store/lost+found/1",
            "store/set-aside/1",
        ];
        for path in kept {
            write(&data.join(path), "kept");
        }
        fs::create_dir_all(data.join("tls")).unwrap();
        fs::create_dir_all(data.join("audit/empty")).unwrap();

        interrupt(data, 2);
        assert_restores(data);
        assert!(kept.iter().all(|path| read(&data.join(path)) == "kept"));
        assert!(data.join("audit/empty").exists());
    }

    #[test]
    fn the_store_can_be_a_link_to_another_directory() {
        let data = tempfile::tempdir().unwrap();
        let disk = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(disk.path(), data.path().join(STORE)).unwrap();

        assert_restores(data.path());
        assert!(disk.path().join("store.json").exists());
    }

    #[test]
    fn rejects_and_keeps_any_other_file() {
        for path in FILES
            .into_iter()
            .chain(["notes", "set-aside", "tls/set-aside/1"])
        {
            let data = tempfile::tempdir().unwrap();
            write(&data.path().join(path), "kept");

            assert_is_not_empty(data.path());
            assert_eq!(read(&data.path().join(path)), "kept");
        }
    }

    #[test]
    fn an_interrupted_restore_is_no_server_and_can_be_repeated() {
        for count in 0..FILES.len() {
            let data = tempfile::tempdir().unwrap();
            interrupt(data.path(), count);

            assert!(!data.path().join(IDENTITY).exists());
            assert_restores(data.path());
        }
    }

    #[test]
    fn deletes_nothing_if_a_file_was_written_after_the_interruption() {
        for path in ["store/store.json", "store/db/000009.log", IDENTITY] {
            let data = tempfile::tempdir().unwrap();
            interrupt(data.path(), FILES.len());
            write(&data.path().join(path), "newer");

            assert_is_not_empty(data.path());
            assert_eq!(read(&data.path().join(path)), "newer");
            assert_eq!(read(&data.path().join("store/db/CURRENT")), "first");
        }
    }

    #[test]
    fn keeps_the_files_of_a_server_that_started_during_the_restore() {
        let data = tempfile::tempdir().unwrap();
        let staging = stage(data.path(), "restored");
        write(&data.path().join("token"), "server");

        assert!(staging.commit().is_err());
        staging.discard();
        let remaining = files_in(data.path(), Path::new("")).unwrap();
        assert_eq!(remaining, [Path::new("token")]);
        assert_eq!(read(&data.path().join("token")), "server");
    }

    #[test]
    fn two_restores_cannot_run_at_once() {
        let data = tempfile::tempdir().unwrap();
        let first = stage(data.path(), "first");

        assert!(Staging::create(data.path()).is_err());
        first.commit().unwrap();
    }
}
