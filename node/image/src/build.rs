//! Builds container images from Dockerfiles.
//!
//! **Input:** a build context with a Dockerfile, and a [`BuildExecutor`]. The executor runs the `RUN` commands and
//! receives progress events. **Output:** an image in the image store, or a [`BuildError`] with the Dockerfile line
//! number.
//!
//! Every instruction that changes files creates a layer. The build cache is keyed by the instruction, its parent layers
//! and its input files. Builds are reproducible: the same input yields the same digests.
//!
//! This module does not run containers; the [`BuildExecutor`] does. Instructions have the semantics of BuildKit.

mod cache;
mod cache_mount;
mod changes;
mod context;
mod copy_job;
mod copying;
mod draft;
mod error;
pub(crate) mod executor;
mod git;
mod mounts;
mod named_context;
mod pack;
mod remote;
mod scratch;
mod sources;
mod ssh_agent;
mod stage;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::access::Access;
use crate::blobs::Blobs;
use crate::credentials::PullSecrets;
use crate::dockerfile::error::ExpansionError;
use crate::dockerfile::{self, Instruction, InstructionKind, words};
use crate::error::{ImageError, ReferenceError};
use crate::index::Record;
use crate::manifest;
use crate::reference::Reference;
use crate::root::Root;
use crate::store::{Image, ImageStore, key};
pub(crate) use cache::sweep as sweep_cache;
pub(crate) use cache_mount::prune as prune_cache_mounts;
use draft::{Draft, Layer};
pub use error::BuildError;
use error::{StageError, StepError};
use executor::{BuildExecutor, Progress};
use named_context::{NamedContext, NamedContexts};
use sources::SourceTree;
use stage::StageBuilder;

/// The value of `$PATH` in an instruction if the image does not set it. Containers have the same default.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Options for an image build.
#[derive(Clone, Default)]
pub struct BuildOptions {
    /// The build context directory.
    pub context: PathBuf,
    /// Additional contexts by name: a directory, a Git URL or `docker-image://IMAGE`.
    pub named_contexts: BTreeMap<String, String>,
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
    /// The values of the build secrets, by ID.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// The sockets of the SSH agents, by ID.
    pub ssh_agents: BTreeMap<String, PathBuf>,
    /// Permits `RUN --network=host`.
    pub allow_host_network: bool,
    /// Permits `RUN --security=insecure`.
    pub allow_privileged: bool,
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
    context: SourceTree,
    named_contexts: NamedContexts,
    stages: Vec<Stage<'a>>,
    /// Values of the predefined `ARG`s and of the `ARG`s declared before the first `FROM`.
    globals: BTreeMap<String, String>,
    /// The names of the `--build-arg` options that have been used by an `ARG` instruction.
    used_args: BTreeSet<String>,
    /// The completed build stages, keyed by their index in the Dockerfile.
    built: BTreeMap<usize, StageBuilder>,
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
            let blobs = self.inner.blobs.as_ref().ok_or(BuildError::NoBlobStore)?;
            let tags = options
                .tags
                .iter()
                .map(|tag| match Reference::parse(tag)? {
                    Reference {
                        digest: Some(_), ..
                    } => Err(ImageError::InvalidReference {
                        reference: tag.clone(),
                        cause: ReferenceError::DigestInBuildTag,
                    }),
                    reference => Ok(key(&reference)),
                })
                .collect::<Result<Vec<_>, _>>()?;
            let _store_lock = blobs.lock_shared()?;
            let context = context::directory(&options.context)?;
            let (dockerfile_path, bytes) =
                context::dockerfile(&context, options.dockerfile.as_deref())?;
            let display_path = dockerfile_path
                .strip_prefix(&context)
                .unwrap_or(&dockerfile_path);
            let file = display_path.display().to_string();

            let parsed =
                dockerfile::parse(&bytes).map_err(|error| BuildError::syntax(&file, &error))?;
            for warning in &parsed.warnings {
                let warning = BuildError::syntax(&file, warning).to_string();
                executor.on_progress(Progress::Warning(&warning));
            }
            let ignored = context::load_ignore_rules(&context, &dockerfile_path)?;
            let mut builder = Builder {
                store: self,
                blobs,
                options,
                executor,
                escape: parsed.escape,
                context: SourceTree {
                    root: Root::context(context),
                    ignore_rules: Arc::new(ignored),
                    owner: copying::Owner::ROOT,
                },
                named_contexts: NamedContexts::open(&self.inner, options).await?,
                stages: stages(&parsed.instructions),
                globals: platform_args(),
                used_args: BTreeSet::new(),
                built: BTreeMap::new(),
                source_date_epoch: options
                    .arguments
                    .get("SOURCE_DATE_EPOCH")
                    .and_then(|seconds| seconds.parse().ok()),
            };
            let draft = builder
                .build_stages(&parsed.instructions)
                .await
                .map_err(|error| BuildError::stage(&file, &error))?;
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
            access: Access::Open,
        };
        Ok(self.record(&id, record, tags, &id)?)
    }
}

