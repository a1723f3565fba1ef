//! `COPY` and `ADD`: source matching and destination resolution with Docker's semantics.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use super::pack::{Content, Entry, Files};
use super::root::{FileInfo, Root};
use crate::dockerfile::pattern::{self, IgnoreRules};

/// Modification time of implicitly created directories. It is 1980-01-01, the earliest time that the ZIP format
/// supports, so that tools do not fail when they add these directories to a ZIP archive.
pub(crate) const DEFAULT_MTIME: u64 = 315_532_800;

/// Ownership of copied files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// Preserves the source's owner, as when copying from another image.
    Preserve,
    Set {
        uid: u32,
        gid: u32,
    },
}

/// Accumulates the files of a new layer on top of an image.
pub(crate) struct Copier<'a> {
    pub base_rootfs: &'a Root,
    pub owner: Owner,
    pub mode: Option<u32>,
    pub files: Files,
}

/// The destination of a `COPY`.
pub(crate) struct Target {
    /// Path relative to the rootfs, with symlinks resolved.
    path: PathBuf,
    /// True if the destination is a directory, so that each source file is copied into it and keeps its name.
    is_directory: bool,
}

/// A file or directory that matches a source argument of `COPY` or `ADD`. `name` is its file name before symlinks are
/// resolved.
pub(crate) struct MatchedSource {
    pub name: OsString,
    /// Path within the source tree, with symlinks resolved.
    pub path: PathBuf,
    pub found: FileInfo,
}

/// Maximum number of paths that a pattern may match. The limit is needed because, in a tree with symlinks to a parent
/// directory, every `*/` in the pattern multiplies the number of matches.
const MAX_MATCHES: usize = 200_000;

/// Returns the files in `from` that match `source`, which may be a glob. Files excluded by `.dockerignore` are skipped.
pub(crate) fn match_sources(
    source: &str,
    from: &Root,
    ignore_rules: &IgnoreRules,
) -> Result<Vec<MatchedSource>, String> {
    let mut candidates = vec![PathBuf::new()];
    let is_pattern = pattern::has_wildcards(source);
    for part in source.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if !pattern::has_wildcards(part) {
            candidates
                .iter_mut()
                .for_each(|candidate| candidate.push(part));
            continue;
        }
        let name_pattern = pattern::name(part)?;
        let mut next = Vec::new();
        for candidate in candidates {
            let directory = from.resolve(&candidate)?;
            let names = from
                .list(&directory.path)
                .map_err(|e| format!("/{}: {e}", candidate.display()))?;
            let matching = names
                .iter()
                .filter(|name| name_pattern.is_match(&name.to_string_lossy()));
            next.extend(matching.map(|name| candidate.join(name)));
            if next.len() > MAX_MATCHES {
                return Err(format!(
                    "{source} matches more than the limit of {MAX_MATCHES} paths; copy their directory instead"
                ));
            }
        }
        candidates = next;
    }
    let mut matched = Vec::new();
    let mut excluded = false;
    for candidate in candidates {
        let resolved = from.resolve(&candidate)?;
        let Some(found) = resolved.found else {
            continue;
        };
        if is_excluded(&resolved.path, &found, ignore_rules) {
            excluded = true;
            continue;
        }
        matched.push(MatchedSource {
            name: candidate.file_name().unwrap_or_default().to_owned(),
            path: resolved.path,
            found,
        });
    }
    if matched.is_empty() {
        return Err(match (excluded, is_pattern) {
            (true, _) => format!("{source} is excluded by .dockerignore"),
            (false, true) => format!("no files match {source}"),
            (false, false) => format!("{source} not found{}", suggest_name(source, from)),
        });
    }
    Ok(matched)
}

/// Returns true if `.dockerignore` excludes the path. A directory is kept if a `!` rule might re-include something in
/// it.
fn is_excluded(path: &Path, found: &FileInfo, ignore_rules: &IgnoreRules) -> bool {
    ignore_rules.excludes(&path.to_string_lossy())
        && !(found.metadata.is_dir() && ignore_rules.has_exceptions())
}

