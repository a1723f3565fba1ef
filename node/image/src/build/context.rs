//! The build context: locates its directory, its Dockerfile and its `.dockerignore`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::error::BuildError;
use crate::dockerfile::pattern::IgnoreRules;

/// Returns the canonical path of the build context directory.
pub(super) fn directory(directory: &Path) -> Result<PathBuf, BuildError> {
    let found = directory
        .canonicalize()
        .map_err(|cause| unreadable(directory, cause))?;
    match found.is_dir() {
        true => Ok(found),
        false => Err(BuildError::ContextNotDirectory {
            path: directory.to_owned(),
        }),
    }
}

/// Locates the Dockerfile and returns its path and contents.
pub(super) fn dockerfile(
    context: &Path,
    explicit_path: Option<&Path>,
) -> Result<(PathBuf, Vec<u8>), BuildError> {
    let read = |path: &Path| fs::read(path).map_err(|cause| unreadable(path, cause));
    if let Some(path) = explicit_path {
        // Look for the explicitly specified Dockerfile at the given path first, and then relative to the build context.
        let inside = context.join(path);
        let path = match path.exists() {
            true => path.to_path_buf(),
            false if inside.exists() => inside,
            false => path.to_path_buf(),
        };
        let bytes = read(&path)?;
        return Ok((path, bytes));
    }

    for name in ["Dockerfile", "dockerfile"] {
        let path = context.join(name);
        if path.exists() {
            let bytes = read(&path)?;
            return Ok((path, bytes));
        }
    }

    // No Dockerfile was found. Suggest a file with a similar name, because editors often add a file extension.
    let names = fs::read_dir(context).into_iter().flatten().flatten();
    let similar = names
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.to_lowercase().contains("dockerfile"))
        .min();
    let context = context.to_owned();
    Err(match similar {
        Some(name) => BuildError::MisnamedDockerfile { context, name },
        None => BuildError::NoDockerfile { context },
    })
}

/// Loads `<Dockerfile name>.dockerignore` next to the Dockerfile, or else `.dockerignore` in the build context.
pub(super) fn load_ignore_rules(
    context: &Path,
    dockerfile: &Path,
) -> Result<IgnoreRules, BuildError> {
    let mut sibling = dockerfile.as_os_str().to_owned();
    sibling.push(".dockerignore");
    for path in [PathBuf::from(sibling), context.join(".dockerignore")] {
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(unreadable(&path, error)),
        };
        return IgnoreRules::parse(&bytes)
            .map_err(|error| BuildError::syntax(&path.display().to_string(), &error));
    }
    Ok(IgnoreRules::default())
}

fn unreadable(path: &Path, cause: io::Error) -> BuildError {
    BuildError::Unreadable {
        path: path.to_owned(),
        cause,
    }
}
