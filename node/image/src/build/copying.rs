//! `COPY` and `ADD`: destination resolution and file attributes with Docker's semantics.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use super::error::CopyError;
use super::pack::{Content, Entry, Files};
use super::sources::{MatchedSource, SourceTree, is_excluded};
use crate::dockerfile::mode::Mode;
use crate::dockerfile::pattern::IgnoreRules;
use crate::root::{FileInfo, Root};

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

impl Owner {
    pub const ROOT: Owner = Owner::Set { uid: 0, gid: 0 };
}

/// Accumulates the files of a new layer on top of an image.
pub(super) struct Copier<'a> {
    base_rootfs: &'a Root,
    pub owner: Owner,
    pub mode: Option<Mode>,
    /// The patterns of `--exclude`, which are relative to each source.
    pub exclude: IgnoreRules,
    pub files: Files,
}

/// The destination of a `COPY`.
pub(crate) struct Target {
    /// Path relative to the rootfs, with symlinks resolved.
    path: PathBuf,
    /// True if the destination is a directory, so that each source file is copied into it and keeps its name.
    is_directory: bool,
}

/// Returns a function that attributes an I/O error to a path in a source tree or in the image.
fn read_failed(path: &Path) -> impl Fn(io::Error) -> CopyError {
    move |cause| CopyError::ReadTree {
        path: path.to_owned(),
        cause,
    }
}

impl<'a> Copier<'a> {
    pub fn new(base_rootfs: &'a Root, owner: Owner) -> Self {
        Copier {
            base_rootfs,
            owner,
            mode: None,
            exclude: IgnoreRules::default(),
            files: Files::new(),
        }
    }

    /// Resolves the destination argument `text` of a `COPY` or `ADD` in the image. If `multiple_sources` is true, the
    /// destination must be an existing directory or end with a slash.
    pub fn target(
        &self,
        text: &str,
        working_dir: &str,
        multiple_sources: bool,
    ) -> Result<Target, CopyError> {
        let has_directory_suffix =
            text.ends_with('/') || matches!(text, "." | "..") || text.ends_with("/.");
        let resolved = self
            .base_rootfs
            .resolve(&Path::new(working_dir).join(text))?;
        let found = resolved.found.map(|found| found.metadata.is_dir());
        if has_directory_suffix && found == Some(false) {
            return Err(CopyError::DestinationIsFile(text.to_owned()));
        }
        let is_directory = has_directory_suffix || found == Some(true);
        if multiple_sources && !is_directory {
            return Err(CopyError::MultipleSourcesToFile {
                destination: text.to_owned(),
            });
        }
        Ok(Target {
            path: resolved.path,
            is_directory,
        })
    }

    /// Copies a file, or the contents of a directory, to the destination.
    pub fn copy(
        &mut self,
        matched: &MatchedSource,
        from: &SourceTree,
        target: &Target,
    ) -> Result<(), CopyError> {
        if matched.found.metadata.is_dir() {
            self.create_directories(&target.path)?;
            return self.directory(from, &matched.path, Path::new(""), &target.path);
        }
        match matched.name.file_name() {
            Some(name) if is_excluded(Path::new(name), &matched.found, &self.exclude) => Ok(()),
            _ if !target.is_directory => self.file(&matched.found, &target.path),
            Some(name) => self.file(&matched.found, &target.path.join(name)),
            None => Err(CopyError::MissingFileName),
        }
    }

    /// Copies a file, or a directory with its contents, to `path`.
    pub fn copy_as(
        &mut self,
        matched: &MatchedSource,
        from: &SourceTree,
        path: &Path,
    ) -> Result<(), CopyError> {
        self.tree(from, &matched.path, &matched.found, Path::new(""), path)
    }

