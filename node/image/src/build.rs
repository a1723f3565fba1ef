//! Builds container images from Dockerfiles.
//!
//! **Input:** a build context with a Dockerfile, and a [`BuildExecutor`]. The executor runs the `RUN` commands and
//! receives progress events. **Output:** an image in the image store, or a [`BuildError`] with the Dockerfile line
//! number.
//!
//! Every instruction that changes files creates a layer. The build cache is keyed by the instruction, its parent layers
//! and its input files. Builds are reproducible: the same input yields the same digests.
//!
//! This module does not run containers; the [`BuildExecutor`] does. `RUN --mount`, `ONBUILD` and URLs in `ADD` are
//! unsupported and rejected with a specific error.

mod cache;
mod changes;
mod copying;
mod draft;
mod pack;
mod root;
mod stage;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::blobs::Blobs;
use crate::credentials::PullSecrets;
use crate::dockerfile::pattern::IgnoreRules;
use crate::dockerfile::{self, DockerfileError, Instruction, InstructionKind, words};
use crate::error::ImageError;
use crate::index::Record;
use crate::manifest;
use crate::reference::Reference;
use crate::store::{Image, ImageStore, key};
use crate::user::ResolvedUser;
pub(crate) use cache::sweep as sweep_cache;
use draft::{Draft, Layer};
use root::Root;

/// Options for an image build.
#[derive(Debug, Clone, Default)]
pub struct BuildOptions {
    /// The build context directory.
    pub context: PathBuf,
    /// Path of the Dockerfile. Defaults to `Dockerfile` in the build context.
    pub dockerfile: Option<PathBuf>,
    /// Tags to apply to the image.
    pub tags: Vec<String>,
    /// Values for the Dockerfile's `ARG`s.
    pub arguments: BTreeMap<String, String>,
    /// The target stage, by name or index. Defaults to the last stage.
    pub target: Option<String>,
    /// Ignores the build cache.
    pub no_cache: bool,
}

/// A `RUN` command to execute in an image's rootfs.
#[derive(Debug, Clone)]
pub struct RunRequest {
    /// Layer directories, base layer first.
    pub layers: Vec<PathBuf>,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    pub cwd: PathBuf,
    pub user: ResolvedUser,
}

/// The result of a `RUN` command.
#[derive(Debug, Clone)]
pub struct RunResult {
    pub exit_code: i32,
    /// The OverlayFS upper directory with the files that the `RUN` command changed. The directory is valid until the
    /// next `RUN` command starts.
    pub changes: PathBuf,
    /// Mount points that the container runtime created for the `RUN` command, relative to the rootfs. They are excluded
    /// from the new layer.
    pub mounted: Vec<PathBuf>,
}

/// A build progress event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress<'a> {
    StepStarted {
        step: usize,
        steps: usize,
        instruction: &'a str,
    },
    Pulling {
        image: &'a str,
    },
    StepFinished {
        /// True if the result came from the build cache.
        cached: bool,
    },
    Warning(&'a str),
}

/// The container for a `RUN` instruction could not be started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RunError(pub String);

