//! The local image store. The node agent and the `trireme image` commands use it to pull, import, list and
//! garbage-collect images.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::archive;
use crate::blobs::Blobs;
use crate::config::{ConfigFile, ImageConfig};
use crate::credentials::PullSecrets;
use crate::digest;
use crate::error::ImageError;
use crate::index::{Index, IndexFile, Name, Record};
use crate::layer::Layers;
use crate::pull::{self, PullProgress, Resolution};
use crate::reference::Reference;
use crate::registries::Registries;
use crate::staging::StagingDir;

/// An image in the local store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Image {
    /// Digest of the image config, which identifies the image regardless of its names.
    pub id: String,
    /// All of the image's normalized local names, tags first.
    pub references: Vec<String>,
    /// The manifest reference `registry/repository@sha256:...`, as reported in a container status's `imageID`. For an
    /// imported image it equals `id`.
    pub digest_reference: String,
    /// Layer directories, base layer first.
    pub layers: Vec<PathBuf>,
    pub config: ImageConfig,
    /// Total size of the unpacked layers.
    pub size_bytes: u64,
}

/// Handle to an image store. It is cheap to clone, and several processes can open the same store.
#[derive(Clone)]
pub struct ImageStore {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub root: PathBuf,
    pub registries: Registries,
    pub layers: Arc<Layers>,
    /// The blob store. It is present only in image stores that build, push and export images.
    pub blobs: Option<Blobs>,
    index: IndexFile,
}

const TEMPORARY_DIR: &str = "unfinished";
/// Maximum number of pull attempts. A pull is retried if another process removes the image's layers while the pull is
/// in progress. Even one retry is rare.
const MAX_PULL_ATTEMPTS: u32 = 3;

