//! The four S3 operations that backups need, signed with AWS Signature Version 4.

use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, RequestBuilder, Response, Url};
use ring::hmac;
use sha2::{Digest, Sha256};
use trireme_http::{Client, TlsOptions, Upload};

/// S3's limit for a single upload.
const MAX_OBJECT_BYTES: u64 = 5 << 30;
/// A page lists up to 1,000 keys of up to 1 KiB.
const MAX_XML_BYTES: u64 = 8 << 20;
const MAX_PAGES: usize = 100;
const QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const PATH: &AsciiSet = &QUERY.remove(b'/');

#[derive(Clone)]
pub struct BucketOptions {
    pub endpoint: String,
    pub region: String,
    pub name: String,
    /// The folder that contains the backups.
    pub folder: String,
    pub access_key: String,
    pub secret_key: String,
    pub session_token: Option<String>,
    pub ca: Option<Vec<u8>>,
}

#[derive(Clone)]
pub struct Bucket {
    options: BucketOptions,
    endpoint: Url,
    prefix: String,
    client: Client,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Bucket({})", self.options.name)
    }
}

pub struct Object {
    pub name: String,
    pub size_bytes: u64,
    pub modified: String,
}

fn field(parent: roxmltree::Node<'_, '_>, name: &str) -> String {
    let found = parent.descendants().find(|it| it.has_tag_name(name));
    found
        .and_then(|it| it.text())
        .unwrap_or_default()
        .to_owned()
}

async fn copy(mut response: Response, out: &mut impl Write, limit_bytes: u64) -> Result<()> {
    let mut total = 0;
    while let Some(chunk) = response.chunk().await? {
        total += chunk.len() as u64;
        ensure!(
            total <= limit_bytes,
            "the response exceeds {limit_bytes} bytes"
        );
        out.write_all(&chunk)?;
    }
    Ok(())
}

async fn text(response: Response) -> Result<String> {
    let mut bytes = Vec::new();
    copy(response, &mut bytes, MAX_XML_BYTES).await?;
    Ok(String::from_utf8(bytes)?)
}

impl Bucket {
    pub fn new(options: BucketOptions) -> Result<Bucket> {
        let scheme = if options.endpoint.contains("://") {
            ""
        } else {
            "https://"
        };
        let endpoint = Url::parse(&format!("{scheme}{}", options.endpoint))
            .ok()
            .filter(|it| {
                it.scheme().starts_with("http") && it.path() == "/" && it.username().is_empty()
            });
        let endpoint =
            endpoint.context("the S3 endpoint must have the form https://HOST[:PORT]")?;
        ensure!(
            !options.name.is_empty() && !options.name.contains(['/', ':']),
            "--s3-bucket takes a bucket's name; use --s3-folder for a path"
        );

        let client = Client::new(&TlsOptions {
            ca: options.ca.clone(),
            ..TlsOptions::default()
        })
        .context("failed to create the S3 client")?;
        let prefix = options
            .folder
            .split('/')
            .filter(|it| !it.is_empty())
            .flat_map(|it| [it, "/"])
            .collect();
        Ok(Bucket {
            options,
            endpoint,
            prefix,
            client,
        })
    }