/// Runs a build's `RUN` commands and receives its progress events.
pub trait BuildExecutor: Send + Sync {
    /// Runs a command to completion. An error means that it could not be started.
    fn run(&self, request: RunRequest) -> BoxFuture<'_, Result<RunResult, RunError>>;
    fn on_progress(&self, progress: Progress<'_>);
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum BuildError {
    /// A line of the Dockerfile or `.dockerignore` is invalid, or its instruction failed.
    #[error("{file}:{line}: {message}")]
    Line {
        file: String,
        line: usize,
        message: String,
    },
    /// The build could not start, for example because the context or the Dockerfile is missing.
    #[error("{0}")]
    Context(String),
    #[error(transparent)]
    Image(#[from] ImageError),
}

/// A build stage: a `FROM` instruction and the instructions that follow it.
struct Stage<'a> {
    name: Option<&'a str>,
    image: &'a str,
    from: &'a Instruction,
    rest: &'a [Instruction],
}

struct Builder<'a> {
    store: &'a ImageStore,
    blobs: &'a Blobs,
    options: &'a BuildOptions,
    executor: &'a dyn BuildExecutor,
    escape: char,
    context: Root,
    ignore_rules: Arc<IgnoreRules>,
    stages: Vec<Stage<'a>>,
    /// Values of the predefined `ARG`s and of the `ARG`s declared before the first `FROM`.
    globals: BTreeMap<String, String>,
    /// The names of the `--build-arg` options that have been used by an `ARG` instruction.
    used_args: BTreeSet<String>,
    /// The image that each completed build stage produced, keyed by the stage's index in the Dockerfile.
    built: BTreeMap<usize, Draft>,
    /// The value of `SOURCE_DATE_EPOCH`. File modification times that are later than this value are clamped to it.
    source_date_epoch: Option<u64>,
}

impl ImageStore {
    /// Builds an image from a Dockerfile and tags it. The image store must have been opened with a blob store, which
    /// keeps manifests and compressed layers.
    pub fn build<'a>(
        &'a self,
        options: &'a BuildOptions,
        executor: &'a dyn BuildExecutor,
    ) -> BoxFuture<'a, Result<Image, BuildError>> {
        Box::pin(async move {
            let blobs = self.inner.blobs.as_ref().ok_or_else(|| {
                BuildError::Context(
                    "this image store does not retain blobs and cannot build images".to_owned(),
                )
            })?;
            let tags = options
                .tags
                .iter()
                .map(|tag| match Reference::parse(tag)? {
                    Reference {
                        digest: Some(_), ..
                    } => Err(ImageError::InvalidReference {
                        reference: tag.clone(),
                        cause: "the name of the image to build must have a tag, not a digest"
                            .to_owned(),
                    }),
                    reference => Ok(key(&reference)),
                })
                .collect::<Result<Vec<_>, _>>()?;
            let _store_lock = blobs.lock_shared()?;
            let context = context(&options.context)?;
            let (dockerfile_path, bytes) = dockerfile(&context, options.dockerfile.as_deref())?;
            let display_path = dockerfile_path
                .strip_prefix(&context)
                .unwrap_or(&dockerfile_path);
            let file = display_path.display().to_string();
            let line_error = |it: DockerfileError| BuildError::Line {
                file: file.clone(),
                line: it.line,
                message: it.message,
            };
            let parsed = dockerfile::parse(&bytes).map_err(line_error)?;
            let ignored = load_ignore_rules(&context, &dockerfile_path)?;
            let mut builder = Builder {
                store: self,
                blobs,
                options,
                executor,
                escape: parsed.escape,
                context: Root::context(context),
                ignore_rules: Arc::new(ignored),
                stages: stages(&parsed.instructions),
                globals: platform_args(),
                used_args: BTreeSet::new(),
                built: BTreeMap::new(),
                source_date_epoch: options
                    .arguments
                    .get("SOURCE_DATE_EPOCH")
                    .and_then(|it| it.parse().ok()),
            };
            let draft = builder
                .build_stages(&parsed.instructions)
                .await
                .map_err(line_error)?;
            let unused = options
                .arguments
                .keys()
                .filter(|name| !builder.used_args.contains(*name));
            for name in unused.filter(|name| !stage::is_predefined_arg(name)) {
                executor.on_progress(Progress::Warning(&format!(
                    "--build-arg {name} is unused: {file} has no ARG with this name"
                )));
            }
            self.finish(blobs, draft, &tags)
        })
    }

    fn finish(&self, blobs: &Blobs, draft: Draft, tags: &[String]) -> Result<Image, BuildError> {
        let layers: Vec<Layer> = draft.layers.clone();
        let config = draft.finish();
        let packed: Vec<manifest::Descriptor> =
            layers.iter().map(|layer| layer.packed.clone()).collect();
        let temporary = self.inner.layers.temporary("document");
        let id = blobs.put(&config, &temporary)?;
        let manifest_bytes = manifest::write(&config, &packed);
        let manifest = blobs.put(&manifest_bytes, &temporary)?;
        let read = manifest::read(&manifest_bytes, &id)?;
        let config = crate::pull::parse_config(&config, &read, &id)?;
        let record = Record {
            config: config.image_config(),
            layers: config.rootfs.diff_ids,
            kept: true,
            manifest: Some(manifest),
        };
        Ok(self.record(&id, record, tags, &id)?)
    }
}

