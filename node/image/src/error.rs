//! Image errors. They include the registry's own error message where there is one.

use std::io;
use std::path::{Path, PathBuf};

/// The error type of this crate. The `Display` text is suitable for a container's `ErrImagePull` message.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ImageError {
    #[error("couldn't parse image name {reference:?}: {cause}")]
    InvalidReference {
        reference: String,
        cause: ReferenceError,
    },
    /// The repository, tag or digest does not exist in the registry.
    #[error("failed to pull image {reference:?}: not found: {cause}")]
    NotFound { reference: String, cause: String },
    /// The registry requires credentials, or it rejected the credentials that were sent.
    #[error("failed to pull image {reference:?}: pull access denied: {cause}")]
    Denied { reference: String, cause: String },
    /// The registry was unreachable or returned an unexpected response.
    #[error("failed to pull image {reference:?}: {cause}")]
    Pull {
        reference: String,
        cause: String,
        /// True if the cause is a full disk (`ENOSPC`).
        disk_full: bool,
    },
    #[error(
        "image {reference:?} has no manifest for platform {platform}; available platforms: {available}"
    )]
    NoPlatform {
        reference: String,
        platform: String,
        available: String,
    },
    /// Image content, such as a manifest, config or layer, does not match its expected digest.
    #[error("{what}: expected digest {expected}, got {actual}")]
    Digest {
        what: String,
        expected: String,
        actual: String,
    },
    /// A layer archive is corrupt or contains a forbidden entry.
    #[error("layer {layer}: {path:?}: {cause}")]
    Layer {
        layer: String,
        path: String,
        cause: String,
        /// True if the cause is a full disk (`ENOSPC`).
        disk_full: bool,
    },
    #[error("{what} exceeds the limit of {limit}")]
    TooLarge { what: String, limit: u64 },
    #[error("image {reference:?} is invalid: {cause}")]
    InvalidImage { reference: String, cause: String },
    #[error("image {reference:?} is not on this node")]
    Absent { reference: String },
    /// Another process pruned a layer after the layer was unpacked but before the image that uses it was recorded in
    /// the index.
    #[error("layer {layer} was removed while its image was being added; try again")]
    LayerRemoved { layer: String },
    /// The local image store lacks some or all of the image's original blobs (manifest, config and compressed layers).
    /// It may have only the unpacked layers.
    #[error(
        "image {reference:?} is incomplete in the local store; run `trireme image pull` to fetch the missing blobs"
    )]
    Incomplete { reference: String },
    #[error("another `trireme image` command is using {store}; wait for it to finish, or interrupt it", store = store.display())]
    Busy { store: PathBuf },
    #[error("failed to push image {reference:?}: {cause}")]
    Push { reference: String, cause: String },
    #[error("invalid registries configuration {path}: {cause}", path = path.display())]
    Registries { path: PathBuf, cause: String },
    #[error("invalid pull secret: {cause}")]
    PullSecret { cause: String },
    #[error("invalid credential provider configuration {path}: {cause}", path = path.display())]
    CredentialProviders { path: PathBuf, cause: String },
    /// The container's user or group does not exist in the image.
    #[error("unable to find {kind} {name}: no matching entries in {file} of the image")]
    UnknownUser {
        kind: &'static str,
        name: String,
        file: &'static str,
    },
    #[error("failed to {operation} {path}: {cause}", path = path.display())]
    Io {
        operation: String,
        path: PathBuf,
        cause: String,
        /// True if the cause is a full disk (`ENOSPC`).
        disk_full: bool,
    },
}

impl ImageError {
    pub(crate) fn io(
        operation: impl Into<String>,
        path: impl AsRef<Path>,
        cause: impl Into<io::Error>,
    ) -> Self {
        let cause = cause.into();
        ImageError::Io {
            operation: operation.into(),
            path: path.as_ref().to_path_buf(),
            cause: cause.to_string(),
            disk_full: cause.kind() == io::ErrorKind::StorageFull,
        }
    }

    /// Returns the error for a layer whose archive cannot be read.
    pub(crate) fn damaged_layer(layer: &str, cause: io::Error) -> Self {
        ImageError::Layer {
            layer: layer.to_owned(),
            path: String::new(),
            cause: format!("damaged archive: {cause}"),
            disk_full: false,
        }
    }

    /// Returns true if a write to the image store failed because the disk is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            ImageError::Pull { disk_full, .. }
            | ImageError::Layer { disk_full, .. }
            | ImageError::Io { disk_full, .. } => *disk_full,
            _ => false,
        }
    }

    /// Returns the Kubernetes `waiting` reason for a container that is blocked by this error.
    pub fn reason(&self) -> &'static str {
        match self {
            ImageError::InvalidReference { .. } => "InvalidImageName",
            _ => "ErrImagePull",
        }
    }
}

/// The reason why an image reference is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    #[error("invalid digest")]
    InvalidDigest,
    #[error("invalid reference format: bad tag")]
    InvalidTag,
    #[error("invalid reference format: bad registry")]
    InvalidRegistry,
    #[error("invalid reference format")]
    InvalidRepository,
    #[error("invalid reference format: repository name must be lowercase")]
    UppercaseRepository,
    #[error("repository name must not be more than 255 characters")]
    NameTooLong,
    #[error("the name of the image to build must have a tag, not a digest")]
    DigestInBuildTag,
}
