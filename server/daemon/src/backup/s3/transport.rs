//! Sends signed requests to a bucket, retries transient errors, and corrects for clock skew.

use std::io::{self, Write};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use jiff::fmt::rfc2822::DateTimeParser;
use jiff::{SignedDuration, Timestamp};
use reqwest::header::HeaderMap;
use reqwest::{Method, Response, StatusCode, Url};
use sha2::{Digest, Sha256};
use trireme_backoff::Backoff;
use trireme_external_client::{Client, Upload};

use super::address::Address;
use super::error::S3Error;
use super::signature::{self, Header, Signer};
use super::xml;

/// With the default backoff, the delays between the attempts add up to at most 7.5 s. That outlasts throttling, and a
/// command still reports an outage promptly.
pub(super) const MAX_ATTEMPTS: u32 = 5;
/// A page lists up to 1,000 keys of up to 1 KiB.
const MAX_XML_BYTES: u64 = 8 << 20;

pub(super) type Sha256Digest = [u8; 32];

/// A request that can be sent several times.
pub(super) struct Request<'a> {
    method: Method,
    /// The object's key. It is empty in a request for the bucket.
    key: &'a str,
    pub query: Vec<(&'a str, &'a str)>,
    pub headers: Vec<Header>,
    pub body: Body<'a>,
}

impl<'a> Request<'a> {
    pub fn new(method: Method, key: &'a str) -> Request<'a> {
        Request {
            method,
            key,
            query: Vec::new(),
            headers: Vec::new(),
            body: Body::Text(""),
        }
    }
}

pub(super) enum Body<'a> {
    Text(&'a str),
    File {
        content: &'a Upload,
        digest: Sha256Digest,
    },
}

impl Body<'_> {
    fn digest(&self) -> Sha256Digest {
        match self {
            Body::Text(text) => Sha256::digest(text).into(),
            Body::File { digest, .. } => *digest,
        }
    }
}

/// A response with its whole body.
pub(super) struct Reply {
    url: Url,
    status: StatusCode,
    headers: HeaderMap,
    /// The body, without the whitespace with which S3 keeps a slow request alive.
    pub body: String,
}

