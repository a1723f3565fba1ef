//! Makes `/var/lib/kubelet` on the host a symbolic link to the node's data directory.
//!
//! CSI drivers pass the paths that they see in their pods to the host's `mount`, and other software reads and writes below
//! that directory on the host. The link is relative, so that it also resolves where a pod has mounted the host's root.

use super::kubelet_dir::KUBELET_DIR;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

/// The files that show that a directory belongs to a real kubelet, whose pods must not be taken for this node's.
const KUBELET_FILES: [&str; 4] = ["config.yaml", "cpu_manager_state", "pki", "pods"];

/// Creates the link, and returns true if it was missing. The content of an existing directory moves into `data`.
pub(crate) fn ensure(data: &Path) -> io::Result<bool> {
    ensure_at(Path::new(KUBELET_DIR), data)
}

/// Removes the link if it leads to `data`.
pub fn remove_kubelet_link(data: &Path) -> io::Result<()> {
    let link = Path::new(KUBELET_DIR);
    match link.is_symlink() && leads_to(link, data) {
        true => fs::remove_file(link),
        false => Ok(()),
    }
}

fn leads_to(link: &Path, data: &Path) -> bool {
    link.canonicalize().is_ok_and(|target| target == data)
}

fn ensure_at(link: &Path, data: &Path) -> io::Result<bool> {
    if leads_to(link, data) {
        return Ok(false);
    }
    let occupied = |reason: &str| Err(io::Error::other(format!("{} {reason}", link.display())));
    if link.is_symlink() {
        if link.exists() {
            return occupied("is a link to another directory");
        }
        fs::remove_file(link)?;
    } else if link.exists() {
        let is_inside = |mount: &trireme_container::MountPoint| mount.path.starts_with(link);
        if data.starts_with(link) || trireme_container::mount_points()?.iter().any(is_inside) {
            return occupied("contains a mount or the data directory");
        }
        if KUBELET_FILES
            .iter()
            .any(|name| has_content(&link.join(name)))
        {
            return occupied("contains the state of a kubelet");
        }
        check_no_conflict(link, data)?;
        move_content(link, data)?;
    }

    let parent = link.parent().unwrap_or(link).canonicalize()?;
    symlink(relative_path(&parent, data), link)?;
    Ok(true)
}

fn has_content(path: &Path) -> bool {
    path.is_file() || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some())
}

/// Fails unless everything at `source` is either absent from `target` or identical there.
fn check_no_conflict(source: &Path, target: &Path) -> io::Result<()> {
    if target.symlink_metadata().is_err() {
        return Ok(());
    }
    if source.symlink_metadata()?.is_dir() && target.is_dir() {
        for entry in fs::read_dir(source)? {
            let entry = entry?;
            check_no_conflict(&entry.path(), &target.join(entry.file_name()))?;
        }
        return Ok(());
    }

    if source.is_file() && target.is_file() && fs::read(source)? == fs::read(target)? {
        return Ok(());
    }
    let message = format!("{} and {} differ", source.display(), target.display());
    Err(io::Error::other(message))
}

/// Moves the content of a directory into another one that has no conflicting files, and removes the directory.
fn move_content(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            move_content(&source, &target)?;
        } else if target.symlink_metadata().is_err() {
            move_file(&source, &target)?;
        } else {
            check_no_conflict(&source, &target)?;
            fs::remove_file(&source)?;
        }
    }
    fs::remove_dir(from)
}

fn move_file(source: &Path, target: &Path) -> io::Result<()> {
    match fs::rename(source, target) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            fs::copy(source, target)?;
            fs::File::open(target)?.sync_all()?;
            fs::remove_file(source)
        }
        moved => moved,
    }
}

/// Returns the path of `target` as seen from `directory`. Both are canonical.
fn relative_path(directory: &Path, target: &Path) -> PathBuf {
    let pairs = directory.components().zip(target.components());
    let shared = pairs.take_while(|(one, other)| one == other).count();
    let upwards = directory
        .components()
        .skip(shared)
        .map(|_| Component::ParentDir);
    upwards.chain(target.components().skip(shared)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a machine's `/var/lib/kubelet` and data directory, with these files.
    fn machine(files: &[&str]) -> (tempfile::TempDir, PathBuf, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().canonicalize().unwrap();
        for file in files.iter().chain(&["data/node.json", "lib/other"]) {
            fs::create_dir_all(path.join(file).parent().unwrap()).unwrap();
            fs::write(path.join(file), file).unwrap();
        }
        (root, path.join("lib/kubelet"), path.join("data"))
    }

    #[test]
    fn existing_seccomp_profiles_stay_at_their_path() {
        let (_root, link, data) = machine(&["lib/kubelet/seccomp/a.json", "data/seccomp/b.json"]);
        assert!(ensure_at(&link, &data).unwrap());
        assert_eq!(fs::read_link(&link).unwrap(), Path::new("../data"));
        assert!(link.join("seccomp/a.json").is_file() && link.join("seccomp/b.json").is_file());
        assert!(!ensure_at(&link, &data).unwrap());
    }

    #[test]
    fn nothing_is_overwritten_or_taken_from_a_kubelet() {
        for files in [
            &["lib/kubelet/pods/1/etc-hosts"][..],
            &["lib/kubelet/a", "lib/kubelet/m", "lib/kubelet/z", "data/m"],
            &[
                "lib/kubelet/a",
                "lib/kubelet/m/file",
                "lib/kubelet/z",
                "data/m",
            ],
        ] {
            let (root, link, data) = machine(files);
            assert!(ensure_at(&link, &data).is_err());
            for file in files {
                assert_eq!(fs::read_to_string(root.path().join(file)).unwrap(), *file);
            }
        }
    }
}
