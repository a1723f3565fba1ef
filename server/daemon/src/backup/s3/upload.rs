//! Uploads a file with `PutObject` or as a multipart upload, and verifies the object.

use std::io;
use std::ops::Range;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use digest_io::IoWrapper;
use reqwest::{Method, StatusCode};
use sha2::{Digest, Sha256};
use trireme_external_client::Upload;

use super::TransferOptions;
use super::error::S3Error;
use super::list::Object;
use super::signature::Header;
use super::transport::{Body, Reply, Request, Sha256Digest, Transport};
use super::xml;

/// S3's limit for the number of parts in a multipart upload.
const MAX_PARTS: u64 = 10_000;
const CHECKSUM_HEADER: &str = "x-amz-checksum-sha256";
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// Whether requests have `x-amz-checksum-*` headers. A bucket with Object Lock requires them, and some S3-compatible
/// servers reject them. The signature covers the SHA-256 hash of the body in both cases.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChecksumHeaders {
    Send,
    Omit,
}

/// S3's server-side encryption of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// SSE-S3, with keys that S3 manages.
    Aes256,
    /// SSE-KMS, with the named key or the account's default key.
    Kms { key_id: Option<String> },
}

impl Encryption {
    fn headers(&self) -> Vec<Header> {
        let algorithm = |name| Header::new("x-amz-server-side-encryption", name);
        match self {
            Encryption::Aes256 => vec![algorithm("AES256")],
            Encryption::Kms { key_id } => {
                let key = |id| Header::new("x-amz-server-side-encryption-aws-kms-key-id", id);
                let mut headers = vec![algorithm("aws:kms")];
                headers.extend(key_id.as_deref().map(key));
                headers
            }
        }
    }
}

/// The result of verifying an object with the checksum in the response to its upload.
#[derive(Clone, Copy, Debug)]
pub(super) enum Receipt {
    Matches,
    Differs,
    NoChecksum,
}

impl Receipt {
    /// The checksum of a multipart upload can end with a dash and the number of parts.
    fn of(checksum: Option<&str>, expected: Sha256Digest) -> Receipt {
        match checksum.and_then(|checksum| checksum.split('-').next()) {
            None => Receipt::NoChecksum,
            Some(checksum) if checksum == STANDARD.encode(expected) => Receipt::Matches,
            Some(_) => Receipt::Differs,
        }
    }
}

/// The parts of a multipart upload that have been sent.
#[derive(Default)]
struct Parts {
    /// The `Part` elements for `CompleteMultipartUpload`.
    elements: String,
    /// The hash of the parts' hashes, which is S3's checksum of the object.
    checksum: Sha256,
}

/// The upload of one file as one object.
pub(super) struct Uploader<'a> {
    transport: &'a Transport,
    options: TransferOptions,
    encryption_headers: Vec<Header>,
    key: String,
    content: Upload,
    digest: Sha256Digest,
}

