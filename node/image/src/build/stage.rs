//! Executes one build stage, applying each instruction to the result of the previous ones.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use super::cache::{self, Key};
use super::copying::{self, Copier, DEFAULT_MTIME, Owner};
use super::draft::{Draft, Layer};
use super::pack::{self, Files};
use super::root::Root;
use super::{Builder, RunRequest};
use crate::dockerfile::pattern::IgnoreRules;
use crate::dockerfile::{Command, CopyArgs, Instruction, InstructionKind, Source, words};
use crate::store::Inner;
use crate::user::{ResolvedUser, resolve_user};

/// Predefined proxy build arguments. They are passed to every `RUN` even if no `ARG` declares them, and they are not
/// part of the cache key.
const PROXY_ARGS: [&str; 5] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "FTP_PROXY",
    "NO_PROXY",
    "ALL_PROXY",
];

/// Returns true if a `--build-arg` takes effect without a matching `ARG`.
pub(super) fn is_predefined_arg(name: &str) -> bool {
    PROXY_ARGS.contains(&name.to_uppercase().as_str()) || name == "SOURCE_DATE_EPOCH"
}

pub(super) struct StageBuilder {
    pub draft: Draft,
    arguments: BTreeMap<String, String>,
}

impl StageBuilder {
    pub fn new(draft: Draft) -> Self {
        StageBuilder {
            draft,
            arguments: BTreeMap::new(),
        }
    }

    /// Returns the `ARG` and `ENV` variables that are substituted in the build stage's next instruction. `ENV` takes
    /// precedence over `ARG`.
    fn variables(&self) -> BTreeMap<String, String> {
        let mut vars = self.arguments.clone();
        vars.extend(self.draft.environment());
        vars
    }

    /// Executes an instruction. Returns true if the result came from the build cache.
    pub async fn execute(
        &mut self,
        builder: &mut Builder<'_>,
        stage: usize,
        instruction: &Instruction,
    ) -> Result<bool, String> {
        let vars = self.variables();
        match &instruction.kind {
            InstructionKind::Arg(list) => {
                for (name, default) in list {
                    let vars = self.variables();
                    if let Some(value) = builder.argument(name, default.as_deref(), &vars)? {
                        self.arguments.insert(name.clone(), value);
                    }
                }
                return Ok(false);
            }
            InstructionKind::WorkDir(text) => {
                let text = builder.expand(text, &vars)?;
                return self.work_dir(builder, &text, &instruction.text).await;
            }
            InstructionKind::Run(command) => {
                return self.run(builder, command, &instruction.text).await;
            }
            InstructionKind::Copy(copying) => {
                return self.copy(builder, stage, copying, &instruction.text).await;
            }
            _ => {}
        }
        let expand = |word: &str| builder.expand(word, &vars);
        self.draft.configure(&instruction.kind, &expand)?;
        self.draft.record(&instruction.text, None);
        Ok(false)
    }

    fn user(&self, builder: &Builder<'_>) -> Result<ResolvedUser, String> {
        resolve_user(&builder.directories(&self.draft), self.draft.user())
            .map_err(|e| e.to_string())
    }

    /// Returns the diff IDs (digests of the uncompressed archives) of the layers that the image under construction has
    /// so far.
    fn parent_diff_ids(&self) -> Vec<String> {
        self.draft
            .layers
            .iter()
            .map(|it| it.diff_id.clone())
            .collect()
    }

