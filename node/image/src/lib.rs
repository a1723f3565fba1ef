//! Images: found in registries or built from Dockerfiles, unpacked into layer
//! directories that every container shares, and removed when nobody uses them.
//!
//! **In:** a reference as a pod writes it, credentials from pull secrets, and
//! `registries.yaml` in k3s's format; for [building](BuildOptions), a folder.
//! **Out:** an [`Image`]: layer directories (the base first) for an overlay,
//! and the image's configuration; archives, and what registries are sent.
//!
//! Invariants kept here:
//! - A layer directory exists only whole: unpacked beside, synced, renamed.
//! - What was unpacked is what the manifest named: every blob's and every
//!   layer's digest is verified.
//! - Unpacking never writes outside its directory, whatever the archive says.
//! - Two pulls of one layer download it once.
//! - Several processes may use one store. What one of them names is there.
//!
//! Deliberately not here: pull policies and back-off (the agent decides when),
//! and mounting (see `trireme-container`).

// One test reads the CPU time of its thread through libc.
#![cfg_attr(not(test), forbid(unsafe_code))]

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
mod padding;
mod program;
mod pull;
mod push;
mod reference;
mod registries;
mod registry;
mod staging;
mod store;
mod unpack;
mod user;

pub use build::{
    BuildError, BuildExecutor, BuildOptions, Progress, RunError, RunRequest, RunResult,
};
pub use config::ImageConfig;
pub use credentials::{Credential, PullSecrets};
pub use error::ImageError;
pub use program::{ProgramLayer, program_layer};
pub use pull::PullProgress;
pub use reference::Reference;
pub use registries::Registries;
pub use staging::StagingDir;
pub use store::{Image, ImageStore};
pub use user::{ResolvedUser, resolve_user};