impl<'a> Uploader<'a> {
    pub async fn open(
        transport: &'a Transport,
        options: TransferOptions,
        encryption: Option<&Encryption>,
        file: &Path,
        key: String,
    ) -> Result<Uploader<'a>, S3Error> {
        let content = Upload::open(file).map_err(S3Error::LocalFile)?;
        let digest = hash(&content).await?;
        Ok(Uploader {
            transport,
            options,
            encryption_headers: encryption.map(Encryption::headers).unwrap_or_default(),
            key,
            content,
            digest,
        })
    }

    /// Sends the file. Only a verification shows whether the bucket has stored it.
    pub async fn send(&self) -> Result<Receipt, S3Error> {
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
        let new_hash = || Ok(IoWrapper(Sha256::new()));
        let downloaded = self
            .transport
            .download(&self.key, self.content.size_bytes, new_hash)
            .await;

        match downloaded.map(|hash| Sha256Digest::from(hash.0.finalize())) {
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

    /// Verifies an object that may not be read, by the receipt of its upload and its entry in the bucket's listing.
    pub fn verify_receipt(&self, receipt: Receipt, listed: Option<&Object>) -> Result<(), S3Error> {
        let key = self.key.clone();
        let Some(listed) = listed else {
            return Err(S3Error::NotStored { key });
        };
        match receipt {
            _ if listed.size_bytes != self.content.size_bytes => Err(S3Error::Mismatch { key }),
            Receipt::Matches => Ok(()),
            Receipt::Differs => Err(S3Error::Mismatch { key }),
            Receipt::NoChecksum => Err(S3Error::NoChecksum { key }),
        }
    }

    async fn send_with(&self, checksums: ChecksumHeaders) -> Result<Receipt, S3Error> {
        if self.content.size_bytes <= self.options.multipart_threshold_bytes {
            let mut request = self.put_request(&self.content, self.digest, checksums);
            request.headers.extend_from_slice(&self.encryption_headers);
            let reply = self.transport.call(&request).await?;
            return Ok(Receipt::of(reply.header(CHECKSUM_HEADER), self.digest));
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
            let checksum = Header::new(CHECKSUM_HEADER, &STANDARD.encode(digest));
            request.headers.push(checksum);
        }
        request
    }

    /// Starts a multipart upload, and returns its ID.
    async fn create_multipart(&self, checksums: ChecksumHeaders) -> Result<String, S3Error> {
        let mut request = Request::new(Method::POST, &self.key);
        request.query.push(("uploads", ""));
        request.headers.extend_from_slice(&self.encryption_headers);
        if checksums == ChecksumHeaders::Send {
            let algorithm = Header::new("x-amz-checksum-algorithm", "SHA256");
            request.headers.push(algorithm);
        }

        let reply = self.transport.call(&request).await?;
        parse_upload_id(&reply).ok_or_else(|| reply.unexpected("the ID of a multipart upload"))
    }

    /// Sends all parts, and completes the multipart upload.
    async fn send_parts(
        &self,
        upload_id: &str,
        checksums: ChecksumHeaders,
    ) -> Result<Receipt, S3Error> {
        let ranges = part_ranges(self.content.size_bytes, self.options.part_bytes);
        let mut parts = Parts::default();
        for (index, range) in ranges.into_iter().enumerate() {
            self.send_part(upload_id, index + 1, range, checksums, &mut parts)
                .await?;
        }
        self.complete_multipart(upload_id, parts).await
    }

    /// Sends one part, and adds it to `parts`.
    async fn send_part(
        &self,
        upload_id: &str,
        number: usize,
        range: Range<u64>,
        checksums: ChecksumHeaders,
        parts: &mut Parts,
    ) -> Result<(), S3Error> {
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
        parts.elements +=
            &format!("<Part>{checksum}<ETag>{etag}</ETag><PartNumber>{number}</PartNumber></Part>");
        parts.checksum.update(digest);
        Ok(())
    }

    async fn complete_multipart(&self, upload_id: &str, parts: Parts) -> Result<Receipt, S3Error> {
        let document = format!(
            "<CompleteMultipartUpload xmlns=\"{NAMESPACE}\">{}</CompleteMultipartUpload>",
            parts.elements
        );
        let mut request = Request::new(Method::POST, &self.key);
        request.query.push(("uploadId", upload_id));
        request.body = Body::Text(&document);

        let reply = match self.transport.call(&request).await {
            // An attempt whose response was lost may have completed the upload. Verification shows whether it did.
            Err(error) if error.code() == Some("NoSuchUpload") => return Ok(Receipt::NoChecksum),
            result => result?,
        };
        let result = xml::parse(&reply.body, "CompleteMultipartUploadResult")
            .ok_or_else(|| reply.unexpected("the result of a multipart upload"))?;
        let checksum = xml::child_text(result.root_element(), "ChecksumSHA256");
        Ok(Receipt::of(checksum, parts.checksum.finalize().into()))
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
        let mut hash = IoWrapper(Sha256::new());
        content.copy_to(&mut hash)?;
        Ok(hash.0.finalize().into())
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
