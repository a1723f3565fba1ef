//! Kubeconfig loading with the rules of kubectl (client-go's `clientcmd`).
//!
//! [`Kubeconfig`] reads one file or merges several. [`Kubeconfig::select`] validates one context and returns its
//! [`ClusterAccess`]: the server, the TLS settings and the user's [`Credentials`].
//!
//! If the kubeconfig has a setting that kubectl supports but this client does not, selecting the context fails with an
//! error that names the field. Only the selected context is validated, so unsupported settings in other contexts are
//! harmless.
//!
//! ```no_run
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use trireme_client::kubeconfig::Kubeconfig;
//!
//! let access = Kubeconfig::load("admin.kubeconfig".as_ref())?.select(None)?;
//! let client = access.client("my-controller")?;
//! # Ok(())
//! # }
//! ```

mod access;
mod credentials;
mod error;
mod exec;
mod file;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub use access::ClusterAccess;
pub use credentials::Credentials;
pub use error::KubeconfigError;
use file::{Cluster, Context, Entry, User};

/// Directory in which the kubelet mounts a pod's service account credentials.
const SERVICE_ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The contents of one kubeconfig file, or of several merged ones.
#[derive(Default)]
pub struct Kubeconfig {
    files: Vec<PathBuf>,
    current_context: String,
    clusters: BTreeMap<String, Entry<Cluster>>,
    users: BTreeMap<String, Entry<User>>,
    contexts: BTreeMap<String, Entry<Context>>,
}

impl Kubeconfig {
    /// Reads one file, which must exist, as `kubectl --kubeconfig` does.
    pub fn load(path: &Path) -> Result<Kubeconfig, KubeconfigError> {
        file::load(path)
    }

    /// Merges files as kubectl does for a list in `KUBECONFIG`. Missing files are skipped. The first file that sets
    /// `current-context` wins, and so does the first file that defines a cluster, user or context with a given name.
    /// Entries with the same name are never merged field by field.
    pub fn merge(paths: &[PathBuf]) -> Result<Kubeconfig, KubeconfigError> {
        let mut merged = Kubeconfig::default();
        for path in paths.iter().filter(|path| !path.as_os_str().is_empty()) {
            let mut next = match file::load(path) {
                Err(KubeconfigError::Read { cause, .. }) if cause.kind() == ErrorKind::NotFound => {
                    continue;
                }
                loaded => loaded?,
            };
            if merged.current_context.is_empty() {
                merged.current_context = next.current_context;
            }
            merged.files.append(&mut next.files);
            add_missing(&mut merged.clusters, next.clusters);
            add_missing(&mut merged.users, next.users);
            add_missing(&mut merged.contexts, next.contexts);
        }
        Ok(merged)
    }

    /// Returns the files that were read.
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Returns true if the files neither define nor select a cluster.
    pub fn is_empty(&self) -> bool {
        self.current_context.is_empty() && self.contexts.is_empty() && self.clusters.is_empty()
    }

    /// Returns true if a context of this name is defined.
    pub fn has_context(&self, name: &str) -> bool {
        self.contexts.contains_key(name)
    }

    /// Validates the named context, or `current-context` for `None`, and reads the files that it refers to. An exec plugin
    /// does not run before the first request.
    pub fn select(&self, context: Option<&str>) -> Result<ClusterAccess, KubeconfigError> {
        let name = context.filter(|name| !name.is_empty());
        let name = name.unwrap_or(&self.current_context);
        if name.is_empty() {
            return Err(KubeconfigError::NoCurrentContext {
                files: self.file_names(),
            });
        }
        let context = &self.find("context", &self.contexts, name)?.value;
        let cluster = self.find("cluster", &self.clusters, &context.cluster)?;
        let user = match context.user.as_str() {
            "" => &Entry::default(),
            user => self.find("user", &self.users, user)?,
        };
        ClusterAccess::new(cluster, user, &context.namespace)
    }

    fn find<'a, T>(
        &self,
        kind: &'static str,
        entries: &'a BTreeMap<String, Entry<T>>,
        name: &str,
    ) -> Result<&'a Entry<T>, KubeconfigError> {
        entries.get(name).ok_or_else(|| KubeconfigError::Undefined {
            kind,
            name: name.to_owned(),
            files: self.file_names(),
            defined: entries.keys().cloned().collect(),
        })
    }

    fn file_names(&self) -> String {
        let names: Vec<_> = self
            .files
            .iter()
            .map(|file| file.to_string_lossy())
            .collect();
        names.join(":")
    }
}

fn add_missing<T>(merged: &mut BTreeMap<String, T>, next: BTreeMap<String, T>) {
    for (name, entry) in next {
        merged.entry(name).or_insert(entry);
    }
}

/// Returns cluster access that uses the pod's service account, as kubectl does when it finds no kubeconfig. Returns
/// `None` outside a pod.
pub fn in_cluster() -> Result<Option<ClusterAccess>, KubeconfigError> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    match (
        variable("KUBERNETES_SERVICE_HOST"),
        variable("KUBERNETES_SERVICE_PORT"),
    ) {
        (Some(host), Some(port)) => {
            service_account(&host, &port, Path::new(SERVICE_ACCOUNT_DIRECTORY))
        }
        _ => Ok(None),
    }
}

fn service_account(
    host: &str,
    port: &str,
    directory: &Path,
) -> Result<Option<ClusterAccess>, KubeconfigError> {
    if !directory.join("token").is_file() {
        return Ok(None);
    }
    let cluster = Cluster {
        server: match host.contains(':') {
            true => format!("https://[{host}]:{port}"),
            false => format!("https://{host}:{port}"),
        },
        certificate_authority: "ca.crt".into(),
        ..Cluster::default()
    };
    let user = User {
        token_file: "token".into(),
        ..User::default()
    };
    let file = directory.join("token");
    let namespace = std::fs::read_to_string(directory.join("namespace")).unwrap_or_default();
    ClusterAccess::new(
        &Entry::new("cluster", "in-cluster", &file, cluster),
        &Entry::new("user", "in-cluster", &file, user),
        namespace.trim(),
    )
    .map(Some)
}