/// Suggests a name in the same directory that differs from `source` only in case. Using the wrong case is a common
/// mistake in Dockerfiles written on case-insensitive file systems.
fn suggest_name(source: &str, from: &Root) -> String {
    let path = Path::new(source.trim_matches('/'));
    let directory = path.parent().unwrap_or(Path::new(""));
    let expected_name = path.file_name().unwrap_or_default().to_string_lossy();
    let names = from.resolve(directory).map(|it| from.list(&it.path));
    let names = names.ok().and_then(Result::ok).unwrap_or_default();
    let found = names
        .iter()
        .map(|name| name.to_string_lossy())
        .find(|name| name.eq_ignore_ascii_case(&expected_name));
    match found {
        Some(name) => format!("; did you mean {}?", directory.join(&*name).display()),
        None => String::new(),
    }
}

impl Copier<'_> {
    /// Resolves the destination argument `text` of a `COPY` or `ADD` in the image. If `multiple_sources` is true, the
    /// destination must be a directory and end with a slash.
    pub fn target(
        &self,
        text: &str,
        working_dir: &str,
        multiple_sources: bool,
    ) -> Result<Target, String> {
        let has_directory_suffix =
            text.ends_with('/') || matches!(text, "." | "..") || text.ends_with("/.");
        if multiple_sources && !has_directory_suffix {
            return Err(format!(
                "with multiple sources, the destination {text} must be a directory that ends with a slash: {text}/"
            ));
        }
        let resolved = self
            .base_rootfs
            .resolve(&Path::new(working_dir).join(text))?;
        let found = resolved.found.map(|found| found.metadata.is_dir());
        if has_directory_suffix && found == Some(false) {
            return Err(format!("{text} is a file in the image, not a directory"));
        }
        Ok(Target {
            path: resolved.path,
            is_directory: has_directory_suffix || found == Some(true),
        })
    }

    /// Copies a file, or the contents of a directory, to the destination.
    pub fn copy(
        &mut self,
        matched: &MatchedSource,
        from: &Root,
        ignore_rules: &IgnoreRules,
        target: &Target,
    ) -> Result<(), String> {
        if matched.found.metadata.is_dir() {
            self.create_directories(&target.path)?;
            return self.directory(from, &matched.path, ignore_rules, &target.path);
        }
        let path = match target.is_directory {
            true => target.path.join(&matched.name),
            false => target.path.clone(),
        };
        self.file(&matched.found, &path)
    }

    /// Copies the contents of an extracted archive to the destination.
    pub fn copy_extracted(&mut self, archive: &Root, target: &Target) -> Result<(), String> {
        self.create_directories(&target.path)?;
        self.directory(
            archive,
            Path::new(""),
            &IgnoreRules::default(),
            &target.path,
        )
    }

    /// Adds a file from a Dockerfile heredoc.
    pub fn text(&mut self, name: &str, text: String, target: &Target) -> Result<(), String> {
        let path = match target.is_directory {
            true => target.path.join(name),
            false => target.path.clone(),
        };
        let entry = Entry {
            content: Content::Text(text.into_bytes()),
            mode: 0o644,
            ..Entry::directory(DEFAULT_MTIME)
        };
        self.put(path, entry)
    }

    fn directory(
        &mut self,
        from: &Root,
        source: &Path,
        ignore_rules: &IgnoreRules,
        target: &Path,
    ) -> Result<(), String> {
        let message = |e: io::Error| format!("/{}: {e}", source.display());
        for name in from.list(source).map_err(message)? {
            let path = source.join(&name);
            let Some(found) = from.lookup(&path).map_err(message)? else {
                continue;
            };
            if is_excluded(&path, &found, ignore_rules) {
                continue;
            }
            let destination = target.join(&name);
            if !found.metadata.is_dir() {
                // Skip sockets that running processes have created in the build context.
                if !found.metadata.file_type().is_socket() {
                    self.file(&found, &destination)?;
                }
                continue;
            }
            let resolved = self.base_rootfs.resolve(&destination)?;
            match &resolved.found {
                Some(existing) if !existing.metadata.is_dir() => {
                    return Err(format!(
                        "/{} is a file in the image, not a directory",
                        destination.display()
                    ));
                }
                // If the image has a symlink to a directory at the destination, such as `/lib` in many images, keep the
                // symlink and copy into its target.
                Some(_) if resolved.path != destination => {
                    self.create_directories(&resolved.path)?
                }
                // A directory that `.dockerignore` excludes is created only if a `!` rule re-includes a file in it.
                _ if ignore_rules.excludes(&path.to_string_lossy()) => {}
                _ => self.file(&found, &destination)?,
            }
            self.directory(from, &path, ignore_rules, &resolved.path)?;
        }
        Ok(())
    }

    /// Adds one file system entry to the new layer at `path`. If the entry is a directory, its contents are not added.
    fn file(&mut self, found: &FileInfo, path: &Path) -> Result<(), String> {
        let display_path = found.host_path.display();
        let entry = Entry::of(&found.host_path, &found.metadata)
            .map_err(|e| format!("{display_path}: {e}"))?;
        match entry {
            Some(entry) => self.put(path.to_path_buf(), entry),
            None => Err(format!(
                "{display_path} is a socket, which cannot be stored in an image"
            )),
        }
    }

    fn put(&mut self, path: PathBuf, mut entry: Entry) -> Result<(), String> {
        if path.as_os_str().is_empty() {
            return Err("cannot replace the root directory with a file".to_owned());
        }
        let existing = self.base_rootfs.lookup(&path);
        let existing = existing.map_err(|e| format!("/{}: {e}", path.display()))?;
        let was_directory = existing.is_some_and(|found| found.metadata.is_dir())
            || self.files.get(&path).is_some_and(Entry::is_directory);
        if was_directory && !entry.is_directory() {
            return Err(format!(
                "cannot replace directory /{0} with a file; use /{0}/ to copy into it",
                path.display()
            ));
        }
        if let Owner::Set { uid, gid } = self.owner {
            (entry.uid, entry.gid) = (uid, gid);
        }
        if let Some(mode) = self
            .mode
            .filter(|_| !matches!(entry.content, Content::Symlink(_)))
        {
            entry.mode = mode;
        }
        if let Some(parent) = path.parent() {
            self.create_directories(parent)?;
        }
        self.files.insert(path, entry);
        Ok(())
    }

    /// Adds directory entries for `path` and its ancestors. A directory that already exists in the image keeps its
    /// metadata.
    pub fn create_directories(&mut self, path: &Path) -> Result<(), String> {
        for directory in path.ancestors() {
            if self.files.get(directory).is_some_and(Entry::is_directory) {
                break;
            }
            let message = |e: io::Error| format!("/{}: {e}", directory.display());
            let found = self.base_rootfs.lookup(directory).map_err(message)?;
            let entry = match found.filter(|found| found.metadata.is_dir()) {
                Some(found) => Entry::of(&found.host_path, &found.metadata).map_err(message)?,
                None => None,
            };
            let entry = entry.unwrap_or_else(|| {
                let mut entry = Entry::directory(DEFAULT_MTIME);
                if let Owner::Set { uid, gid } = self.owner {
                    (entry.uid, entry.gid) = (uid, gid);
                }
                entry
            });
            self.files.insert(directory.to_path_buf(), entry);
        }
        Ok(())
    }
}