fn stages(instructions: &[Instruction]) -> Vec<Stage<'_>> {
    let is_from =
        |instruction: &Instruction| matches!(instruction.kind, InstructionKind::From { .. });
    let mut found = Vec::new();
    let mut rest = instructions;
    while let Some(begin) = rest.iter().position(is_from) {
        let from = &rest[begin];
        let after = &rest[begin + 1..];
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

/// Returns true if `platform` names this machine in any of Docker's spellings, such as `amd64` or `linux/x86_64`.
fn is_host_platform(platform: &str) -> bool {
    let accepted = [
        "",
        "linux",
        crate::config::architecture(),
        std::env::consts::ARCH,
        "v1",
        "v8",
    ];
    platform
        .to_lowercase()
        .split('/')
        .all(|part| accepted.contains(&part))
}

/// Runs `work` on a blocking thread, so that the async runtime can still handle signals in the meantime.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StepError> + Send + 'static,
) -> Result<T, StepError> {
    tokio::task::spawn_blocking(work).await?
}

/// Returns the error for an instruction that failed.
fn step_failed(instruction: &Instruction, cause: impl Into<StepError>) -> StageError {
    StageError::Step {
        line: instruction.line,
        instruction: instruction.text.clone(),
        cause: cause.into(),
    }
}

impl<'a> Builder<'a> {
    async fn build_stages(&mut self, instructions: &[Instruction]) -> Result<Draft, StageError> {
        for instruction in instructions {
            let InstructionKind::Arg(list) = &instruction.kind else {
                break;
            };
            for (name, default) in list {
                let value = self.argument(name, default.as_deref(), &self.globals.clone());
                if let Some(value) = value.map_err(|cause| step_failed(instruction, cause))? {
                    self.globals.insert(name.clone(), value);
                }
            }
        }

        let target = self.target_stage()?;
        let target_name = self.stages[target].name.unwrap_or("default");
        self.globals
            .entry("TARGETSTAGE".to_owned())
            .or_insert(target_name.to_owned());
        let mut pending = self.required_stages(vec![target]);
        let mut step = 0;
        let mut steps = self.count_steps(&pending);
        while let Some(number) = pending.pop_first() {
            let from = self.stages[number].from;
            let rest = self.stages[number].rest;
            self.report_step(&mut step, steps, from);
            let mut stage_builder = self
                .base(number)
                .await
                .map_err(|cause| step_failed(from, cause))?;
            self.executor
                .on_progress(Progress::StepFinished { cached: false });

            let triggers = stage_builder.draft.begin_stage();
            let triggers = triggers
                .iter()
                .map(|text| dockerfile::parse_trigger(text, from.line, self.escape))
                .collect::<Result<Vec<_>, _>>()
                .map_err(|cause| step_failed(from, cause))?;

            // The triggers were unknown until now. If they read stages that were skipped, build those first.
            let mut missing = self.required_stages(self.source_stages(&triggers, number));
            if !missing.is_empty() {
                steps += 1 + self.count_steps(&missing);
                pending.append(&mut missing);
                pending.insert(number);
                continue;
            }

            steps += triggers.len();
            for instruction in triggers.iter().chain(rest) {
                self.report_step(&mut step, steps, instruction);
                let found = stage_builder.execute(self, number, instruction).await;
                let found = found.map_err(|cause| step_failed(instruction, cause))?;
                self.executor
                    .on_progress(Progress::StepFinished { cached: found });
            }
            self.built.insert(number, stage_builder);
        }

        let built = self.built.remove(&target).map(|stage| stage.draft);
        built.ok_or(StageError::NothingBuilt)
    }

    /// Returns the index of the stage that `--target` names, or else of the last stage.
    fn target_stage(&self) -> Result<usize, StageError> {
        let Some(name) = &self.options.target else {
            return Ok(self.stages.len() - 1);
        };
        self.find_stage(name, self.stages.len()).ok_or_else(|| {
            let named_stages = self.stages.iter().filter_map(|stage| stage.name);
            StageError::UnknownTarget {
                name: name.clone(),
                named_stages: named_stages.map(str::to_owned).collect(),
            }
        })
    }

    fn count_steps(&self, stages: &BTreeSet<usize>) -> usize {
        stages
            .iter()
            .map(|number| 1 + self.stages[*number].rest.len())
            .sum()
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
    ) -> Result<Option<String>, ExpansionError> {
        if let Some(value) = self.options.arguments.get(name) {
            self.used_args.insert(name.to_owned());
            return Ok(Some(value.clone()));
        }
        match default {
            Some(text) => self.expand(text, variables).map(Some),
            None => Ok(self.globals.get(name).cloned()),
        }
    }

    fn expand(
        &self,
        word: &str,
        variables: &BTreeMap<String, String>,
    ) -> Result<String, ExpansionError> {
        words::expand(word, self.escape, &|name| {
            let default = || (name == "PATH").then(|| DEFAULT_PATH.to_owned());
            variables.get(name).cloned().or_else(default)
        })
    }

