//! Builds the files of configMap, secret, downwardAPI and projected volumes.

use crate::context::downward_api::{self, DownwardApiError, DownwardValues};
use crate::context::object_cache::{self, ObjectCache, ObjectReadError, Reference, ReferenceKind};
use crate::context::token::{TokenError, Tokens};
use crate::volumes::atomic::{File, InvalidPath, Payload, check_path};
use k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Pod, Volume, VolumeProjection};

/// The file mode if `defaultMode` is not set.
const DEFAULT_MODE: u32 = 0o644;
/// Limit on the total size of the files in a ConfigMap, Secret, downward API or projected volume. It is many times the
/// maximum size of one API object, because a projected volume can combine several objects.
const PAYLOAD_MAX_BYTES: usize = 16 * 1024 * 1024;

/// The reason that the files of a ConfigMap, Secret, Downward API or projected volume could not be collected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PayloadError {
    #[error(transparent)]
    Read(#[from] ObjectReadError),
    #[error("{} {name:?} not found", kind.title())]
    ObjectNotFound { kind: ReferenceKind, name: String },
    #[error("configmap references non-existent config key: {0}")]
    ConfigMapKeyNotFound(String),
    #[error("secret references non-existent secret key: {0}")]
    SecretKeyNotFound(String),
    #[error(transparent)]
    DownwardApi(#[from] DownwardApiError),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    InvalidPath(#[from] InvalidPath),
    #[error("this node does not support the projection type")]
    UnsupportedProjection,
    #[error(
        "the volume's contents total {size} bytes, which exceeds the limit of {PAYLOAD_MAX_BYTES}"
    )]
    TooLarge { size: usize },
}

/// The sources from which the files of ConfigMap, Secret, downward API and projected volumes are built.
pub(crate) struct Sources<'a> {
    pub pod: &'a Pod,
    pub references: &'a ObjectCache,
    pub tokens: &'a Tokens,
    pub downward_values: &'a DownwardValues,
}

fn mode(explicit: Option<i32>, default: u32) -> u32 {
    explicit
        .and_then(|mode| u32::try_from(mode).ok())
        .unwrap_or(default)
}

/// Returns true if the volume's content comes from the API server and can change while the pod runs.
pub(crate) fn is_api_volume(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
}

/// Returns true if the volume contains a Secret or a service account token, and therefore must not be written to disk.
pub(crate) fn is_secret(volume: &Volume) -> bool {
    let projected = volume
        .projected
        .iter()
        .flat_map(|p| p.sources.iter().flatten());
    volume.secret.is_some()
        || projected
            .into_iter()
            .any(|source| source.secret.is_some() || source.service_account_token.is_some())
}

/// Returns the volume's files.
pub(crate) async fn payload(
    volume: &Volume,
    sources: &Sources<'_>,
) -> Result<Payload, PayloadError> {
    let mut payload = Payload::new();
    if let Some(source) = &volume.config_map {
        let default = mode(source.default_mode, DEFAULT_MODE);
        let from = Keys {
            kind: ReferenceKind::ConfigMap,
            name: &source.name,
            items: source.items.as_deref(),
            optional: source.optional,
        };
        from.add(&mut payload, default, sources).await?;
    } else if let Some(source) = &volume.secret {
        let default = mode(source.default_mode, DEFAULT_MODE);
        let from = Keys {
            kind: ReferenceKind::Secret,
            name: source.secret_name.as_deref().unwrap_or_default(),
            items: source.items.as_deref(),
            optional: source.optional,
        };
        from.add(&mut payload, default, sources).await?;
    } else if let Some(source) = &volume.downward_api {
        let default = mode(source.default_mode, DEFAULT_MODE);
        downward_files(&mut payload, source.items.as_deref(), default, sources)?;
    } else if let Some(source) = &volume.projected {
        let default = mode(source.default_mode, DEFAULT_MODE);
        for projection in source.sources.iter().flatten() {
            project(&mut payload, &volume.name, projection, default, sources).await?;
        }
    }

    let size: usize = payload.values().map(|file| file.bytes.len()).sum();
    if size > PAYLOAD_MAX_BYTES {
        return Err(PayloadError::TooLarge { size });
    }
    Ok(payload)
}

