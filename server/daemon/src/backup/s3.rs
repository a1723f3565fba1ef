//! The S3 operations that backups need: list, upload, download and delete.
//!
//! A success status proves nothing, because a proxy or a gateway may have answered in the server's place. An upload
//! therefore succeeds only after the object has been read back, and a listing only if it is complete and well formed. If the
//! key may not read objects, the bucket's checksum of the upload and its listing verify the object instead.

mod address;
mod error;
mod list;
#[cfg(test)]
pub(super) mod mock;
mod signature;
#[cfg(test)]
mod tests;
mod transport;
mod upload;
mod xml;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::BoxFuture;
use reqwest::Method;
use trireme_external_client::{Client, TlsOptions};

use address::Address;
pub use address::Addressing;
pub use error::S3Error;
use list::Object;
use signature::Signer;
use transport::{Request, Transport};
use trireme_secret::Secret;
pub use upload::Encryption;
use upload::Uploader;

/// S3's limit for the size of an object.
const MAX_OBJECT_BYTES: u64 = 5 << 40;

/// The location of an S3 bucket, and the credentials for it.
#[derive(Clone)]
pub struct BucketOptions {
    /// The S3 server, as `[SCHEME://]HOST[:PORT]`. The scheme defaults to `https`.
    pub endpoint: String,
    /// Where the name of the bucket goes in a URL.
    pub addressing: Addressing,
    /// The region that requests are signed for.
    pub region: String,
    /// The name of the bucket.
    pub name: String,
    /// The folder that contains the backups. It can be empty.
    pub folder: String,
    /// The ID of the access key.
    pub access_key: String,
    /// The secret of the access key.
    pub secret_key: Secret,
    /// The session token, if the credentials are temporary.
    pub session_token: Option<Secret>,
    /// The CA bundle for the server's certificate, in PEM.
    pub ca: Option<Vec<u8>>,
    /// The server-side encryption of uploads, instead of the bucket's default.
    pub encryption: Option<Encryption>,
    pub transfer: TransferOptions,
}

/// The sizes and delays of transfers. Tests replace the defaults with small values.
#[derive(Clone, Copy, Debug)]
pub struct TransferOptions {
    /// A larger file is sent as a multipart upload.
    pub multipart_threshold_bytes: u64,
    /// The size of a part, unless the file would have too many parts. S3 requires at least 5 MiB.
    pub part_bytes: u64,
    /// The longest delay before the first retry of a request. It doubles with each further retry.
    pub initial_backoff: Duration,
}

impl Default for TransferOptions {
    fn default() -> TransferOptions {
        TransferOptions {
            // S3's limit for a single `PutObject`.
            multipart_threshold_bytes: 5 << 30,
            // A failed part is sent again within seconds, and 5 GiB take only 40 requests.
            part_bytes: 128 << 20,
            initial_backoff: Duration::from_millis(500),
        }
    }
}

/// A client for one folder of an S3 bucket. Object names are relative to that folder.
#[derive(Clone)]
pub struct Bucket {
    name: String,
    /// The folder, followed by a slash. It is empty for the top level of the bucket.
    key_prefix: String,
    transfer: TransferOptions,
    encryption: Option<Encryption>,
    transport: Arc<Transport>,
}

/// Prints only the bucket's name, because the transport contains credentials.
impl std::fmt::Debug for Bucket {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Bucket({})", self.name)
    }
}

impl Bucket {
    /// Validates the options. It does not connect to the server.
    pub fn new(options: BucketOptions) -> Result<Bucket> {
        let address = Address::new(&options.endpoint, &options.name, options.addressing)?;
        let tls = TlsOptions {
            ca: options.ca,
            ..TlsOptions::default()
        };
        let client = Client::without_redirects(&tls).context("failed to create the S3 client")?;
        let signer = Signer {
            region: options.region,
            access_key: options.access_key,
            secret_key: options.secret_key,
            session_token: options.session_token,
        };

        let transport = Transport::new(client, address, signer, options.transfer.initial_backoff);
        Ok(Bucket {
            name: options.name,
            key_prefix: key_prefix(&options.folder),
            transfer: options.transfer,
            encryption: options.encryption,
            transport: Arc::new(transport),
        })
    }

    /// Lists the objects whose names start with `start`, sorted by name.
    pub fn list<'a>(&'a self, start: &'a str) -> BoxFuture<'a, Result<Vec<Object>, S3Error>> {
        Box::pin(list::list(&self.transport, &self.key_prefix, start))
    }

    /// Uploads `file` as the new object `name`, and verifies it. If the object differs from the
    /// file, it is deleted, so that it cannot be mistaken for a valid backup.
    pub fn upload<'a>(
        &'a self,
        file: &'a Path,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), S3Error>> {
        Box::pin(async move {
            let uploader = self.uploader(file, name).await?;
            let verified = self.send_and_verify(&uploader, name).await;
            if matches!(verified, Err(S3Error::Mismatch { .. }))
                && let Err(error) = self.delete(name).await
            {
                tracing::warn!(%error, name, "failed to delete an upload that failed verification");
            }
            verified
        })
    }

    /// Verifies that the existing object `name` equals `file`, and uploads the file again if it does not. The object is
    /// never deleted: it may be an intact backup behind a proxy that alters downloads.
    pub(super) async fn verify_or_replace(&self, file: &Path, name: &str) -> Result<(), S3Error> {
        let uploader = self.uploader(file, name).await?;
        match uploader.verify().await {
            Err(error @ (S3Error::Mismatch { .. } | S3Error::NotStored { .. })) => {
                tracing::warn!(%error, name, "uploading a backup again");
                self.send_and_verify(&uploader, name).await
            }
            // Only the response to an upload has the checksum.
            Err(error) if error.is_read_denied() => self.send_and_verify(&uploader, name).await,
            result => result,
        }
    }

    async fn send_and_verify(&self, uploader: &Uploader<'_>, name: &str) -> Result<(), S3Error> {
        let receipt = uploader.send().await?;
        match uploader.verify().await {
            Err(error) if error.is_read_denied() => {
                let listed = self.list(name).await?;
                let object = listed.iter().find(|object| object.name == name);
                uploader.verify_receipt(receipt, object)
            }
            result => result,
        }
    }

    /// Replaces the content of `file` with the object `name`. The caller must verify the content.
    pub fn download<'a>(
        &'a self,
        name: &'a str,
        file: &'a Path,
    ) -> BoxFuture<'a, Result<(), S3Error>> {
        Box::pin(async move {
            let key = self.key(name);
            let create = || File::create(file);
            self.transport
                .download(&key, MAX_OBJECT_BYTES, create)
                .await?;
            Ok(())
        })
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), S3Error> {
        let key = self.key(name);
        let request = Request::new(Method::DELETE, &key);
        let reply = self.transport.call(&request).await?;
        match reply.body.is_empty() {
            true => Ok(()),
            false => Err(reply.unexpected("an empty response to a deletion")),
        }
    }

    async fn uploader(&self, file: &Path, name: &str) -> Result<Uploader<'_>, S3Error> {
        let encryption = self.encryption.as_ref();
        Uploader::open(
            &self.transport,
            self.transfer,
            encryption,
            file,
            self.key(name),
        )
        .await
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.key_prefix)
    }
}

/// Normalizes a folder, so that each of its segments is followed by exactly one slash.
fn key_prefix(folder: &str) -> String {
    folder
        .split('/')
        .filter(|segment| !segment.is_empty())
        .flat_map(|segment| [segment, "/"])
        .collect()
}
