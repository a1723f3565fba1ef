//! Image pull: resolves a reference in a registry and downloads its layers.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::blobs::Blobs;
use crate::config::ConfigFile;
use crate::credentials::{Credential, PullSecrets};
use crate::digest;
use crate::error::ImageError;
use crate::manifest::{self, Descriptor, Document, Manifest};
use crate::reference::Reference;
use crate::registries::{Endpoint, Registries};
use crate::registry::{RegistryError, RegistryErrorKind, Session};
use crate::store::{Image, Inner};

/// Maximum concurrent layer downloads per pull, as in other container runtimes. More downloads would only share the
/// same bandwidth.
const MAX_CONCURRENT_DOWNLOADS: usize = 3;
/// Maximum size of an image config. Real ones are tens of kilobytes.
const MAX_CONFIG_BYTES: u64 = 8 * 1024 * 1024;

/// Download progress of a pull. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub struct PullProgress {
    done: Arc<AtomicU64>,
    total: Arc<AtomicU64>,
}

impl PullProgress {
    /// Returns the downloaded and the total size of the compressed layers, in bytes. Both are 0 until the manifest has
    /// been fetched.
    pub fn bytes(&self) -> (u64, u64) {
        (
            self.done.load(Ordering::Relaxed),
            self.total.load(Ordering::Relaxed),
        )
    }

