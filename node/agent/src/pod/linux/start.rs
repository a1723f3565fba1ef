//! Starts containers: ensures their images, creates them in the runtime, and watches for their exit.

use super::LinuxPod;
use super::execute::{Context, set_up_volumes};
use crate::context::metrics;
use crate::devices::{cdi, dra};
use crate::host::container_id::{container_id, public_id};
use crate::host::start_marker;
use crate::network::services;
use crate::pod::backend::{PodState, lost};
use crate::pod::container;
use crate::pod::environment::Sources;
use crate::{images, volumes};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, LinuxContainerUser};
use std::path::{Path, PathBuf};
use std::time::Duration;
use trireme_container::{ContainerError, ContainerState, Exit, Runtime};
use trireme_image::{Image, ImageError};
use trireme_node_lifecycle::{
    EventRecord, EventType, ImageOutcome, Report, StartFailure, manifest, runs_at_most_once,
};

/// How long a container start waits for the initial list of Services, from which the container's service environment
/// variables are built.
const SERVICE_LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The kubelet's size limit for a termination message.
const MESSAGE_MAX_BYTES: u64 = 4096;
/// The maximum bytes and lines that are taken from the end of a container's log as its termination message, under the
/// `FallbackToLogsOnError` policy. The values match the kubelet.
const LOG_TAIL_MAX_BYTES: u64 = 2048;
const LOG_TAIL_MAX_LINES: usize = 80;
/// Interval for polling the state of a container that the previous agent process was still starting. Polling stops
/// after `MAX_POLLS` intervals, which equals the runtime's start timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLLS: u32 = 3000;

