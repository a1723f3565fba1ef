//! Scratch directories for the temporary files of one build step.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::error::ScratchError;
use crate::store::Inner;

/// The name of the only entry of a scratch directory.
pub(super) const CONTENT: &str = "content";

/// A temporary directory that other users cannot enter, whatever the owner and mode of its content. It is removed on
/// drop.
pub(super) struct Scratch(PathBuf);

impl Scratch {
    pub fn new(store: &Inner) -> Result<Scratch, ScratchError> {
        let path = store.layers.temporary("scratch");
        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => Ok(Scratch(path)),
            Err(cause) => Err(ScratchError { path, cause }),
        }
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn content(&self) -> PathBuf {
        self.0.join(CONTENT)
    }

    pub fn set_content_owner(&self, uid: u32, gid: u32, mode: u32) -> io::Result<()> {
        std::os::unix::fs::chown(self.content(), Some(uid), Some(gid))?;
        fs::set_permissions(self.content(), Permissions::from_mode(mode))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // If this fails, the next process that opens the store removes the directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}
