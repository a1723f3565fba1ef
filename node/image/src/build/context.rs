//! The build context: locates its directory, its Dockerfile and its `.dockerignore`.

use std::fs;
use std::path::{Path, PathBuf};

use super::BuildError;
use crate::dockerfile::pattern::IgnoreRules;

/// Returns the canonical path of the build context directory.
pub(super) fn directory(directory: &Path) -> Result<PathBuf, BuildError> {
    let failed = |cause: String| BuildError::Context(format!("{}: {cause}", directory.display()));
    let found = directory
        .canonicalize()
        .map_err(|e| failed(e.to_string()))?;
    match found.is_dir() {
        true => Ok(found),
        false => Err(failed(
            "the build context must be a directory; use -f to specify the Dockerfile".to_owned(),
        )),
    }
}

/// Locates the Dockerfile and returns its path and contents.
pub(super) fn dockerfile(
    context: &Path,
    explicit_path: Option<&Path>,
) -> Result<(PathBuf, Vec<u8>), BuildError> {
    let read = |path: &Path| {
        fs::read(path).map_err(|e| BuildError::Context(format!("{}: {e}", path.display())))
    };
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
    let hint = match similar {
        Some(name) => format!("rename {name} to Dockerfile, or pass -f {name}"),
        None => "create a Dockerfile, or specify its path with -f".to_owned(),
    };
    Err(BuildError::Context(format!(
        "there is no Dockerfile in {}: {hint}",
        context.display()
    )))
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
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            Err(e) => return Err(BuildError::Context(format!("{}: {e}", path.display()))),
        };
        return IgnoreRules::parse(&bytes).map_err(|it| BuildError::Line {
            file: path.display().to_string(),
            line: it.line,
            message: it.message,
        });
    }
    Ok(IgnoreRules::default())
}
