//! Synced markers for the containers that must run at most once. A power loss can erase every other trace of a start.
//!
//! `pods/<uid>/started-<container>` contains the attempt and the ID of the boot in which it started.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use super::checkpoint::PodDirectory;
use super::machine::boot_id;

fn path(directory: &PodDirectory, container: &str) -> PathBuf {
    directory.root().join(format!("started-{container}"))
}

/// Durably records that a run of a container is about to start.
pub(crate) fn write(directory: &PodDirectory, container: &str, attempt: u32) -> io::Result<()> {
    let text = format!("{attempt} {}", boot_id());
    trireme_atomic_file::replace(&path(directory, container), text.as_bytes())?;
    File::open(directory.root().join(".."))?.sync_all()
}

/// Returns the attempt with which a container started in an earlier boot. The runtime knows the starts of this boot.
pub(crate) fn from_earlier_boot(directory: &PodDirectory, container: &str) -> Option<u32> {
    let text = std::fs::read_to_string(path(directory, container)).ok()?;
    let (attempt, boot) = text.split_once(' ')?;
    attempt.parse().ok().filter(|_| boot != boot_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marker_from_an_earlier_boot_counts() {
        let data = tempfile::tempdir().unwrap();
        let directory = PodDirectory::new(data.path(), "uid");
        std::fs::create_dir_all(directory.root()).unwrap();
        write(&directory, "app", 2).unwrap();
        assert_eq!(from_earlier_boot(&directory, "app"), None);

        std::fs::write(path(&directory, "app"), "2 another-boot").unwrap();
        assert_eq!(from_earlier_boot(&directory, "app"), Some(2));
        assert_eq!(from_earlier_boot(&directory, "other"), None);
    }
}
