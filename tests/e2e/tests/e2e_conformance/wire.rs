//! An API server connection that behaves like client-go: keep-alive, protobuf or JSON bodies, watches, and exec over
//! WebSocket.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::rest::{Credential, Rest};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use trireme_rules::protobuf;

use crate::TIMEOUT;

pub const JSON: &str = "application/json";
pub const PROTOBUF: &str = protobuf::MEDIA_TYPE;

/// Longest time that an idle connection is reused, well below the server's idle timeout.
const MAX_IDLE_TIME: Duration = Duration::from_secs(1);

type Stream = BufReader<StreamOwned<ClientConnection, TcpStream>>;

pub struct ApiConnection {
    address: SocketAddr,
    config: Arc<ClientConfig>,
    /// The keep-alive connection that is available for reuse, if any, and the time of its last request.
    idle: Mutex<Option<(Stream, Instant)>>,
}

/// An error response and its `Status` body.
#[derive(Debug)]
pub struct StatusError {
    pub code: u16,
    pub status: Value,
}

impl std::fmt::Display for StatusError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}: {}", self.code, self.status)
    }
}

impl std::error::Error for StatusError {}

/// A response whose headers have been read. Its `Read` implementation yields the body.
pub struct StreamingResponse {
    code: u16,
    pub media_type: String,
    stream: Stream,
    chunked: bool,
    /// Bytes remaining in the body or the current chunk.
    remaining: usize,
}

impl ApiConnection {
    pub fn new(rest: &Rest) -> Result<ApiConnection> {
        let Credential::Certificate { certificate, key } = &rest.credential else {
            bail!("the kubeconfig has no certificate");
        };
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&rest.ca_file)?)?;
        let chain = CertificateDer::pem_file_iter(certificate)?.collect::<Result<_, _>>()?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key)?)?;
        Ok(ApiConnection {
            address: rest.server.trim_start_matches("https://").parse()?,
            config: Arc::new(config),
            idle: Mutex::default(),
        })
    }

    fn connect(&self) -> Result<Stream> {
        let socket = TcpStream::connect(self.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let connection = ClientConnection::new(self.config.clone(), self.address.ip().into())?;
        Ok(BufReader::new(StreamOwned::new(connection, socket)))
    }

    /// Sends an HTTP request on `stream` and reads the response headers. `line` contains the method and the path.
    /// `headers` contains additional header lines, each ending in CRLF. A response status of 300 or above is returned
    /// as an error.
    fn send_request(
        &self,
        mut stream: Stream,
        line: &str,
        headers: &str,
        body: &[u8],
    ) -> Result<StreamingResponse> {
        let head = format!(
            "{line} HTTP/1.1\r\nhost: {}\r\nuser-agent: conformance/1\r\n{headers}content-length: {}\r\n\r\n",
            self.address,
            body.len()
        );
        stream
            .get_mut()
            .write_all(&[head.as_bytes(), body].concat())?;
        stream.get_mut().flush()?;

        let first = read_trimmed_line(&mut stream)?;
        let mut response = StreamingResponse {
            code: first
                .split(' ')
                .nth(1)
                .context("response has no status line")?
                .parse()?,
            media_type: String::new(),
            stream,
            chunked: false,
            remaining: 0,
        };
        while let Some((name, value)) = read_trimmed_line(&mut response.stream)?.split_once(": ") {
            match &*name.to_ascii_lowercase() {
                "content-type" => response.media_type = value.to_owned(),
                "content-length" => response.remaining = value.parse()?,
                "transfer-encoding" => response.chunked = true,
                _ => {}
            }
        }

        if response.code >= 300 {
            let code = response.code;
            let status = response.document()?;
            return Err(StatusError { code, status }.into());
        }
        Ok(response)
    }

    /// Sends one request and returns the response's media type and body.
    pub fn bytes(
        &self,
        line: &str,
        accept: &str,
        body: Option<(&str, &Value)>,
    ) -> Result<(String, Vec<u8>)> {
        let mut headers = format!("accept: {accept}\r\n");
        let mut bytes = Vec::new();
        if let Some((media_type, body)) = body {
            headers.push_str(&format!("content-type: {media_type}\r\n"));
            bytes = match media_type {
                PROTOBUF => protobuf::encode(body)?,
                _ => body.to_string().into_bytes(),
            };
        }
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let stream = match idle.take() {
            Some((stream, last_used)) if last_used.elapsed() < MAX_IDLE_TIME => stream,
            _ => self.connect()?,
        };
        let last_used = Instant::now();
        let response = self.send_request(stream, line, &headers, &bytes);
        let mut response = response.with_context(|| line.to_owned())?;
        bytes.clear();
        response.read_to_end(&mut bytes)?;
        *idle = Some((response.stream, last_used));
        Ok((response.media_type, bytes))
    }

    pub fn request(&self, line: &str, accept: &str, body: Option<(&str, &Value)>) -> Result<Value> {
        let (media_type, bytes) = self.bytes(line, accept, body)?;
        decode(&media_type, &bytes).with_context(|| line.to_owned())
    }

    /// Opens a streaming response on a dedicated connection.
    pub fn open_stream(&self, path: &str, accept: &str) -> Result<StreamingResponse> {
        let line = format!("GET {path}");
        let headers = format!("accept: {accept}\r\n");
        self.send_request(self.connect()?, &line, &headers, &[])
            .context(line)
    }

    /// Runs a command in a container and returns its output. Fails unless it exits successfully. `path` is the `exec`
    /// path with its query.
    pub fn exec(&self, path: &str) -> Result<String> {
        let headers = "connection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
            sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\nsec-websocket-protocol: v5.channel.k8s.io\r\n";
        let response = self.send_request(self.connect()?, &format!("GET {path}"), headers, &[])?;
        ensure!(
            response.code == 101,
            "exec returned status {}",
            response.code
        );

        let mut stream = response.stream;
        let mut output = Vec::new();
        loop {
            let [operation, length] = read_array(&mut stream)?;
            let length = match length {
                126 => usize::from(u16::from_be_bytes(read_array(&mut stream)?)),
                127 => usize::try_from(u64::from_be_bytes(read_array(&mut stream)?))?,
                short => usize::from(short),
            };
            let mut frame = vec![0; length];
            stream.read_exact(&mut frame)?;
            // The first byte of a binary frame is the channel: 1 for stdout, 2 for stderr, 3 for the exit status.
            match (operation & 0x0f, frame.split_first()) {
                (2, Some((1 | 2, bytes))) => output.extend_from_slice(bytes),
                (2, Some((3, status))) if !status.is_empty() => {
                    let status: Value = serde_json::from_slice(status)?;
                    let output = String::from_utf8(output)?;
                    ensure!(status["status"] == "Success", "{output}{status}");
                    return Ok(output);
                }
                (8, _) => bail!("exec closed without an exit status"),
                _ => {}
            }
        }
    }
}

