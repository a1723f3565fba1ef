//! Container image management. This crate pulls images from registries and builds them from Dockerfiles. It unpacks
//! them into layer directories that all containers share, and garbage-collects unused images.
//!
//! **Input:** a pull takes an image reference from a pod spec, pull secret credentials, and a `registries.yaml` in k3s
//! format. [Builds](BuildOptions) take a build context. **Output:** an [`Image`], which has a config and OverlayFS
//! layer directories (base layer first). Images can also be exported as archives or pushed to registries.
//!
//! Invariants:
//! - A layer directory appears atomically: it is unpacked in a staging directory, synced, and renamed.
//! - The digest of every blob and layer is verified against the manifest.
//! - Unpacking never writes outside the target directory, whatever the archive contains.
//! - An image that was pulled with a pod's Secret is reported as usable only to pods with the same Secret or credential.
//! - Concurrent pulls of a layer download it once.
//! - Several processes can share an image store. An image is complete before any process records a name for it.
//!
//! The node agent handles pull policies and backoff. `trireme-container` mounts the layers.

#![forbid(unsafe_code)]

mod access;
mod archive;
mod blobs;
mod build;
mod config;
mod credentials;
mod digest;
mod dockerfile;
mod elf;
mod error;
mod export;
mod index;
mod layer;
mod manifest;

mod credential_provider;
mod implicit_parents;
mod program;
mod pull;
mod push;
mod reference;
mod registries;
mod registry;
mod root;
mod staging;
mod store;
mod tar_reader;
mod unpack;
mod user;

pub use build::executor::{
    BuildExecutor, Progress, RunError, RunMount, RunMountSource, RunRequest, RunResult,
};
pub use build::{BuildError, BuildOptions};
pub use config::{ImageConfig, architecture};
pub use credential_provider::CredentialProviders;
pub use credentials::{Credential, PullSecrets};
pub use dockerfile::{RunDevice, RunNetwork};
pub use error::{ImageError, ReferenceError};
pub use program::{ProgramLayer, program_layer};
pub use pull::PullProgress;
pub use reference::Reference;
pub use registries::Registries;
pub use staging::StagingDir;
pub use store::{Image, ImageStore};
pub use user::{ResolvedUser, resolve_user};