impl Reply {
    async fn read(response: Response) -> Result<Reply, S3Error> {
        let url = response.url().clone();
        let status = response.status();
        let headers = response.headers().clone();
        let mut body = Vec::new();
        copy_body(response, &mut body, MAX_XML_BYTES).await?;
        Ok(Reply {
            url,
            status,
            headers,
            body: String::from_utf8_lossy(&body).trim().to_owned(),
        })
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the error for a successful response that is not the `expected` one.
    pub fn unexpected(&self, expected: &'static str) -> S3Error {
        S3Error::UnexpectedResponse {
            url: self.url.clone(),
            expected,
        }
    }

    /// S3 sends an error document with the status 200 if a request fails after the response has started.
    fn is_error(&self) -> bool {
        !self.status.is_success() || xml::parse(&self.body, "Error").is_some()
    }

    fn to_error(&self) -> S3Error {
        let url = self.url.clone();
        let status = self.status;
        if status.is_redirection() {
            if let Some(region) = self.header("x-amz-bucket-region") {
                return S3Error::WrongRegion {
                    url,
                    status,
                    region: region.to_owned(),
                };
            }
            // The query of a login page's URL can contain credentials.
            let location = self.header("location").unwrap_or_default();
            let location = location.split_once('?').map_or(location, |(path, _)| path);
            return S3Error::Redirected {
                url,
                status,
                location: location.to_owned(),
            };
        }

        S3Error::Rejected {
            url,
            status,
            code: self.error_field("Code").unwrap_or_default(),
            message: self.error_field("Message").unwrap_or_default(),
        }
    }

    fn error_field(&self, name: &str) -> Option<String> {
        let document = xml::parse(&self.body, "Error")?;
        xml::child_text(document.root_element(), name).map(str::to_owned)
    }

    /// Returns the server's time. The error document takes precedence, because a proxy may have set the `Date` header.
    fn server_time(&self) -> Option<Timestamp> {
        let in_document = self.error_field("ServerTime");
        if let Some(time) = in_document.and_then(|time| time.parse().ok()) {
            return Some(time);
        }
        let date = self.header("date")?;
        DateTimeParser::new().parse_timestamp(date).ok()
    }
}

/// The attempts of one request, with exponential backoff and jitter between them.
struct Retries {
    backoff: Backoff,
    attempts: u32,
}

impl Retries {
    /// Waits until the next attempt is due. Returns `error` if it is permanent, or if no attempt is left.
    async fn wait_after(&mut self, error: S3Error) -> Result<(), S3Error> {
        self.attempts += 1;
        if !error.is_transient() || self.attempts == MAX_ATTEMPTS {
            return Err(error);
        }

        tracing::debug!(%error, "an S3 request failed; retrying");
        let max_delay = self.backoff.next_delay();
        let delay = max_delay.mul_f64(rand::random_range(0.5..=1.0));
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

pub(super) struct Transport {
    client: Client,
    address: Address,
    signer: Signer,
    initial_backoff: Duration,
    /// How far the server's clock was ahead of the local clock at the last `RequestTimeTooSkewed` error.
    clock_offset_seconds: AtomicI64,
}

impl Transport {
    pub fn new(
        client: Client,
        address: Address,
        signer: Signer,
        initial_backoff: Duration,
    ) -> Transport {
        Transport {
            client,
            address,
            signer,
            initial_backoff,
            clock_offset_seconds: AtomicI64::new(0),
        }
    }

    /// Sends a request whose response is empty or an XML document.
    pub async fn call(&self, request: &Request<'_>) -> Result<Reply, S3Error> {
        let mut retries = self.retries();
        loop {
            match self.call_once(request).await {
                Ok(reply) => return Ok(reply),
                Err(error) => retries.wait_after(error).await?,
            }
        }
    }

    async fn call_once(&self, request: &Request<'_>) -> Result<Reply, S3Error> {
        let reply = Reply::read(self.send(request).await?).await?;
        match reply.is_error() {
            true => Err(self.handle_error(&reply)),
            false => Ok(reply),
        }
    }

    /// Copies the object `key` to a writer, and returns that writer. Each attempt gets a new writer from `create`.
    pub async fn download<W: Write>(
        &self,
        key: &str,
        limit_bytes: u64,
        create: impl Fn() -> io::Result<W>,
    ) -> Result<W, S3Error> {
        let mut retries = self.retries();
        loop {
            let mut out = create().map_err(S3Error::LocalFile)?;
            match self.download_once(key, limit_bytes, &mut out).await {
                Ok(()) => return Ok(out),
                Err(error) => retries.wait_after(error).await?,
            }
        }
    }

    async fn download_once(
        &self,
        key: &str,
        limit_bytes: u64,
        out: &mut impl Write,
    ) -> Result<(), S3Error> {
        let response = self.send(&Request::new(Method::GET, key)).await?;
        match response.status().is_success() {
            true => copy_body(response, out, limit_bytes).await,
            false => Err(self.handle_error(&Reply::read(response).await?)),
        }
    }

    fn retries(&self) -> Retries {
        Retries {
            // `MAX_ATTEMPTS` limits the delay.
            backoff: Backoff::new(self.initial_backoff, Duration::MAX),
            attempts: 0,
        }
    }

    /// Signs and sends a request once.
    async fn send(&self, request: &Request<'_>) -> Result<Response, S3Error> {
        let url = self.address.url(request.key, &request.query);
        let signed_parts = signature::Request {
            method: &request.method,
            url: &url,
            headers: &request.headers,
            body_hash: &hex::encode(request.body.digest()),
        };

        let client = match request.body {
            Body::Text(_) => &self.client.downloads,
            Body::File { .. } => &self.client.uploads,
        };
        // A cached response would show what the bucket contained earlier.
        let mut builder = client
            .request(request.method.clone(), url.clone())
            .header("cache-control", "no-cache");
        for header in self.signer.sign(&signed_parts, self.server_time()) {
            builder = builder.header(header.name, header.value);
        }

        let sent = match request.body {
            // S3 requires a length in a `POST`, even if the body is empty.
            Body::Text(text) if request.method == Method::POST => {
                let builder = builder.header("content-length", text.len());
                builder.body(text.to_owned()).send().await
            }
            Body::Text(_) => builder.send().await,
            Body::File { content, .. } => {
                let watched = content.watch(builder.body(content.body()).send()).await;
                watched.map_err(|stalled| connection_error(&url, &stalled))?
            }
        };
        sent.map_err(|error| connection_error(&url, &error.without_url()))
    }

    /// Returns the error in `reply`. If the server rejected the time of the request, later requests use its time.
    fn handle_error(&self, reply: &Reply) -> S3Error {
        let error = reply.to_error();
        if error.code() == Some("RequestTimeTooSkewed")
            && let Some(server_time) = reply.server_time()
        {
            let offset_seconds = server_time.as_second() - Timestamp::now().as_second();
            self.clock_offset_seconds
                .store(offset_seconds, Ordering::Relaxed);
            tracing::warn!(
                offset_seconds,
                "the S3 server's clock differs from this machine's; signing requests with the server's time"
            );
        }
        error
    }

    fn server_time(&self) -> Timestamp {
        let now = Timestamp::now();
        let offset = SignedDuration::from_secs(self.clock_offset_seconds.load(Ordering::Relaxed));
        now.checked_add(offset).unwrap_or(now)
    }
}

async fn copy_body(
    mut response: Response,
    out: &mut impl Write,
    limit_bytes: u64,
) -> Result<(), S3Error> {
    let url = response.url().clone();
    let mut total_bytes = 0;
    loop {
        let chunk = match response.chunk().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return Ok(()),
            Err(error) => return Err(connection_error(&url, &error.without_url())),
        };
        total_bytes += chunk.len() as u64;
        if total_bytes > limit_bytes {
            return Err(S3Error::ResponseTooLarge { url, limit_bytes });
        }
        out.write_all(&chunk).map_err(S3Error::LocalFile)?;
    }
}

fn connection_error(url: &Url, cause: &dyn std::error::Error) -> S3Error {
    S3Error::Connection {
        url: url.clone(),
        cause: trireme_external_client::chain(cause),
    }
}