impl StreamingResponse {
    fn document(&mut self) -> Result<Value> {
        let mut bytes = Vec::new();
        self.read_to_end(&mut bytes)?;
        decode(&self.media_type, &bytes)
    }

    /// Returns the type and object of the next watch event.
    pub fn event(&mut self) -> Result<(String, Value)> {
        if !self.media_type.starts_with(PROTOBUF) {
            let mut events = serde_json::Deserializer::from_reader(self).into_iter();
            let mut event: Value = events.next().context("the watch closed")??;
            let type_ = event["type"].as_str().context("watch event has no type")?;
            return Ok((type_.to_owned(), event["object"].take()));
        }
        let mut frame = vec![0; usize::try_from(u32::from_be_bytes(read_array(self)?))?];
        self.read_exact(&mut frame)?;
        let (type_, rest) = field(1, &frame)?;
        let (object, _) = field(1, field(2, rest)?.0)?;
        Ok((
            String::from_utf8(type_.to_vec())?,
            decode(PROTOBUF, object)?,
        ))
    }
}

impl Read for StreamingResponse {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        if self.remaining == 0 && self.chunked {
            let mut size = read_trimmed_line(&mut self.stream)?;
            if size.is_empty() {
                size = read_trimmed_line(&mut self.stream)?;
            }
            self.remaining = usize::from_str_radix(&size, 16).map_err(std::io::Error::other)?;
            if self.remaining == 0 {
                self.chunked = false;
                read_trimmed_line(&mut self.stream)?;
            }
        }
        let limit = buffer.len().min(self.remaining);
        if limit == 0 {
            return Ok(0);
        }
        let count = self.stream.read(&mut buffer[..limit])?;
        self.remaining -= count;
        Ok(count)
    }
}

fn decode(media_type: &str, bytes: &[u8]) -> Result<Value> {
    match media_type.starts_with(PROTOBUF) {
        true => Ok(protobuf::decode(bytes)?),
        false => serde_json::from_slice(bytes)
            .with_context(|| format!("{media_type}: {}", String::from_utf8_lossy(bytes))),
    }
}

/// Reads the length-delimited protobuf field with the given field number from the start of `message`. Returns the
/// field's content and the rest of the message.
fn field(number: u8, message: &[u8]) -> Result<(&[u8], &[u8])> {
    let rest = message.strip_prefix(&[number << 3 | 2]);
    let rest = rest.with_context(|| format!("watch event lacks field {number}"))?;
    let last = rest.iter().position(|byte| byte & 0x80 == 0);
    let (digits, rest) = rest.split_at(last.context("protobuf field has no length")? + 1);
    let digits = digits.iter().rev();
    let length = digits.fold(0, |length, digit| length << 7 | usize::from(digit & 0x7f));
    rest.split_at_checked(length)
        .context("watch event is truncated")
}

fn read_array<const COUNT: usize>(from: &mut dyn Read) -> Result<[u8; COUNT]> {
    let mut bytes = [0; COUNT];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_trimmed_line(stream: &mut Stream) -> std::io::Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    line.truncate(line.trim_end().len());
    Ok(line)
}

/// Percent-encodes a string for use as a query value.
pub fn escaped(text: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}
