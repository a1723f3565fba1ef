//! Computes a container's environment variables.

use crate::context::downward_api::{self, DownwardApiError, DownwardValues};
use crate::context::object_cache::{self, ObjectCache, ObjectReadError, Reference, ReferenceKind};
use crate::host::checkpoint::PodDirectory;
use crate::host::safe_open;
use crate::volumes;
use k8s_openapi::api::core::v1::{Container, EnvVarSource, FileKeySelector, Pod};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use trireme_node_lifecycle::env_file;

/// Size limit of a file that a `fileKeyRef` environment variable reads. It equals the size limit of a ConfigMap.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// The reason that a container's environment variables could not be resolved or expanded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvironmentError {
    #[error("missing value for {}", .0.join(", "))]
    MissingValues(Vec<String>),
    #[error(transparent)]
    Read(#[from] ObjectReadError),
    #[error("{} {name:?} not found", kind.title())]
    ObjectNotFound { kind: ReferenceKind, name: String },
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    KeyNotFound {
        key: String,
        kind: &'static str,
        namespace: String,
        name: String,
    },
    #[error(transparent)]
    DownwardApi(#[from] DownwardApiError),
    #[error(
        "failed to read environment variable key {key:?} from file {path:?} in volume {volume:?}: {cause}"
    )]
    File {
        key: String,
        path: String,
        volume: String,
        cause: io::Error,
    },
    #[error("unsupported environment variable source")]
    UnsupportedSource,
}

/// Expands `$(NAME)` references. `$$` is an escaped `$`, and references to unknown variables stay unchanged.
pub(crate) fn expand(text: &str, variables: &BTreeMap<String, String>) -> String {
    expand_with(text, variables, |_| {})
}

/// Expands `$(NAME)` references, like [`expand`]. Fails with the kubelet's message if a referenced variable is unset or
/// empty.
pub(crate) fn expand_strictly(
    text: &str,
    variables: &BTreeMap<String, String>,
) -> Result<String, EnvironmentError> {
    let mut missing = BTreeSet::new();
    let expanded = expand_with(text, variables, |name| {
        missing.insert(name.to_owned());
    });
    if missing.is_empty() {
        return Ok(expanded);
    }
    Err(EnvironmentError::MissingValues(
        missing.into_iter().collect(),
    ))
}

/// Expands references and calls `missing` for each variable that is unset or empty.
fn expand_with(
    text: &str,
    variables: &BTreeMap<String, String>,
    mut missing: impl FnMut(&str),
) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        if let Some(after) = after.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after_name)) = after
            .strip_prefix('(')
            .and_then(|inner| inner.split_once(')'))
        {
            let value = variables.get(name);
            if value.is_none_or(String::is_empty) {
                missing(name);
            }
            match value {
                Some(value) => out.push_str(value),
                None => {
                    out.push_str("$(");
                    out.push_str(name);
                    out.push(')');
                }
            }
            rest = after_name;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    out
}

/// The sources of environment variables other than the pod itself.
pub(crate) struct Sources<'a> {
    pub references: &'a ObjectCache,
    pub downward_values: &'a DownwardValues,
    pub directory: &'a PodDirectory,
    /// The service environment variables for the pod's namespace.
    pub services: BTreeMap<String, String>,
}

/// Returns the container's variables in the order of their first definition. A later definition overrides the value.
pub(crate) async fn variables(
    pod: &Pod,
    container: &Container,
    sources: &Sources<'_>,
) -> Result<Vec<(String, String)>, EnvironmentError> {
    let mut defined = sources.services.clone();
    let mut order: Vec<String> = defined.keys().cloned().collect();
    let mut set = |defined: &mut BTreeMap<String, String>, name: String, value: String| {
        if defined.insert(name.clone(), value).is_none() {
            order.push(name);
        }
    };
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        let reference = match (&source.config_map_ref, &source.secret_ref) {
            (Some(selector), _) => (ReferenceKind::ConfigMap, &selector.name, selector.optional),
            (None, Some(selector)) => (ReferenceKind::Secret, &selector.name, selector.optional),
            (None, None) => continue,
        };
        let (kind, name, optional) = reference;
        let content = fetch(pod, kind, name, optional, sources).await?;
        for (key, value) in content.into_iter().flatten() {
            let value = String::from_utf8_lossy(&value).into_owned();
            set(&mut defined, format!("{prefix}{key}"), value);
        }
    }

    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (Some(value), _) if !value.is_empty() => Some(expand(value, &defined)),
            (_, Some(source)) => from_source(pod, container, source, sources).await?,
            _ => Some(String::new()),
        };
        if let Some(value) = value {
            set(&mut defined, variable.name.clone(), value);
        }
    }

    Ok(order
        .into_iter()
        .filter_map(|name| {
            defined
                .get(&name)
                .map(|value| (name.clone(), value.clone()))
        })
        .collect())
}

