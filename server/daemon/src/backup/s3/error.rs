//! The errors of S3 requests, and which of them are worth a retry.

use std::io;

use reqwest::{StatusCode, Url};

/// The codes of S3 errors that a repeated request can avoid, whatever their HTTP status.
const TRANSIENT_CODES: [&str; 8] = [
    "BadDigest",
    "InternalError",
    "OperationAborted",
    "RequestTimeTooSkewed",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
];

/// The reason that an operation on a bucket failed.
#[derive(Debug, thiserror::Error)]
pub enum S3Error {
    /// The connection failed, timed out, or ended before the response was complete.
    #[error("{url}: {cause}")]
    Connection { url: Url, cause: String },
    /// The response has an error status or an error document. `code` is empty without such a document.
    #[error("{url}: {status}{}{}", after_colon(.code), after_colon(.message))]
    Rejected {
        url: Url,
        status: StatusCode,
        code: String,
        message: String,
    },
    #[error(
        "{url}: {status}: the bucket is in the region {region}; check --s3-region and --s3-endpoint"
    )]
    WrongRegion {
        url: Url,
        status: StatusCode,
        region: String,
    },
    #[error(
        "{url}: {status}: the request was redirected to {location:?}; check --s3-endpoint, and whether a proxy \
         requires a login"
    )]
    Redirected {
        url: Url,
        status: StatusCode,
        location: String,
    },
    #[error(
        "{url}: expected {expected}; check that --s3-endpoint is an S3 endpoint, and that no proxy answers in its place"
    )]
    UnexpectedResponse { url: Url, expected: &'static str },
    #[error("{url}: the response exceeds {limit_bytes} bytes")]
    ResponseTooLarge { url: Url, limit_bytes: u64 },
    #[error("the listing exceeds {max_pages} pages; give the backups their own --s3-folder")]
    ListingTooLong { max_pages: usize },
    #[error(
        "verification failed: the upload of {key} was acknowledged, but the bucket has no such object; check \
         --s3-endpoint and any proxy"
    )]
    NotStored { key: String },
    #[error(
        "verification failed: the object {key} in the bucket differs from the backup; check the S3 server and any proxy"
    )]
    Mismatch { key: String },
    #[error("verification failed: the object {key} cannot be read back: {cause}")]
    Unreadable { key: String, cause: Box<S3Error> },
    #[error(
        "verification failed: the object {key} may not be read, and the S3 server returned no SHA-256 checksum for it; \
         grant s3:GetObject"
    )]
    NoChecksum { key: String },
    #[error("failed to access the local copy of the backup: {0}")]
    LocalFile(io::Error),
}

impl S3Error {
    pub(super) fn is_transient(&self) -> bool {
        match self {
            S3Error::Connection { .. } => true,
            S3Error::Rejected { status, code, .. } => {
                matches!(status.as_u16(), 408 | 429 | 500 | 502 | 503 | 504)
                    || TRANSIENT_CODES.contains(&code.as_str())
            }
            _ => false,
        }
    }

    /// Returns true if a verification failed because the key may not read the object.
    pub(super) fn is_read_denied(&self) -> bool {
        matches!(self, S3Error::Unreadable { cause, .. } if cause.code() == Some("AccessDenied"))
    }

    /// Returns the code of S3's error document, if there is one.
    pub(super) fn code(&self) -> Option<&str> {
        match self {
            S3Error::Rejected { code, .. } if !code.is_empty() => Some(code),
            _ => None,
        }
    }
}

fn after_colon(text: &str) -> String {
    match text.is_empty() {
        true => String::new(),
        false => format!(": {text}"),
    }
}
