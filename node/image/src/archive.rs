//! Imports images from tar archives in `docker save` or OCI image layout format.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::config::ConfigFile;
use crate::digest;
use crate::error::ImageError;
use crate::layer::decompress;
use crate::manifest::{self, Descriptor, Document};
use crate::pull::parse_config;
use crate::reference::Reference;
use crate::store::Inner;
use crate::unpack;

/// Maximum size of a manifest, index or image config.
const MAX_DOCUMENT_BYTES: u64 = 8 * 1024 * 1024;
/// The annotation in which containerd's tools store the full image name.
const NAME_ANNOTATION: &str = "io.containerd.image.name";
const TAG_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// An image imported from an archive. Its layers are already unpacked.
pub(crate) struct Imported {
    pub id: String,
    pub names: Vec<Reference>,
    pub config: ConfigFile,
    /// Digest of the image's manifest. It is set only if the image store keeps the original manifests and compressed
    /// layers (blobs).
    pub manifest: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerEntry {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Vec<String>,
}

/// Imports every image of the archive.
pub(crate) fn import(
    store: &Inner,
    archive: &Path,
    name: Option<&Reference>,
) -> Result<Vec<Imported>, ImageError> {
    let extracted = ExtractedArchive::new(store, archive)?;
    // Many archives contain both an OCI index and a Docker `manifest.json`. Prefer the OCI index, which has more
    // information, unless the index lacks image names.
    let docker = extracted.document("manifest.json")?;
    if let Some(bytes) = extracted.document("index.json")?
        && (docker.is_none() || extracted.all_entries_named(&bytes)?)
    {
        return extracted.layout(&bytes, name);
    }
    match docker {
        Some(bytes) => extracted.docker(&bytes, name),
        None => Err(extracted.invalid("the archive contains neither manifest.json nor index.json")),
    }
}

/// Returns the full image name from an index entry's annotations. An annotation that contains only a tag is ignored.
fn annotated_name(entry: &Descriptor) -> Option<&String> {
    let annotation = |name| entry.annotations.get(name);
    annotation(NAME_ANNOTATION)
        .or_else(|| annotation(TAG_ANNOTATION).filter(|tag| tag.contains(['/', ':'])))
}

/// An archive extracted into a temporary directory, which is removed on drop.
struct ExtractedArchive<'a> {
    store: &'a Inner,
    root: PathBuf,
    display_name: String,
}

impl Drop for ExtractedArchive<'_> {
    fn drop(&mut self) {
        // Ignore a failure to remove the temporary directory. Leftover directories are removed at the next startup.
        let _ = fs::remove_dir_all(&self.root);
    }
}

impl<'a> ExtractedArchive<'a> {
    fn new(store: &'a Inner, archive: &Path) -> Result<Self, ImageError> {
        let file = File::open(archive).map_err(|e| ImageError::io("open", archive, e))?;
        let root = store.layers.temporary("archive");
        fs::create_dir_all(&root).map_err(|e| ImageError::io("create", &root, e))?;
        let extracted = ExtractedArchive {
            store,
            root,
            display_name: archive.display().to_string(),
        };
        let plain = decompress(file).map_err(|e| ImageError::io("read", archive, e))?;
        unpack::unpack(plain, &extracted.root, "archive")?;
        Ok(extracted)
    }

    fn invalid(&self, cause: impl std::fmt::Display) -> ImageError {
        ImageError::InvalidImage {
            reference: self.display_name.clone(),
            cause: cause.to_string(),
        }
    }

