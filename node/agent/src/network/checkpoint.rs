//! The last network state that the agent received from the API server, in the directory `network`.
//!
//! With it, the standby process and an agent that cannot reach a server answer DNS queries and restore the kernel's state.
//! The files are valid until the machine reboots, so they are not synced to disk.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

pub(crate) const DIRECTORY: &str = "network";
/// The ID of the boot in which the other files were written.
const BOOT_FILE: &str = "boot-id";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Checkpoint {
    Dns,
    CustomDns,
    Services,
    Policies,
    Routes,
    Firewall,
}

impl Checkpoint {
    pub const ALL: [Checkpoint; 6] = [
        Checkpoint::Dns,
        Checkpoint::CustomDns,
        Checkpoint::Services,
        Checkpoint::Policies,
        Checkpoint::Routes,
        Checkpoint::Firewall,
    ];

    pub fn file_name(self) -> &'static str {
        match self {
            Checkpoint::Dns => "dns.json",
            Checkpoint::CustomDns => "custom-dns.json",
            Checkpoint::Services => "services.nft",
            Checkpoint::Policies => "policies.nft",
            Checkpoint::Routes => "routes.json",
            Checkpoint::Firewall => "firewall.json",
        }
    }
}

/// Returns the path of the directory, and creates it if necessary. Only root may read it, because it has the WireGuard key.
pub(crate) fn directory(data: &Path) -> io::Result<PathBuf> {
    let directory = data.join(DIRECTORY);
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)?;
    Ok(directory)
}

#[derive(Clone)]
pub(crate) struct Checkpoints {
    data: PathBuf,
}

impl Checkpoints {
    /// Opens the checkpoints of a node, and discards those from before the last reboot.
    pub fn open(data: &Path) -> Checkpoints {
        let checkpoints = Checkpoints {
            data: data.to_owned(),
        };
        if !checkpoints.are_from_this_boot() {
            checkpoints.discard();
        }
        checkpoints
    }

    fn path(&self, name: &str) -> PathBuf {
        self.data.join(DIRECTORY).join(name)
    }

    fn are_from_this_boot(&self) -> bool {
        std::fs::read_to_string(self.path(BOOT_FILE))
            .is_ok_and(|id| id == crate::host::machine::boot_id())
    }

    pub fn discard(&self) {
        for name in Checkpoint::ALL
            .map(Checkpoint::file_name)
            .into_iter()
            .chain([BOOT_FILE])
        {
            let _ = std::fs::remove_file(self.path(name));
        }
    }

    pub fn remove(&self, checkpoint: Checkpoint) {
        let _ = std::fs::remove_file(self.path(checkpoint.file_name()));
    }

    /// Returns true if the next process would find the checkpoint.
    pub fn exists(&self, checkpoint: Checkpoint) -> bool {
        self.path(BOOT_FILE).exists() && self.path(checkpoint.file_name()).exists()
    }

    pub fn read(&self, checkpoint: Checkpoint) -> Option<String> {
        std::fs::read_to_string(self.path(checkpoint.file_name())).ok()
    }

    /// Returns `None` if the checkpoint is missing, or has the format of another release.
    pub fn read_json<T: serde::de::DeserializeOwned>(&self, checkpoint: Checkpoint) -> Option<T> {
        serde_json::from_str(&self.read(checkpoint)?).ok()
    }

    pub fn write(&self, checkpoint: Checkpoint, content: &str) -> io::Result<()> {
        let temporary = directory(&self.data)?.join("new");
        if !self.are_from_this_boot() {
            std::fs::write(self.path(BOOT_FILE), crate::host::machine::boot_id())?;
        }
        std::fs::write(&temporary, content)?;
        std::fs::rename(temporary, self.path(checkpoint.file_name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_last_until_the_next_reboot() {
        let data = tempfile::tempdir().unwrap();
        let checkpoints = Checkpoints::open(data.path());
        checkpoints.write(Checkpoint::Dns, "[]").unwrap();
        assert!(
            Checkpoints::open(data.path())
                .read(Checkpoint::Dns)
                .is_some()
        );

        std::fs::write(checkpoints.path(BOOT_FILE), "an earlier boot").unwrap();
        assert!(
            Checkpoints::open(data.path())
                .read(Checkpoint::Dns)
                .is_none()
        );
    }
}