    async fn work_dir(
        &mut self,
        builder: &Builder<'_>,
        text: &str,
        instruction_text: &str,
    ) -> Result<bool, String> {
        if text.trim().is_empty() {
            return Err("the directory name is empty".to_owned());
        }
        let path = clean(&Path::new(self.draft.working_dir()).join(text));
        self.draft.set_working_dir(&path.to_string_lossy());
        let base_rootfs = builder.root_of(&self.draft);
        match base_rootfs.resolve(&path)?.found {
            Some(found) if found.metadata.is_dir() => {
                self.draft.record(instruction_text, None);
                return Ok(false);
            }
            Some(_) => {
                return Err(format!(
                    "cannot use {} as the working directory: it is a file in the image",
                    path.display()
                ));
            }
            None => {}
        }
        let user = self.user(builder)?;
        let key = Key::of(&(
            "directory",
            &path,
            user.uid,
            user.gid,
            self.parent_diff_ids(),
        ));
        let collect_files = move || {
            let mut copier = Copier {
                base_rootfs: &base_rootfs,
                owner: Owner::Set {
                    uid: user.uid,
                    gid: user.gid,
                },
                mode: None,
                files: Files::new(),
            };
            let resolved_path = base_rootfs.resolve(&path)?.path;
            copier.create_directories(&resolved_path)?;
            Ok(copier.files)
        };
        self.layer(builder, key, instruction_text, collect_files)
            .await
    }

    async fn run(
        &mut self,
        builder: &Builder<'_>,
        command: &Command,
        instruction_text: &str,
    ) -> Result<bool, String> {
        let user = self.user(builder)?;
        let env = self.variables();
        let args = self.draft.command(command);
        let cwd = PathBuf::from(self.draft.working_dir());
        let key = Key::of(&(
            "run",
            &args,
            &env,
            &cwd,
            (user.uid, user.gid, &user.supplemental_gids),
            builder.source_date_epoch,
            self.parent_diff_ids(),
        ));
        if let Some(found) = self.find_cached(builder, &key) {
            self.draft.record(instruction_text, found);
            return Ok(true);
        }
        let layers = builder.directories(&self.draft);
        if layers.is_empty() {
            return Err(
                "cannot run a command in an empty image; COPY an executable first".to_owned(),
            );
        }
        let proxies = builder.options.arguments.iter();
        let proxies =
            proxies.filter(|(name, _)| PROXY_ARGS.contains(&name.to_uppercase().as_str()));
        let env = proxies
            .map(|(name, value)| (name.clone(), value.clone()))
            .chain(env);
        let request = RunRequest {
            layers,
            args,
            env: env.collect(),
            cwd,
            user,
        };
        let result = builder
            .executor
            .run(request)
            .await
            .map_err(|error| error.to_string())?;
        if result.exit_code != 0 {
            let hint = match result.exit_code {
                126 => {
                    ": the command is not executable (check its permissions and CPU architecture)"
                }
                127 => ": command not found in the image",
                137 => ": the command was killed, possibly because it ran out of memory",
                _ => "",
            };
            return Err(format!(
                "the command failed with exit code {}{hint}",
                result.exit_code
            ));
        }
        let lower = builder.root_of(&self.draft);
        let read = move || super::changes::changes(&result.changes, &lower, &result.mounted);
        self.layer(builder, key, instruction_text, read)
            .await
            .map(|_| false)
    }