    /// Builds a request for an object, or for the bucket. `query` must be encoded and sorted.
    fn request(
        &self,
        method: Method,
        name: Option<&str>,
        query: &str,
        body: Sha256,
    ) -> RequestBuilder {
        let BucketOptions {
            region,
            access_key,
            secret_key,
            ..
        } = &self.options;
        let key = name
            .map(|name| format!("{}{name}", self.prefix))
            .unwrap_or_default();
        let mut url = self.endpoint.clone();
        url.set_path(
            &utf8_percent_encode(&format!("{}/{key}", self.options.name), PATH).to_string(),
        );
        url.set_query(Some(query).filter(|it| !it.is_empty()));
        let time = jiff::Timestamp::now()
            .strftime("%Y%m%dT%H%M%SZ")
            .to_string();
        let body = hex::encode(body.finalize());
        let mut headers = vec![
            ("host", url.authority()),
            ("x-amz-content-sha256", &body),
            ("x-amz-date", &time),
        ];
        headers.extend(
            self.options
                .session_token
                .as_deref()
                .map(|it| ("x-amz-security-token", it)),
        );

        let names = headers.iter().map(|it| it.0).collect::<Vec<_>>().join(";");
        let lines: String = headers
            .iter()
            .flat_map(|(name, value)| [name, ":", value, "\n"])
            .collect();
        let digest = Sha256::digest(format!(
            "{method}\n{}\n{query}\n{lines}\n{names}\n{body}",
            url.path()
        ));
        let scope = format!("{time:.8}/{region}/s3/aws4_request");
        let statement = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{digest:x}");
        let sign = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes())
                .as_ref()
                .to_vec()
        };
        let signature = hex::encode(
            scope
                .split('/')
                .chain([&*statement])
                .fold(format!("AWS4{secret_key}").into_bytes(), sign),
        );
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={access_key}/{scope}, SignedHeaders={names}, Signature={signature}"
        );

        let client = if method == Method::PUT {
            &self.client.uploads
        } else {
            &self.client.downloads
        };
        let request = client
            .request(method, url.clone())
            .header("authorization", authorization);
        headers.into_iter().fold(request, |request, (name, value)| {
            request.header(name, value)
        })
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response> {
        let response = request.send().await?;
        let status = response.status();
        let url = response.url().clone();
        if status.is_success() {
            return Ok(response);
        }
        let body = text(response).await.unwrap_or_default();
        let detail = roxmltree::Document::parse(&body).map(|it| {
            format!(
                ": {}: {}",
                field(it.root(), "Code"),
                field(it.root(), "Message")
            )
        });
        bail!("{url}: {status}{}", detail.unwrap_or_default())
    }

    /// Lists the objects whose names start with `start`, sorted by name.
    pub async fn list(&self, start: &str) -> Result<Vec<Object>> {
        let mut objects = Vec::new();
        let mut continuation = String::new();
        let prefix = format!("{}{start}", self.prefix);
        for _ in 0..MAX_PAGES {
            let query = format!(
                "{continuation}list-type=2&prefix={}",
                utf8_percent_encode(&prefix, QUERY)
            );
            let body = text(
                self.send(self.request(Method::GET, None, &query, Sha256::new()))
                    .await?,
            )
            .await?;
            let page = roxmltree::Document::parse(&body)
                .ok()
                .filter(|it| it.root_element().has_tag_name("ListBucketResult"));
            let page = page.with_context(|| format!("{} is not an S3 endpoint", self.endpoint))?;
            objects.extend(
                page.descendants()
                    .filter(|it| it.has_tag_name("Contents"))
                    .filter_map(|it| {
                        Some(Object {
                            name: field(it, "Key").strip_prefix(&self.prefix)?.to_owned(),
                            size_bytes: field(it, "Size").parse().ok()?,
                            modified: field(it, "LastModified"),
                        })
                    }),
            );

            let token = field(page.root(), "NextContinuationToken");
            if token.is_empty() {
                objects.sort_by(|one, other| one.name.cmp(&other.name));
                return Ok(objects);
            }
            continuation = format!("continuation-token={}&", utf8_percent_encode(&token, QUERY));
        }
        bail!("the listing exceeds {MAX_PAGES} pages; give the backups their own --s3-folder")
    }

    /// Uploads a file. The server verifies its checksum.
    pub async fn upload(&self, file: &Path, name: &str) -> Result<()> {
        let upload = Upload::open(file)?;
        let mut content = std::fs::File::open(file)?;
        let mut digest = Sha256::new();
        ensure!(
            upload.size_bytes <= MAX_OBJECT_BYTES,
            "the backup exceeds the upload limit of 5 GiB"
        );
        let digest = tokio::task::spawn_blocking(move || {
            io::copy(&mut content, &mut digest).map(|_| digest)
        })
        .await??;
        let request = self
            .request(Method::PUT, Some(name), "", digest)
            .body(upload.body());
        upload.watch(self.send(request)).await?.map(drop)
    }

    pub async fn download(&self, name: &str, out: &mut impl Write) -> Result<()> {
        copy(
            self.send(self.request(Method::GET, Some(name), "", Sha256::new()))
                .await?,
            out,
            MAX_OBJECT_BYTES,
        )
        .await
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        self.send(self.request(Method::DELETE, Some(name), "", Sha256::new()))
            .await
            .map(drop)
    }
}
