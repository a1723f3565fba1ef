//! The golden script files (`*.script`), which are stored next to the controllers.

use std::path::{Path, PathBuf};

/// Returns the paths of all golden scripts, sorted.
pub fn files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/control");
    let entries = std::fs::read_dir(folder).expect("failed to list the golden scripts");
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.expect("failed to read a directory entry").path())
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "script")
        })
        .collect();
    files.sort();
    assert!(!files.is_empty());
    files
}
