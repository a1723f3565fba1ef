//! Uploads of files, with a timeout on their progress.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tokio::sync::Notify;

const CHUNK_BYTES: u64 = 128 << 10;
/// After the last chunk, the socket's buffer must drain and the server must verify the whole file within this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// A file, or a part of a file, to send as a request body.
#[derive(Clone)]
pub struct Upload {
    file: Arc<File>,
    /// The position in the file at which the body starts.
    start: u64,
    pub size_bytes: u64,
    /// The position in the body of the next chunk.
    offset: u64,
    progress: Arc<Notify>,
}

impl Upload {
    pub fn open(path: &Path) -> io::Result<Upload> {
        let file = File::open(path)?;
        Ok(Upload {
            size_bytes: file.metadata()?.len(),
            file: Arc::new(file),
            start: 0,
            offset: 0,
            progress: Arc::default(),
        })
    }

    /// Returns an upload of the bytes in `range`, which must be within this upload.
    pub fn part(&self, range: Range<u64>) -> Upload {
        Upload {
            file: self.file.clone(),
            start: self.start + range.start,
            size_bytes: range.end - range.start,
            offset: 0,
            progress: Arc::default(),
        }
    }

    /// Writes the content of the upload to `out`. This method blocks.
    pub fn copy_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        let mut rest = self.clone();
        while let Some(chunk) = rest.next_chunk()? {
            out.write_all(&chunk)?;
        }
        Ok(())
    }

    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let length = CHUNK_BYTES.min(self.size_bytes - self.offset);
        let mut chunk = vec![0; length as usize];
        self.file
            .read_exact_at(&mut chunk, self.start + self.offset)?;
        self.offset += length;
        Ok((length > 0).then(|| chunk.into()))
    }

    /// Returns a request body with the whole upload.
    pub fn body(&self) -> reqwest::Body {
        reqwest::Body::wrap(self.clone())
    }

    /// Awaits a request that sends [`Upload::body`], unless it stalls.
    pub async fn watch<T>(&self, request: impl Future<Output = T>) -> io::Result<T> {
        let mut request = pin!(request);
        loop {
            tokio::select! {
                result = &mut request => return Ok(result),
                () = self.progress.notified() => {}
                () = tokio::time::sleep(STALL_TIMEOUT) => break,
            }
        }
        Err(io::Error::other(format!(
            "the upload made no progress for {} s",
            STALL_TIMEOUT.as_secs()
        )))
    }
}

impl http_body::Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let chunk = self.next_chunk()?;
        self.progress.notify_one();
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.size_bytes - self.offset)
    }
}
