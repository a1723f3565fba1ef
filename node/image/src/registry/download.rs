//! Layer downloads. An interrupted download resumes with a `Range` request.

use std::io::{Sink, Write};
use std::path::Path;

use reqwest::StatusCode;
use reqwest::header::{CONTENT_RANGE, RANGE};
use tokio::io::AsyncWriteExt;

use super::{INITIAL_BACKOFF, MAX_ATTEMPTS, RegistryError, RegistryErrorKind, Session};
use crate::digest::{self, Hashing};
use crate::manifest::Descriptor;

impl Session {
    /// Downloads a blob to a file and verifies its digest. Reports each new size of the file to `reached`.
    pub async fn download(
        &self,
        blob: &Descriptor,
        target: &Path,
        reached: &mut impl FnMut(u64),
    ) -> Result<(), RegistryError> {
        let mut file = tokio::fs::File::create(target)
            .await
            .map_err(|e| self.unwritable(&e))?;
        let mut hash = Hashing::new(std::io::sink());
        let mut failures = 0;
        while hash.bytes < blob.size {
            let before = hash.bytes;
            let Err(error) = self
                .download_rest(blob, &mut file, &mut hash, reached)
                .await
            else {
                break;
            };
            failures = if hash.bytes > before { 0 } else { failures + 1 };
            if !error.is_retryable() || failures == MAX_ATTEMPTS {
                return Err(error);
            }
            tracing::debug!(
                blob = blob.digest,
                error = error.message,
                "resuming a blob download"
            );
            tokio::time::sleep(INITIAL_BACKOFF * failures).await;
        }

        file.flush().await.map_err(|e| self.unwritable(&e))?;
        digest::compare(
            &format!("blob of {}", self.endpoint.url),
            &hash.digest(),
            &blob.digest,
        )
        .map_err(|e| self.other(e.to_string()))
    }

    async fn download_rest(
        &self,
        blob: &Descriptor,
        file: &mut tokio::fs::File,
        hash: &mut Hashing<Sink>,
        reached: &mut impl FnMut(u64),
    ) -> Result<(), RegistryError> {
        let url = self.url("blobs", &blob.digest)?;
        let offset = hash.bytes;
        let size = blob.size;
        let invalid = |cause: String| {
            self.other(format!(
                "{}: blob {} {cause}",
                self.endpoint.url, blob.digest
            ))
        };
        let response = self.send_authenticated(|client| match offset {
            0 => client.get(url.clone()),
            _ => client
                .get(url.clone())
                .header(RANGE, format!("bytes={offset}-")),
        });

        let mut response = self.require_success(response.await?).await?;
        // A server that ignores `Range` sends the whole blob again.
        let mut known_bytes = offset;
        if response.status() == StatusCode::PARTIAL_CONTENT {
            let range = response.headers().get(CONTENT_RANGE);
            if !range.is_some_and(|range| {
                range
                    .as_bytes()
                    .starts_with(format!("bytes {offset}-").as_bytes())
            }) {
                return Err(invalid(format!(
                    "does not resume at the requested offset {offset}"
                )));
            }
            known_bytes = 0;
        }

        let has_length = response.content_length().is_some();
        while let Some(chunk) = response.chunk().await.map_err(|e| self.network(&e))? {
            let (known, new) = chunk.split_at(known_bytes.min(chunk.len() as u64) as usize);
            known_bytes -= known.len() as u64;
            // Writing to a sink cannot fail.
            let _ = hash.write_all(new);
            if hash.bytes > size {
                return Err(invalid(format!(
                    "is longer than the {size} bytes declared in the manifest"
                )));
            }
            file.write_all(new).await.map_err(|e| self.unwritable(&e))?;
            reached(hash.bytes);
        }

        if hash.bytes < size {
            let mut error = invalid(format!(
                "ends after {} of the {size} bytes declared in the manifest",
                hash.bytes
            ));
            // Without a length, a broken connection looks like the end of the body.
            if !has_length || response.status() == StatusCode::PARTIAL_CONTENT {
                error.kind = RegistryErrorKind::Transient;
            }
            return Err(error);
        }
        Ok(())
    }

    fn unwritable(&self, error: &std::io::Error) -> RegistryError {
        let kind = match error.kind() {
            std::io::ErrorKind::StorageFull => RegistryErrorKind::DiskFull,
            _ => RegistryErrorKind::Other,
        };
        RegistryError {
            kind,
            message: format!("failed to write a layer to the image store: {error}"),
        }
    }
}
