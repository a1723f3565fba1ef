//! Executes one build stage, applying each instruction to the result of the previous ones.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::cache::{self, Key};
use super::copy_job::{CopyJob, Input};
use super::copying::{Copier, DEFAULT_MTIME, Owner};
use super::draft::{Draft, Layer};
use super::error::StepError;
use super::executor::RunRequest;
use super::mounts::{Mounts, PlannedMount};
use super::pack::{self, Files};
use super::sources::clean;
use super::{Builder, run_blocking};
use crate::dockerfile::mode::Mode;
use crate::dockerfile::mount::MountType;
use crate::dockerfile::pattern::IgnoreRules;
use crate::dockerfile::{
    CopyArgs, Instruction, InstructionKind, RunArgs, RunNetwork, Source, words,
};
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
    PROXY_ARGS.contains(&name.to_uppercase().as_str())
        || [
            "SOURCE_DATE_EPOCH",
            "BUILDKIT_CACHE_MOUNT_NS",
            "BUILDKIT_SANDBOX_HOSTNAME",
        ]
        .contains(&name)
}

#[derive(Clone)]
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

    /// Starts a stage whose base is the files of a named context.
    pub async fn from_context(
        builder: &Builder<'_>,
        stage: usize,
        name: String,
    ) -> Result<Self, StepError> {
        let text = format!("FROM {name}");
        let everything = CopyArgs {
            from: Some(name),
            sources: vec![Source::Path(".".to_owned())],
            target: "/".to_owned(),
            ..CopyArgs::default()
        };
        let mut base = StageBuilder::new(Draft::scratch());
        base.copy(builder, stage, &everything, &text).await?;
        Ok(base)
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
    ) -> Result<bool, StepError> {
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
            InstructionKind::Run(run) => {
                return self.run(builder, stage, run, &instruction.text).await;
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

    fn user(&self, builder: &Builder<'_>) -> Result<ResolvedUser, StepError> {
        let layers = builder.directories(&self.draft);
        Ok(resolve_user(&layers, self.draft.user())?)
    }

    /// Returns the diff IDs (digests of the uncompressed archives) of the layers that the image under construction has
    /// so far.
    fn parent_diff_ids(&self) -> Vec<String> {
        self.draft
            .layers
            .iter()
            .map(|layer| layer.diff_id.clone())
            .collect()
    }

    async fn work_dir(
        &mut self,
        builder: &Builder<'_>,
        text: &str,
        instruction_text: &str,
    ) -> Result<bool, StepError> {
        if text.trim().is_empty() {
            return Err(StepError::EmptyWorkingDir);
        }
        let path = Path::new("/").join(clean(&Path::new(self.draft.working_dir()).join(text)));
        self.draft.set_working_dir(&path.to_string_lossy());

        let base_rootfs = builder.root_of(&self.draft);
        match base_rootfs.resolve(&path)?.found {
            Some(found) if found.metadata.is_dir() => {
                self.draft.record(instruction_text, None);
                return Ok(false);
            }
            Some(_) => {
                return Err(StepError::WorkingDirIsFile(path));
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
            let owner = Owner::Set {
                uid: user.uid,
                gid: user.gid,
            };
            let mut copier = Copier::new(&base_rootfs, owner);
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
        stage: usize,
        run: &RunArgs,
        instruction_text: &str,
    ) -> Result<bool, StepError> {
        if run.network == RunNetwork::Host && !builder.options.allow_host_network {
            return Err(StepError::HostNetworkNotAllowed);
        }
        if run.privileged && !builder.options.allow_privileged {
            return Err(StepError::PrivilegedNotAllowed);
        }

        let user = self.user(builder)?;
        let env = self.variables();
        let args = self.draft.command(&run.command);
        let cwd = PathBuf::from(self.draft.working_dir());
        let lower = builder.root_of(&self.draft);
        let mut planned = Vec::new();
        for flag in &run.mounts {
            let mut mount = flag.resolve(&|word| builder.expand(word, &env))?;
            if mount.kind == MountType::Cache
                && let Some(namespace) = builder.options.arguments.get("BUILDKIT_CACHE_MOUNT_NS")
            {
                mount.id = format!("{namespace}/{}", mount.id);
            }
            let source = match mount.from.as_str() {
                "" => (mount.kind == MountType::Bind).then(|| builder.context.clone()),
                name => Some(builder.source_tree(name, stage).await?),
            };
            planned.push(PlannedMount::new(mount, source, &lower, &cwd).await?);
        }

        let key = Key::of(&(
            "run",
            (
                &planned,
                &run.script,
                run.network,
                run.privileged,
                &run.devices,
            ),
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
            return Err(StepError::EmptyImage);
        }

        let proxies = builder.options.arguments.iter();
        let proxies =
            proxies.filter(|(name, _)| PROXY_ARGS.contains(&name.to_uppercase().as_str()));
        let mut mounts = Mounts::prepare(builder, planned, run.script.as_deref()).await?;
        let env: BTreeMap<String, String> = proxies
            .map(|(name, value)| (name.clone(), value.clone()))
            .chain(env)
            .chain(std::mem::take(&mut mounts.env))
            .collect();
        let request = RunRequest {
            layers,
            args,
            env: env.into_iter().collect(),
            cwd,
            user,
            mounts: std::mem::take(&mut mounts.list),
            network: run.network,
            privileged: run.privileged,
            devices: run.devices.clone(),
        };

        let result = builder.executor.run(request).await?;
        if result.exit_code != 0 {
            return Err(StepError::CommandFailed {
                exit_code: result.exit_code,
            });
        }

        drop(mounts);
        let read = move || {
            super::changes::changes(&result.changes, &lower, &result.mounted)
                .map_err(StepError::ReadChanges)
        };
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
    ) -> Result<bool, StepError> {
        let vars = self.variables();
        let expand = |word: &str| builder.expand(word, &vars);
        let owner = match &copying.owner {
            Some(text) => Some(self.owner(builder, &expand(text)?)?),
            None => None,
        };
        let mode = copying.mode.as_deref().map(expand).transpose()?;
        let exclude: Result<Vec<_>, _> = copying
            .exclude
            .iter()
            .map(|pattern| expand(pattern))
            .collect();
        let checksum = copying.checksum.as_deref().map(expand).transpose()?;
        if checksum.as_deref() == Some("") {
            return Err(StepError::EmptyChecksum);
        }

        let mut job = CopyJob {
            store: builder.store.inner.clone(),
            base_rootfs: builder.root_of(&self.draft),
            owner,
            mode: mode
                .filter(|text| !text.is_empty())
                .as_deref()
                .map(Mode::parse)
                .transpose()?,
            exclude: IgnoreRules::from_patterns(exclude?)?,
            parents: copying.parents,
            inputs: Vec::new(),
            texts: Vec::new(),
            target: expand(&copying.target)?,
            working_dir: self.draft.working_dir().to_owned(),
        };

        let from = match &copying.from {
            Some(name) => builder.source_tree(&expand(name)?, stage).await?,
            None => builder.context.clone(),
        };
        for source in &copying.sources {
            match source {
                Source::Path(path) => {
                    let input =
                        Input::fetch(builder, &from, &expand(path)?, copying, checksum.as_deref())
                            .await;
                    job.inputs.push(input?);
                }
                Source::Text {
                    name,
                    content,
                    expands,
                } => {
                    let content = match expands {
                        true => words::expand_text(content, builder.escape, &|name| {
                            vars.get(name).cloned()
                        })?,
                        false => content.clone(),
                    };
                    job.texts.push((name.clone(), content));
                }
            }
        }

        // Read the source files before the build cache lookup, because their content is part of the cache key.
        let (files, digest, scratch) = run_blocking(move || {
            let (files, scratch) = job.files()?;
            let digest = pack::digest_of(&files).map_err(StepError::ReadSources)?;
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
            _ => Err(StepError::SourceChanged),
        };
        let layered = self.layer(builder, key, instruction_text, files).await;

        // Keep the downloads and extracted archives until this point, because writing the layer reads them.
        drop(scratch);
        layered
    }

    /// Parses `--chown`. If only a numeric UID is given, it is also used as the GID.
    fn owner(&self, builder: &Builder<'_>, text: &str) -> Result<Owner, StepError> {
        let user = resolve_user(&builder.directories(&self.draft), text).map_err(|cause| {
            StepError::InvalidOwner {
                owner: text.to_owned(),
                cause,
            }
        })?;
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
        files: impl FnOnce() -> Result<Files, StepError> + Send + 'static,
    ) -> Result<bool, StepError> {
        if let Some(found) = self.find_cached(builder, &key) {
            self.draft.record(instruction_text, found);
            return Ok(true);
        }
        let store = builder.store.inner.clone();
        let max_mtime = builder.source_date_epoch;
        let layer = run_blocking(move || {
            let files = files()?;
            let layer = match files.is_empty() {
                true => None,
                false => Some(store_layer(&store, &files, max_mtime)?),
            };
            cache::insert(&store, &key, &layer)?;
            Ok(layer)
        })
        .await?;
        self.draft.record(instruction_text, layer);
        Ok(false)
    }
}

/// Packs the files into a blob, and then unpacks that blob into the layer store. Local containers therefore see exactly
/// the same files as nodes that pull the image.
fn store_layer(store: &Inner, files: &Files, max_mtime: Option<u64>) -> Result<Layer, StepError> {
    let packed = store.layers.temporary("packed");
    let layer = pack::pack(files, &packed, max_mtime).map_err(StepError::WriteLayer)?;
    let lock = store.layers.lock_for(&layer.diff_id);
    let _guard = lock.blocking_lock();

    if store.layers.size_bytes(&layer.diff_id).is_none() {
        let file = std::fs::File::open(&packed).map_err(StepError::ReadLayer)?;
        store.layers.unpack(file, &layer.diff_id)?;
    }

    let blobs = store.blobs.as_ref().ok_or(StepError::NoBlobStore)?;
    blobs.commit(&packed, &layer.digest)?;

    let times = files.values().map(|entry| entry.modified_s);
    let newest_s = times
        .max()
        .unwrap_or(DEFAULT_MTIME)
        .min(max_mtime.unwrap_or(u64::MAX));
    Ok(Layer {
        packed: blobs.layer(&layer.digest)?,
        diff_id: layer.diff_id,
        newest_s,
    })
}