    /// Finds a stage by name or index among the first `before` stages.
    fn find_stage(&self, word: &str, before: usize) -> Option<usize> {
        let stages = &self.stages[..before];
        let stage_name = word.to_lowercase();
        let by_name = stages
            .iter()
            .rposition(|stage| stage.name == Some(stage_name.as_str()));
        by_name.or_else(|| word.parse().ok().filter(|number| *number < before))
    }

    /// Returns the index of the earlier build stage that the `FROM` instruction of stage `number` names. Returns `None`
    /// if it names no stage.
    fn base_stage(&self, number: usize) -> Option<usize> {
        let image = self.expand(self.stages[number].image, &self.globals).ok()?;
        if self.named_contexts.get(&image).is_some() {
            return None;
        }
        let stage_name = image.to_lowercase();
        let stages = &self.stages[..number];
        stages
            .iter()
            .rposition(|stage| stage.name == Some(stage_name.as_str()))
    }

    /// Returns the stages from which `instructions`, which run in stage `number`, copy or mount files.
    fn source_stages(&self, instructions: &[Instruction], number: usize) -> Vec<usize> {
        let names = instructions.iter().flat_map(Instruction::source_images);
        names
            .filter(|name| self.named_contexts.get(name).is_none())
            .filter_map(|name| self.find_stage(name, number))
            .collect()
    }

    /// Returns the given stages and all stages that they depend on, except those that are already built.
    fn required_stages(&self, mut pending: Vec<usize>) -> BTreeSet<usize> {
        let mut needed = BTreeSet::new();
        while let Some(number) = pending.pop() {
            if !self.built.contains_key(&number) && needed.insert(number) {
                pending.extend(self.source_stages(self.stages[number].rest, number));
                pending.extend(self.base_stage(number));
            }
        }
        needed
    }

    /// Returns the files of an image, or of a stage before stage `number`.
    async fn source_tree(&self, name: &str, number: usize) -> Result<SourceTree, StepError> {
        match self.named_contexts.get(name) {
            Some(NamedContext::Files(tree)) => return Ok(tree.clone()),
            Some(NamedContext::Image(image)) => {
                return Ok(SourceTree::image(
                    self.directories(&self.image(image).await?),
                ));
            }
            None => {}
        }
        let layers = match self
            .find_stage(name, number)
            .and_then(|index| self.built.get(&index))
        {
            Some(stage) => self.directories(&stage.draft),
            None => self.directories(&self.image(name).await?),
        };
        Ok(SourceTree::image(layers))
    }

    /// Returns the initial state of a stage. It inherits the `ARG`s of the stage that it is based on.
    async fn base(&self, number: usize) -> Result<StageBuilder, StepError> {
        if let Some(stage) = self
            .base_stage(number)
            .and_then(|index| self.built.get(&index))
        {
            return Ok(stage.clone());
        }
        let stage = &self.stages[number];
        let image = self.expand(stage.image, &self.globals)?;
        if image.is_empty() {
            return Err(StepError::EmptyBaseImage);
        }
        if let InstructionKind::From {
            platform: Some(platform),
            ..
        } = &stage.from.kind
        {
            let platform = self.expand(platform, &self.globals)?;
            let host_platform = &self.globals["BUILDPLATFORM"];
            if !is_host_platform(&platform) {
                return Err(StepError::ForeignPlatform {
                    platform,
                    host_platform: host_platform.clone(),
                });
            }
        }
        match self.named_contexts.get(&image) {
            Some(NamedContext::Files(_)) => StageBuilder::from_context(self, number, image).await,
            Some(NamedContext::Image(name)) => self.image(name).await.map(StageBuilder::new),
            None if image == "scratch" => Ok(StageBuilder::new(Draft::scratch())),
            None => self.image(&image).await.map(StageBuilder::new),
        }
    }

    /// Returns a base image or `COPY --from` image, pulling it if it is not in the store.
    async fn image(&self, name: &str) -> Result<Draft, StepError> {
        let local_image = self.store.get(name)?;
        let complete_layers = |image: Image| self.layers_of(&image).ok().flatten();
        if let Some((config, layers)) = local_image.and_then(complete_layers) {
            return Ok(Draft::from_base(&config, layers)?);
        }
        self.executor.on_progress(Progress::Pulling { image: name });
        let pulled = self.store.pull(name, &PullSecrets::none()).await;
        let image = pulled.map_err(StepError::Pull)?;
        let found = self.layers_of(&image)?;
        let (config, layers) = found.ok_or(StepError::IncompleteImage)?;
        Ok(Draft::from_base(&config, layers)?)
    }

    /// Returns an image's config and layers, or `None` if the store lacks any of its blobs.
    fn layers_of(&self, image: &Image) -> Result<Option<(Vec<u8>, Vec<Layer>)>, ImageError> {
        let record = self.store.find(&image.id)?;
        let Some(digest) = record.manifest.filter(|digest| self.blobs.has(digest)) else {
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
        let digests = draft.layers.iter().map(|layer| &layer.diff_id);
        self.store.inner.layers.stack(digests)
    }
}