    async fn copy(
        &mut self,
        builder: &Builder<'_>,
        stage: usize,
        copying: &CopyArgs,
        instruction_text: &str,
    ) -> Result<bool, String> {
        let vars = self.variables();
        let expand = |word: &str| builder.expand(word, &vars);
        let owner = match &copying.owner {
            Some(text) => Some(self.owner(builder, &expand(text)?)?),
            None => None,
        };
        let (from, ignored, preserve_owner) = match &copying.from {
            None => (builder.context.clone(), builder.ignore_rules.clone(), false),
            Some(name) => {
                let name = expand(name)?;
                let other = builder
                    .find_stage(&name, stage)
                    .and_then(|it| builder.built.get(&it));
                let root = match other {
                    Some(draft) => builder.root_of(draft),
                    None => builder.root_of(&builder.image(&name).await?),
                };
                (root, Arc::default(), true)
            }
        };
        let mut sources = Vec::new();
        for source in &copying.sources {
            sources.push(match source {
                Source::Path(path) => Source::Path(expand(path)?),
                Source::Text {
                    name,
                    content,
                    expands,
                } => Source::Text {
                    name: name.clone(),
                    content: match expands {
                        true => words::expand_text(content, builder.escape, &|name| {
                            vars.get(name).cloned()
                        })?,
                        false => content.clone(),
                    },
                    expands: false,
                },
            });
        }
        let job = CopyJob {
            store: builder.store.inner.clone(),
            from,
            ignore_rules: ignored,
            base_rootfs: builder.root_of(&self.draft),
            owner: match (owner, preserve_owner) {
                (Some(owner), _) => owner,
                (None, true) => Owner::Preserve,
                (None, false) => Owner::Set { uid: 0, gid: 0 },
            },
            unpacked_owner: owner.unwrap_or(Owner::Preserve),
            mode: copying.mode,
            unpacks: copying.unpacks,
            sources,
            target: expand(&copying.target)?,
            working_dir: self.draft.working_dir().to_owned(),
        };
        // Read the source files before the build cache lookup, because their content is part of the cache key.
        let (files, digest, scratch) = run_blocking(move || {
            let (files, scratch) = job.files()?;
            let digest = pack::digest_of(&files)
                .map_err(|e| format!("failed to read the source files: {e}"))?;
            Ok((files, digest, scratch))
        })
        .await?;
        let key = Key::of(&(
            "copy",
            &digest,
            builder.source_date_epoch,
            self.parent_diff_ids(),
        ));
        let expected_digest = digest.clone();
        let files = move || match pack::digest_of(&files) {
            Ok(now) if now == expected_digest => Ok(files),
            _ => {
                Err("a source file changed while it was being read; run the build again".to_owned())
            }
        };
        let layered = self.layer(builder, key, instruction_text, files).await;
        // Keep the directories of the extracted archives until this point, because writing the layer reads the files in
        // them.
        drop(scratch);
        layered
    }

    /// Parses `--chown`. If only a numeric UID is given, it is also used as the GID.
    fn owner(&self, builder: &Builder<'_>, text: &str) -> Result<Owner, String> {
        let user = resolve_user(&builder.directories(&self.draft), text)
            .map_err(|e| format!("--chown={text}: {e}"))?;
        let gid = match text.parse() {
            Ok(number) => number,
            Err(_) => user.gid,
        };
        Ok(Owner::Set { uid: user.uid, gid })
    }

    fn find_cached(&self, builder: &Builder<'_>, key: &Key) -> Option<Option<Layer>> {
        let allowed = !builder.options.no_cache;
        allowed
            .then(|| cache::find(&builder.store.inner, key))
            .flatten()
    }

    /// Appends a layer to the image under construction. The layer comes from the build cache entry for `key`, or else
    /// is built from the files that the `files` closure returns. Returns true on a cache hit.
    async fn layer(
        &mut self,
        builder: &Builder<'_>,
        key: Key,
        instruction_text: &str,
        files: impl FnOnce() -> Result<Files, String> + Send + 'static,
    ) -> Result<bool, String> {
        if let Some(found) = self.find_cached(builder, &key) {
            self.draft.record(instruction_text, found);
            return Ok(true);
        }
        let (store, max_mtime) = (builder.store.inner.clone(), builder.source_date_epoch);
        let layer = run_blocking(move || {
            let files = files()?;
            let layer = match files.is_empty() {
                true => None,
                false => Some(store_layer(&store, &files, max_mtime)?),
            };
            cache::insert(&store, &key, &layer).map_err(|e| e.to_string())?;
            Ok(layer)
        })
        .await?;
        self.draft.record(instruction_text, layer);
        Ok(false)
    }
}

/// Packs the files into a blob, and then unpacks that blob into the layer store. Local containers therefore see exactly
/// the same files as nodes that pull the image.
fn store_layer(store: &Inner, files: &Files, max_mtime: Option<u64>) -> Result<Layer, String> {
    let packed = store.layers.temporary("packed");
    let layer = pack::pack(files, &packed, max_mtime)
        .map_err(|e| format!("failed to write the layer: {e}"))?;
    let lock = store.layers.lock_for(&layer.diff_id);
    let _guard = lock.blocking_lock();
    let to_message = |e: crate::ImageError| e.to_string();
    if store.layers.size_bytes(&layer.diff_id).is_none() {
        let file =
            std::fs::File::open(&packed).map_err(|e| format!("failed to read the layer: {e}"))?;
        store
            .layers
            .unpack(file, &layer.diff_id)
            .map_err(to_message)?;
    }
    let blobs = store
        .blobs
        .as_ref()
        .ok_or("this image store does not retain blobs")?;
    blobs.commit(&packed, &layer.digest).map_err(to_message)?;
    let times = files.values().map(|entry| entry.modified_s);
    let newest_s = times
        .max()
        .unwrap_or(DEFAULT_MTIME)
        .min(max_mtime.unwrap_or(u64::MAX));
    Ok(Layer {
        packed: blobs.layer(&layer.digest).map_err(to_message)?,
        diff_id: layer.diff_id,
        newest_s,
    })
}

