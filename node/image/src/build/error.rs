//! The errors of an image build.
//!
//! [`BuildError`] is the only public one. The others describe why an instruction failed, and become the message of
//! [`BuildError::Line`].

use std::error::Error;
use std::io;
use std::path::PathBuf;

use super::executor::RunError;
use crate::dockerfile::error::{
    ArgumentError, DockerfileError, ExpansionError, InvalidBoolean, MountFlagError, PatternError,
    TriggerError,
};
use crate::error::ImageError;
use crate::root::ResolveError;

/// The reason why an image build failed.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A line of the Dockerfile or `.dockerignore` is invalid, or its instruction failed.
    #[error("{file}:{line}: {message}")]
    Line {
        file: String,
        line: usize,
        message: String,
    },
    #[error("this image store does not retain blobs and cannot build images")]
    NoBlobStore,
    /// The build context, the Dockerfile or the `.dockerignore` cannot be read.
    #[error("{path}: {cause}")]
    Unreadable { path: PathBuf, cause: io::Error },
    #[error("{path}: the build context must be a directory; use -f to specify the Dockerfile")]
    ContextNotDirectory { path: PathBuf },
    #[error(
        "there is no Dockerfile in {context}: create a Dockerfile, or specify its path with -f"
    )]
    NoDockerfile { context: PathBuf },
    /// The context has no Dockerfile, but it has a file with a similar name.
    #[error("there is no Dockerfile in {context}: rename {name} to Dockerfile, or pass -f {name}")]
    MisnamedDockerfile { context: PathBuf, name: String },
    /// An additional build context cannot be opened.
    #[error("--build-context {name}: {cause}")]
    NamedContext {
        name: String,
        cause: Box<dyn Error + Send + Sync>,
    },
    #[error(transparent)]
    Image(#[from] ImageError),
}

impl BuildError {
    pub(super) fn syntax(file: &str, error: &DockerfileError) -> BuildError {
        BuildError::Line {
            file: file.to_owned(),
            line: error.line,
            message: error.cause.to_string(),
        }
    }

    pub(super) fn stage(file: &str, error: &StageError) -> BuildError {
        let line = match error {
            StageError::Step { line, .. } => *line,
            StageError::UnknownTarget { .. } | StageError::NothingBuilt => 1,
        };
        BuildError::Line {
            file: file.to_owned(),
            line,
            message: error.to_string(),
        }
    }
}

