//! The four S3 operations that backups need: list, upload, download and delete.

mod signature;

use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, RequestBuilder, Response, Url};
use roxmltree::{Document, Node};
use sha2::{Digest, Sha256};
use trireme_http::{Client, TlsOptions, Upload};

use signature::Signer;

/// S3's limit for a single upload.
const MAX_OBJECT_BYTES: u64 = 5 << 30;
/// A page lists up to 1,000 keys of up to 1 KiB.
const MAX_XML_BYTES: u64 = 8 << 20;
/// Bounds a listing at 100,000 objects.
const MAX_PAGES: usize = 100;
/// The characters that Signature Version 4 requires to be percent-encoded.
const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY.remove(b'/');

/// The location of an S3 bucket, and the credentials for it.
#[derive(Clone)]
pub struct BucketOptions {
    /// The S3 server, as `[SCHEME://]HOST[:PORT]`. The scheme defaults to `https`.
    pub endpoint: String,
    /// The region that requests are signed for.
    pub region: String,
    /// The name of the bucket.
    pub name: String,
    /// The folder that contains the backups. It can be empty.
    pub folder: String,
    /// The ID of the access key.
    pub access_key: String,
    /// The secret of the access key.
    pub secret_key: String,
    /// The session token, if the credentials are temporary.
    pub session_token: Option<String>,
    /// The CA bundle for the server's certificate, in PEM.
    pub ca: Option<Vec<u8>>,
}

/// A client for one folder of an S3 bucket. Object names are relative to that folder.
#[derive(Clone)]
pub struct Bucket {
    options: BucketOptions,
    endpoint: Url,
    /// The folder, followed by a slash. It is empty for the top level of the bucket.
    key_prefix: String,
    client: Client,
}

/// Prints only the bucket's name, because the options contain credentials.
impl std::fmt::Debug for Bucket {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Bucket({})", self.options.name)
    }
}

/// An object in a listing.
pub struct Object {
    /// The name, relative to the folder.
    pub name: String,
    pub size_bytes: u64,
    /// The time of the upload, as the server formats it.
    pub modified: String,
}

/// One response of `ListObjectsV2`.
struct Page {
    objects: Vec<Object>,
    /// The token for the next page, unless this is the last one.
    continuation_token: Option<String>,
}

impl Bucket {
    /// Validates the options. It does not connect to the server.
    pub fn new(options: BucketOptions) -> Result<Bucket> {
        let endpoint = parse_endpoint(&options.endpoint)
            .context("the S3 endpoint must have the form https://HOST[:PORT]")?;
        ensure!(
            !options.name.is_empty() && !options.name.contains(['/', ':']),
            "--s3-bucket takes a bucket's name; use --s3-folder for a path"
        );

        let tls = TlsOptions {
            ca: options.ca.clone(),
            ..TlsOptions::default()
        };
        let client = Client::new(&tls).context("failed to create the S3 client")?;

        Ok(Bucket {
            key_prefix: key_prefix(&options.folder),
            options,
            endpoint,
            client,
        })
    }

    /// Lists the objects whose names start with `start`, sorted by name.
    pub async fn list(&self, start: &str) -> Result<Vec<Object>> {
        let prefix = format!("{}{start}", self.key_prefix);
        let mut objects = Vec::new();
        let mut continuation_token = None;

        for _ in 0..MAX_PAGES {
            let page = self.list_page(&prefix, continuation_token).await?;
            objects.extend(page.objects);

            continuation_token = page.continuation_token;
            if continuation_token.is_none() {
                objects.sort_by(|one, other| one.name.cmp(&other.name));
                return Ok(objects);
            }
        }
        bail!("the listing exceeds {MAX_PAGES} pages; give the backups their own --s3-folder")
    }

    async fn list_page(&self, prefix: &str, continuation_token: Option<String>) -> Result<Page> {
        // The signature needs the parameters sorted by name.
        let prefix = utf8_percent_encode(prefix, ESCAPED_IN_QUERY);
        let mut query = format!("list-type=2&prefix={prefix}");
        if let Some(token) = continuation_token {
            let token = utf8_percent_encode(&token, ESCAPED_IN_QUERY);
            query = format!("continuation-token={token}&{query}");
        }

        let request = self.signed_request(Method::GET, "", &query, Sha256::new());
        let xml = read_xml(send(request).await?).await?;
        self.parse_page(&xml)
            .with_context(|| format!("{} is not an S3 endpoint", self.endpoint))
    }

    /// Returns `None` if `xml` is not a `ListBucketResult`.
    fn parse_page(&self, xml: &str) -> Option<Page> {
        let document = Document::parse(xml).ok()?;
        if !document.root_element().has_tag_name("ListBucketResult") {
            return None;
        }

        let objects = document
            .descendants()
            .filter(|node| node.has_tag_name("Contents"))
            .filter_map(|contents| self.parse_object(contents))
            .collect();
        let token = element_text(document.root(), "NextContinuationToken");
        Some(Page {
            objects,
            continuation_token: (!token.is_empty()).then(|| token.to_owned()),
        })
    }

