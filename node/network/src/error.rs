//! Node networking errors.

use std::io;
use std::path::PathBuf;

/// The error type of this crate. Each variant identifies the operation, the object and the cause.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error(
        "firewalld blocks pod traffic ({cause}); run `firewall-cmd --permanent --zone=trusted --add-source={cidr}` and `firewall-cmd --reload`"
    )]
    Firewalld { cidr: String, cause: String },
    #[error("failed to run {program}: {cause}")]
    Command { program: String, cause: String },
    /// The kernel rejected a netlink request.
    #[error("cannot {operation}: {source}")]
    Netlink {
        operation: String,
        source: io::Error,
    },

    /// A network namespace could not be created, entered or removed.
    #[error("network namespace {path}: cannot {operation}: {source}", path = path.display())]
    Namespace {
        path: PathBuf,
        operation: &'static str,
        source: io::Error,
    },

    /// A sysctl under `/proc/sys` could not be written.
    #[error("cannot set {path} to {value:?}: {source}", path = path.display())]
    Sysctl {
        path: PathBuf,
        value: String,
        source: io::Error,
    },

    /// A required network interface does not exist.
    #[error("no network interface named {name}")]
    NoLink { name: String },

    /// An interface name that the kernel would reject.
    #[error("invalid network interface name {name:?}: {reason}")]
    BadLinkName { name: String, reason: &'static str },

    /// `nft` could not be run.
    #[error("cannot run nft (package nftables): {source}")]
    NftMissing { source: io::Error },

    /// `nft` rejected the ruleset.
    #[error("nft rejected {subject}: {stderr}")]
    Nft {
        subject: &'static str,
        stderr: String,
    },

    /// A CIDR is too small or otherwise unsuitable for its purpose.
    #[error("{range} cannot be used as {usage}: {reason}")]
    Range {
        range: String,
        usage: &'static str,
        reason: &'static str,
    },
}

impl NetworkError {
    pub(crate) fn netlink(operation: impl Into<String>) -> impl FnOnce(io::Error) -> NetworkError {
        let operation = operation.into();
        move |source| NetworkError::Netlink { operation, source }
    }
}
