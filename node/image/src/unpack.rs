//! Unpacks a layer into an OverlayFS lower directory. Whiteouts become 0/0 character devices, and opaque directories
//! get `trusted.overlay.opaque`.
//!
//! The archive is untrusted. Every path is resolved with `openat2` and `RESOLVE_IN_ROOT`, so neither `..` nor a symlink
//! created by an earlier entry can escape the directory. A symlink in the last path component is never followed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Timespec};
use tar::EntryType;

use crate::error::ImageError;
use crate::root::Root;
use crate::tar_reader::{Entry, TarReader};

/// Maximum number of entries in a layer. The largest known images have about 300,000.
const MAX_ENTRIES: u64 = 4_000_000;
/// Maximum unpacked size of a layer. It exceeds any real layer but stops decompression bombs.
pub(crate) const MAX_LAYER_BYTES: u64 = 64 * 1024 * 1024 * 1024;

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_MARKER: &[u8] = b".wh..wh..opq";
const METADATA_PREFIX: &[u8] = b".wh..wh.";
const OPAQUE_ATTRIBUTE: &str = "trusted.overlay.opaque";
/// Limits the memory for the paths of implicit directories. Further ones keep the default owner and mode.
const MAX_IMPLICIT_BYTES: usize = 16 << 20;
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o755);

#[derive(Debug)]
pub(crate) struct Unpacked {
    /// The total size of the files.
    pub bytes: u64,
    /// The directories that contain entries, but have no entry themselves.
    pub implicit: BTreeSet<PathBuf>,
}

/// Unpacks an uncompressed tar stream into the existing, empty directory `root`.
/// `layer` is only used in error messages.
pub(crate) fn unpack(tar: impl Read, root: &Path, layer: &str) -> Result<Unpacked, ImageError> {
    let handle = open_directory(root).map_err(|e| ImageError::io("open", root, e))?;
    rustix::fs::chmod(root, DIRECTORY_MODE)
        .map_err(|e| ImageError::io("set the mode of", root, e))?;
    let mut unpacker = Unpacker {
        implicit: BTreeSet::new(),
        implicit_bytes: 0,
        root: handle,
        layer: layer.to_string(),
        parent: None,
        times: BTreeMap::new(),
        bytes: 0,
    };

    let mut archive = TarReader::new(tar);
    let damaged = |cause| ImageError::damaged_layer(layer, cause);
    for count in 0.. {
        let Some(entry) = archive.next().map_err(damaged)? else {
            break;
        };
        if count >= MAX_ENTRIES {
            return Err(ImageError::TooLarge {
                what: format!("number of entries of layer {layer}"),
                limit: MAX_ENTRIES,
            });
        }
        unpacker.entry(&mut archive, &entry)?;
    }

    unpacker.finish()?;
    Ok(Unpacked {
        bytes: unpacker.bytes,
        implicit: unpacker.implicit,
    })
}

struct Unpacker {
    root: OwnedFd,
    layer: String,
    /// The cached parent directory of the previous entry. Most entries have the same parent as the entry before them.
    parent: Option<(PathBuf, OwnedFd)>,
    /// Directory modification times. They are set last, because creating a file in a directory changes the directory's
    /// modification time.
    times: BTreeMap<PathBuf, Timespec>,
    implicit: BTreeSet<PathBuf>,
    implicit_bytes: usize,
    bytes: u64,
}

impl Unpacker {
    fn entry_error(&self, name: &[u8], cause: io::Error) -> ImageError {
        ImageError::Layer {
            layer: self.layer.clone(),
            path: String::from_utf8_lossy(name).into_owned(),
            cause: cause.to_string(),
            disk_full: cause.kind() == io::ErrorKind::StorageFull,
        }
    }

