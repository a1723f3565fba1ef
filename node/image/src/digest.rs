//! SHA-256 content digests.

use std::io::{Read, Write};

use sha2::{Digest, Sha256};

use crate::error::ImageError;

/// Returns the `sha256:<hex>` digest of `bytes`.
pub(crate) fn of(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Verifies that `bytes` has the `expected` digest.
pub(crate) fn verify(description: &str, bytes: &[u8], expected: &str) -> Result<(), ImageError> {
    compare(description, &of(bytes), expected)
}

pub(crate) fn compare(description: &str, actual: &str, expected: &str) -> Result<(), ImageError> {
    if actual == expected {
        Ok(())
    } else {
        Err(ImageError::Digest {
            what: description.to_string(),
            expected: expected.to_string(),
            actual: actual.to_string(),
        })
    }
}

/// A reader or writer that hashes and counts the bytes that pass through it.
pub(crate) struct Hashing<T> {
    inner: T,
    state: Sha256,
    pub bytes: u64,
}

impl<T> Hashing<T> {
    pub fn new(inner: T) -> Self {
        Hashing {
            inner,
            state: Sha256::new(),
            bytes: 0,
        }
    }

    pub fn digest(self) -> String {
        self.finish().1
    }

    /// Returns the wrapped reader or writer, and the SHA-256 digest of all bytes that passed through it.
    pub fn finish(self) -> (T, String) {
        let digest = format!("sha256:{}", hex::encode(self.state.finalize()));
        (self.inner, digest)
    }
}

impl<T: Read> Read for Hashing<T> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.state.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }
}

impl<T: Write> Write for Hashing<T> {
    fn write(&mut self, buffer: &[u8]) -> std::io::Result<usize> {
        let count = self.inner.write(buffer)?;
        self.state.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.inner.flush()
    }
}
