//! Image push to an OCI registry.

use std::io;

use futures_util::future::BoxFuture;
use trireme_external_client::Upload;

use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use reqwest::{Method, StatusCode, Url};

use crate::blobs::Blobs;
use crate::credentials::{Credential, PullSecrets};
use crate::error::ImageError;
use crate::manifest::{self, MANIFEST_TYPE};
use crate::reference::Reference;
use crate::registry::{RegistryError, RegistryErrorKind, Session};
use crate::store::ImageStore;

impl ImageStore {
    /// Pushes an image to the registry that `reference` names, and returns the manifest digest. Blobs that the registry
    /// already has are skipped.
    pub fn push<'a>(
        &'a self,
        reference: &'a str,
        secrets: &'a PullSecrets,
    ) -> BoxFuture<'a, Result<String, ImageError>> {
        Box::pin(async move {
            let parsed = Reference::parse(reference)?;
            let image = self.get(reference)?.ok_or_else(|| ImageError::Absent {
                reference: reference.to_string(),
            })?;
            let incomplete = || ImageError::Incomplete {
                reference: reference.to_string(),
            };
            let blobs = self.inner.blobs.as_ref().ok_or_else(incomplete)?;
            let digest = self.find(&image.id)?.manifest.ok_or_else(incomplete)?;
            let bytes = blobs.read(&digest)?;
            let manifest = manifest::read(&bytes, reference)?;
            let mut digests: Vec<&str> =
                manifest.layers.iter().map(|layer| &*layer.digest).collect();
            digests.push(&manifest.config.digest);
            let tag = parsed.tag.as_deref().unwrap_or(&digest);
            let mut failures: Vec<RegistryError> = Vec::new();
            // Push only to the image's own registry and skip its mirrors, which are used only for pulls. Mirror
            // endpoints have `namespace` set.
            let registries = &self.inner.registries;
            let endpoints = registries.endpoints(&parsed.registry, &parsed.repository);
            for endpoint in endpoints
                .into_iter()
                .filter(|endpoint| endpoint.namespace.is_none())
            {
                let reached = |f: &RegistryError| f.kind != RegistryErrorKind::Unreachable;
                if endpoint.fallback && failures.last().is_some_and(reached) {
                    continue;
                }
                let host = registries.host(&endpoint.host);
                let mut credentials: Vec<Option<Credential>> =
                    secrets.matching(&parsed).into_iter().map(Some).collect();
                credentials.extend(host.credential.clone().map(Some));
                credentials.push(None);
                for credential in credentials {
                    let sent = async {
                        let session = Session::new(endpoint.clone(), registries, credential)?;
                        for digest in &digests {
                            session.upload(blobs, digest).await?;
                        }
                        session
                            .put_manifest(&bytes, &manifest_type(&bytes), tag)
                            .await
                    };
                    match sent.await {
                        Ok(()) => return Ok(digest),
                        Err(error) => {
                            let denied = error.kind == RegistryErrorKind::Denied;
                            if !failures.iter().any(|f| f.message == error.message) {
                                failures.push(error);
                            }
                            if !denied {
                                break;
                            }
                        }
                    }
                }
            }
            let messages: Vec<&str> = failures
                .iter()
                .map(|failure| failure.message.as_str())
                .collect();
            let denied = failures
                .iter()
                .any(|failure| failure.kind == RegistryErrorKind::Denied);
            let hint = match denied {
                true => "; set the username and password under `configs` in the --registries file",
                false => "",
            };
            Err(ImageError::Push {
                reference: parsed.to_string(),
                cause: format!("{}{hint}", messages.join("; ")),
            })
        })
    }
}

/// Returns the manifest's `mediaType`. Older tools omit it, in which case the OCI type is assumed.
fn manifest_type(bytes: &[u8]) -> String {
    let document: serde_json::Value = serde_json::from_slice(bytes).unwrap_or_default();
    let declared_type = document["mediaType"].as_str();
    declared_type.unwrap_or(MANIFEST_TYPE).to_owned()
}

impl Session {
    async fn upload(&self, blobs: &Blobs, digest: &str) -> Result<(), RegistryError> {
        let blob_url = self.url("blobs", digest)?;
        let head_response = self
            .send_authenticated(|client| client.request(Method::HEAD, blob_url.clone()))
            .await?;
        match head_response.status() {
            status if status.is_success() => return Ok(()),
            StatusCode::NOT_FOUND => {}
            _ => return Err(self.response_error(head_response).await),
        }

        let start_url = self.url("blobs", "uploads/")?;
        let start_response = self
            .send_authenticated(|client| client.post(start_url.clone()).header(CONTENT_LENGTH, 0))
            .await?;
        let start_response = self.require_success(start_response).await?;
        let location = start_response
            .headers()
            .get(LOCATION)
            .and_then(|header| header.to_str().ok());
        let location = location.and_then(|location| start_url.join(location).ok());
        let mut location: Url = location.ok_or_else(|| {
            self.other("the registry did not return an upload location".to_string())
        })?;
        location.query_pairs_mut().append_pair("digest", digest);

        let path = blobs.path(digest);
        let disk = |e: io::Error| self.other(format!("failed to read {}: {e}", path.display()));
        let upload = Upload::open(&path).map_err(disk)?;
        let sending = self.send_authenticated(|_| {
            self.client
                .uploads
                .put(location.clone())
                .header(CONTENT_TYPE, "application/octet-stream")
                .header(CONTENT_LENGTH, upload.size_bytes)
                .body(upload.body())
        });
        let sent = upload
            .watch(sending)
            .await
            .map_err(|e| self.other(e.to_string()))??;
        self.require_success(sent).await.map(drop)
    }

    async fn put_manifest(
        &self,
        manifest: &[u8],
        kind: &str,
        tag: &str,
    ) -> Result<(), RegistryError> {
        let url = self.url("manifests", tag)?;
        let sent = self
            .send_authenticated(|client| {
                client
                    .put(url.clone())
                    .header(CONTENT_TYPE, kind)
                    .body(manifest.to_vec())
            })
            .await?;
        self.require_success(sent).await.map(drop)
    }
}