    fn entry(
        &mut self,
        archive: &mut TarReader<impl Read>,
        entry: &Entry,
    ) -> Result<(), ImageError> {
        let kind = entry.kind;
        let name = entry.name.as_slice();
        let path = relative(name).map_err(|cause| self.entry_error(name, cause.into()))?;

        let Some(file_name) = path.file_name().map(OsStr::to_os_string) else {
            // Like containerd, ignore the owner and mode of the root directory, which often come from `mktemp -d`.
            // Its time is kept, so that a build on top of this layer is reproducible.
            self.times.insert(path, entry.modified);
            return Ok(());
        };
        let parent_path = path.parent().unwrap_or(Path::new("")).to_path_buf();
        let parent = self
            .parent(&parent_path)
            .map_err(|e| self.entry_error(name, e))?;
        let done = match file_name.as_bytes() {
            OPAQUE_MARKER => {
                // Mark the parent directory as opaque. It is addressed through its `/proc/self/fd` symlink, so use
                // `set_deref`, which follows symlinks.
                xattr::set_deref(descriptor_path(&parent), OPAQUE_ATTRIBUTE, b"y")
            }
            text if text.starts_with(METADATA_PREFIX) => Ok(()),
            text if text.starts_with(WHITEOUT_PREFIX) => {
                let hidden = &text[WHITEOUT_PREFIX.len()..];
                if matches!(hidden, b"" | b"." | b"..") {
                    return Err(self.entry_error(name, EntryNameError::InvalidWhiteout.into()));
                }
                whiteout(&parent, OsStr::from_bytes(hidden))
            }
            _ => self.create_entry(archive, entry, &parent, &file_name, &path),
        };
        // Keep the open parent directory for the next tar entry only if this entry is a regular file. An entry of any
        // other type may have replaced that directory.
        if !kind.is_file() {
            self.parent = None;
        } else {
            self.parent = Some((parent_path, parent));
        }
        done.map_err(
            |e| match e.get_ref().and_then(|i| i.downcast_ref::<ImageError>()) {
                Some(inner) => inner.clone(),
                None => self.entry_error(name, e),
            },
        )
    }

    /// Opens the directory at `path`, creating it and its parents if missing.
    fn parent(&mut self, path: &Path) -> io::Result<OwnedFd> {
        if let Some((cached, handle)) = self.parent.take()
            && cached == path
        {
            return Ok(handle);
        }
        match open_dir_in_root(&self.root, path) {
            Err(e) if e == rustix::io::Errno::NOENT => {}
            other => return Ok(other?),
        }
        self.create_parents(path).or_else(|_| {
            // The path can lead through a symlink to a directory that only a lower layer has.
            let resolved = Root::image(vec![descriptor_path(&self.root).join(".")]).resolve(path);
            self.create_parents(&resolved.map_err(io::Error::other)?.path)
        })
    }

    fn create_parents(&mut self, path: &Path) -> io::Result<OwnedFd> {
        let mut created = PathBuf::new();
        let mut current = self.root.try_clone()?;
        for component in path {
            created.push(component);
            match rustix::fs::mkdirat(&current, component, DIRECTORY_MODE) {
                Ok(()) => {
                    rustix::fs::chmodat(&current, component, DIRECTORY_MODE, AtFlags::empty())?;
                    self.implicit_bytes += created.as_os_str().len();
                    if self.implicit_bytes <= MAX_IMPLICIT_BYTES {
                        self.implicit.insert(created.clone());
                    }
                }
                Err(rustix::io::Errno::EXIST) => {}
                Err(e) => return Err(e.into()),
            }
            current = open_dir_in_root(&self.root, &created)?;
        }
        Ok(current)
    }