/// Returns the canonical path of the build context directory.
fn context(directory: &Path) -> Result<PathBuf, BuildError> {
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
fn dockerfile(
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
fn load_ignore_rules(context: &Path, dockerfile: &Path) -> Result<IgnoreRules, BuildError> {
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

fn stages(instructions: &[Instruction]) -> Vec<Stage<'_>> {
    let is_from = |it: &Instruction| matches!(it.kind, InstructionKind::From { .. });
    let mut found = Vec::new();
    let mut rest = instructions;
    while let Some(begin) = rest.iter().position(is_from) {
        let (from, after) = (&rest[begin], &rest[begin + 1..]);
        let end = after.iter().position(is_from).unwrap_or(after.len());
        if let InstructionKind::From { image, name, .. } = &from.kind {
            found.push(Stage {
                name: name.as_deref(),
                image,
                from,
                rest: &after[..end],
            });
        }
        rest = &after[end..];
    }
    found
}

/// Returns Docker's predefined platform `ARG`s, such as `TARGETPLATFORM`.
fn platform_args() -> BTreeMap<String, String> {
    let architecture = crate::config::architecture();
    let platform = format!("linux/{architecture}");
    let mut variables = BTreeMap::new();
    for side in ["TARGET", "BUILD"] {
        variables.insert(format!("{side}PLATFORM"), platform.clone());
        variables.insert(format!("{side}OS"), "linux".to_owned());
        variables.insert(format!("{side}ARCH"), architecture.to_owned());
        variables.insert(format!("{side}VARIANT"), String::new());
    }
    variables
}

impl<'a> Builder<'a> {
    async fn build_stages(
        &mut self,
        instructions: &[Instruction],
    ) -> Result<Draft, DockerfileError> {
        let at = |it: &Instruction, message: String| {
            let hint = match message.contains("No space left on device") {
                true => "; run `trireme image prune` to remove unused data",
                false => "",
            };
            DockerfileError {
                line: it.line,
                message: format!("{}: {message}{hint}", it.text),
            }
        };
        for instruction in instructions {
            let InstructionKind::Arg(list) = &instruction.kind else {
                break;
            };
            for (name, default) in list {
                let value = self.argument(name, default.as_deref(), &self.globals.clone());
                if let Some(value) = value.map_err(|it| at(instruction, it))? {
                    self.globals.insert(name.clone(), value);
                }
            }
        }
        let target = match &self.options.target {
            None => self.stages.len() - 1,
            Some(stage_name) => {
                self.find_stage(stage_name, self.stages.len())
                    .ok_or_else(|| {
                        let names: Vec<&str> =
                            self.stages.iter().filter_map(|it| it.name).collect();
                        DockerfileError {
                            line: 1,
                            message: format!(
                                "build stage {stage_name:?} not found; named stages: {}",
                                match names.is_empty() {
                                    true => "none".to_owned(),
                                    false => names.join(", "),
                                }
                            ),
                        }
                    })?
            }
        };
        let needed = self.required_stages(target);
        let steps = needed
            .iter()
            .map(|number| 1 + self.stages[*number].rest.len())
            .sum();
        let mut step = 0;
        for number in needed {
            let (from, rest) = (self.stages[number].from, self.stages[number].rest);
            self.report_step(&mut step, steps, from);
            let base = self.base(number).await.map_err(|it| at(from, it))?;
            self.executor
                .on_progress(Progress::StepFinished { cached: false });
            let mut stage_builder = stage::StageBuilder::new(base);
            for instruction in rest {
                self.report_step(&mut step, steps, instruction);
                let found = stage_builder.execute(self, number, instruction).await;
                let found = found.map_err(|it| at(instruction, it))?;
                self.executor
                    .on_progress(Progress::StepFinished { cached: found });
            }
            self.built.insert(number, stage_builder.draft);
        }
        // Return the image of the target stage, which was built last.
        self.built.remove(&target).ok_or_else(|| DockerfileError {
            line: 1,
            message: "nothing was built".to_owned(),
        })
    }

    fn report_step(&self, step: &mut usize, steps: usize, instruction: &Instruction) {
        *step += 1;
        self.executor.on_progress(Progress::StepStarted {
            step: *step,
            steps,
            instruction: &instruction.text,
        });
    }

    /// Returns the value of the `ARG` called `name`. A `--build-arg` value takes precedence over the instruction's
    /// default. If there is neither, the value comes from the `ARG` of that name before the first `FROM`.
    fn argument(
        &mut self,
        name: &str,
        default: Option<&str>,
        variables: &BTreeMap<String, String>,
    ) -> Result<Option<String>, String> {
        if let Some(value) = self.options.arguments.get(name) {
            self.used_args.insert(name.to_owned());
            return Ok(Some(value.clone()));
        }
        match default {
            Some(text) => self.expand(text, variables).map(Some),
            None => Ok(self.globals.get(name).cloned()),
        }
    }

    fn expand(&self, word: &str, variables: &BTreeMap<String, String>) -> Result<String, String> {
        words::expand(word, self.escape, &|name| variables.get(name).cloned())
    }

    /// Finds a stage by name or index among the first `before` stages.
    fn find_stage(&self, word: &str, before: usize) -> Option<usize> {
        let stages = &self.stages[..before];
        let stage_name = word.to_lowercase();
        let by_name = stages
            .iter()
            .rposition(|it| it.name == Some(stage_name.as_str()));
        by_name.or_else(|| word.parse().ok().filter(|number| *number < before))
    }

    /// Returns the index of the earlier build stage that the `FROM` instruction of stage `number` names. Returns `None`
    /// if it names no stage.
    fn base_stage(&self, number: usize) -> Option<usize> {
        let image = self.expand(self.stages[number].image, &self.globals).ok()?;
        let stage_name = image.to_lowercase();
        let stages = &self.stages[..number];
        stages
            .iter()
            .rposition(|it| it.name == Some(stage_name.as_str()))
    }

    /// Returns the target stage and all stages that it depends on, in file order.
    fn required_stages(&self, target: usize) -> BTreeSet<usize> {
        let mut needed = BTreeSet::from([target]);
        let mut pending = vec![target];
        while let Some(number) = pending.pop() {
            let copied = self.stages[number]
                .rest
                .iter()
                .filter_map(|it| match &it.kind {
                    InstructionKind::Copy(copying) => {
                        self.find_stage(copying.from.as_deref()?, number)
                    }
                    _ => None,
                });
            for other in copied.chain(self.base_stage(number)) {
                if needed.insert(other) {
                    pending.push(other);
                }
            }
        }
        needed
    }

    async fn base(&self, number: usize) -> Result<Draft, String> {
        if let Some(draft) = self.base_stage(number).and_then(|it| self.built.get(&it)) {
            return Ok(draft.clone());
        }
        let stage = &self.stages[number];
        let image = self.expand(stage.image, &self.globals)?;
        if image.is_empty() {
            return Err("the base image name is empty; set a value for its ARG".to_owned());
        }
        if let InstructionKind::From {
            platform: Some(platform),
            ..
        } = &stage.from.kind
        {
            let platform = self.expand(platform, &self.globals)?;
            let host_platform = &self.globals["BUILDPLATFORM"];
            if platform != *host_platform && !platform.is_empty() {
                return Err(format!(
                    "cannot build for platform {platform}: the host platform is {host_platform}"
                ));
            }
        }
        match image.as_str() {
            "scratch" => Ok(Draft::scratch()),
            name => self.image(name).await,
        }
    }

    /// Returns a base image or `COPY --from` image, pulling it if it is not in the store.
    async fn image(&self, name: &str) -> Result<Draft, String> {
        let to_message = |e: ImageError| e.to_string();
        let local_image = self.store.get(name).map_err(to_message)?;
        let complete_layers = |image: Image| self.layers_of(&image).ok().flatten();
        if let Some((config, layers)) = local_image.and_then(complete_layers) {
            return Draft::from_base(&config, layers);
        }
        self.executor.on_progress(Progress::Pulling { image: name });
        let pulled = self.store.pull(name, &PullSecrets::none()).await;
        let image = pulled.map_err(|e| {
            format!(
                "{e}. Use `trireme image list` to see local images, `trireme image import` to import an archive, \
                 or --registries to configure a mirror or credentials"
            )
        })?;
        let found = self.layers_of(&image).map_err(to_message)?;
        let (config, layers) = found.ok_or("the pulled image is incomplete; try again")?;
        Draft::from_base(&config, layers)
    }

    /// Returns an image's config and layers, or `None` if the store lacks any of its blobs.
    fn layers_of(&self, image: &Image) -> Result<Option<(Vec<u8>, Vec<Layer>)>, ImageError> {
        let record = self.store.find(&image.id)?;
        let Some(digest) = record.manifest.filter(|it| self.blobs.has(it)) else {
            return Ok(None);
        };
        let manifest = manifest::read(&self.blobs.read(&digest)?, &digest)?;
        let mut layers = Vec::new();
        for (packed, diff_id) in manifest.layers.iter().zip(record.layers) {
            if !self.blobs.has(&packed.digest) {
                return Ok(None);
            }
            layers.push(Layer {
                diff_id,
                packed: self.blobs.layer(&packed.digest)?,
                newest_s: 0,
            });
        }
        Ok(Some((self.blobs.read(&manifest.config.digest)?, layers)))
    }

    fn root_of(&self, draft: &Draft) -> Root {
        Root::image(self.directories(draft))
    }

    fn directories(&self, draft: &Draft) -> Vec<PathBuf> {
        let digests = draft.layers.iter().map(|it| &it.diff_id);
        self.store.inner.layers.stack(digests)
    }
}
