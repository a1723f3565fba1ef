//! Image errors. They include the registry's own error message where there is one.

use std::path::{Path, PathBuf};

/// The error type of this crate. The `Display` text is suitable for a container's `ErrImagePull` message.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ImageError {
    #[error("couldn't parse image name {reference:?}: {cause}")]
    InvalidReference { reference: String, cause: String },
    /// The repository, tag or digest does not exist in the registry.
    #[error("failed to pull image {reference:?}: not found: {cause}")]
    NotFound { reference: String, cause: String },
    /// The registry requires credentials, or it rejected the credentials that were sent.
    #[error("failed to pull image {reference:?}: pull access denied: {cause}")]
    Denied { reference: String, cause: String },
    /// The registry was unreachable or returned an unexpected response.
    #[error("failed to pull image {reference:?}: {cause}")]
    Pull { reference: String, cause: String },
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
    },
}

impl ImageError {
    pub(crate) fn io(
        operation: impl Into<String>,
        path: impl AsRef<Path>,
        cause: impl std::fmt::Display,
    ) -> Self {
        ImageError::Io {
            operation: operation.into(),
            path: path.as_ref().to_path_buf(),
            cause: cause.to_string(),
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