/// A failure to use an image that was already pulled.
#[derive(Debug, thiserror::Error)]
enum StoredImageError {
    #[error("image {0:?} has been removed from this node")]
    Removed(String),
    #[error(transparent)]
    Store(#[from] ImageError),
    #[error(transparent)]
    RecordLayers(std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Ensures that a container's image and the images of its image volumes are present.
pub(crate) async fn ensure_image(
    context: &Context,
    container: &Container,
    image: &str,
    policy: &str,
) -> ImageOutcome {
    let directory = &context.directory;
    let name = &container.name;
    let volumes: Vec<_> = volumes::image::all(&context.pod).collect();
    for (volume, source) in volumes {
        let is_mounted = container
            .volume_mounts
            .iter()
            .flatten()
            .any(|mount| mount.name == volume);
        if !is_mounted || volumes::image::layers(directory, volume).is_some() {
            continue;
        }

        let image = source.reference.as_deref().unwrap_or_default();
        let policy = source.pull_policy.as_deref().unwrap_or("IfNotPresent");
        let failed = |reason, cause| ImageOutcome::Failed {
            reason,
            message: format!("image {image:?} of volume {volume:?}: {cause}"),
        };
        if let ImageOutcome::Failed { reason, message } = ensure(context, name, image, policy).await
        {
            return failed(reason, message);
        }

        let recorded = stored(context, image).await.and_then(|found| {
            volumes::image::record_layers(directory, volume, &found.layers)
                .map_err(StoredImageError::RecordLayers)
        });
        if let Err(cause) = recorded {
            return failed("ErrImagePull".to_owned(), cause.to_string());
        }
    }
    ensure(context, name, image, policy).await
}

/// Looks up an image that should already be in the store.
async fn stored(context: &Context, name: &str) -> Result<Image, StoredImageError> {
    let store = context.manager.images.store().clone();
    let reference = name.to_owned();
    tokio::task::spawn_blocking(move || store.get(&reference))
        .await??
        .ok_or_else(|| StoredImageError::Removed(name.to_owned()))
}

async fn ensure(context: &Context, container: &str, image: &str, policy: &str) -> ImageOutcome {
    let secrets = async || {
        let (secrets, missing) =
            images::pull_secrets(&context.pod, &context.manager.references).await;
        if !missing.is_empty() {
            let record = EventRecord {
                event_type: EventType::Warning,
                reason: "FailedToRetrieveImagePullSecret".to_owned(),
                message: format!(
                    "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                    missing.join(", ")
                ),
                container: None,
            };
            context.manager.context.events.pod(&context.pod, record);
        }
        secrets
    };

    let pulling = async || {
        context
            .report(Report::Image {
                container: container.to_owned(),
                image: image.to_owned(),
                outcome: ImageOutcome::Pulling,
            })
            .await;
    };
    let report_progress = |message| {
        let record = EventRecord::normal("Pulling", message, Some(container));
        context.manager.context.events.pod(&context.pod, record);
    };
    let request = images::ImageRequest {
        image,
        policy,
        pod_directory: context.directory.root(),
    };
    context
        .manager
        .images
        .ensure(request, secrets, pulling, report_progress)
        .await
}

/// Creates and starts one run of a container, numbered `attempt`. Reports success or failure to the pod's worker.
pub(crate) async fn start(context: &Context, spec: &Container, attempt: u32) {
    let id = container_id(&context.uid, &spec.name, attempt);
    match try_start(context, spec, attempt, &id).await {
        Ok(at) => {
            context
                .report(Report::Started {
                    container: spec.name.clone(),
                    attempt,
                    id: public_id(&id),
                    at,
                })
                .await;
        }
        Err(failure) => {
            context
                .report(Report::StartFailed {
                    container: spec.name.clone(),
                    attempt,
                    failure,
                })
                .await;
        }
    }
}

async fn try_start(
    context: &Context,
    spec: &Container,
    attempt: u32,
    id: &str,
) -> Result<Timestamp, StartFailure> {
    let manager = &context.manager;

    let Some(sandboxed) = &context.sandbox else {
        return Err(StartFailure::create("the pod's sandbox is not ready"));
    };
    let added_volumes = volumes::usage::added_by(&context.pod, &spec.name);
    if !added_volumes.is_empty() {
        set_up_volumes(context, &added_volumes)
            .await
            .map_err(|problems| StartFailure::Config(problems.join("; ")))?;
    }
    volumes::host_paths::recreate_missing(&context.directory, &context.pod, spec)
        .await
        .map_err(StartFailure::config)?;

    let name = spec.image.as_deref().unwrap_or_default();
    let image = stored(context, name).await.map_err(StartFailure::create)?;
    let namespace = context.pod.metadata.namespace.clone().unwrap_or_default();
    let mut view = manager.network.services.clone();
    let listed = async { view.wait_for(|view| view.is_synced()).await.is_ok() };

    // Static pods do not wait for the list of Services, because they must be able to start without an API server.
    if !manifest::is_static(&context.pod)
        && !tokio::time::timeout(SERVICE_LIST_TIMEOUT, listed)
            .await
            .unwrap_or(false)
    {
        let message = "services have not yet been read at least once, cannot construct envvars";
        return Err(StartFailure::Config(message.to_owned()));
    }

    let view = manager.network.services.borrow().clone();
    let links = context
        .pod
        .spec
        .as_ref()
        .and_then(|s| s.enable_service_links)
        .unwrap_or(true);
    let sources = Sources {
        references: &manager.references,
        downward_values: &context.downward_values,
        directory: &context.directory,
        services: services::environment(&view, &namespace, links),
    };

    let edits = manager
        .device_manager
        .devices
        .prepare(&context.uid, &spec.name)
        .await;
    let mut edits = edits.map_err(StartFailure::config)?;
    let claimed = dra::devices(&context.pod, spec, &context.directory);
    edits.named.extend(claimed.map_err(StartFailure::config)?);
    cdi::resolve(&mut edits, &cdi::DIRECTORIES, &manager.context.config.data)
        .map_err(StartFailure::create)?;

    let log = context.directory.log(&spec.name, attempt);
    let termination_log_path = context.directory.termination_log(&spec.name, attempt);
    prepare_files(&log, &termination_log_path).map_err(StartFailure::create)?;
    let runtime_spec = container::build_spec(
        manager,
        &context.pod,
        spec,
        attempt,
        &image,
        &sandboxed.sandbox,
        sandboxed.netns.as_deref(),
        &context.directory,
        &sources,
        edits,
    )
    .await?;

    if runs_at_most_once(&context.pod, &spec.name) {
        let directory = context.directory.clone();
        let name = spec.name.clone();
        let writing =
            tokio::task::spawn_blocking(move || start_marker::write(&directory, &name, attempt));
        let written = writing.await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| {
            StartFailure::create(format!("failed to record the start: {error}"))
        })?;
    }

    // A handler that hangs must not delay the containers of other runtimes.
    let _permit = match runtime_spec.handler {
        Some(_) => None,
        None => Some(
            manager
                .starts
                .acquire()
                .await
                .map_err(|_| StartFailure::create("the agent is shutting down"))?,
        ),
    };
    let mut mounts = spec.volume_mounts.iter().flatten();
    let _unchanging =
        match mounts.any(|mount| mount.sub_path.is_some() || mount.sub_path_expr.is_some()) {
            true => volumes::defer_updates(&context.directory).await,
            false => None,
        };
    let started_at_instant = std::time::Instant::now();
    let start = manager.runtime.create_and_start(&runtime_spec);
    let mut started = metrics::time("start_container", start).await;
    if let Err(ContainerError::Exists { .. }) = started {
        // A container with this ID remains from an earlier start that was interrupted. Delete it and start the
        // container again.
        manager
            .runtime
            .delete(id)
            .await
            .map_err(StartFailure::create)?;
        started = manager.runtime.create_and_start(&runtime_spec).await;
    }

    tracing::debug!(
        id,
        took_ms = started_at_instant.elapsed().as_millis(),
        "container start finished"
    );
    match started {
        Ok(started) => {
            // The shared CPU pool may have changed during the start.
            if runtime_spec.limits.cpuset != manager.placements().cpuset(&context.uid, &spec.name) {
                manager.update_cpusets().await;
            }
            let groups = runtime_spec
                .user
                .supplemental_gids
                .into_iter()
                .map(i64::from);
            let user = LinuxContainerUser {
                uid: runtime_spec.user.uid.into(),
                gid: runtime_spec.user.gid.into(),
                supplemental_groups: Some(groups.collect()),
            };
            let container = spec.name.clone();
            context.report(Report::RunsAs { container, user }).await;
            Ok(started.started_at)
        }
        Err(ContainerError::Start { message }) => Err(StartFailure::Run {
            id: public_id(id),
            message,
        }),
        Err(ContainerError::InvalidSpec { field, message }) if field != "command" => {
            Err(StartFailure::Config(format!("{field}: {message}")))
        }
        Err(error) => Err(StartFailure::create(error)),
    }
}

fn prepare_files(log: &Path, termination_message: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    for file in [log, termination_message] {
        if let Some(parent) = file.parent() {
            std::fs::create_dir_all(parent)?;
        }
    }
    std::fs::File::create(termination_message)?;
    // The container must be able to write its termination message as any user.
    std::fs::set_permissions(termination_message, std::fs::Permissions::from_mode(0o666))
}

/// Waits for a container start that was in progress when the previous agent stopped. The shim completes the start
/// without the agent.
pub(crate) async fn wait_for_start(runtime: Runtime, id: String) -> Option<ContainerState> {
    for _ in 0..MAX_POLLS {
        match runtime
            .status(&id)
            .ok()
            .flatten()
            .map(|status| status.state)
        {
            Some(ContainerState::Creating) => tokio::time::sleep(POLL_INTERVAL).await,
            Some(state) => return Some(state),
            None => break,
        }
    }
    if let Err(error) = runtime.delete(&id).await {
        tracing::warn!(id, %error, "failed to remove a container whose start did not complete");
    }
    None
}

/// Waits for the container's exit. The future lives as long as the container, which may be years, so it
/// keeps only names and paths in memory.
pub(crate) fn wait_for_exit(
    backend: &LinuxPod,
    state: &PodState,
    container: &str,
    attempt: u32,
) -> impl Future<Output = Report> + use<> {
    let policy = state
        .container(container)
        .and_then(|spec| spec.termination_message_policy);
    let termination = TerminationMessage {
        file: backend.directory.termination_log(container, attempt),
        log: (policy.as_deref() == Some("FallbackToLogsOnError"))
            .then(|| backend.directory.log(container, attempt)),
    };
    let id = container_id(&state.uid, container, attempt);
    let runtime = backend.manager.runtime.clone();
    let container = container.to_owned();
    async move {
        match runtime.wait(&id).await {
            Ok(exit) => Report::Exited {
                message: termination.read(&exit),
                container,
                attempt,
                exit_code: exit.exit_code,
                signal: exit.signal,
                oom_killed: exit.oom_killed,
                at: exit.finished_at,
            },
            Err(error) => lost(&container, attempt, error.to_string()),
        }
    }
}

/// The sources of a container's termination message.
struct TerminationMessage {
    /// The file mounted at `terminationMessagePath`.
    file: PathBuf,
    /// Path of the container log whose last lines become the termination message if the container failed and wrote no
    /// message. Set only for the `FallbackToLogsOnError` policy.
    log: Option<PathBuf>,
}

impl TerminationMessage {
    fn read(&self, exit: &Exit) -> String {
        let termination_message = read_end(&self.file, MESSAGE_MAX_BYTES);
        if !termination_message.is_empty() {
            return termination_message;
        }
        if let Some(log) = &self.log
            && exit.exit_code != 0
        {
            let tail =
                crate::host::container_log::tail_text(log, LOG_TAIL_MAX_LINES, LOG_TAIL_MAX_BYTES);
            if !tail.is_empty() {
                return tail;
            }
        }
        let error = exit.error.as_ref();
        error.map(ToString::to_string).unwrap_or_default()
    }
}

/// Reads the last `limit` bytes of a file, because the end of a traceback names the error.
fn read_end(path: &Path, limit: u64) -> String {
    use std::io::{Read, Seek, SeekFrom};
    let mut bytes = Vec::new();
    let _ = std::fs::File::open(path).and_then(|mut file| {
        file.seek(SeekFrom::Start(
            file.metadata()?.len().saturating_sub(limit),
        ))?;
        file.take(limit).read_to_end(&mut bytes)
    });
    String::from_utf8_lossy(&bytes).into_owned()
}