    fn create_entry(
        &mut self,
        archive: &mut TarReader<impl Read>,
        entry: &Entry,
        parent: &OwnedFd,
        name: &OsStr,
        path: &Path,
    ) -> io::Result<()> {
        let kind = entry.kind;
        self.implicit.remove(path);
        if !kind.is_dir() {
            clear(parent, name)?;
        }

        match kind {
            EntryType::Directory => {
                match rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o755)) {
                    Ok(()) => {}
                    Err(rustix::io::Errno::EXIST) => {
                        let status = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
                        if FileType::from_raw_mode(status.st_mode) != FileType::Directory {
                            clear(parent, name)?;
                            rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o755))?;
                        }
                    }
                    Err(e) => return Err(e.into()),
                }
                self.set_attributes(parent, name, entry, false)?;
                self.times.insert(path.to_path_buf(), entry.modified);
                Ok(())
            }
            EntryType::Regular => {
                let file = rustix::fs::openat(
                    parent,
                    name,
                    OFlags::WRONLY
                        | OFlags::CREATE
                        | OFlags::EXCL
                        | OFlags::NOFOLLOW
                        | OFlags::CLOEXEC,
                    Mode::from_raw_mode(0o600),
                )?;
                let mut file = File::from(file);
                if entry.size > MAX_LAYER_BYTES - self.bytes {
                    return Err(io::Error::other(ImageError::TooLarge {
                        what: format!("unpacked size of layer {}", self.layer),
                        limit: MAX_LAYER_BYTES,
                    }));
                }
                self.bytes += entry.size;
                archive.write_content(entry, &mut file)?;
                drop(file);
                self.set_attributes(parent, name, entry, true)
            }
            EntryType::Link => {
                let target = relative(&entry.link)?;
                let target_name = target
                    .file_name()
                    .ok_or_else(|| io::Error::other("hard link targets the root directory"))?;
                let directory =
                    open_dir_in_root(&self.root, target.parent().unwrap_or(Path::new("")))?;
                rustix::fs::linkat(&directory, target_name, parent, name, AtFlags::empty())?;
                self.set_attributes(parent, name, entry, true)
            }
            EntryType::Symlink => {
                rustix::fs::symlinkat(OsStr::from_bytes(&entry.link), parent, name)?;
                self.set_attributes(parent, name, entry, true)
            }
            EntryType::Char | EntryType::Block | EntryType::Fifo => {
                let (kind, device) = match kind {
                    EntryType::Char => (FileType::CharacterDevice, entry.device),
                    EntryType::Block => (FileType::BlockDevice, entry.device),
                    _ => (FileType::Fifo, 0),
                };
                rustix::fs::mknodat(parent, name, kind, Mode::from_raw_mode(0o600), device)?;
                self.set_attributes(parent, name, entry, true)
            }
            other => Err(io::Error::other(format!(
                "unsupported tar entry type {:?}",
                other.as_byte() as char
            ))),
        }
    }

    /// Sets the owner, extended attributes, mode and modification time, in that order. The owner is first because
    /// `chown` clears setuid bits and file capabilities.
    fn set_attributes(
        &self,
        parent: &OwnedFd,
        name: &OsStr,
        entry: &Entry,
        with_time: bool,
    ) -> io::Result<()> {
        rustix::fs::chownat(
            parent,
            name,
            Some(rustix::fs::Uid::from_raw(entry.uid)),
            Some(rustix::fs::Gid::from_raw(entry.gid)),
            AtFlags::SYMLINK_NOFOLLOW,
        )?;

        let path = descriptor_path(parent).join(name);
        // OverlayFS interprets some `trusted.*` attributes, so a layer could use them to redirect a lookup.
        for (key, value) in entry
            .xattrs
            .iter()
            .filter(|(key, _)| !key.starts_with("trusted."))
        {
            match xattr::set(&path, key, value) {
                Err(e) if e.kind() == io::ErrorKind::Unsupported => {}
                Err(e) if e.raw_os_error() == Some(rustix::io::Errno::PERM.raw_os_error()) => {}
                other => other?,
            }
        }

        let status = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::Symlink {
            rustix::fs::chmodat(
                parent,
                name,
                Mode::from_raw_mode(entry.mode),
                AtFlags::empty(),
            )?;
        }

        if with_time {
            set_time(parent, name, entry.modified)?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), ImageError> {
        // Set the modification times of the unpacked directories in reverse path order, so that subdirectories come
        // before their parents.
        let times = std::mem::take(&mut self.times);
        for (path, modified) in times.iter().rev() {
            match open_dir_in_root(&self.root, path) {
                Ok(directory) => set_time(&directory, OsStr::new("."), *modified)
                    .map_err(|e| self.entry_error(path.as_os_str().as_bytes(), e))?,
                // Skip a directory that can no longer be opened, because a later tar entry replaced it.
                Err(_) => continue,
            }
        }
        Ok(())
    }
}