    fn begin(&self, total_bytes: u64) {
        self.done.store(0, Ordering::Relaxed);
        self.total.store(total_bytes, Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }
}

pub(crate) enum Resolution {
    /// The registry resolves the image reference to the image that is already in the local store, so there is nothing
    /// to download.
    UpToDate {
        image: Box<Image>,
        /// The credential that the registry accepted.
        credential: Option<Credential>,
    },
    Remote(Box<RemoteImage>),
}

/// An image that has been resolved in a registry, but whose layers are not yet downloaded.
pub(crate) struct RemoteImage {
    session: Session,
    /// The endpoints to try for a layer that `session` fails to deliver.
    fallbacks: Vec<(Endpoint, Option<Credential>)>,
    /// Digest of the manifest or index that the reference resolves to.
    pub digest: String,
    manifest: Manifest,
    /// The raw bytes of the image manifest. If the image reference resolves to a multi-platform index, this is the
    /// manifest for this host's platform.
    pub manifest_bytes: Vec<u8>,
    pub config: ConfigFile,
    pub config_bytes: Vec<u8>,
}

/// Resolves an image reference to a manifest. Tries the mirrors and then the registry itself, each with every
/// applicable credential in order, until one attempt succeeds.
pub(crate) async fn resolve(
    registries: &Registries,
    reference: &Reference,
    secrets: &PullSecrets,
    local: Option<&Image>,
) -> Result<Resolution, ImageError> {
    let mut failures: Vec<RegistryError> = Vec::new();
    let mut endpoints = registries.pull_endpoints(reference).into_iter();
    if endpoints.as_slice().is_empty() {
        let cause =
            "the registry's mirror has no endpoint, and --disable-default-registry-endpoint is set";
        return Err(ImageError::Pull {
            reference: reference.to_string(),
            cause: cause.to_owned(),
            disk_full: false,
        });
    }
    while let Some(endpoint) = endpoints.next() {
        let reached = |f: &RegistryError| f.kind != RegistryErrorKind::Unreachable;
        if endpoint.fallback && failures.last().is_some_and(reached) {
            continue;
        }

        for credential in candidates(&endpoint, registries, reference, secrets) {
            let attempt = async {
                let session = Session::new(endpoint.clone(), registries, credential.clone())?;
                if let Some(image) = local
                    && let Some((_, local_digest)) = image.digest_reference.split_once('@')
                    && session.digest(reference.version()).await?.as_deref() == Some(local_digest)
                {
                    let image = Box::new(image.clone());
                    return Ok(Ok(Resolution::UpToDate { image, credential }));
                }
                let (bytes, _) = session.manifest(reference.version()).await?;
                Ok::<_, RegistryError>(
                    read(session, bytes, reference)
                        .await
                        .map(|remote| Resolution::Remote(Box::new(remote))),
                )
            };
            match attempt.await {
                Ok(Ok(Resolution::Remote(mut image))) => {
                    for next in
                        endpoints.filter(|other| !other.fallback || other.host != endpoint.host)
                    {
                        let credentials =
                            candidates(&next, registries, reference, secrets).into_iter();
                        image
                            .fallbacks
                            .extend(credentials.map(|credential| (next.clone(), credential)));
                    }
                    return Ok(Resolution::Remote(image));
                }
                // A mirror can lack a part of the image, or answer with a login page.
                Ok(Err(error)) if endpoints.as_slice().iter().any(|other| !other.fallback) => {
                    failures.push(RegistryError {
                        kind: RegistryErrorKind::Other,
                        message: format!("{}: {error}", endpoint.url),
                    });
                    break;
                }
                Ok(resolution) => return resolution,
                Err(error) => {
                    tracing::debug!(image = %reference, error = error.message, "pull attempt failed");
                    let denied = error.kind == RegistryErrorKind::Denied;
                    if !failures.iter().any(|f| f.message == error.message) {
                        failures.push(error);
                    }
                    if !denied {
                        // Stop trying credentials for this endpoint, because other credentials would not fix this
                        // error.
                        break;
                    }
                }
            }
        }
    }
    Err(pull_error(reference, &failures))
}

/// Returns the credentials to try for one registry or mirror endpoint. A `None` entry means anonymous access. A pod's
/// pull secrets are sent only to the image's own registry, never to a mirror.
fn candidates(
    endpoint: &Endpoint,
    registries: &Registries,
    reference: &Reference,
    secrets: &PullSecrets,
) -> Vec<Option<Credential>> {
    let mut list: Vec<Option<Credential>> = Vec::new();
    if endpoint.namespace.is_none() {
        list.extend(secrets.matching(reference).into_iter().map(Some));
    }
    list.extend(registries.host(&endpoint.host).credential.map(Some));
    if list.is_empty() || endpoint.namespace.is_none() {
        list.push(None);
    }
    list
}

/// Combines the failures of all endpoints into one error. The last failure, which comes from the upstream registry
/// rather than a mirror, determines the error kind.
fn pull_error(reference: &Reference, failures: &[RegistryError]) -> ImageError {
    let cause = failures
        .iter()
        .map(|f| f.message.as_str())
        .collect::<Vec<_>>()
        .join("; ");
    let reference = reference.to_string();
    let kind = |kind| failures.last().is_some_and(|f| f.kind == kind);
    if kind(RegistryErrorKind::NotFound) {
        ImageError::NotFound { reference, cause }
    } else if kind(RegistryErrorKind::Denied) {
        ImageError::Denied { reference, cause }
    } else {
        ImageError::Pull {
            reference,
            cause,
            disk_full: failures
                .iter()
                .any(|failure| failure.kind == RegistryErrorKind::DiskFull),
        }
    }
}

async fn read(
    session: Session,
    bytes: Vec<u8>,
    reference: &Reference,
) -> Result<RemoteImage, ImageError> {
    let name = reference.to_string();
    let top_level_digest = digest::of(&bytes);
    if let Some(expected_digest) = &reference.digest {
        digest::compare(
            &format!("manifest of {name}"),
            &top_level_digest,
            expected_digest,
        )?;
    }

    let failed = |e: RegistryError| pull_error(reference, &[e]);
    let (manifest, manifest_bytes) = match manifest::parse(&bytes, &name)? {
        Document::Manifest(manifest) => (manifest, bytes),
        Document::Index(list) => {
            let entry = manifest::select_platform(&list, &name)?;
            let (bytes, _) = session.manifest(&entry.digest).await.map_err(failed)?;
            digest::verify(&format!("manifest of {name}"), &bytes, &entry.digest)?;
            (manifest::read(&bytes, &name)?, bytes)
        }
    };
    let config_bytes = session
        .blob(&manifest.config.digest, MAX_CONFIG_BYTES)
        .await
        .map_err(failed)?;
    let config = parse_config(&config_bytes, &manifest, &name)?;
    Ok(RemoteImage {
        session,
        fallbacks: Vec::new(),
        digest: top_level_digest,
        manifest,
        manifest_bytes,
        config,
        config_bytes,
    })
}

/// Parses the image config and checks that it lists as many layers as the manifest.
pub(crate) fn parse_config(
    bytes: &[u8],
    manifest: &Manifest,
    reference: &str,
) -> Result<ConfigFile, ImageError> {
    let invalid = |cause: String| ImageError::InvalidImage {
        reference: reference.to_string(),
        cause,
    };
    let config: ConfigFile =
        serde_json::from_slice(bytes).map_err(|e| invalid(format!("invalid image config: {e}")))?;
    if config.rootfs.diff_ids.len() != manifest.layers.len() {
        return Err(invalid(format!(
            "the image config lists {} layers, but the manifest lists {}",
            config.rootfs.diff_ids.len(),
            manifest.layers.len()
        )));
    }
    if let Some(invalid_digest) = config
        .rootfs
        .diff_ids
        .iter()
        .find(|d| !crate::reference::is_digest(d))
    {
        return Err(invalid(format!(
            "unsupported layer digest {invalid_digest:?}"
        )));
    }
    Ok(config)
}

impl RemoteImage {
    /// Downloads a layer from the first endpoint that delivers it intact.
    async fn download(
        &self,
        registries: &Registries,
        layer: &Descriptor,
        target: &std::path::Path,
        progress: &PullProgress,
    ) -> Result<(), Vec<RegistryError>> {
        // Bytes that are downloaded again count only once.
        let mut high_water = 0;
        let mut reached = |bytes: u64| {
            progress.advance(bytes.saturating_sub(high_water));
            high_water = high_water.max(bytes);
        };
        let mut failures = Vec::new();
        let mut fallbacks = self.fallbacks.iter();
        let mut result = self.session.download(layer, target, &mut reached).await;
        while let Err(error) = result {
            failures.push(error);
            let Some((endpoint, credential)) = fallbacks.next().cloned() else {
                return Err(failures);
            };
            result = match Session::new(endpoint, registries, credential) {
                Ok(session) => session.download(layer, target, &mut reached).await,
                Err(error) => Err(error),
            };
        }
        Ok(())
    }