/// Returns the data of a ConfigMap or Secret, or `None` if it is optional and does not exist.
async fn fetch(
    pod: &Pod,
    kind: ReferenceKind,
    name: &str,
    optional: Option<bool>,
    sources: &Sources<'_>,
) -> Result<Option<BTreeMap<String, Vec<u8>>>, EnvironmentError> {
    let reference = Reference {
        kind,
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        name: name.to_owned(),
    };
    match sources.references.get(&reference).await? {
        Some(object) => Ok(Some(object_cache::data(kind, &object))),
        None if optional == Some(true) => Ok(None),
        None => Err(EnvironmentError::ObjectNotFound {
            kind,
            name: name.to_owned(),
        }),
    }
}

/// Resolves a `fileKeyRef` from a file that an earlier container wrote to an emptyDir volume.
fn from_file(
    pod: &Pod,
    selector: &FileKeySelector,
    directory: &PodDirectory,
) -> io::Result<Option<String>> {
    let optional = selector.optional == Some(true);
    let volume = volumes::volumes(pod)
        .find(|volume| volume.name == selector.volume_name && volume.empty_dir.is_some());
    let volume =
        volume.ok_or_else(|| io::Error::other("the pod has no emptyDir volume with this name"))?;
    let file = match safe_open::open(&volumes::host_path(directory, volume), &selector.path) {
        Err(error) if optional && error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    if file.metadata()?.len() > FILE_MAX_BYTES {
        return Err(io::Error::other(format!(
            "the file exceeds {FILE_MAX_BYTES} bytes"
        )));
    }
    let text = io::read_to_string(file.take(FILE_MAX_BYTES))?;
    match env_file::value(&text, &selector.key).map_err(io::Error::other)? {
        None if !optional => Err(io::Error::other("not found")),
        found => Ok(found.map(str::to_owned)),
    }
}

async fn from_source(
    pod: &Pod,
    container: &Container,
    source: &EnvVarSource,
    sources: &Sources<'_>,
) -> Result<Option<String>, EnvironmentError> {
    if let Some(selector) = &source.field_ref {
        let value = downward_api::field(pod, sources.downward_values, selector)?;
        return Ok(Some(value));
    }
    if let Some(selector) = &source.file_key_ref {
        return from_file(pod, selector, sources.directory).map_err(|cause| {
            EnvironmentError::File {
                key: selector.key.clone(),
                path: selector.path.clone(),
                volume: selector.volume_name.clone(),
                cause,
            }
        });
    }

    if let Some(selector) = &source.resource_field_ref {
        let value = downward_api::resource(
            pod,
            Some(&container.name),
            sources.downward_values,
            selector,
        )?;
        return Ok(Some(value));
    }

    let (kind, title, name, key, optional) =
        match (&source.config_map_key_ref, &source.secret_key_ref) {
            (Some(one), _) => (
                ReferenceKind::ConfigMap,
                "ConfigMap",
                &one.name,
                &one.key,
                one.optional,
            ),
            (None, Some(one)) => (
                ReferenceKind::Secret,
                "Secret",
                &one.name,
                &one.key,
                one.optional,
            ),
            (None, None) => return Err(EnvironmentError::UnsupportedSource),
        };

    let Some(content) = fetch(pod, kind, name, optional, sources).await? else {
        return Ok(None);
    };
    match content.get(key) {
        Some(value) => Ok(Some(String::from_utf8_lossy(value).into_owned())),
        None if optional == Some(true) => Ok(None),
        None => Err(EnvironmentError::KeyNotFound {
            key: key.clone(),
            kind: title,
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            name: name.clone(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::{expand, expand_strictly};

    #[test]
    fn expands_variables_like_kubernetes() {
        let defined = [("A", "1"), ("B", "two")]
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .into();
        for (text, expected) in [
            ("$(A)-$(B)", "1-two"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$(NOSUCH)", "$(NOSUCH)"),
            ("$A $", "$A $"),
            ("$(A", "$(A"),
            ("plain", "plain"),
        ] {
            assert_eq!(expand(text, &defined), expected, "{text}");
        }
        assert_eq!(expand_strictly("$(A)/$$(C)", &defined).unwrap(), "1/$(C)");
        let error = expand_strictly("$(NOSUCH)/x", &defined).unwrap_err();
        assert_eq!(error.to_string(), "missing value for NOSUCH");
    }
}