/// The reason why a `--build-context` cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NamedContextError {
    #[error("expected a directory, a Git URL or docker-image://IMAGE")]
    UnsupportedUrl,
    #[error(transparent)]
    Directory(#[from] BuildError),
    #[error(transparent)]
    Git(#[from] GitError),
    #[error(transparent)]
    Subdirectory(#[from] SourceError),
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Scratch(#[from] ScratchError),
}

/// The reason why the stages of a valid Dockerfile were not built.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StageError {
    #[error("{instruction}: {cause}{}", disk_full_hint(.cause))]
    Step {
        line: usize,
        instruction: String,
        cause: StepError,
    },
    #[error("build stage {name:?} not found; named stages: {}", list_or_none(.named_stages))]
    UnknownTarget {
        name: String,
        named_stages: Vec<String>,
    },
    #[error("nothing was built")]
    NothingBuilt,
}

/// The reason why an instruction failed.
///
/// A variant whose own value can indicate a full disk is not `transparent`, so that [`disk_full_hint`] finds that value in
/// the chain of sources.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    // FROM
    #[error("the base image name is empty; set a value for its ARG")]
    EmptyBaseImage,
    #[error("cannot build for platform {platform}: the host platform is {host_platform}")]
    ForeignPlatform {
        platform: String,
        host_platform: String,
    },
    #[error(
        "{0}. Use `trireme image list` to see local images, `trireme image import` to import an archive, \
         or --registries to configure a mirror or credentials"
    )]
    Pull(#[source] ImageError),
    #[error("the pulled image is incomplete; try again")]
    IncompleteImage,
    #[error("invalid ONBUILD trigger: {0}")]
    InvalidTrigger(#[from] TriggerError),

    // WORKDIR
    #[error("the directory name is empty")]
    EmptyWorkingDir,
    #[error("cannot use {0} as the working directory: it is a file in the image")]
    WorkingDirIsFile(PathBuf),

    // RUN
    #[error("--network=host requires --allow network.host")]
    HostNetworkNotAllowed,
    #[error("--security=insecure requires --allow security.insecure")]
    PrivilegedNotAllowed,
    #[error("cannot run a command in an empty image; COPY an executable first")]
    EmptyImage,
    #[error(transparent)]
    MountFlag(#[from] MountFlagError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error("{0}")]
    StartCommand(#[from] RunError),
    #[error("the command failed with exit code {exit_code}{}", exit_code_hint(.exit_code))]
    CommandFailed { exit_code: i32 },
    #[error("failed to read the file changes made by the RUN command: {0}")]
    ReadChanges(#[source] io::Error),

    // COPY and ADD
    #[error("COPY cannot read from a URL; use ADD")]
    UrlInCopy,
    #[error("--checksum is empty")]
    EmptyChecksum,
    #[error("--checksum requires a URL as the source")]
    ChecksumWithoutUrl,
    #[error("--chown={owner}: {cause}")]
    InvalidOwner {
        owner: String,
        #[source]
        cause: ImageError,
    },
    #[error(transparent)]
    Download(#[from] DownloadError),
    #[error("{0}")]
    Git(#[from] GitError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("failed to extract {name}: {cause}")]
    ExtractArchive {
        name: String,
        #[source]
        cause: io::Error,
    },
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error("failed to read the source files: {0}")]
    ReadSources(#[source] io::Error),
    #[error("a source file changed while it was being read; run the build again")]
    SourceChanged,

    // Any instruction that adds a layer
    #[error("failed to write the layer: {0}")]
    WriteLayer(#[source] io::Error),
    #[error("failed to read the layer: {0}")]
    ReadLayer(#[source] io::Error),
    #[error("this image store does not retain blobs")]
    NoBlobStore,

    // Any instruction
    #[error(transparent)]
    Argument(#[from] ArgumentError),
    #[error(transparent)]
    Expansion(#[from] ExpansionError),
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    #[error(transparent)]
    Scratch(#[from] ScratchError),
    #[error("{0}")]
    Image(#[from] ImageError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// The reason why an image config cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("invalid base image config: {0}")]
    InvalidBase(#[source] serde_json::Error),
    #[error("invalid variable name {0:?}")]
    InvalidVariableName(String),
    /// The argument, which is given before its expansion, expands to nothing.
    #[error("{0} is empty")]
    EmptyArgument(String),
    #[error("invalid signal {0}; expected a name or number such as SIGTERM or 15")]
    InvalidSignal(String),
    #[error("invalid port {0:?}; expected a container port such as 80, 53/udp or 8000-8010")]
    InvalidPort(String),
    #[error(transparent)]
    Expansion(#[from] ExpansionError),
}

/// The reason why the files that a source argument names cannot be found.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    #[error("{0} is excluded by .dockerignore")]
    Excluded(String),
    #[error("{0} is outside the build context; move the file into the context directory")]
    OutsideContext(String),
    #[error("{0} not found")]
    NotFound(String),
    /// The source does not exist, but a path that differs only in case does.
    #[error("{name} not found; did you mean {suggestion}?")]
    WrongCase { name: String, suggestion: PathBuf },
    #[error("{pattern} matches more than the limit of {limit} paths; copy their directory instead")]
    TooManyMatches { pattern: String, limit: usize },
    #[error("/{path}: {cause}")]
    ListDirectory {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Resolve(#[from] ResolveError),
}

/// The reason why a file cannot be added to a layer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error("{0} is a file in the image, not a directory")]
    DestinationIsFile(String),
    #[error("/{0} is a file in the image, not a directory")]
    NotADirectory(PathBuf),
    #[error(
        "with multiple sources, the destination {destination} must be a directory that ends with a slash: {destination}/"
    )]
    MultipleSourcesToFile { destination: String },
    #[error("the source has no file name; add one to the destination")]
    MissingFileName,
    #[error("{0} is a socket, which cannot be stored in an image")]
    Socket(PathBuf),
    #[error("cannot replace the root directory with a file")]
    ReplacesRoot,
    #[error("cannot replace directory /{path} with a file; use /{path}/ to copy into it")]
    ReplacesDirectory { path: PathBuf },
    /// A path in the source tree or in the image cannot be read.
    #[error("/{path}: {cause}")]
    ReadTree {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("{host_path}: {cause}")]
    ReadFile {
        host_path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error(transparent)]
    Resolve(#[from] ResolveError),
}

/// The reason why `ADD` cannot download a file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownloadError {
    #[error("invalid URL: {0}")]
    InvalidUrl(#[source] Box<dyn Error + Send + Sync>),
    #[error("--checksum: expected sha256: and a hexadecimal digest")]
    InvalidChecksum,
    #[error(transparent)]
    CreateClient(io::Error),
    #[error("failed to download the file: {}", trireme_external_client::chain(.cause))]
    Request { cause: reqwest::Error },
    #[error("failed to store the download: {0}")]
    Store(#[source] io::Error),
    #[error("the download exceeds the limit of {limit_gib} GiB")]
    TooLarge { limit_gib: u64 },
    #[error("--checksum does not match the download, which has {digest}")]
    ChecksumMismatch { digest: String },
}

impl From<reqwest::Error> for DownloadError {
    /// Removes the URL, which may contain credentials once its variables are expanded.
    fn from(error: reqwest::Error) -> Self {
        DownloadError::Request {
            cause: error.without_url(),
        }
    }
}

/// The reason why a Git repository cannot be checked out.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GitError {
    #[error("the Git URL has an unknown parameter: {0}")]
    UnknownParameter(String),
    #[error("the Git URL's parameter {0} has no value")]
    MissingParameterValue(String),
    #[error(transparent)]
    InvalidBoolean(#[from] InvalidBoolean),
    #[error("git {subcommand} failed: {cause}")]
    Start {
        subcommand: String,
        #[source]
        cause: io::Error,
    },
    #[error("git {subcommand} failed: {stderr}")]
    Failed { subcommand: String, stderr: String },
    #[error("git {subcommand} failed: timed out after {minutes} minutes")]
    Timeout { subcommand: String, minutes: u64 },
    #[error("--checksum does not match the commit, which is {commit}")]
    ChecksumMismatch { commit: String },
}

/// The reason why the source of a `RUN --mount` cannot be prepared on the host.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MountError {
    #[error("--mount: target={0} is the root directory; use another target or WORKDIR")]
    TargetIsRoot(String),
    #[error("failed to read the files to mount: {0}")]
    ReadFiles(#[source] io::Error),
    #[error("failed to copy the files: {0}")]
    CopyFiles(#[source] io::Error),
    #[error("{0}")]
    UnpackFiles(#[source] ImageError),
    #[error("failed to write a file to mount: {0}")]
    WriteFile(#[source] io::Error),
    #[error("the mount {id:?} is required; pass --secret id={id},src=FILE")]
    MissingSecret { id: String },
    #[error("secret {id} is not text; mount it as a file")]
    SecretNotText { id: String },
    #[error("the mount {id:?} is required; pass --ssh {id}=SOCKET")]
    MissingSshAgent { id: String },
    #[error("failed to create the SSH agent's socket: {0}")]
    CreateSshSocket(#[source] io::Error),
    #[error("failed to create the cache {id}: {cause}")]
    CreateCache {
        id: String,
        #[source]
        cause: io::Error,
    },
    #[error("failed to lock the cache {id}: {cause}")]
    LockCache {
        id: String,
        #[source]
        cause: io::Error,
    },
}

/// A scratch directory cannot be created.
#[derive(Debug, thiserror::Error)]
#[error("failed to create {path}: {cause}")]
pub(crate) struct ScratchError {
    pub path: PathBuf,
    #[source]
    pub cause: io::Error,
}

fn list_or_none(names: &[String]) -> String {
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

/// Explains the exit codes that have a conventional meaning in shells.
fn exit_code_hint(exit_code: &i32) -> &'static str {
    match exit_code {
        126 => ": the command is not executable (check its permissions and CPU architecture)",
        127 => ": command not found in the image",
        137 => ": the command was killed, possibly because it ran out of memory",
        _ => "",
    }
}

/// Suggests how to free disk space, if a full disk caused the error.
fn disk_full_hint(error: &StepError) -> &'static str {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    if causes.any(is_disk_full) {
        "; run `trireme image prune` to remove unused data"
    } else {
        ""
    }
}

fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return error.kind() == io::ErrorKind::StorageFull;
    }
    if let Some(error) = error.downcast_ref::<ImageError>() {
        return error.is_disk_full();
    }

    // Git and the container runtime are other processes, which report their errors only as text.
    let output = match (error.downcast_ref(), error.downcast_ref()) {
        (Some(GitError::Failed { stderr, .. }), _) => stderr,
        (_, Some(RunError(message))) => message,
        _ => return false,
    };
    output.contains("No space left on device")
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    fn has_prune_hint(cause: impl Into<StepError>) -> bool {
        let error = StageError::Step {
            line: 1,
            instruction: "COPY a b".to_owned(),
            cause: cause.into(),
        };
        error
            .to_string()
            .ends_with("; run `trireme image prune` to remove unused data")
    }

    #[test]
    fn only_a_full_disk_suggests_pruning() {
        for (errno, is_full) in [(Errno::NOSPC, true), (Errno::ACCESS, false)] {
            let cause = || io::Error::from(errno);
            let image_error = || ImageError::io("write", "/store", cause());
            let git_error = GitError::Failed {
                subcommand: "fetch".to_owned(),
                stderr: format!("fatal: write error: {}", cause()),
            };

            assert_eq!(has_prune_hint(StepError::WriteLayer(cause())), is_full);
            assert_eq!(has_prune_hint(DownloadError::Store(cause())), is_full);
            assert_eq!(has_prune_hint(image_error()), is_full);
            assert_eq!(has_prune_hint(StepError::Pull(image_error())), is_full);
            assert_eq!(
                has_prune_hint(MountError::UnpackFiles(image_error())),
                is_full
            );
            assert_eq!(has_prune_hint(git_error), is_full);
            assert_eq!(has_prune_hint(RunError(cause().to_string())), is_full);
        }
    }
}
