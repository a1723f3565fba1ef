//! Bit flips and truncation of the files in a server's store.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

/// Size of the footer of an SST file. Bits in the footer are not flipped, because it contains padding that no checksum
/// covers and that RocksDB never reads.
const SST_FOOTER_BYTES: usize = 53;
/// The name of the checksum field in `store.json`. Bits in this name are not flipped, because the result is a valid
/// file without a checksum, like those that earlier releases write.
const CHECKSUM_FIELD: &[u8] = b"checksum";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    Wal,
    Sst,
    Manifest,
    Current,
    Options,
    /// The file `store.json`.
    Metadata,
    /// The file `synced`.
    SyncMarker,
    /// Any file of a Raft snapshot that is not a hard link to a file of the live database.
    Snapshot,
}

impl FileKind {
    /// Returns true if a store with a damaged file of this kind no longer counts as an intact copy. A server can
    /// recreate the other kinds of files from its own data.
    pub fn is_essential(self) -> bool {
        !matches!(self, Self::Options | Self::SyncMarker | Self::Snapshot)
    }

    /// Returns the non-empty files of this kind in `store`, sorted by name.
    pub fn files(self, store: &Path) -> Result<Vec<PathBuf>> {
        let database = store.join("db");
        let mut files = match self {
            Self::Wal => entries(&database, |name| name.ends_with(".log"))?,
            Self::Sst => entries(&database, |name| name.ends_with(".sst"))?,
            Self::Manifest => entries(&database, |name| name.starts_with("MANIFEST-"))?,
            Self::Current => vec![database.join("CURRENT")],
            Self::Options => {
                // RocksDB also keeps the previous options file, which it no longer uses.
                let mut all = entries(&database, |name| name.starts_with("OPTIONS-"))?;
                all.pop().into_iter().collect()
            }
            Self::Metadata => vec![store.join("store.json")],
            Self::SyncMarker => vec![store.join("synced")],
            Self::Snapshot => {
                let mut files = Vec::new();
                for snapshot in entries(store, |name| name.starts_with("snapshot-"))? {
                    // RocksDB's `LOG` and `LOCK` files are not part of a snapshot.
                    files.extend(entries(&snapshot, |name| !name.starts_with("LO"))?);
                }
                files.retain(|path| path.metadata().is_ok_and(|file| file.nlink() == 1));
                files
            }
        };
        files.retain(|path| path.metadata().is_ok_and(|file| file.len() > 0));
        Ok(files)
    }

    /// Returns the offset of a random byte of `content` in which to flip a bit.
    fn flip_offset(self, content: &[u8], random: &mut ChaCha8Rng) -> Result<usize> {
        let mut windows = content.windows(CHECKSUM_FIELD.len());
        let excluded = match self {
            Self::Sst => content.len().saturating_sub(SST_FOOTER_BYTES)..content.len(),
            Self::Metadata => windows
                .position(|window| window == CHECKSUM_FIELD)
                .map_or(0..0, |start| start..start + CHECKSUM_FIELD.len()),
            _ => 0..0,
        };
        ensure!(content.len() > excluded.len(), "the file is too short");
        let offset = random.random_range(0..content.len() - excluded.len());
        Ok(match offset < excluded.start {
            true => offset,
            false => offset + excluded.len(),
        })
    }
}