impl ImageStore {
    /// Opens or creates a store, and removes the leftovers of interrupted pulls.
    pub fn open<'a>(
        root: &'a Path,
        registries: Registries,
    ) -> BoxFuture<'a, Result<Self, ImageError>> {
        Box::pin(async move { Self::open_with(root, registries, false) })
    }

    /// Opens or creates an image store that also keeps each image's original manifest, config and compressed layers
    /// (blobs). Blobs are needed to push an image, export it, or build on it.
    pub fn open_with_blobs<'a>(
        root: &'a Path,
        registries: Registries,
    ) -> BoxFuture<'a, Result<Self, ImageError>> {
        Box::pin(async move { Self::open_with(root, registries, true) })
    }

    fn open_with(
        root: &Path,
        registries: Registries,
        retain_blobs: bool,
    ) -> Result<Self, ImageError> {
        let unfinished = root.join(TEMPORARY_DIR);
        let staging = StagingDir::abandoned(&unfinished)
            .map(drop)
            .and_then(|()| StagingDir::new(&unfinished))
            .map_err(|e| ImageError::io("prepare", &unfinished, e))?;
        let layers = Layers::open(root.join("layers"), staging)?;
        let blobs = retain_blobs
            .then(|| Blobs::open(root.join("blobs")))
            .transpose()?;
        let index = IndexFile::new(root);
        index.read(&layers).map(drop)?;
        Ok(ImageStore {
            inner: Arc::new(Inner {
                root: root.to_path_buf(),
                registries,
                layers: Arc::new(layers),
                blobs,
                index,
            }),
        })
    }

    /// Looks up a local image by reference or ID. A tag resolves to the image that was last pulled for it.
    pub fn get(&self, reference: &str) -> Result<Option<Image>, ImageError> {
        let index = self.index()?;
        if index.images.contains_key(reference) {
            return Ok(self.image(&index, reference, None));
        }
        let parsed = Reference::parse(reference)?;
        let name = index.names.get(&key(&parsed));
        Ok(name.and_then(|n| self.image(&index, &n.id, Some(&n.digest_reference))))
    }

    /// Returns true if a pod with these pull secrets may use a local image without asking its registry.
    pub fn may_use(&self, image: &Image, reference: &str, secrets: &PullSecrets) -> bool {
        let Ok(record) = self.find(&image.id) else {
            return false;
        };
        record.access.is_open()
            || Reference::parse(reference)
                .is_ok_and(|reference| record.access.allows(&image.id, &reference, secrets))
    }

    /// Adds the credentials of the node's credential providers. A pull does this itself if the caller has not.
    pub fn add_provider_credentials<'a>(
        &'a self,
        reference: &'a str,
        secrets: &'a mut PullSecrets,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Ok(reference) = Reference::parse(reference) {
                let providers = &self.inner.registries.providers;
                providers.add_credentials(&reference, secrets).await;
            }
        })
    }

    /// Pulls an image from its registry or mirrors. It always resolves the reference again, but downloads only missing
    /// layers.
    pub fn pull<'a>(
        &'a self,
        reference: &'a str,
        secrets: &'a PullSecrets,
    ) -> BoxFuture<'a, Result<Image, ImageError>> {
        self.pull_with_progress(reference, secrets, PullProgress::default())
    }

    /// Pulls an image like `pull` and reports the download progress.
    pub fn pull_with_progress<'a>(
        &'a self,
        reference: &'a str,
        secrets: &'a PullSecrets,
        progress: PullProgress,
    ) -> BoxFuture<'a, Result<Image, ImageError>> {
        Box::pin(async move {
            let parsed = Reference::parse(reference)?;
            let _guard = self
                .inner
                .blobs
                .as_ref()
                .map(Blobs::lock_shared)
                .transpose()?;
            let mut secrets = secrets.clone();
            self.add_provider_credentials(reference, &mut secrets).await;
            let problems = secrets.provider_failures.clone().unwrap_or_default();
            let mut attempts = 1;
            loop {
                match self.pull_once(&parsed, &secrets, &progress).await {
                    Err(ImageError::Denied { reference, cause }) => {
                        return Err(ImageError::Denied {
                            reference,
                            cause: [vec![cause], problems].concat().join("; "),
                        });
                    }
                    Err(ImageError::LayerRemoved { .. }) if attempts < MAX_PULL_ATTEMPTS => {
                        attempts += 1
                    }
                    result => return result,
                }
            }
        })
    }

    async fn pull_once(
        &self,
        parsed: &Reference,
        secrets: &PullSecrets,
        progress: &PullProgress,
    ) -> Result<Image, ImageError> {
        // A store that retains blobs may list an image even though some of the image's blobs are missing. In such a
        // store, never treat the local image as up to date, so that the pull fetches the missing blobs.
        let local = self
            .get(&key(parsed))?
            .filter(|_| self.inner.blobs.is_none());
        let found = match pull::resolve(&self.inner.registries, parsed, secrets, local.as_ref())
            .await?
        {
            Resolution::UpToDate { image, credential } => {
                let access = Access::after_pull(&image.id, parsed, secrets, credential.as_ref());
                self.grant(&image.id, access)?;
                return Ok(*image);
            }
            Resolution::Remote(found) => *found,
        };
        let id = found.id().to_string();
        let mut record = Record {
            config: found.config.image_config(),
            layers: found.config.rootfs.diff_ids.clone(),
            kept: false,
            manifest: None,
            access: Access::after_pull(&id, parsed, secrets, found.credential()),
        };

        let by_digest = Reference {
            tag: None,
            digest: Some(found.digest.clone()),
            ..parsed.clone()
        };
        let digest_reference = by_digest.to_string();
        let _pin = self.inner.layers.pin(&record.layers);
        if let Some(blobs) = &self.inner.blobs {
            let temporary = self.inner.layers.temporary("document");
            blobs.put(&found.config_bytes, &temporary)?;
            record.manifest = Some(blobs.put(&found.manifest_bytes, &temporary)?);
        }

        pull::fetch_layers(&self.inner, found, parsed, progress).await?;
        self.record(
            &id,
            record,
            &[key(parsed), key(&by_digest)],
            &digest_reference,
        )
    }

    /// Imports a single-layer image from an uncompressed tar archive and names it `reference`. An older image with that
    /// name loses the name. If the older image has no other name, garbage collection (`collect`) removes it once no
    /// container uses it.
    pub fn import_builtin<'a>(
        &'a self,
        reference: &'a str,
        config: &'a ImageConfig,
        layer_tar: Vec<u8>,
    ) -> BoxFuture<'a, Result<Image, ImageError>> {
        Box::pin(async move {
            let parsed = Reference::parse(reference)?;
            let diff_id = digest::of(&layer_tar);
            let file = ConfigFile::from_image_config(config, vec![diff_id.clone()]);
            let bytes = serde_json::to_vec(&file).map_err(|e| ImageError::InvalidImage {
                reference: reference.to_string(),
                cause: e.to_string(),
            })?;
            let id = digest::of(&bytes);
            let record = Record {
                config: config.clone(),
                layers: vec![diff_id.clone()],
                kept: true,
                manifest: None,
                access: Access::Open,
            };
            let _pin = self.inner.layers.pin(&record.layers);
            let layer_lock = self.inner.layers.lock_for(&diff_id).lock_owned().await;
            if self.inner.layers.size_bytes(&diff_id).is_none() {
                let layers = self.inner.layers.clone();
                blocking(reference, move || {
                    let _guard = layer_lock;
                    layers.unpack(layer_tar.as_slice(), &diff_id).map(drop)
                })
                .await?;
            }
            self.record(&id, record, &[key(&parsed)], &id)
        })
    }

    /// Imports a `docker save` or OCI layout tar archive, which may be compressed, and returns its images. If `name` is
    /// set, the archive must contain a single image, which gets that name.
    pub fn import_archive<'a>(
        &'a self,
        archive: &'a Path,
        name: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Image>, ImageError>> {
        Box::pin(async move {
            let _guard = self
                .inner
                .blobs
                .as_ref()
                .map(Blobs::lock_shared)
                .transpose()?;
            let inner = self.inner.clone();
            let path = archive.to_path_buf();
            let display_name = archive.display().to_string();
            let requested_name = name.map(Reference::parse).transpose()?;
            let imported = blocking(&display_name, move || {
                archive::import(&inner, &path, requested_name.as_ref())
            })
            .await?;
            let mut images = Vec::new();
            for image in imported {
                let names: Vec<String> = image.names.iter().map(key).collect();
                let record = Record {
                    config: image.config.image_config(),
                    layers: image.config.rootfs.diff_ids,
                    kept: true,
                    manifest: image.manifest,
                    access: Access::Open,
                };
                images.push(self.record(&image.id, record, &names, &image.id)?);
            }
            Ok(images)
        })
    }

    /// Adds an image, with all of its tags, from another store on this host. The image's files are hard-linked instead
    /// of copied.
    pub fn share<'a>(
        &'a self,
        other: &'a ImageStore,
        reference: &'a str,
    ) -> BoxFuture<'a, Result<Image, ImageError>> {
        Box::pin(async move {
            let image = other.get(reference)?.ok_or_else(|| ImageError::Absent {
                reference: reference.to_string(),
            })?;
            let names: Vec<String> = image
                .references
                .iter()
                .filter(|name| !name.contains('@'))
                .cloned()
                .collect();
            let record = other.find(&image.id)?;
            let own = self.inner.layers.clone();
            let from = other.inner.layers.clone();
            let _pin = self.inner.layers.pin(&record.layers);
            let layers = record.layers.clone();
            blocking(reference, move || {
                layers.iter().try_for_each(|layer| own.share(&from, layer))
            })
            .await?;
            let record = Record {
                kept: true,
                manifest: None,
                ..record
            };
            self.record(&image.id, record, &names, &image.digest_reference)
        })
    }

    /// Returns all local images, sorted by name.
    pub fn list(&self) -> Result<Vec<Image>, ImageError> {
        let index = self.index()?;
        let mut list: Vec<Image> = index
            .images
            .keys()
            .filter_map(|id| self.image(&index, id, None))
            .collect();
        list.sort_by(|a, b| (&a.references, &a.id).cmp(&(&b.references, &b.id)));
        Ok(list)
    }

    /// Removes one image name from the store. If `reference` is an image ID, removes all names of that image. Unused
    /// layers stay on disk until the next garbage collection (`collect`).
    pub fn remove(&self, reference: &str) -> Result<(), ImageError> {
        let absent = || ImageError::Absent {
            reference: reference.to_string(),
        };
        self.change(|index| {
            let id = if index.images.contains_key(reference) {
                index.names.retain(|_, n| n.id != reference);
                reference.to_string()
            } else {
                let name = key(&Reference::parse(reference)?);
                let removed = index.names.remove(&name).ok_or_else(absent)?;
                let others_tagged = index
                    .names
                    .iter()
                    .any(|(n, v)| v.id == removed.id && !n.contains('@'));
                if !others_tagged {
                    // When an image's last tag is removed, its remaining digest references are removed too.
                    index.names.retain(|_, n| n.id != removed.id);
                }
                removed.id
            };
            if !index.is_named(&id) {
                index.images.remove(&id);
            }
            Ok(())
        })
    }

    /// Garbage-collects unused images and layers, and returns the number of bytes freed. An image is kept if `used`
    /// contains its name or ID, or if it was imported manually. A layer is kept if it belongs to a remaining image, or
    /// if its directory is in `used_layers` because a container still uses it.
    pub fn collect<'a>(
        &'a self,
        used: &'a BTreeSet<String>,
        used_layers: &'a BTreeSet<PathBuf>,
    ) -> BoxFuture<'a, Result<u64, ImageError>> {
        Box::pin(async move {
            let mut used_ids: BTreeSet<String> = used.clone();
            for name in used {
                if let Ok(Some(image)) = self.get(name) {
                    used_ids.insert(image.id);
                }
            }
            let keep =
                move |_: &Index, id: &str, record: &Record| record.kept || used_ids.contains(id);
            self.sweep(keep, used_layers.clone()).await
        })
    }

    /// Frees disk space in the image store and returns the number of bytes freed. It removes untagged images, except
    /// those whose IDs are in `used`. It then removes the layers and blobs that no image refers to, and stale build
    /// cache entries.
    pub fn prune<'a>(
        &'a self,
        used: &'a BTreeSet<String>,
        used_layers: &'a BTreeSet<PathBuf>,
    ) -> BoxFuture<'a, Result<u64, ImageError>> {
        Box::pin(async move {
            let lock = self.inner.blobs.as_ref().map(Blobs::try_lock_exclusive);
            let _lock = lock.transpose()?;
            let used = used.clone();
            let keep =
                move |index: &Index, id: &str, _: &Record| index.is_named(id) || used.contains(id);
            let mut freed = self.sweep(keep, used_layers.clone()).await?;
            if let Some(blobs) = &self.inner.blobs {
                freed += blobs.sweep(&self.blobs_needed(blobs)?)?;
                crate::build::sweep_cache(&self.inner)?;
                freed += crate::build::prune_cache_mounts(&self.inner)?;
            }
            Ok(freed)
        })
    }

    /// Returns the digests of all blobs that local images refer to.
    fn blobs_needed(&self, blobs: &Blobs) -> Result<BTreeSet<String>, ImageError> {
        let manifests: Vec<String> = {
            let index = self.index()?;
            let records = index.images.values();
            records
                .filter_map(|record| record.manifest.clone())
                .collect()
        };
        let mut needed = BTreeSet::new();
        for digest in manifests {
            let manifest = crate::manifest::read(&blobs.read(&digest)?, &digest)?;
            needed.insert(manifest.config.digest);
            needed.extend(manifest.layers.into_iter().map(|layer| layer.digest));
            needed.insert(digest);
        }
        Ok(needed)
    }

    async fn sweep(
        &self,
        keep: impl Fn(&Index, &str, &Record) -> bool + Send + 'static,
        used_layers: BTreeSet<PathBuf>,
    ) -> Result<u64, ImageError> {
        let store = self.clone();
        blocking("garbage", move || {
            let layers = &store.inner.layers;
            // While the image index is locked, only move the unused layers to temporary paths. Their files are deleted
            // after the lock has been released.
            let trash = store.change(|index| {
                let retained_ids: BTreeSet<String> = index
                    .images
                    .iter()
                    .filter(|(id, record)| keep(index, id, record))
                    .map(|(id, _)| id.clone())
                    .collect();
                index.images.retain(|id, _| retained_ids.contains(id));
                index.names.retain(|_, n| retained_ids.contains(&n.id));
                let needed: BTreeSet<&String> =
                    index.images.values().flat_map(|r| &r.layers).collect();
                let mut trash = Vec::new();
                for digest in layers.list()? {
                    if !needed.contains(&digest) && !used_layers.contains(&layers.content(&digest))
                    {
                        trash.extend(layers.move_for_deletion(&digest)?);
                    }
                }
                Ok(trash)
            })?;
            let mut freed = 0;
            for (directory, bytes) in trash {
                fs::remove_dir_all(&directory)
                    .map_err(|e| ImageError::io("remove", &directory, e))?;
                freed += bytes;
            }
            Ok(freed)
        })
        .await
    }

    fn index(&self) -> Result<crate::index::IndexGuard<'_>, ImageError> {
        self.inner.index.read(&self.inner.layers)
    }

    /// Returns the index record of the image with this ID.
    pub(crate) fn find(&self, id: &str) -> Result<Record, ImageError> {
        let absent = || ImageError::Absent {
            reference: id.to_string(),
        };
        self.index()?.images.get(id).cloned().ok_or_else(absent)
    }

    fn image(&self, index: &Index, id: &str, digest_reference: Option<&str>) -> Option<Image> {
        let record = index.images.get(id)?;
        let mut references: Vec<String> = index
            .names
            .iter()
            .filter(|(_, n)| n.id == id)
            .map(|(name, _)| name.clone())
            .collect();
        references.sort_by_key(|r| (r.contains('@'), r.clone()));

        let digest_reference = digest_reference
            .map(str::to_string)
            .or_else(|| {
                index
                    .names
                    .values()
                    .find(|n| n.id == id)
                    .map(|n| n.digest_reference.clone())
            })
            .unwrap_or_else(|| id.to_string());
        let layers = &self.inner.layers;
        Some(Image {
            id: id.to_string(),
            references,
            digest_reference,
            layers: layers.stack(record.layers.iter()),
            config: record.config.clone(),
            size_bytes: record
                .layers
                .iter()
                .filter_map(|l| layers.size_bytes(l))
                .sum(),
        })
    }

    /// Adds an image to the store's index under `names`. If another image had one of these names and is left without
    /// any name, that image becomes eligible for garbage collection.
    pub(crate) fn record(
        &self,
        id: &str,
        record: Record,
        names: &[String],
        digest_reference: &str,
    ) -> Result<Image, ImageError> {
        let layers = &self.inner.layers;
        self.change(|index| {
            if let Some(missing) = record
                .layers
                .iter()
                .find(|layer| layers.size_bytes(layer).is_none())
            {
                return Err(ImageError::LayerRemoved {
                    layer: missing.clone(),
                });
            }
            let old = index.images.get(id);
            let mut access = old.map_or(&record.access, |old| &old.access).clone();
            access.extend(record.access);
            let record = Record {
                access,
                kept: record.kept || old.is_some_and(|r| r.kept),
                manifest: record
                    .manifest
                    .or_else(|| old.and_then(|r| r.manifest.clone())),
                ..record
            };
            index.images.insert(id.to_string(), record);
            for name in names {
                let name = name.clone();
                let entry = Name {
                    id: id.to_string(),
                    digest_reference: digest_reference.to_string(),
                };
                let before = index.names.insert(name, entry);
                if let Some(before) = before.filter(|before| !index.is_named(&before.id))
                    && let Some(old) = index.images.get_mut(&before.id)
                {
                    old.kept = false;
                }
            }
            Ok(())
        })?;

        let index = self.index()?;
        self.image(&index, id, Some(digest_reference))
            .ok_or_else(|| ImageError::Absent {
                reference: id.to_string(),
            })
    }

    /// Lets further pods use an image.
    fn grant(&self, id: &str, access: Access) -> Result<(), ImageError> {
        if self.find(id)?.access.is_open() {
            return Ok(());
        }
        self.change(|index| {
            if let Some(record) = index.images.get_mut(id) {
                record.access.extend(access);
            }
            Ok(())
        })
    }

    fn change<T>(
        &self,
        change: impl FnOnce(&mut Index) -> Result<T, ImageError>,
    ) -> Result<T, ImageError> {
        self.inner.index.change(&self.inner.layers, change)
    }
}

/// Returns the name under which the store's image index lists an image reference. If the reference has a digest, the
/// name omits the tag.
pub(crate) fn key(reference: &Reference) -> String {
    if reference.digest.is_some() {
        Reference {
            tag: None,
            ..reference.clone()
        }
        .to_string()
    } else {
        reference.to_string()
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    reference: &str,
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| {
        Err(ImageError::InvalidImage {
            reference: reference.to_string(),
            cause: e.to_string(),
        })
    })
}