    fn parse_object(&self, contents: Node) -> Option<Object> {
        let key = element_text(contents, "Key");
        Some(Object {
            name: key.strip_prefix(&self.key_prefix)?.to_owned(),
            size_bytes: element_text(contents, "Size").parse().ok()?,
            modified: element_text(contents, "LastModified").to_owned(),
        })
    }

    /// Uploads `file` as the object `name`. The server verifies its checksum.
    pub async fn upload(&self, file: &Path, name: &str) -> Result<()> {
        let upload = Upload::open(file)?;
        let content = std::fs::File::open(file)?;
        ensure!(
            upload.size_bytes <= MAX_OBJECT_BYTES,
            "the backup exceeds the upload limit of 5 GiB"
        );

        let body_hash = tokio::task::spawn_blocking(move || hash_file(content)).await??;
        let request = self
            .signed_request(Method::PUT, &self.key(name), "", body_hash)
            .body(upload.body());
        upload.watch(send(request)).await??;
        Ok(())
    }

    /// Writes the content of the object `name` to `out`.
    pub async fn download(&self, name: &str, out: &mut impl Write) -> Result<()> {
        let request = self.signed_request(Method::GET, &self.key(name), "", Sha256::new());
        copy_body(send(request).await?, out, MAX_OBJECT_BYTES).await
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        send(self.signed_request(Method::DELETE, &self.key(name), "", Sha256::new())).await?;
        Ok(())
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.key_prefix)
    }

    /// Builds a request for the object `key`, or for the bucket if `key` is empty. `query` must be encoded and sorted.
    fn signed_request(
        &self,
        method: Method,
        key: &str,
        query: &str,
        body_hash: Sha256,
    ) -> RequestBuilder {
        let path = format!("{}/{key}", self.options.name);
        let mut url = self.endpoint.clone();
        url.set_path(&utf8_percent_encode(&path, ESCAPED_IN_PATH).to_string());
        url.set_query((!query.is_empty()).then_some(query));

        let signed_parts = signature::Request {
            method: &method,
            url: &url,
            query,
            body_hash: &hex::encode(body_hash.finalize()),
        };
        let headers = self.signer().sign(&signed_parts, Timestamp::now());

        let client = match method {
            Method::PUT => &self.client.uploads,
            _ => &self.client.downloads,
        };
        let mut request = client.request(method, url);
        for header in headers {
            request = request.header(header.name, header.value);
        }
        request
    }

    fn signer(&self) -> Signer<'_> {
        Signer {
            region: &self.options.region,
            access_key: &self.options.access_key,
            secret_key: &self.options.secret_key,
            session_token: self.options.session_token.as_deref(),
        }
    }
}

/// Returns `None` unless `text` is an HTTP or HTTPS URL without a path and a user. The scheme is optional.
fn parse_endpoint(text: &str) -> Option<Url> {
    let default_scheme = if text.contains("://") { "" } else { "https://" };
    let url = Url::parse(&format!("{default_scheme}{text}")).ok()?;

    let is_valid =
        url.scheme().starts_with("http") && url.path() == "/" && url.username().is_empty();
    is_valid.then_some(url)
}

/// Normalizes a folder, so that each of its segments is followed by exactly one slash.
fn key_prefix(folder: &str) -> String {
    folder
        .split('/')
        .filter(|segment| !segment.is_empty())
        .flat_map(|segment| [segment, "/"])
        .collect()
}

fn hash_file(mut file: std::fs::File) -> io::Result<Sha256> {
    let mut hash = Sha256::new();
    io::copy(&mut file, &mut hash)?;
    Ok(hash)
}

/// Sends a request. An error status becomes an error with the code and the message of S3's error document.
async fn send(request: RequestBuilder) -> Result<Response> {
    let response = request.send().await?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }

    let url = response.url().clone();
    let xml = read_xml(response).await.unwrap_or_default();
    let Ok(document) = Document::parse(&xml) else {
        bail!("{url}: {status}");
    };
    let code = element_text(document.root(), "Code");
    let message = element_text(document.root(), "Message");
    bail!("{url}: {status}: {code}: {message}")
}

async fn read_xml(response: Response) -> Result<String> {
    let mut bytes = Vec::new();
    copy_body(response, &mut bytes, MAX_XML_BYTES).await?;
    Ok(String::from_utf8(bytes)?)
}

async fn copy_body(mut response: Response, out: &mut impl Write, limit_bytes: u64) -> Result<()> {
    let mut total_bytes = 0;
    while let Some(chunk) = response.chunk().await? {
        total_bytes += chunk.len() as u64;
        ensure!(
            total_bytes <= limit_bytes,
            "the response exceeds {limit_bytes} bytes"
        );
        out.write_all(&chunk)?;
    }
    Ok(())
}

/// Returns the text of the first element named `name` below `parent`, or an empty string if there is none.
fn element_text<'a>(parent: Node<'a, '_>, name: &str) -> &'a str {
    let element = parent.descendants().find(|node| node.has_tag_name(name));
    element
        .and_then(|element| element.text())
        .unwrap_or_default()
}
