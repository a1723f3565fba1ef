//! Source matching for `COPY`, `ADD` and `RUN --mount`: wildcards and `.dockerignore`.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use super::copying::Owner;
use super::error::SourceError;
use crate::dockerfile::pattern::{self, IgnoreRules};
use crate::root::{FileInfo, Root};

/// Maximum number of paths that a pattern may match. The limit is needed because, in a tree with symlinks to a parent
/// directory, every `*/` in the pattern multiplies the number of matches.
const MAX_MATCHES: usize = 200_000;

/// The files that an instruction reads: the build context, an image, an archive or a download.
#[derive(Clone)]
pub(super) struct SourceTree {
    pub root: Root,
    pub ignore_rules: Arc<IgnoreRules>,
    /// The owner of the copies, unless `--chown` is given.
    pub owner: Owner,
}

/// A file or directory that matches a source argument.
pub(super) struct MatchedSource {
    /// Path within the source tree, before symlinks are resolved.
    pub name: PathBuf,
    /// Path within the source tree, with symlinks resolved.
    pub path: PathBuf,
    pub found: FileInfo,
}

impl SourceTree {
    pub fn image(layers: Vec<PathBuf>) -> SourceTree {
        SourceTree {
            root: Root::image(layers),
            ignore_rules: Arc::default(),
            owner: Owner::Preserve,
        }
    }

    /// Returns the file or directory with the literal path `source`.
    pub fn find(&self, source: &str) -> Result<MatchedSource, SourceError> {
        match self.resolve(clean(Path::new(source)))? {
            Some(matched) if is_excluded(&matched.path, &matched.found, &self.ignore_rules) => {
                Err(SourceError::Excluded(source.to_owned()))
            }
            Some(matched) => Ok(matched),
            None if source.starts_with("../") => {
                Err(SourceError::OutsideContext(source.to_owned()))
            }
            None => Err(match suggest_name(source, &self.root) {
                Some(suggestion) => SourceError::WrongCase {
                    name: source.to_owned(),
                    suggestion,
                },
                None => SourceError::NotFound(source.to_owned()),
            }),
        }
    }

    /// Returns the files that match `source`. A pattern may match none. If `is_recursive`, `**` matches any number of
    /// directories.
    pub fn matching(
        &self,
        source: &str,
        is_recursive: bool,
    ) -> Result<Vec<MatchedSource>, SourceError> {
        if !pattern::has_wildcards(source) {
            return Ok(vec![self.find(source)?]);
        }
        let mut candidates = vec![PathBuf::new()];
        let cleaned = clean(Path::new(source));
        let mut parts = cleaned.iter().peekable();
        while let Some(part) = parts.next() {
            let name_pattern = pattern::name(&part.to_string_lossy())?;
            // A final `**` needs no recursion, because directories are copied with their content.
            let descends = is_recursive && part == "**" && parts.peek().is_some();
            let mut pending = std::mem::take(&mut candidates);
            while let Some(parent) = pending.pop() {
                for child in self.children(&parent)? {
                    if descends {
                        pending.extend(child.found.metadata.is_dir().then_some(child.name));
                    } else if name_pattern
                        .is_match(&child.name.file_name().unwrap_or_default().to_string_lossy())
                    {
                        candidates.push(child.name);
                    }
                }
                candidates.extend(descends.then_some(parent));
                if candidates.len() > MAX_MATCHES {
                    return Err(SourceError::TooManyMatches {
                        pattern: source.to_owned(),
                        limit: MAX_MATCHES,
                    });
                }
            }
            candidates.sort();
            candidates.dedup();
        }

        let mut matched = Vec::new();
        for name in candidates {
            matched.extend(
                self.resolve(name)?.filter(|matched| {
                    !is_excluded(&matched.path, &matched.found, &self.ignore_rules)
                }),
            );
        }
        Ok(matched)
    }

    /// Returns the entries of a directory without following their symlinks, or none if `name` is not a directory.
    fn children(&self, name: &Path) -> Result<Vec<MatchedSource>, SourceError> {
        let directory = self.root.resolve(name)?;
        let failed = |cause| SourceError::ListDirectory {
            path: name.to_owned(),
            cause,
        };
        let mut children = Vec::new();
        for entry in self.root.list(&directory.path).map_err(failed)? {
            let path = directory.path.join(&entry);
            if let Some(found) = self.root.lookup(&path).map_err(failed)?
                && !is_excluded(&path, &found, &self.ignore_rules)
            {
                children.push(MatchedSource {
                    name: name.join(entry),
                    path,
                    found,
                });
            }
        }
        Ok(children)
    }

    fn resolve(&self, name: PathBuf) -> Result<Option<MatchedSource>, SourceError> {
        let resolved = self.root.resolve(&name)?;
        Ok(resolved.found.map(|found| MatchedSource {
            name,
            path: resolved.path,
            found,
        }))
    }
}

/// Returns `path` relative to the root, with `.` and `..` resolved lexically.
pub(super) fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => _ = cleaned.pop(),
            _ => {}
        }
    }
    cleaned
}

/// Returns true if the rules exclude the path. The root is always kept, and so is a directory if a `!` rule might
/// re-include something in it.
pub(super) fn is_excluded(path: &Path, found: &FileInfo, rules: &IgnoreRules) -> bool {
    let is_kept =
        path.as_os_str().is_empty() || (found.metadata.is_dir() && rules.has_exceptions());
    !is_kept && rules.excludes(&path.to_string_lossy())
}

/// Suggests a name in the same directory that differs from `source` only in case. Using the wrong case is a common
/// mistake in Dockerfiles written on case-insensitive file systems.
fn suggest_name(source: &str, from: &Root) -> Option<PathBuf> {
    let path = Path::new(source.trim_matches('/'));
    let directory = path.parent().unwrap_or(Path::new(""));
    let expected_name = path.file_name().unwrap_or_default().to_string_lossy();

    let names = from.list(&from.resolve(directory).ok()?.path).ok()?;
    let similar = names
        .iter()
        .map(|name| name.to_string_lossy())
        .find(|name| name.eq_ignore_ascii_case(&expected_name))?;
    Some(directory.join(&*similar))
}
