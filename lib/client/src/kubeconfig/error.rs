//! Kubeconfig errors. No error message contains a credential.

use std::io;
use std::path::PathBuf;

/// An error in loading or using a kubeconfig.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KubeconfigError {
    #[error("failed to read kubeconfig {}: {cause}", path.display())]
    Read { path: PathBuf, cause: io::Error },

    #[error("failed to parse kubeconfig {}: {cause}", path.display())]
    Parse { path: PathBuf, cause: String },

    #[error(
        "kubeconfig {files} sets no current-context; select one with `kubectl config use-context`"
    )]
    NoCurrentContext { files: String },

    #[error("{kind} {name:?} is not defined in kubeconfig {files}, which has {}", names(.defined))]
    Undefined {
        kind: &'static str,
        name: String,
        files: String,
        defined: Vec<String>,
    },

    /// A cluster or user entry of the kubeconfig is invalid. `entry` identifies the entry and the file that defines it.
    #[error("{entry}: {cause}")]
    Invalid { entry: String, cause: String },

    /// A setting that kubectl honours and this client does not implement.
    #[error("{entry}: {setting} is not supported; {alternative}")]
    Unsupported {
        entry: String,
        setting: &'static str,
        alternative: &'static str,
    },

    #[error("{entry}: exec plugin {} {cause}", command.display())]
    Exec {
        entry: String,
        command: PathBuf,
        cause: String,
    },
}

/// Returns a comma-separated list of quoted names, or `none`.
fn names(names: &[String]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    match quoted.is_empty() {
        true => "none".to_owned(),
        false => quoted.join(", "),
    }
}
