//! A minimal HTTP/1.1 connection for the simulated clients and upstreams. It is handwritten so that the clients and
//! upstreams can misbehave in ways that an HTTP library would prevent.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum size of a message head. No legitimate message in the simulation is larger.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// The start line and headers of a message.
pub struct Head {
    pub first_line: String,
    headers: Vec<(String, String)>,
}

impl Head {
    pub fn get(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(present, _)| present == name);
        found.map(|(_, value)| value.as_str())
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    /// Returns the status code of a response.
    pub fn status(&self) -> Option<u16> {
        self.first_line.split(' ').nth(1)?.parse().ok()
    }
}

/// An HTTP/1.1 connection, with the bytes that have been read from it but not parsed yet.
pub struct Http1Connection<S> {
    stream: S,
    buffer: Vec<u8>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http1Connection<S> {
    pub fn new(stream: S) -> Http1Connection<S> {
        Http1Connection {
            stream,
            buffer: Vec::new(),
        }
    }

    pub async fn write(&mut self, text: &str) -> io::Result<()> {
        self.stream.write_all(text.as_bytes()).await
    }

    /// Returns the number of buffered bytes that have not been consumed by a message.
    pub fn surplus(&self) -> usize {
        self.buffer.len()
    }

    /// Waits until the peer closes the connection or it fails.
    pub async fn closed(&mut self) {
        while matches!(self.fill().await, Ok(true)) {}
    }

    /// Reads more bytes into the buffer. Returns false at the end of the stream.
    pub async fn fill(&mut self) -> io::Result<bool> {
        Ok(self.stream.read_buf(&mut self.buffer).await? > 0)
    }

    /// Reads the next message head. Returns `None` if the stream ends before the first byte of a head arrives.
    pub async fn head(&mut self) -> io::Result<Option<Head>> {
        let end = loop {
            if let Some(end) = self.buffer.windows(4).position(|four| four == b"\r\n\r\n") {
                break end;
            }
            if self.buffer.len() > MAX_HEAD_BYTES {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the message head is too large",
                ));
            }
            if !self.fill().await? {
                return match self.buffer.is_empty() {
                    true => Ok(None),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                };
            }
        };
        let text = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
        self.buffer.drain(..end + 4);
        let mut lines = text.split("\r\n");
        let first_line = lines.next().unwrap_or_default().to_owned();
        let headers = lines.filter_map(|line| line.split_once(':'));
        Ok(Some(Head {
            first_line,
            headers: headers
                .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
                .collect(),
        }))
    }

    /// Reads the body whose length the `content-length` header specifies.
    pub async fn body(&mut self, head: &Head) -> io::Result<String> {
        let length = head.number("content-length").unwrap_or_default() as usize;
        while self.buffer.len() < length {
            if !self.fill().await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let body: Vec<u8> = self.buffer.drain(..length).collect();
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}
