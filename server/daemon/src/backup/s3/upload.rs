//! Uploads a file with `PutObject` or as a multipart upload, and verifies the object by reading it back.

use std::io;
use std::ops::Range;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use reqwest::{Method, StatusCode};
use sha2::{Digest, Sha256};
use trireme_http::Upload;

use super::TransferOptions;
use super::error::S3Error;
use super::signature::Header;
use super::transport::{Body, Reply, Request, Sha256Digest, Transport};
use super::xml;

/// S3's limit for the number of parts in a multipart upload.
const MAX_PARTS: u64 = 10_000;
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// Whether requests have `x-amz-checksum-*` headers. A bucket with Object Lock requires them, and some S3-compatible
/// servers reject them. The signature covers the SHA-256 hash of the body in both cases.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChecksumHeaders {
    Send,
    Omit,
}

/// The upload of one file as one object.
pub(super) struct Uploader<'a> {
    transport: &'a Transport,
    options: TransferOptions,
    key: String,
    content: Upload,
    digest: Sha256Digest,
}

impl<'a> Uploader<'a> {
    pub async fn open(
        transport: &'a Transport,
        options: TransferOptions,
        file: &Path,
        key: String,
    ) -> Result<Uploader<'a>, S3Error> {
        let content = Upload::open(file).map_err(S3Error::LocalFile)?;
        let digest = hash(&content).await?;
        Ok(Uploader {
            transport,
            options,
            key,
            content,
            digest,
        })
    }

    /// Sends the file. Only [`Uploader::verify`] shows whether the bucket has stored it.
    pub async fn send(&self) -> Result<(), S3Error> {
        match self.send_with(ChecksumHeaders::Send).await {
            Err(error) if may_reject_checksum_headers(&error) => {
                tracing::debug!(%error, "repeating an upload without checksum headers");
                self.send_with(ChecksumHeaders::Omit).await
            }
            result => result,
        }
    }

    /// Downloads the object and compares it with the file. An ETag or a checksum in a response would be cheaper, but it
    /// shows only what the responder received, and not that the object can be restored.
    pub async fn verify(&self) -> Result<(), S3Error> {
        let key = self.key.clone();
        let new_hash = || Ok(Sha256::new());
        let downloaded = self
            .transport
            .download(&self.key, self.content.size_bytes, new_hash)
            .await;

        match downloaded.map(|hash| Sha256Digest::from(hash.finalize())) {
            Ok(digest) if digest == self.digest => Ok(()),
            Ok(_) | Err(S3Error::ResponseTooLarge { .. }) => Err(S3Error::Mismatch { key }),
            Err(S3Error::Rejected {
                status: StatusCode::NOT_FOUND,
                ..
            }) => Err(S3Error::NotStored { key }),
            Err(cause) => Err(S3Error::Unreadable {
                key,
                cause: Box::new(cause),
            }),
        }
    }

    async fn send_with(&self, checksums: ChecksumHeaders) -> Result<(), S3Error> {
        if self.content.size_bytes <= self.options.multipart_threshold_bytes {
            let request = self.put_request(&self.content, self.digest, checksums);
            return self.transport.call(&request).await.map(drop);
        }

        let upload_id = self.create_multipart(checksums).await?;
        let sent = self.send_parts(&upload_id, checksums).await;
        if sent.is_err() {
            self.abort_multipart(&upload_id).await;
        }
        sent
    }

    fn put_request<'r>(
        &'r self,
        content: &'r Upload,
        digest: Sha256Digest,
        checksums: ChecksumHeaders,
    ) -> Request<'r> {
        let mut request = Request::new(Method::PUT, &self.key);
        request.body = Body::File { content, digest };
        if checksums == ChecksumHeaders::Send {
            let checksum = Header::new("x-amz-checksum-sha256", &STANDARD.encode(digest));
            request.headers.push(checksum);
        }
        request
    }

    /// Starts a multipart upload, and returns its ID.
    async fn create_multipart(&self, checksums: ChecksumHeaders) -> Result<String, S3Error> {
        let mut request = Request::new(Method::POST, &self.key);
        request.query.push(("uploads", ""));
        if checksums == ChecksumHeaders::Send {
            let algorithm = Header::new("x-amz-checksum-algorithm", "SHA256");
            request.headers.push(algorithm);
        }

        let reply = self.transport.call(&request).await?;
        parse_upload_id(&reply).ok_or_else(|| reply.unexpected("the ID of a multipart upload"))
    }

    /// Sends all parts, and completes the multipart upload.
    async fn send_parts(&self, upload_id: &str, checksums: ChecksumHeaders) -> Result<(), S3Error> {
        let ranges = part_ranges(self.content.size_bytes, self.options.part_bytes);
        let mut parts = String::new();
        for (index, range) in ranges.into_iter().enumerate() {
            parts += &self
                .send_part(upload_id, index + 1, range, checksums)
                .await?;
        }
        self.complete_multipart(upload_id, &parts).await
    }

    /// Sends one part, and returns its `Part` element for `CompleteMultipartUpload`.
    async fn send_part(
        &self,
        upload_id: &str,
        number: usize,
        range: Range<u64>,
        checksums: ChecksumHeaders,
    ) -> Result<String, S3Error> {
        let content = self.content.part(range);
        let digest = hash(&content).await?;
        let number = number.to_string();
        let mut request = self.put_request(&content, digest, checksums);
        request.query = vec![("partNumber", &number), ("uploadId", upload_id)];

        let reply = self.transport.call(&request).await?;
        let etag = reply
            .header("etag")
            .map(xml::escape)
            .ok_or_else(|| reply.unexpected("the ETag of a part"))?;
        let checksum = match checksums {
            ChecksumHeaders::Send => {
                format!(
                    "<ChecksumSHA256>{}</ChecksumSHA256>",
                    STANDARD.encode(digest)
                )
            }
            ChecksumHeaders::Omit => String::new(),
        };
        Ok(format!(
            "<Part>{checksum}<ETag>{etag}</ETag><PartNumber>{number}</PartNumber></Part>"
        ))
    }

    async fn complete_multipart(&self, upload_id: &str, parts: &str) -> Result<(), S3Error> {
        let document = format!(
            "<CompleteMultipartUpload xmlns=\"{NAMESPACE}\">{parts}</CompleteMultipartUpload>"
        );
        let mut request = Request::new(Method::POST, &self.key);
        request.query.push(("uploadId", upload_id));
        request.body = Body::Text(&document);

        let reply = match self.transport.call(&request).await {
            // An attempt whose response was lost may have completed the upload. Verification shows whether it did.
            Err(error) if error.code() == Some("NoSuchUpload") => return Ok(()),
            result => result?,
        };
        match xml::parse(&reply.body, "CompleteMultipartUploadResult") {
            Some(_) => Ok(()),
            None => Err(reply.unexpected("the result of a multipart upload")),
        }
    }

    /// Discards the parts of a failed upload, which the bucket would otherwise keep without listing them.
    async fn abort_multipart(&self, upload_id: &str) {
        let mut request = Request::new(Method::DELETE, &self.key);
        request.query.push(("uploadId", upload_id));
        if let Err(error) = self.transport.call(&request).await {
            tracing::warn!(%error, "failed to abort a multipart upload; its parts remain in the bucket");
        }
    }
}

