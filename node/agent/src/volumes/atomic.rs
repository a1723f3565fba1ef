//! Atomic writer for ConfigMap, Secret, downward API and projected volumes.
//!
//! The layout is the same as the kubelet's, because applications rely on it. The files are in a timestamped directory,
//! and `..data` is a symlink to that directory. Each visible name is a symlink to `..data/<name>`. Replacing `..data`
//! with a single rename therefore updates all files at once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

/// The content, mode and owner of one file in a ConfigMap, Secret, downward API or projected volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct File {
    pub bytes: Vec<u8>,
    pub mode: u32,
    /// The owner's UID, or `None` for root.
    pub owner: Option<u32>,
}

/// The files to write into a volume, keyed by their path relative to the volume's root.
pub(crate) type Payload = BTreeMap<PathBuf, File>;

const DATA: &str = "..data";

/// The error for a payload path that would leave the volume or collide with the writer's own entries.
#[derive(Debug, thiserror::Error)]
#[error("invalid path {0:?}: must be relative and not contain '..'")]
pub(crate) struct InvalidPath(PathBuf);

/// Validates a payload path, which must be relative and must not contain `..`.
pub(crate) fn check_path(path: &str) -> Result<PathBuf, InvalidPath> {
    let path = PathBuf::from(path);
    let is_valid = !path.as_os_str().is_empty()
        && path.components().all(|part| match part {
            Component::Normal(name) => !name.to_string_lossy().starts_with(".."),
            _ => false,
        });
    if is_valid {
        Ok(path)
    } else {
        Err(InvalidPath(path))
    }
}

/// Updates the directory to contain exactly these files. Returns false if the directory was already up to date.
pub(crate) fn write(directory: &Path, payload: &Payload, group: Option<u32>) -> io::Result<bool> {
    std::fs::create_dir_all(directory)?;
    let data = directory.join(DATA);
    let old = std::fs::read_link(&data).ok();
    if let Some(old) = &old
        && matches_payload(&directory.join(old), payload)
    {
        // Another program may have deleted a link.
        update_links(directory, payload)?;
        return Ok(false);
    }

    let now = jiff::Timestamp::now();
    let name = format!(
        "..{}.{:09}",
        now.strftime("%Y_%m_%d_%H_%M_%S"),
        now.subsec_nanosecond()
    );
    let new_dir = directory.join(&name);
    std::fs::create_dir(&new_dir)?;
    std::fs::set_permissions(&new_dir, std::fs::Permissions::from_mode(0o755))?;
    for (path, file) in payload {
        let target = new_dir.join(path);
        if let Some(parent) = target.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::write(&target, &file.bytes)?;
        let mut mode = file.mode & 0o777;
        chown(&target, file.owner, group)?;
        if group.is_some() {
            mode |= 0o440;
        }
        std::fs::set_permissions(&target, std::fs::Permissions::from_mode(mode))?;
    }

    let temporary_link = directory.join("..data_tmp");
    match std::fs::remove_file(&temporary_link) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    symlink(&name, &temporary_link)?;
    std::fs::rename(&temporary_link, &data)?;
    update_links(directory, payload)?;
    if let Some(old) = old {
        match std::fs::remove_dir_all(directory.join(old)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(true)
}

/// Updates the symlinks that applications see in the volume's root. Each top-level file or directory in `payload` has a
/// symlink to `..data/<name>`.
fn update_links(directory: &Path, payload: &Payload) -> io::Result<()> {
    let top_level_names: BTreeSet<PathBuf> = payload
        .keys()
        .filter_map(|path| path.components().next())
        .map(|first| PathBuf::from(first.as_os_str()))
        .collect();
    for name in &top_level_names {
        match symlink(Path::new(DATA).join(name), directory.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        let hidden = name.to_string_lossy().starts_with("..");
        if !hidden && !top_level_names.contains(&name) && entry.file_type()?.is_symlink() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Creates the mount point of another volume inside this one. The runtime cannot, because this volume is read-only in
/// the container. Paths that belong to the payload are left alone.
pub(crate) fn create_mount_point(directory: &Path, relative: &Path) -> io::Result<()> {
    let Ok(relative) = check_path(&relative.to_string_lossy()) else {
        return Ok(());
    };
    if relative
        .iter()
        .next()
        .is_some_and(|first| directory.join(first).is_symlink())
    {
        return Ok(());
    }
    std::fs::create_dir_all(directory.join(relative))
}

fn matches_payload(directory: &Path, payload: &Payload) -> bool {
    let mut count = 0;
    let mut open = vec![directory.to_path_buf()];
    while let Some(current) = open.pop() {
        let Ok(entries) = std::fs::read_dir(&current) else {
            return false;
        };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_dir() {
                open.push(path);
                continue;
            }
            count += 1;
            let expected = path
                .strip_prefix(directory)
                .ok()
                .and_then(|p| payload.get(p));
            let Some(expected) = expected else {
                return false;
            };
            if std::fs::read(&path).ok().as_ref() != Some(&expected.bytes) {
                return false;
            }
        }
    }
    count == payload.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload(files: &[(&str, &str)]) -> Payload {
        let file = |text: &str| File {
            bytes: text.as_bytes().to_vec(),
            mode: 0o640,
            owner: None,
        };
        files
            .iter()
            .map(|(path, text)| (PathBuf::from(path), file(text)))
            .collect()
    }

    #[test]
    fn mount_points_stay_inside_the_volume_and_survive_updates() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("volume");
        write(&root, &payload(&[("key", "1")]), None).unwrap();
        for path in ["", "a/b", "key", "../outside"] {
            create_mount_point(&root, Path::new(path)).unwrap();
        }
        write(&root, &payload(&[("key", "2")]), None).unwrap();
        assert!(root.join("a/b").is_dir() && root.join("key").is_file());
        assert!(!parent.path().join("outside").exists());
    }

    #[test]
    fn replaces_files_atomically() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let read = |name: &str| std::fs::read_to_string(root.join(name)).ok();
        assert!(write(root, &payload(&[("a", "1"), ("d/b", "2")]), None).unwrap());
        assert_eq!(read("a").as_deref(), Some("1"));
        assert_eq!(read("d/b").as_deref(), Some("2"));
        let first = std::fs::read_link(root.join("..data")).unwrap();
        assert!(!write(root, &payload(&[("a", "1"), ("d/b", "2")]), None).unwrap());
        assert_eq!(std::fs::read_link(root.join("..data")).unwrap(), first);
        assert!(write(root, &payload(&[("a", "9")]), None).unwrap());
        assert_eq!(read("a").as_deref(), Some("9"));
        assert_eq!(read("d/b"), None);
        assert!(!root.join("d").exists() && !root.join(&first).exists());
        let mode = std::fs::metadata(root.join("a"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o640);
    }

    #[test]
    fn rejects_escaping_paths() {
        assert!(check_path("a/b").is_ok());
        for invalid in ["", "/a", "../a", "a/../b", "..a"] {
            assert!(check_path(invalid).is_err(), "{invalid}");
        }
    }
}
