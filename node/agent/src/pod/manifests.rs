//! Static pod source: polls the manifest directory and reports the pods that its files define.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::mpsc;
use trireme_node_lifecycle::{EventType, manifest};

use crate::context::NodeContext;

/// Poll interval for the manifest directory. Polling is cheap, because a poll only lists a few files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a static pod keeps running after its manifest becomes invalid. The delay is needed because someone may
/// still be editing the file. The value matches the kubelet.
const INVALID_FILE_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Size limit of a manifest, the same as for an API object.
const MAX_BYTES: u64 = 1536 * 1024;
/// Capacity of the channel that carries static pod manifest changes to the pod dispatcher. Polling of the manifests
/// pauses while the channel is full.
const CHANNEL_CAPACITY: usize = 16;

/// The reason that a file in the manifest directory does not define a static pod.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("the file is larger than {MAX_BYTES} bytes")]
    TooLarge,
    #[error(transparent)]
    Invalid(#[from] manifest::ManifestError),
    #[error("a pod with the same name is already defined in {}", .0.display())]
    Duplicate(PathBuf),
}

/// A change found in the manifest directory.
pub(crate) enum ManifestEvent {
    /// A manifest file defines this static pod. Sent when the file is first loaded and when it changes.
    Pod(Box<Pod>),
    /// No file defines the pod with this UID any more.
    Removed(String),
    /// The initial scan is complete and found the pods with these UIDs. Sent once.
    Listed(BTreeSet<String>),
}

/// Returns the changes in the manifest directory, and the task that polls for them.
pub(crate) fn watch(
    context: Arc<NodeContext>,
) -> (
    mpsc::Receiver<ManifestEvent>,
    impl Future<Output = ()> + Send,
) {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let watcher = Watcher {
        directory: context.config.manifests.clone(),
        context,
        files: BTreeMap::new(),
        sender,
        problem: String::new(),
    };
    (receiver, async move { _ = watcher.run().await })
}

/// The inode, size and modification time of a manifest file. They are compared between polls to detect that the file
/// was written.
#[derive(PartialEq)]
struct FileStamp {
    inode: u64,
    bytes: u64,
    modified: Option<SystemTime>,
}

#[derive(Default)]
struct File {
    /// The file's metadata at the last poll.
    stamp: Option<FileStamp>,
    /// UID, namespace and name of the pod that the file defines.
    pod: Option<[String; 3]>,
    /// True if the manifest file's current content has been read and defines a valid pod.
    is_loaded: bool,
    /// The time at which the manifest file's content became invalid, or `None` while it is valid.
    invalid_since: Option<Instant>,
    /// The last error reported for the file.
    last_error: String,
}

struct Watcher {
    context: Arc<NodeContext>,
    directory: PathBuf,
    files: BTreeMap<PathBuf, File>,
    sender: mpsc::Sender<ManifestEvent>,
    /// The last error from reading the directory.
    problem: String,
}

/// The error that ends the manifest watcher when the pod dispatcher has dropped the receiver of its events.
struct ChannelClosed;