fn entries(directory: &Path, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    let listing = std::fs::read_dir(directory);
    for entry in listing.with_context(|| format!("failed to list {}", directory.display()))? {
        let entry = entry?;
        if is_wanted(&entry.file_name().to_string_lossy()) {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}

/// A file that has been damaged. `Display` describes the damage.
pub struct DamagedFile {
    pub kind: FileKind,
    path: PathBuf,
    /// The damaged file stays open, so that the file system cannot reuse its inode number for a replacement.
    file: File,
    description: String,
}

impl DamagedFile {
    /// Truncates a random file of the given kind in `store`, or flips one of its bits.
    pub fn create(
        store: &Path,
        kind: FileKind,
        truncate: bool,
        random: &mut ChaCha8Rng,
    ) -> Result<Self> {
        let path = kind.files(store)?.choose(random).cloned();
        let path = path.context("the store has no file of the requested kind")?;
        let file = File::options().write(true).open(&path)?;
        let content = std::fs::read(&path)?;
        let name = path.strip_prefix(store)?.display();
        let length = content.len();
        ensure!(length > 0, "{name} is empty");

        let description = if truncate {
            let kept = random.random_range(0..length);
            file.set_len(kept as u64)?;
            format!("truncated {name} from {length} to {kept} bytes")
        } else {
            let offset = kind.flip_offset(&content, random)?;
            let bit = random.random_range(0..8);
            file.write_all_at(&[content[offset] ^ (1_u8 << bit)], offset as u64)?;
            format!("flipped bit {bit} of byte {offset} in {name} ({length} bytes)")
        };
        file.sync_all()?;
        Ok(Self {
            kind,
            path,
            file,
            description,
        })
    }

    /// Returns true until the damaged file has been deleted or replaced by a new file.
    pub fn is_present(&self) -> Result<bool> {
        match self.path.metadata() {
            Ok(current) => Ok(current.ino() == self.file.metadata()?.ino()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

impl fmt::Display for DamagedFile {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(&self.description)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    const CONTENT: [u8; 100] = [7; 100];
    const TARGETS: [(FileKind, &str); 8] = [
        (FileKind::Wal, "db/000009.log"),
        (FileKind::Sst, "db/000008.sst"),
        (FileKind::Manifest, "db/MANIFEST-000005"),
        (FileKind::Current, "db/CURRENT"),
        (FileKind::Options, "db/OPTIONS-000007"),
        (FileKind::Metadata, "store.json"),
        (FileKind::SyncMarker, "synced"),
        (FileKind::Snapshot, "snapshot-1/MANIFEST-000005"),
    ];
    const OTHER_FILES: [&str; 3] = ["db/LOG", "db/OPTIONS-000004", "snapshot-1/LOG"];

    fn names() -> impl Iterator<Item = &'static str> {
        TARGETS.iter().map(|(_, name)| *name).chain(OTHER_FILES)
    }

    fn store() -> Result<tempfile::TempDir> {
        let store = tempfile::tempdir()?;
        let path = |name: &str| store.path().join(name);
        std::fs::create_dir(path("db"))?;
        std::fs::create_dir(path("snapshot-1"))?;
        for name in names() {
            std::fs::write(path(name), CONTENT)?;
        }
        std::fs::write(path("db/000010.log"), "")?;
        std::fs::hard_link(path("db/000008.sst"), path("snapshot-1/000008.sst"))?;
        Ok(store)
    }

    #[test]
    fn only_a_file_of_the_requested_kind_is_damaged() -> Result<()> {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        for (kind, target) in TARGETS {
            for truncate in [false, true] {
                let store = store()?;
                assert_eq!(kind.files(store.path())?, [store.path().join(target)]);
                DamagedFile::create(store.path(), kind, truncate, &mut random)?;
                for name in names() {
                    let content = std::fs::read(store.path().join(name))?;
                    let pairs = content.iter().zip(CONTENT);
                    let flipped: u32 = pairs.map(|(new, old)| (new ^ old).count_ones()).sum();
                    assert_eq!(flipped, u32::from(name == target && !truncate), "{name}");
                    let is_shorter = content.len() < CONTENT.len();
                    assert_eq!(is_shorter, name == target && truncate, "{name}");
                }
            }
        }
        Ok(())
    }

    #[test]
    fn damage_is_present_until_the_file_is_deleted_or_replaced() -> Result<()> {
        let store = store()?;
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let damaged = DamagedFile::create(store.path(), FileKind::Current, false, &mut random)?;
        assert!(damaged.is_present()?);
        std::fs::remove_file(&damaged.path)?;
        assert!(!damaged.is_present()?);
        std::fs::write(&damaged.path, CONTENT)?;
        assert!(!damaged.is_present()?);
        Ok(())
    }

    #[test]
    fn flips_reach_every_byte_that_is_not_excluded() -> Result<()> {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut offsets = |kind: FileKind, content: &[u8]| {
            let all = (0..100).map(|_| kind.flip_offset(content, &mut random));
            all.collect::<Result<std::collections::BTreeSet<_>>>()
        };
        assert_eq!(offsets(FileKind::Metadata, b"\"checksum\"")?, [0, 9].into());
        assert_eq!(offsets(FileKind::Sst, &[0; 55])?, [0, 1].into());
        assert_eq!(offsets(FileKind::Wal, &[0; 3])?, [0, 1, 2].into());
        Ok(())
    }
}