    /// Returns the credential that the registry accepted.
    pub fn credential(&self) -> Option<&Credential> {
        self.session.credential.as_ref()
    }

    /// Returns the image ID, which is the digest of the image config.
    pub fn id(&self) -> &str {
        &self.manifest.config.digest
    }
}

/// Downloads and unpacks every layer that is not in the store.
pub(crate) async fn fetch_layers(
    store: &Arc<Inner>,
    remote: RemoteImage,
    reference: &Reference,
    progress: &PullProgress,
) -> Result<(), ImageError> {
    let mut total = 0u64;
    let mut missing = 0u64;
    for (layer, diff_id) in remote
        .manifest
        .layers
        .iter()
        .zip(&remote.config.rootfs.diff_ids)
    {
        total = total.saturating_add(layer.size);
        if store.layers.size_bytes(diff_id).is_none() {
            missing = missing.saturating_add(layer.size);
        }
    }

    // Check the free disk space before downloading. Failing early is better than filling the disk that running pods
    // also use.
    let disk = rustix::fs::statvfs(&store.root)
        .ok()
        .filter(|stats| stats.f_blocks > 0);
    let free = disk.map_or(u64::MAX, |stats| {
        stats.f_bfree.saturating_mul(stats.f_frsize)
    });
    if missing > free {
        return Err(ImageError::Pull {
            reference: reference.to_string(),
            cause: format!(
                "the image is too large: its layers need {missing} bytes, but only {free} are free at {}",
                store.root.display()
            ),
            disk_full: false,
        });
    }

    progress.begin(total);
    let remote = Arc::new(remote);
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_DOWNLOADS));
    // Dropping this future drops the `JoinSet`, which aborts the downloads in progress.
    let mut tasks = JoinSet::new();
    for (descriptor, diff_id) in remote
        .manifest
        .layers
        .clone()
        .into_iter()
        .zip(remote.config.rootfs.diff_ids.clone())
    {
        let remote = remote.clone();
        let store = store.clone();
        let permits = permits.clone();
        let reference = reference.clone();
        let progress = progress.clone();
        tasks.spawn(async move {
            // The semaphore is never closed, so this cannot fail.
            let _permit = permits.acquire().await;
            fetch_layer(
                &remote,
                &store,
                &descriptor,
                &diff_id,
                &reference,
                &progress,
            )
            .await
        });
    }

    while let Some(result) = tasks.join_next().await {
        result.map_err(|e| ImageError::Pull {
            reference: reference.to_string(),
            cause: e.to_string(),
            disk_full: false,
        })??;
    }
    Ok(())
}

async fn fetch_layer(
    remote: &RemoteImage,
    store: &Arc<Inner>,
    descriptor: &Descriptor,
    diff_id: &str,
    reference: &Reference,
    progress: &PullProgress,
) -> Result<(), ImageError> {
    let layers = &store.layers;
    let layer_lock = layers.lock_for(diff_id).lock_owned().await;
    let has_blob = |blobs: &Blobs| blobs.has(&descriptor.digest);
    if layers.size_bytes(diff_id).is_some() && store.blobs.as_ref().is_none_or(has_blob) {
        progress.advance(descriptor.size);
        return Ok(());
    }

    let blob = TemporaryFile(layers.temporary("blob"));
    remote
        .download(&store.registries, descriptor, &blob.0, progress)
        .await
        .map_err(|failures| pull_error(reference, &failures))?;

    let store = store.clone();
    let diff_id = diff_id.to_string();
    let digest = descriptor.digest.clone();
    let reference = reference.to_string();
    tokio::task::spawn_blocking(move || {
        // Move the lock of the layer being unpacked into the blocking task. That task keeps running if the image pull
        // is cancelled, and the layer must stay locked until the task ends.
        let _layer_lock = layer_lock;
        if store.layers.size_bytes(&diff_id).is_none() {
            let file = File::open(&blob.0).map_err(|e| ImageError::io("open", &blob.0, e))?;
            store.layers.unpack(file, &diff_id)?;
        }
        match &store.blobs {
            Some(blobs) => blobs.commit(&blob.0, &digest),
            None => Ok(()),
        }
    })
    .await
    .unwrap_or_else(|e| {
        Err(ImageError::Pull {
            reference,
            cause: e.to_string(),
            disk_full: false,
        })
    })
}

struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // Ignore a failure to remove the temporary file. Either it was already moved into the blob store, or it will be
        // removed at the next startup.
        let _ = fs::remove_file(&self.0);
    }
}