/// Rejects xz and bzip2 archives. This builder cannot extract them, so without this check `ADD` would silently copy
/// them unchanged.
pub(crate) fn reject_unsupported_compression(file: &Path) -> Result<(), String> {
    let message = |e: io::Error| format!("{}: {e}", file.display());
    let mut start = Vec::new();
    let opened = fs::File::open(file).map_err(message)?;
    opened.take(8).read_to_end(&mut start).map_err(message)?;
    let (compression, unpack) = match start.as_slice() {
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => ("xz", "xz -d"),
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] => ("bzip2", "bzip2 -d"),
        _ => return Ok(()),
    };
    Err(format!(
        "{0} is compressed with {compression}, which ADD does not support: run `{unpack} {0}` first, or use COPY",
        file.file_name().unwrap_or_default().display()
    ))
}

/// Returns true if the file is a tar archive that `ADD` extracts. Detection uses the content, not the file name.
pub(crate) fn is_archive(file: &Path) -> io::Result<bool> {
    let plain = crate::layer::decompress(fs::File::open(file)?)?;
    let mut archive = tar::Archive::new(plain);
    let first = archive.entries()?.next();
    Ok(matches!(first, Some(Ok(_))))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    struct Fixture {
        _scratch: tempfile::TempDir,
        context: Root,
        image: Root,
    }

    /// Creates a test fixture with two directory trees: a base image and a build context. The image contains `/app`,
    /// `/bin/sh` and a `/lib` symlink.
    fn fixture() -> Fixture {
        let scratch = tempfile::tempdir().expect("directory");
        let write = |path: &str| {
            let path = scratch.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("directory");
            fs::write(&path, "x").expect("file");
        };
        for path in ["image/bin/sh", "image/app/old", "image/usr/lib/a"] {
            write(path);
        }
        symlink("usr/lib", scratch.path().join("image/lib")).expect("link");
        for path in [
            "a.txt",
            "b.txt",
            "Readme",
            "src/c",
            "src/d/e",
            "src/d/f.log",
            "lib/g",
        ] {
            write(&format!("context/{path}"));
        }
        Fixture {
            context: Root::context(scratch.path().join("context")),
            image: Root::image(vec![scratch.path().join("image")]),
            _scratch: scratch,
        }
    }

    fn copy(sources: &[&str], target: &str, ignore_rules: &str) -> Result<Vec<String>, String> {
        let fixture_dirs = fixture();
        let ignore_rules = IgnoreRules::parse(ignore_rules.as_bytes()).expect("patterns");
        let mut copier = Copier {
            base_rootfs: &fixture_dirs.image,
            owner: Owner::Set { uid: 0, gid: 0 },
            mode: None,
            files: Files::new(),
        };
        let mut matched = Vec::new();
        for source in sources {
            matched.extend(match_sources(source, &fixture_dirs.context, &ignore_rules)?);
        }
        let target = copier.target(target, "/app", matched.len() > 1)?;
        for one in &matched {
            copier.copy(one, &fixture_dirs.context, &ignore_rules, &target)?;
        }
        let files = copier
            .files
            .iter()
            .filter(|(_, entry)| !entry.is_directory());
        Ok(files.map(|(path, _)| path.display().to_string()).collect())
    }

    #[test]
    fn destinations_match_docker() {
        for (sources, target, files) in [
            (&["a.txt"][..], "/app", &["app/a.txt"][..]),
            (&["a.txt"], "/app/", &["app/a.txt"]),
            (&["a.txt"], ".", &["app/a.txt"]),
            (&["a.txt"], "/new", &["new"]),
            (&["a.txt"], "/new/", &["new/a.txt"]),
            (&["*.txt"], "./", &["app/a.txt", "app/b.txt"]),
            (&["/src"], "/app", &["app/c", "app/d/e"]),
            (&["s?c/d"], "/new", &["new/e"]),
            (&["./src/../src/c"], "x/y", &["app/x/y"]),
            (&["lib"], "/lib", &["usr/lib/g"]),
        ] {
            let seen = copy(sources, target, "**/*.log").expect(target);
            assert_eq!(seen, files, "{sources:?} {target}");
        }
        // In these `.dockerignore` rules, `*` excludes everything, `!src` re-includes `src`, and the last rule excludes
        // `src/d` again.
        let all = copy(&["."], "/", "*\n!src\nsrc/d").expect("copied");
        assert_eq!(all, ["src/c"]);
    }

    #[test]
    fn copy_errors_are_descriptive() {
        for (sources, target, message) in [
            (&["nosuch"][..], "/app", "nosuch not found"),
            (&["README"], "/app", "did you mean Readme?"),
            (&["*.md"], "/app", "no files match"),
            (&["../x"], "/app", "outside the build context"),
            (&["a.txt", "b.txt"], "/new", "/new/"),
            (&["src/d/f.log"], "/app", ".dockerignore"),
            (&["a.txt"], "/bin/sh/", "is a file"),
            (&["a.txt"], "/bin/sh/x", "is a file"),
        ] {
            let error = copy(sources, target, "**/*.log").expect_err(message);
            assert!(error.contains(message), "{error}");
        }
    }
}