/// Returns true for the errors with which S3-compatible servers reject a header that they do not implement.
fn may_reject_checksum_headers(error: &S3Error) -> bool {
    matches!(
        error.code(),
        Some("InvalidArgument" | "InvalidRequest" | "NotImplemented")
    )
}

fn parse_upload_id(reply: &Reply) -> Option<String> {
    let document = xml::parse(&reply.body, "InitiateMultipartUploadResult")?;
    xml::child_text(document.root_element(), "UploadId").map(str::to_owned)
}

/// Divides a file into parts of `part_bytes`, or into larger ones if there would be more than [`MAX_PARTS`].
fn part_ranges(file_bytes: u64, part_bytes: u64) -> Vec<Range<u64>> {
    let part_bytes = part_bytes.max(file_bytes.div_ceil(MAX_PARTS));
    (0..file_bytes.div_ceil(part_bytes))
        .map(|index| index * part_bytes..file_bytes.min((index + 1) * part_bytes))
        .collect()
}

async fn hash(content: &Upload) -> Result<Sha256Digest, S3Error> {
    let content = content.clone();
    let hashing = tokio::task::spawn_blocking(move || {
        let mut hash = Sha256::new();
        content.copy_to(&mut hash)?;
        Ok(hash.finalize().into())
    });
    let hashed = hashing
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)));
    hashed.map_err(S3Error::LocalFile)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_the_file_and_stay_within_the_limit() {
        assert_eq!(part_ranges(25, 10), [0..10, 10..20, 20..25]);
        assert_eq!(part_ranges(20, 10), [0..10, 10..20]);

        let ranges = part_ranges(5 << 40, 128 << 20);
        assert_eq!(ranges.len() as u64, MAX_PARTS);
        assert_eq!(ranges.last().unwrap().end, 5 << 40);
    }
}