/// A self-contained `COPY` or `ADD` operation that can run on a blocking thread.
struct CopyJob {
    store: Arc<Inner>,
    from: Root,
    ignore_rules: Arc<IgnoreRules>,
    base_rootfs: Root,
    owner: Owner,
    /// Owner of the files that `ADD` extracts from archives.
    unpacked_owner: Owner,
    mode: Option<u32>,
    unpacks: bool,
    sources: Vec<Source>,
    target: String,
    working_dir: String,
}

/// Temporary directories into which `ADD` has extracted archives. They are removed on drop.
struct Scratch(Vec<PathBuf>);

impl Drop for Scratch {
    fn drop(&mut self) {
        for directory in &self.0 {
            // Ignore a failure to remove a temporary directory. Leftover directories are removed at the next startup.
            let _ = std::fs::remove_dir_all(directory);
        }
    }
}

impl CopyJob {
    fn files(self) -> Result<(Files, Scratch), String> {
        let mut matched = Vec::new();
        let mut texts = Vec::new();
        for source in self.sources {
            match source {
                Source::Path(path) => {
                    matched.extend(copying::match_sources(
                        &path,
                        &self.from,
                        &self.ignore_rules,
                    )?);
                }
                Source::Text { name, content, .. } => texts.push((name, content)),
            }
        }
        let mut copier = Copier {
            base_rootfs: &self.base_rootfs,
            owner: self.owner,
            mode: self.mode,
            files: Files::new(),
        };
        let multiple_sources = matched.len() + texts.len() > 1;
        let target = copier.target(&self.target, &self.working_dir, multiple_sources)?;
        let mut scratch = Scratch(Vec::new());
        for matched_source in &matched {
            let host_path = &matched_source.found.host_path;
            let is_archive = self.unpacks && matched_source.found.metadata.is_file() && {
                let to_message = |e: std::io::Error| format!("{}: {e}", host_path.display());
                copying::reject_unsupported_compression(host_path)?;
                copying::is_archive(host_path).map_err(to_message)?
            };
            if !is_archive {
                copier.copy(matched_source, &self.from, &self.ignore_rules, &target)?;
                continue;
            }
            let directory = self.store.layers.temporary("added");
            scratch.0.push(directory.clone());
            let to_message = |e: crate::ImageError| e.to_string();
            let packed = std::fs::create_dir_all(&directory)
                .and_then(|()| std::fs::File::open(host_path))
                .and_then(crate::layer::decompress)
                .map_err(|e| format!("{}: {e}", host_path.display()))?;
            let name = matched_source.name.to_string_lossy();
            crate::unpack::unpack(packed, &directory, &name).map_err(to_message)?;
            copier.owner = self.unpacked_owner;
            copier.copy_extracted(&Root::image(vec![directory]), &target)?;
            copier.owner = self.owner;
        }
        for (name, text) in texts {
            copier.text(&name, text, &target)?;
        }
        Ok((copier.files, scratch))
    }
}

/// Normalizes an absolute path by resolving `.` and `..` lexically.
fn clean(path: &Path) -> PathBuf {
    let mut out = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => out.push(name),
            Component::ParentDir => drop(out.pop()),
            _ => {}
        }
    }
    out
}

/// Runs `work` on a blocking thread, so that the async runtime can still handle signals in the meantime.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|e| Err(e.to_string()))
}
