//! Exports images as a tar archive in OCI image layout, with a `manifest.json` so that any version of `docker load` can
//! read it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};

use serde_json::json;
use tar::{EntryType, Header};

use crate::blobs::Blobs;
use crate::error::ImageError;
use crate::manifest::{self, Descriptor, INDEX_TYPE, MANIFEST_TYPE};
use crate::reference::Reference;
use crate::store::{ImageStore, key};

/// The two OCI index annotations that name an exported image. The first holds the full image name, which containerd and
/// Docker read. The second holds only the tag, which other tools read.
const NAME_ANNOTATIONS: [&str; 2] = [
    "io.containerd.image.name",
    "org.opencontainers.image.ref.name",
];

impl ImageStore {
    /// Writes the images named by `references` to `target` as a tar archive, and records those names in the archive.
    /// The output is reproducible.
    pub fn export(&self, references: &[String], target: impl Write) -> Result<(), ImageError> {
        let mut archive = tar::Builder::new(target);
        let mut written = BTreeSet::new();
        let mut index = Vec::new();
        let mut docker = Vec::new();
        for reference in references {
            let image = self.get(reference)?.ok_or_else(|| ImageError::Absent {
                reference: reference.clone(),
            })?;
            let incomplete = || ImageError::Incomplete {
                reference: reference.clone(),
            };
            let blobs = self.inner.blobs.as_ref().ok_or_else(incomplete)?;
            let digest = self.find(&image.id)?.manifest.ok_or_else(incomplete)?;
            let bytes = blobs.read(&digest)?;
            let manifest = manifest::read(&bytes, reference)?;

            // An image that is referenced by ID is exported without a name.
            let name = match *reference == image.id {
                true => None,
                false => Some(Reference::parse(reference)?),
            };
            let mut annotations = BTreeMap::new();
            if let Some(name) = &name {
                let tag = name.tag.clone().unwrap_or_else(|| "latest".to_owned());
                annotations.extend([
                    (NAME_ANNOTATIONS[0].to_owned(), key(name)),
                    (NAME_ANNOTATIONS[1].to_owned(), tag),
                ]);
            }

            index.push(Descriptor {
                media_type: MANIFEST_TYPE.to_owned(),
                digest: digest.clone(),
                size: bytes.len() as u64,
                platform: None,
                annotations,
            });

            let layers = manifest.layers.iter().map(|layer| blob_path(&layer.digest));
            docker.push(json!({
                "Config": blob_path(&manifest.config.digest),
                "RepoTags": name.iter().map(key).collect::<Vec<_>>(),
                "Layers": layers.collect::<Vec<_>>(),
            }));

            let all = manifest.layers.iter().map(|layer| &layer.digest);
            for digest in all.chain([&manifest.config.digest, &digest]) {
                if written.insert(digest.clone()) {
                    blob(&mut archive, blobs, digest)?;
                }
            }
        }

        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": index});
        for (name, document) in [
            ("index.json", index),
            ("manifest.json", docker.into()),
            ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
        ] {
            let text = document.to_string();
            put(&mut archive, name, text.len() as u64, text.as_bytes()).map_err(failed)?;
        }
        let mut target = archive.into_inner().map_err(failed)?;
        target.flush().map_err(failed)
    }
}

fn failed(cause: io::Error) -> ImageError {
    ImageError::io("write", "the archive", cause)
}

fn blob_path(digest: &str) -> String {
    format!("blobs/{}", digest.replace(':', "/"))
}

fn blob(
    archive: &mut tar::Builder<impl Write>,
    blobs: &Blobs,
    digest: &str,
) -> Result<(), ImageError> {
    let path = blobs.path(digest);
    let read_error = |e: io::Error| ImageError::io("read", &path, e);
    let file = File::open(&path).map_err(read_error)?;
    let size = file.metadata().map_err(read_error)?.len();
    put(archive, &blob_path(digest), size, file).map_err(failed)
}

fn put(
    archive: &mut tar::Builder<impl Write>,
    name: &str,
    size: u64,
    content: impl io::Read,
) -> io::Result<()> {
    let mut header = Header::new_ustar();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(size);
    archive.append_data(&mut header, name, content)
}