    /// Implements `COPY --parents`. The first `dropped` components of the source's path are not preserved.
    pub fn copy_with_parents(
        &mut self,
        matched: &MatchedSource,
        from: &SourceTree,
        dropped: usize,
        target: &Target,
    ) -> Result<(), CopyError> {
        let relative: PathBuf = matched.name.iter().skip(dropped).collect();
        let Some((parent, name)) = relative.parent().zip(relative.file_name()) else {
            return self.copy(matched, from, target);
        };
        if is_excluded(&relative, &matched.found, &self.exclude) {
            return Ok(());
        }

        let mut source: PathBuf = matched.name.iter().take(dropped).collect();
        let mut directory = target.path.clone();
        for part in parent {
            source.push(part);
            let resolved = self.base_rootfs.resolve(&directory.join(part))?;
            directory = resolved.path;
            match (resolved.found, from.root.resolve(&source)?.found) {
                (Some(existing), _) if !existing.metadata.is_dir() => {
                    return Err(CopyError::NotADirectory(directory));
                }
                (None, Some(found)) => self.file(&found, &directory)?,
                _ => {}
            }
        }

        self.tree(
            from,
            &matched.path,
            &matched.found,
            &relative,
            &directory.join(name),
        )
    }

    /// Adds a file from a Dockerfile heredoc.
    pub fn text(&mut self, name: &str, text: String, target: &Target) -> Result<(), CopyError> {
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

    /// Copies the contents of the directory `source`. The `--exclude` patterns see that directory as `relative`.
    fn directory(
        &mut self,
        from: &SourceTree,
        source: &Path,
        relative: &Path,
        target: &Path,
    ) -> Result<(), CopyError> {
        for name in from.root.list(source).map_err(read_failed(source))? {
            let path = source.join(&name);
            let relative = relative.join(&name);
            // Skip sockets that running processes have created in the build context.
            if let Some(found) = from.root.lookup(&path).map_err(read_failed(source))?
                && !found.metadata.file_type().is_socket()
                && !is_excluded(&path, &found, &from.ignore_rules)
                && !is_excluded(&relative, &found, &self.exclude)
            {
                self.tree(from, &path, &found, &relative, &target.join(&name))?;
            }
        }
        Ok(())
    }

    /// Copies the entry `source` and, if it is a directory, its contents.
    fn tree(
        &mut self,
        from: &SourceTree,
        source: &Path,
        found: &FileInfo,
        relative: &Path,
        destination: &Path,
    ) -> Result<(), CopyError> {
        if !found.metadata.is_dir() {
            return self.file(found, destination);
        }
        let resolved = self.base_rootfs.resolve(destination)?;
        let is_ignored = from.ignore_rules.excludes(&source.to_string_lossy())
            || self.exclude.excludes(&relative.to_string_lossy());
        match &resolved.found {
            Some(existing) if !existing.metadata.is_dir() => {
                return Err(CopyError::NotADirectory(destination.to_owned()));
            }
            // If the image has a symlink to a directory at the destination, such as `/lib` in many images, keep the
            // symlink and copy into its target.
            Some(_) if resolved.path != destination => self.create_directories(&resolved.path)?,
            // An excluded subdirectory is created only if a `!` rule re-includes a file in it.
            _ if is_ignored && !relative.as_os_str().is_empty() => {}
            _ => self.file(found, destination)?,
        }
        self.directory(from, source, relative, &resolved.path)
    }

    /// Adds one file system entry to the new layer at `path`. If the entry is a directory, its contents are not added.
    fn file(&mut self, found: &FileInfo, path: &Path) -> Result<(), CopyError> {
        let entry =
            Entry::of(&found.host_path, &found.metadata).map_err(|cause| CopyError::ReadFile {
                host_path: found.host_path.clone(),
                cause,
            })?;
        match entry {
            Some(entry) => self.put(path.to_path_buf(), entry),
            None => Err(CopyError::Socket(found.host_path.clone())),
        }
    }

    fn put(&mut self, path: PathBuf, mut entry: Entry) -> Result<(), CopyError> {
        if path.as_os_str().is_empty() {
            return Err(CopyError::ReplacesRoot);
        }
        let existing = self.base_rootfs.lookup(&path).map_err(read_failed(&path))?;
        let was_directory = existing.is_some_and(|found| found.metadata.is_dir())
            || self.files.get(&path).is_some_and(Entry::is_directory);
        if was_directory && !entry.is_directory() {
            return Err(CopyError::ReplacesDirectory { path });
        }
        if let Owner::Set { uid, gid } = self.owner {
            entry.uid = uid;
            entry.gid = gid;
        }
        if let Some(mode) = self
            .mode
            .as_ref()
            .filter(|_| !matches!(entry.content, Content::Symlink(_)))
        {
            entry.mode = mode.apply(entry.mode, entry.is_directory());
        }
        if let Some(parent) = path.parent() {
            self.create_directories(parent)?;
        }
        self.files.insert(path, entry);
        Ok(())
    }

    /// Adds directory entries for `path` and its ancestors. A directory that already exists in the image keeps its
    /// metadata.
    pub fn create_directories(&mut self, path: &Path) -> Result<(), CopyError> {
        for directory in path.ancestors() {
            if self.files.get(directory).is_some_and(Entry::is_directory) {
                break;
            }

            let found = self
                .base_rootfs
                .lookup(directory)
                .map_err(read_failed(directory))?;
            let entry = match found.filter(|found| found.metadata.is_dir()) {
                Some(found) => {
                    Entry::of(&found.host_path, &found.metadata).map_err(read_failed(directory))?
                }
                None => None,
            };
            let entry = entry.unwrap_or_else(|| {
                let mut entry = Entry::directory(DEFAULT_MTIME);
                if let Owner::Set { uid, gid } = self.owner {
                    entry.uid = uid;
                    entry.gid = gid;
                }
                entry
            });
            self.files.insert(directory.to_path_buf(), entry);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::build::error::StepError;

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

        symlink(
            "../../../image",
            scratch.path().join("context/src/d/out.log"),
        )
        .expect("link");
        Fixture {
            context: Root::context(scratch.path().join("context")),
            image: Root::image(vec![scratch.path().join("image")]),
            _scratch: scratch,
        }
    }

    fn copy(sources: &[&str], target: &str, ignore_rules: &str) -> Result<Vec<String>, StepError> {
        let fixture_dirs = fixture();
        let tree = SourceTree {
            root: fixture_dirs.context.clone(),
            ignore_rules: IgnoreRules::parse(ignore_rules.as_bytes())
                .expect("patterns")
                .into(),
            owner: Owner::ROOT,
        };
        let mut copier = Copier::new(&fixture_dirs.image, tree.owner);
        let mut matched = Vec::new();
        for source in sources {
            matched.extend(tree.matching(source, false)?);
        }
        let target = copier.target(target, "/app", matched.len() > 1)?;
        for one in &matched {
            copier.copy(one, &tree, &target)?;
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
            (&["*.txt"], "/app", &["app/a.txt", "app/b.txt"]),
            (
                &["a.txt", "yarn.lock*", "src/d/*.log"],
                "./",
                &["app/a.txt"],
            ),
            (&["absen[t]"], "/new/", &[]),
            (&["*/c"], "/new/", &["new/c"]),
            (&["../a.txt"], "/new", &["new"]),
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
    fn a_pattern_behind_a_symlink_that_leaves_the_context_is_rejected() {
        let error = copy(&["src/d/out.log/*"], "/app", "")
            .expect_err("the link escapes")
            .to_string();
        assert!(error.contains("outside the build context"), "{error}");
    }

    #[test]
    fn copy_errors_are_descriptive() {
        for (sources, target, message) in [
            (&["nosuch"][..], "/app", "nosuch not found"),
            (&["README"], "/app", "did you mean Readme?"),
            (&["../x"], "/app", "outside the build context"),
            (&["a.txt", "b.txt"], "/new", "/new/"),
            (&["src/d/f.log"], "/app", ".dockerignore"),
            (&["a.txt"], "/bin/sh/", "is a file"),
            (&["a.txt"], "/bin/sh/x", "is a file"),
        ] {
            let error = copy(sources, target, "**/*.log")
                .expect_err(message)
                .to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
