//! An S3 server on loopback for tests, with a hook that makes it misbehave. It does not check signatures.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use reqwest::Url;

use super::{Addressing, Bucket, BucketOptions, TransferOptions};

/// The client sends a larger file in parts of this size.
pub const PART_BYTES: usize = 1000;
/// The number of objects in a page of a listing.
const PAGE_OBJECTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    List,
    Get,
    Put,
    Delete,
    CreateMultipart,
    UploadPart,
    CompleteMultipart,
    AbortMultipart,
}

pub struct Request {
    pub operation: Operation,
    pub key: String,
    query: BTreeMap<String, String>,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

pub struct Response {
    status: u16,
    headers: String,
    body: Vec<u8>,
    /// The number of bytes at the end of the body that are announced, but not sent.
    withheld_bytes: usize,
}

impl Response {
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> Response {
        Response {
            status,
            headers: String::new(),
            body: body.into(),
            withheld_bytes: 0,
        }
    }

    pub fn error(status: u16, code: &str) -> Response {
        Response::new(status, format!("<Error><Code>{code}</Code></Error>"))
    }

    pub fn with_header(mut self, name: &str, value: &str) -> Response {
        self.headers += &format!("{name}: {value}\r\n");
        self
    }

    /// Closes the connection in the middle of the body.
    pub fn interrupted(mut self) -> Response {
        self.withheld_bytes = self.body.len() / 2;
        self
    }
}

/// The content of the bucket, and the requests for it.
#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// The parts of the multipart upload in progress, by number.
    pub parts: Option<BTreeMap<u32, Vec<u8>>>,
    /// The number of the operation that last wrote each object.
    written_at: BTreeMap<String, usize>,
    /// The operations so far, including the current one.
    operations: Vec<Operation>,
}

impl State {
    pub fn count(&self, operation: Operation) -> usize {
        let operations = self.operations.iter();
        operations.filter(|seen| **seen == operation).count()
    }

    /// Handles a request as S3 would.
    pub fn handle(&mut self, request: &Request) -> Response {
        let key = request.key.clone();
        match request.operation {
            Operation::List => self.list(request),
            Operation::Get => match self.objects.get(&key) {
                Some(content) => Response::new(200, content.clone()),
                None => Response::error(404, "NoSuchKey"),
            },
            Operation::Put => {
                self.written_at.insert(key.clone(), self.operations.len());
                self.objects.insert(key, request.body.clone());
                Response::new(200, "")
            }
            Operation::Delete => {
                self.objects.remove(&key);
                Response::new(204, "")
            }
            Operation::CreateMultipart => {
                self.parts = Some(BTreeMap::new());
                let result = "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
                Response::new(200, result)
            }
            Operation::UploadPart => {
                let number = request.query["partNumber"].parse().unwrap();
                let parts = self.parts.as_mut().unwrap();
                parts.insert(number, request.body.clone());
                Response::new(200, "").with_header("etag", "\"etag\"")
            }
            Operation::CompleteMultipart => {
                let Some(parts) = self.parts.take() else {
                    return Response::error(404, "NoSuchUpload");
                };
                let content = parts.into_values().flatten().collect();
                self.objects.insert(key, content);
                Response::new(200, "\n <CompleteMultipartUploadResult/>")
            }
            Operation::AbortMultipart => {
                self.parts = None;
                Response::new(204, "")
            }
        }
    }

    fn list(&self, request: &Request) -> Response {
        let token = request.query.get("continuation-token");
        let mut remaining = self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(&request.query["prefix"]) && Some(*key) >= token);

        let mut page = String::new();
        for (key, content) in remaining.by_ref().take(PAGE_OBJECTS) {
            let size = content.len();
            let second = self.written_at.get(key).copied().unwrap_or(0);
            let time = jiff::Timestamp::from_second(second.try_into().unwrap()).unwrap();
            page += &format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>"
            );
        }
        if let Some((key, _)) = remaining.next() {
            page += "<IsTruncated>true</IsTruncated>";
            page += &format!("<NextContinuationToken>{key}</NextContinuationToken>");
        }
        Response::new(200, format!("<ListBucketResult>{page}</ListBucketResult>"))
    }
}

pub struct MockServer {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl MockServer {
    /// Starts a server that answers with `handler`. A handler behaves correctly by calling [`State::handle`].
    pub fn start(
        handler: impl Fn(&mut State, &Request) -> Response + Send + 'static,
    ) -> MockServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = MockServer {
            address: listener.local_addr().unwrap(),
            state: Arc::default(),
        };

        let state = server.state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let Ok(request) = read_request(&stream) else {
                    return;
                };
                let mut state = state.lock().unwrap();
                state.operations.push(request.operation);
                let response = handler(&mut state, &request);
                write_response(&stream, &response).ok();
            }
        });
        server
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn bucket(&self) -> Bucket {
        Bucket::new(self.options()).unwrap()
    }

    pub fn options(&self) -> BucketOptions {
        BucketOptions {
            endpoint: format!("http://{}", self.address),
            addressing: Addressing::Path,
            region: "us-east-1".to_owned(),
            name: "bucket".to_owned(),
            folder: String::new(),
            access_key: "id".to_owned(),
            secret_key: "secret".into(),
            session_token: None,
            ca: None,
            encryption: None,
            transfer: TransferOptions {
                multipart_threshold_bytes: PART_BYTES as u64,
                part_bytes: PART_BYTES as u64,
                initial_backoff: Duration::from_millis(1),
            },
        }
    }
}

/// A connection without a request stops the server's thread.
impl Drop for MockServer {
    fn drop(&mut self) {
        TcpStream::connect(self.address).ok();
    }
}

fn read_request(stream: &TcpStream) -> io::Result<Request> {
    let mut reader = BufReader::new(stream);
    let mut lines = reader.by_ref().lines();
    let request_line = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let mut headers = BTreeMap::new();
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(": ") else {
            break;
        };
        headers.insert(name.to_owned(), value.to_owned());
    }

    let length = headers.get("content-length");
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;

    let words: Vec<&str> = request_line.split(' ').collect();
    let url = Url::parse(&format!("http://localhost{}", words[1])).unwrap();
    let query: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
    let operation = match (words[0], query.contains_key("uploadId")) {
        ("GET", _) if query.contains_key("list-type") => Operation::List,
        ("GET", _) => Operation::Get,
        ("PUT", false) => Operation::Put,
        ("PUT", true) => Operation::UploadPart,
        ("POST", false) => Operation::CreateMultipart,
        ("POST", true) => Operation::CompleteMultipart,
        ("DELETE", false) => Operation::Delete,
        ("DELETE", true) => Operation::AbortMultipart,
        _ => panic!("unexpected request: {request_line}"),
    };
    Ok(Request {
        operation,
        key: url.path().trim_start_matches("/bucket/").to_owned(),
        query,
        headers,
        body,
    })
}

fn write_response(mut stream: &TcpStream, response: &Response) -> io::Result<()> {
    let length = response.body.len();
    let head = format!(
        "HTTP/1.1 {} \r\nconnection: close\r\ncontent-length: {length}\r\n{}\r\n",
        response.status, response.headers
    );
    stream.write_all(head.as_bytes())?;
    stream.write_all(&response.body[..length - response.withheld_bytes])
}