impl Watcher {
    async fn run(mut self) -> Result<(), ChannelClosed> {
        // On the first poll, read the manifests immediately. Later polls wait until a file's metadata has stopped
        // changing, but that wait would delay the static pods that survived an agent restart.
        self.poll_directory(true).await?;
        let uids = self.files.values().filter_map(|file| file.pod.as_ref());
        let uids = uids.map(|[uid, ..]| uid.clone()).collect();
        self.send(ManifestEvent::Listed(uids)).await?;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.poll_directory(false).await?;
        }
    }

    async fn send(&self, found: ManifestEvent) -> Result<(), ChannelClosed> {
        self.sender.send(found).await.map_err(|_| ChannelClosed)
    }

    async fn poll_directory(&mut self, is_first: bool) -> Result<(), ChannelClosed> {
        let stamps = match stamps(&self.directory) {
            Ok(stamps) => stamps,
            Err(error) => {
                // The manifest directory could not be read, so the state of its files is unknown. Leave the static pods
                // unchanged.
                let problem = error.to_string();
                if self.problem != problem {
                    let directory = self.directory.display();
                    tracing::warn!(%directory, problem, "failed to read the static pod manifest directory");
                }
                self.problem = problem;
                return Ok(());
            }
        };
        self.problem.clear();

        let known: Vec<PathBuf> = self.files.keys().cloned().collect();
        for path in known.iter().filter(|path| !stamps.contains_key(*path)) {
            let file = self.files.remove(path);
            if let Some([uid, ..]) = file.and_then(|file| file.pod) {
                self.send(ManifestEvent::Removed(uid)).await?;
            }
        }

        for (path, stamp) in stamps {
            let file = self.files.entry(path.clone()).or_default();
            // Another process may still be writing the file. Read the file only after two consecutive polls have seen
            // the same metadata.
            let is_unchanged = file.stamp.as_ref() == Some(&stamp);
            file.stamp = Some(stamp);
            file.is_loaded &= is_unchanged;
            // An invalid manifest is loaded again even if it is unchanged. It may have been rejected because another
            // file defined a pod with the same name, and that conflict may have been resolved since.
            if (is_unchanged || is_first) && !file.is_loaded {
                self.load(&path).await?;
            }
        }
        Ok(())
    }

    async fn load(&mut self, path: &Path) -> Result<(), ChannelClosed> {
        let display_path = path.to_string_lossy();
        let now = trireme_client::now();
        let found = self.read_manifest(path, now);

        let Some(file) = self.files.get_mut(path) else {
            return Ok(());
        };
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                let cause = error.to_string();
                if file.last_error != cause {
                    tracing::warn!(path = %display_path, cause, "invalid static pod manifest");
                    let node = &self.context.config.name;
                    let message = format!("{display_path}: {cause}");
                    let events = &self.context.events;
                    events.node(node, EventType::Warning, "InvalidManifest", message);
                    file.last_error = cause;
                }
                let since = file.invalid_since.get_or_insert_with(Instant::now);
                if since.elapsed() > INVALID_FILE_GRACE_PERIOD
                    && let Some([uid, ..]) = file.pod.take()
                {
                    self.send(ManifestEvent::Removed(uid)).await?;
                }
                return Ok(());
            }
        };
        file.is_loaded = true;
        file.invalid_since = None;
        file.last_error.clear();
        for warning in found.warnings {
            tracing::warn!(path = %display_path, warning, "static pod manifest has a warning");
        }

        let pod = identity(&found.pod);
        if file.pod.as_ref() == Some(&pod) {
            return Ok(());
        }
        if let Some([uid, ..]) = file.pod.replace(pod) {
            self.send(ManifestEvent::Removed(uid)).await?;
        }
        self.send(ManifestEvent::Pod(Box::new(found.pod))).await
    }

    /// Reads and validates the manifest in a file.
    fn read_manifest(
        &self,
        path: &Path,
        now: jiff::Timestamp,
    ) -> Result<manifest::Manifest, LoadError> {
        let bytes = read(path)?;
        let node = &self.context.config.name;
        let found = manifest::read(
            &bytes,
            &path.to_string_lossy(),
            node,
            now,
            self.context.config.rules,
        )?;
        match self.conflicting_file(path, &found.pod) {
            Some(other) => Err(LoadError::Duplicate(other.to_owned())),
            None => Ok(found),
        }
    }

    /// Returns another file that defines a pod with the same namespace and name.
    fn conflicting_file(&self, path: &Path, pod: &Pod) -> Option<&Path> {
        let [_, namespace, name] = identity(pod);
        let mut others = self.files.iter().filter(|(other, _)| *other != path);
        let found = others.find(|(_, file)| {
            let pod = file.pod.as_ref();
            pod.is_some_and(|identity| identity[1] == namespace && identity[2] == name)
        });
        found.map(|(other, _)| other.as_path())
    }
}

fn identity(pod: &Pod) -> [String; 3] {
    let metadata = &pod.metadata;
    let all = [&metadata.uid, &metadata.namespace, &metadata.name];
    all.map(|field| field.clone().unwrap_or_default())
}

/// Lists the candidate manifest files. Names that start with a dot are skipped, because such names are used for
/// editors' temporary files and for symlinks to directories.
fn stamps(directory: &Path) -> io::Result<BTreeMap<PathBuf, FileStamp>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        other => other?,
    };
    let mut found = BTreeMap::new();
    for entry in entries {
        let entry = entry?;
        // Skip dangling symlinks and files that were just deleted.
        let Ok(metadata) = std::fs::metadata(entry.path()) else {
            continue;
        };
        if metadata.is_file() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            let stamp = FileStamp {
                inode: metadata.ino(),
                bytes: metadata.len(),
                modified: metadata.modified().ok(),
            };
            found.insert(entry.path(), stamp);
        }
    }
    Ok(found)
}

fn read(path: &Path) -> Result<Vec<u8>, LoadError> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path)?;
    file.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    match bytes.len() as u64 > MAX_BYTES {
        true => Err(LoadError::TooLarge),
        false => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_changed_files_and_skips_non_manifests() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        assert_eq!(stamps(&root.join("missing")).unwrap().len(), 0);
        std::fs::write(root.join("a.yaml"), "1").unwrap();
        std::fs::write(root.join(".a.yaml.swp"), "1").unwrap();
        std::fs::create_dir(root.join("below")).unwrap();
        std::os::unix::fs::symlink("nowhere", root.join("dangling")).unwrap();
        let first = stamps(root).unwrap();
        assert_eq!(first.keys().collect::<Vec<_>>(), [&root.join("a.yaml")]);
        assert!(stamps(root).unwrap() == first);
        // Save by rename, as most editors do.
        std::fs::write(root.join("new"), "2").unwrap();
        std::fs::rename(root.join("new"), root.join("a.yaml")).unwrap();
        assert!(stamps(root).unwrap() != first);
        assert_eq!(read(&root.join("a.yaml")).unwrap(), b"2");
        let large = std::fs::File::create(root.join("large")).unwrap();
        large.set_len(MAX_BYTES + 1).unwrap();
        let error = read(&root.join("large")).unwrap_err();
        assert!(error.to_string().contains("larger"));
    }
}