async fn project(
    payload: &mut Payload,
    volume: &str,
    projection: &VolumeProjection,
    default: u32,
    sources: &Sources<'_>,
) -> Result<(), PayloadError> {
    if let Some(source) = &projection.config_map {
        let from = Keys {
            kind: ReferenceKind::ConfigMap,
            name: &source.name,
            items: source.items.as_deref(),
            optional: source.optional,
        };
        return from.add(payload, default, sources).await;
    }

    if let Some(source) = &projection.secret {
        let from = Keys {
            kind: ReferenceKind::Secret,
            name: &source.name,
            items: source.items.as_deref(),
            optional: source.optional,
        };
        return from.add(payload, default, sources).await;
    }

    if let Some(source) = &projection.downward_api {
        return downward_files(payload, source.items.as_deref(), default, sources);
    }
    if let Some(source) = &projection.service_account_token {
        let path = check_path(&source.path)?;
        let token = sources.tokens.get(sources.pod, volume, source).await?;
        // If the pod's containers all run as one known user, or the pod has an `fsGroup`, make the token readable only
        // by that user or group.
        let owner = sole_user(sources.pod);
        let is_restricted = owner.or(super::fs_group(sources.pod)).is_some();
        let file = File {
            bytes: token.into_bytes(),
            mode: if is_restricted { 0o600 } else { default },
            owner,
        };
        payload.insert(path, file);
        return Ok(());
    }
    Err(PayloadError::UnsupportedProjection)
}

/// Returns `runAsUser` if it is the same for all of the pod's containers.
fn sole_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let pod_user = spec
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_user);
    let all = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let mut users = all.map(|container| {
        container
            .security_context
            .as_ref()
            .and_then(|context| context.run_as_user)
            .or(pod_user)
    });
    let first = users.next()??;
    u32::try_from(first)
        .ok()
        .filter(|_| users.all(|user| user == Some(first)))
}

/// A ConfigMap or Secret whose keys are projected as files.
struct Keys<'a> {
    kind: ReferenceKind,
    name: &'a str,
    items: Option<&'a [KeyToPath]>,
    optional: Option<bool>,
}

impl Keys<'_> {
    async fn add(
        &self,
        payload: &mut Payload,
        default: u32,
        sources: &Sources<'_>,
    ) -> Result<(), PayloadError> {
        let optional = self.optional == Some(true);
        let reference = Reference {
            kind: self.kind,
            namespace: sources.pod.metadata.namespace.clone().unwrap_or_default(),
            name: self.name.to_owned(),
        };
        let content = match sources.references.get(&reference).await? {
            Some(object) => object_cache::content(self.kind, &object),
            None if optional => return Ok(()),
            None => {
                return Err(PayloadError::ObjectNotFound {
                    kind: self.kind,
                    name: self.name.to_owned(),
                });
            }
        };
        let Some(items) = self.items.filter(|items| !items.is_empty()) else {
            for (key, bytes) in content {
                let path = check_path(&key)?;
                payload.insert(
                    path,
                    File {
                        bytes,
                        mode: default,
                        owner: None,
                    },
                );
            }
            return Ok(());
        };
        for item in items {
            let path = check_path(&item.path)?;
            match content.get(&item.key) {
                Some(bytes) => {
                    let file = File {
                        bytes: bytes.clone(),
                        mode: mode(item.mode, default),
                        owner: None,
                    };
                    payload.insert(path, file);
                }
                None if optional => {}
                None => {
                    let key = item.key.clone();
                    return Err(match self.kind {
                        ReferenceKind::ConfigMap => PayloadError::ConfigMapKeyNotFound(key),
                        ReferenceKind::Secret => PayloadError::SecretKeyNotFound(key),
                    });
                }
            }
        }
        Ok(())
    }
}

fn downward_files(
    payload: &mut Payload,
    items: Option<&[DownwardAPIVolumeFile]>,
    default: u32,
    sources: &Sources<'_>,
) -> Result<(), PayloadError> {
    for item in items.into_iter().flatten() {
        let path = check_path(&item.path)?;
        let text = if let Some(selector) = &item.field_ref {
            downward_api::field(sources.pod, sources.downward_values, selector)?
        } else if let Some(selector) = &item.resource_field_ref {
            downward_api::resource(sources.pod, None, sources.downward_values, selector)?
        } else {
            String::new()
        };
        let file = File {
            bytes: text.into_bytes(),
            mode: mode(item.mode, default),
            owner: None,
        };
        payload.insert(path, file);
    }
    Ok(())
}