/// The reason why the name or the link target of a tar entry is rejected.
#[derive(Debug, thiserror::Error)]
enum EntryNameError {
    #[error("the entry name contains a NUL byte")]
    NulByte,
    #[error("the entry's path points outside the layer")]
    OutsideLayer,
    #[error("invalid whiteout name")]
    InvalidWhiteout,
}

impl From<EntryNameError> for io::Error {
    fn from(error: EntryNameError) -> io::Error {
        io::Error::other(error)
    }
}

/// Converts an entry name to a path relative to the root, rejecting `..` components that leave it.
fn relative(name: &[u8]) -> Result<PathBuf, EntryNameError> {
    if name.contains(&0) {
        return Err(EntryNameError::NulByte);
    }
    let mut path = PathBuf::new();
    for component in Path::new(OsStr::from_bytes(name)).components() {
        match component {
            Component::Normal(part) => path.push(part),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir if path.pop() => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(EntryNameError::OutsideLayer);
            }
        }
    }
    Ok(path)
}

fn open_directory(path: &Path) -> Result<OwnedFd, rustix::io::Errno> {
    rustix::fs::open(
        path,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// Opens the directory at `path`, resolving symlinks as in a chroot of `root`.
fn open_dir_in_root(root: &OwnedFd, path: &Path) -> Result<OwnedFd, rustix::io::Errno> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    rustix::fs::openat2(
        root,
        path,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
    )
}

fn descriptor_path(directory: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()))
}

/// Removes the file or directory `name` from `parent`, if an earlier entry of the layer's tar archive created it.
fn clear(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
        Err(rustix::io::Errno::ISDIR) => {
            std::fs::remove_dir_all(descriptor_path(parent).join(name))
        }
        Err(e) => Err(e.into()),
    }
}

/// Creates a whiteout that hides `name` in lower layers. If this layer already has an entry with that name, the entry
/// is kept.
fn whiteout(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match rustix::fs::mknodat(
        parent,
        name,
        FileType::CharacterDevice,
        Mode::empty(),
        rustix::fs::makedev(0, 0),
    ) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

fn set_time(parent: &OwnedFd, name: &OsStr, time: Timespec) -> io::Result<()> {
    rustix::fs::utimensat(
        parent,
        name,
        &rustix::fs::Timestamps {
            last_access: time,
            last_modification: time,
        },
        AtFlags::SYMLINK_NOFOLLOW,
    )?;
    Ok(())
}

/// Opens a regular file under `root`, resolving symlinks as if `root` were `/`. Returns `None` if the file is a
/// whiteout.
pub(crate) fn open_in_root(root: &Path, name: &str) -> io::Result<Option<File>> {
    let directory = open_directory(root)?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let found = rustix::fs::openat2(
        &directory,
        name,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    )?;
    match FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode) {
        FileType::RegularFile => {}
        FileType::CharacterDevice => return Ok(None),
        _ => return Err(io::Error::other("not a regular file")),
    }
    // Open in non-blocking mode, in case the file was replaced by a FIFO in the meantime.
    let file = rustix::fs::openat2(
        &directory,
        name,
        OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK,
        Mode::empty(),
        resolve,
    )?;
    Ok(Some(File::from(file)))
}

#[cfg(test)]
mod tests;