    /// Opens a file in the archive. Older `docker save` versions write symlinks, which are followed but cannot escape
    /// the archive.
    fn file(&self, name: &str) -> Result<File, ImageError> {
        match unpack::open_in_root(&self.root, name) {
            Ok(Some(file)) => Ok(file),
            Ok(None) => Err(self.invalid(format!("{name} is not a file"))),
            Err(e) => Err(self.invalid(format!("{name}: {e}"))),
        }
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        self.file(name)?
            .take(MAX_DOCUMENT_BYTES + 1)
            .read_to_end(&mut bytes)
            .map_err(|e| self.invalid(format!("{name}: {e}")))?;
        if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
            return Err(ImageError::TooLarge {
                what: format!("{name} of {}", self.display_name),
                limit: MAX_DOCUMENT_BYTES,
            });
        }
        Ok(bytes)
    }

    fn document(&self, name: &str) -> Result<Option<Vec<u8>>, ImageError> {
        match unpack::open_in_root(&self.root, name) {
            Ok(Some(_)) => self.read(name).map(Some),
            Ok(None) => Ok(None),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(self.invalid(format!("{name}: {e}"))),
        }
    }

    fn blob(&self, descriptor: &Descriptor) -> String {
        format!("blobs/{}", descriptor.digest.replace(':', "/"))
    }

    fn all_entries_named(&self, index: &[u8]) -> Result<bool, ImageError> {
        Ok(match manifest::parse(index, &self.display_name)? {
            Document::Index(list) => list.iter().all(|entry| annotated_name(entry).is_some()),
            Document::Manifest(_) => false,
        })
    }

    fn unpack_layer(&self, name: &str, diff_id: &str) -> Result<(), ImageError> {
        let layers = &self.store.layers;
        let lock = layers.lock_for(diff_id);
        let _guard = lock.blocking_lock();
        if layers.size_bytes(diff_id).is_none() {
            layers.unpack(self.file(name)?, diff_id)?;
        }
        Ok(())
    }

    /// Saves the image's config, layer blobs and manifest in the blob store, and returns the manifest digest. A
    /// manifest is generated if the archive has none. Returns `None` if the image store has no blob store.
    fn store_blobs(
        &self,
        config: &[u8],
        layers: &[String],
        manifest: Option<&[u8]>,
    ) -> Result<Option<String>, ImageError> {
        let Some(blobs) = &self.store.blobs else {
            return Ok(None);
        };
        let temporary = self.store.layers.temporary("blob");
        let mut stored = Vec::new();
        for name in layers {
            stored.push(blobs.store_layer(self.file(name)?, manifest.is_none(), &temporary)?);
        }
        blobs.put(config, &temporary)?;
        let Some(manifest) = manifest else {
            return blobs
                .put(&manifest::write(config, &stored), &temporary)
                .map(Some);
        };
        let declared = manifest::read(manifest, &self.display_name)?.layers;
        for (stored, declared) in stored.iter().zip(&declared) {
            digest::compare("layer blob", &stored.digest, &declared.digest)?;
        }
        blobs.put(manifest, &temporary).map(Some)
    }

    fn docker(&self, bytes: &[u8], name: Option<&Reference>) -> Result<Vec<Imported>, ImageError> {
        let entries: Vec<DockerEntry> = serde_json::from_slice(bytes)
            .map_err(|e| self.invalid(format!("manifest.json: {e}")))?;
        let mut images = Vec::new();
        for entry in &entries {
            let bytes = self.read(&entry.config)?;
            let config: ConfigFile = serde_json::from_slice(&bytes)
                .map_err(|e| self.invalid(format!("{}: {e}", entry.config)))?;
            if config.rootfs.diff_ids.len() != entry.layers.len() {
                return Err(self.invalid("the image config and the manifest list different layers"));
            }
            for (layer, diff_id) in entry.layers.iter().zip(&config.rootfs.diff_ids) {
                if !crate::reference::is_digest(diff_id) {
                    return Err(self.invalid(format!("unsupported layer digest {diff_id:?}")));
                }
                self.unpack_layer(layer, diff_id)?;
            }
            let manifest = self.store_blobs(&bytes, &entry.layers, None)?;
            let mut names = Vec::new();
            for tag in entry.repo_tags.iter().flatten() {
                names.push(Reference::parse(tag)?);
            }
            images.push(Imported {
                id: digest::of(&bytes),
                names: self.names(names, name, entries.len())?,
                config,
                manifest,
            });
        }
        Ok(images)
    }

    fn layout(&self, bytes: &[u8], name: Option<&Reference>) -> Result<Vec<Imported>, ImageError> {
        let Document::Index(list) = manifest::parse(bytes, &self.display_name)? else {
            return Err(self.invalid("index.json is not an image index"));
        };
        let distinct: BTreeSet<&String> = list.iter().map(|entry| &entry.digest).collect();
        let mut images: Vec<Imported> = Vec::new();
        for entry in &list {
            let manifest_bytes = self.manifest(entry)?;
            let manifest = manifest::read(&manifest_bytes, &self.display_name)?;
            let archive_names = annotated_name(entry)
                .map(|text| Reference::parse(text))
                .transpose()?;

            // If an earlier entry of the archive's index already imported this image, only add this entry's name to
            // that image.
            if let Some(existing) = images
                .iter_mut()
                .find(|image| image.id == manifest.config.digest)
            {
                existing
                    .names
                    .extend(archive_names.filter(|_| name.is_none()));
                continue;
            }

            let config_bytes = self.read(&self.blob(&manifest.config))?;
            digest::verify("configuration", &config_bytes, &manifest.config.digest)?;
            let config = parse_config(&config_bytes, &manifest, &self.display_name)?;
            let files: Vec<String> = manifest
                .layers
                .iter()
                .map(|layer| self.blob(layer))
                .collect();
            for (file, diff_id) in files.iter().zip(&config.rootfs.diff_ids) {
                self.unpack_layer(file, diff_id)?;
            }

            images.push(Imported {
                manifest: self.store_blobs(&config_bytes, &files, Some(&manifest_bytes))?,
                id: manifest.config.digest.clone(),
                names: self.names(archive_names.into_iter().collect(), name, distinct.len())?,
                config,
            });
        }
        Ok(images)
    }

    /// Returns the manifest that an entry of the archive's OCI index refers to. If the entry refers to another index,
    /// selects the manifest for this host's platform from that index.
    fn manifest(&self, entry: &Descriptor) -> Result<Vec<u8>, ImageError> {
        let read = |entry: &Descriptor| {
            let bytes = self.read(&self.blob(entry))?;
            digest::verify("manifest", &bytes, &entry.digest).map(|()| bytes)
        };
        let bytes = read(entry)?;
        match manifest::parse(&bytes, &self.display_name)? {
            Document::Manifest(_) => Ok(bytes),
            Document::Index(list) => read(&manifest::select_platform(&list, &self.display_name)?),
        }
    }

    /// Returns the names to give an imported image: the name that the user requested, or else the names recorded in the
    /// archive.
    fn names(
        &self,
        archive_names: Vec<Reference>,
        requested_name: Option<&Reference>,
        images: usize,
    ) -> Result<Vec<Reference>, ImageError> {
        match requested_name {
            Some(_) if images > 1 => Err(self.invalid(format!(
                "the archive contains {images} images, but an image name can only be specified for an archive with one image"
            ))),
            Some(requested_name) => Ok(vec![requested_name.clone()]),
            None if archive_names.is_empty() => {
                Err(self.invalid("the archive does not name the image; specify a name"))
            }
            None => Ok(archive_names),
        }
    }
}
