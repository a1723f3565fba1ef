//! The backup file format: writing, verification and reading.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::security::secrets::root::Root;

const MAGIC: &str = "trireme backup ";
const FORMAT: u32 = 1;
const END: u32 = u32::MAX;
const DIGEST_BYTES: u64 = 32;
/// Maximum length of a header line. Valid header lines are far shorter.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// The zstd compression level for backups. Objects are repetitive text, so higher levels gain little.
const COMPRESSION_LEVEL: i32 = 3;

/// Metadata of a backup. Later releases may add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Time of the backup, by the server's clock.
    pub taken: String,
    /// Name of the server that wrote the backup.
    pub server: String,
    pub revision: u64,
    /// The cluster version of the state in the backup, which determines the format of that state. A release that does
    /// not support this cluster version cannot read the backup.
    pub level: u32,
    pub program: String,
    pub cluster_cidr: String,
    pub service_cidr: String,
    pub cluster_domain: String,
    pub cluster_dns: String,
    /// The IPv6 CIDRs; empty if the cluster has none.
    #[serde(default)]
    pub ipv6: String,
    #[serde(default)]
    pub secrets: Root,
    /// For a scheduled backup, the ID of the cluster that wrote it. Empty for a backup made with `trireme backup save`,
    /// and for backups made before version 0.2.0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub scheduled_by: String,
}

impl Header {
    /// Reads a backup's header without verifying its checksum.
    pub(super) fn read(path: &Path) -> io::Result<Header> {
        let mut lines = BufReader::new(File::open(path)?.take(MAX_LINE_BYTES)).lines();
        match (lines.next().transpose()?, lines.next().transpose()?) {
            (Some(magic), Some(json)) if magic.starts_with(MAGIC) => {
                Ok(serde_json::from_str(&json)?)
            }
            _ => Err(invalid_data("the file is not a Trireme backup".to_owned())),
        }
    }
}

pub type Pair = (Bytes, Bytes);

/// A writer that hashes everything written through it.
struct HashingWriter<T> {
    inner: T,
    digest: Sha256,
}

impl<T: Write> Write for HashingWriter<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.digest.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

pub fn write(
    header: &Header,
    pairs: impl Iterator<Item = io::Result<Pair>>,
    out: &mut dyn Write,
) -> io::Result<()> {
    let mut out = HashingWriter {
        inner: out,
        digest: Sha256::new(),
    };
    writeln!(out, "{MAGIC}{FORMAT}\n{}", serde_json::to_string(header)?)?;
    let mut body = zstd::Encoder::new(out, COMPRESSION_LEVEL)?;
    for pair in pairs {
        let (key, value) = pair?;
        for part in [&key, &value] {
            let length = u32::try_from(part.len()).map_err(io::Error::other)?;
            body.write_all(&length.to_be_bytes())?;
            body.write_all(part)?;
        }
    }
    body.write_all(&END.to_be_bytes())?;
    let out = body.finish()?;
    let digest = out.digest.finalize();
    out.inner.write_all(&digest)?;
    out.inner.flush()
}

/// A backup file whose checksum was verified.
pub struct Backup {
    pub header: Header,
    pub file_bytes: u64,
    /// The file, positioned after the header.
    file: BufReader<File>,
}

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

impl Backup {
    /// Opens a backup: reads the header, and reads the entire file once to verify its checksum.
    pub fn open(path: &Path) -> io::Result<Backup> {
        let mut file = BufReader::new(File::open(path)?);
        let mut line = String::new();
        let read = (&mut file).take(MAX_LINE_BYTES).read_line(&mut line);
        let version = read.ok().and(line.trim_end().strip_prefix(MAGIC));
        let Some(Ok(format)) = version.map(str::parse::<u32>) else {
            return Err(invalid_data("the file is not a Trireme backup".to_owned()));
        };
        if format != FORMAT {
            return Err(invalid_data(format!(
                "the backup has format version {format}, but this release reads version {FORMAT}: use the release \
                 that wrote the backup"
            )));
        }
        let file_bytes = file.get_ref().metadata()?.len();
        verify(&mut file, file_bytes)?;
        file.seek(SeekFrom::Start(line.len() as u64))?;
        line.clear();
        (&mut file).take(MAX_LINE_BYTES).read_line(&mut line)?;
        let header = serde_json::from_str(&line).map_err(|error| {
            invalid_data(format!("failed to parse the backup's header: {error}"))
        })?;
        Ok(Backup {
            header,
            file_bytes,
            file,
        })
    }

    /// Returns an iterator over the key-value pairs, which stops after the first error.
    pub fn pairs(self) -> io::Result<impl Iterator<Item = io::Result<Pair>>> {
        let mut body = zstd::Decoder::with_buffer(self.file)?.single_frame();
        let mut done = false;
        Ok(std::iter::from_fn(move || {
            if done {
                return None;
            }
            let pair = read_pair(&mut body).transpose();
            done = !matches!(pair, Some(Ok(_)));
            pair
        }))
    }
}

fn verify(file: &mut BufReader<File>, file_bytes: u64) -> io::Result<()> {
    let mismatch =
        || invalid_data("checksum mismatch: the file is truncated or was modified".to_owned());
    let covered = file_bytes.checked_sub(DIGEST_BYTES).ok_or_else(mismatch)?;
    file.seek(SeekFrom::Start(0))?;
    let mut digest = Sha256::new();
    let mut rest = file.by_ref().take(covered);
    loop {
        let bytes = rest.fill_buf()?;
        if bytes.is_empty() {
            break;
        }
        digest.update(bytes);
        let read = bytes.len();
        rest.consume(read);
    }
    let mut written = Vec::new();
    file.read_to_end(&mut written)?;
    match written == digest.finalize().as_slice() {
        true => Ok(()),
        false => Err(mismatch()),
    }
}

fn read_pair(body: &mut impl Read) -> io::Result<Option<Pair>> {
    let Some(key) = read_field(body)? else {
        return Ok(None);
    };
    match read_field(body)? {
        Some(value) => Ok(Some((key, value))),
        None => Err(invalid_data(
            "the backup contains a key without a value".to_owned(),
        )),
    }
}

fn read_field(body: &mut impl Read) -> io::Result<Option<Bytes>> {
    let mut length = [0; 4];
    body.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length == END {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    // Let the buffer grow as data is read instead of preallocating `length` bytes, because the length prefix in the
    // backup may be corrupt.
    body.take(length.into()).read_to_end(&mut bytes)?;
    if bytes.len() != length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(bytes.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            taken: "2026-01-31T12:00:00Z".into(),
            server: "s1".into(),
            revision: 7,
            level: 1,
            program: "0.1.0".into(),
            cluster_cidr: "10.42.0.0/16".into(),
            service_cidr: "10.43.0.0/16".into(),
            cluster_domain: "cluster.local".into(),
            cluster_dns: "169.254.20.10".into(),
            ipv6: "fd42::/56,fd43::/112".into(),
            secrets: Root::default(),
            scheduled_by: String::new(),
        }
    }

    fn file(pairs: &[Pair]) -> Vec<u8> {
        let mut written = Vec::new();
        write(&header(), pairs.iter().cloned().map(Ok), &mut written).unwrap();
        written
    }

    #[test]
    fn backup_round_trips_and_corruption_is_detected() {
        let pairs: Vec<Pair> = (0..100_u8)
            .map(|n| (vec![n].into(), vec![n; usize::from(n) * 40].into()))
            .collect();
        let written = file(&pairs);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        std::fs::write(&path, &written).unwrap();
        let backup = Backup::open(&path).unwrap();
        assert_eq!(backup.header, header());
        let read: io::Result<Vec<Pair>> = backup.pairs().unwrap().collect();
        assert_eq!(read.unwrap(), pairs);
        for at in (0..written.len()).step_by(7) {
            std::fs::write(&path, &written[..at]).unwrap();
            assert!(Backup::open(&path).is_err(), "truncated to {at} bytes");
            let mut changed = written.clone();
            changed[at] ^= 1;
            std::fs::write(&path, &changed).unwrap();
            assert!(Backup::open(&path).is_err(), "byte {at} changed");
        }
    }

    #[test]
    fn reports_non_backup_files_and_newer_formats() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        for (text, expected) in [
            ("", "not a Trireme backup"),
            ("apiVersion: v1\n", "not a Trireme backup"),
            ("trireme backup 9\n{}\n", "has format version 9"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = Backup::open(&path).err().unwrap().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }
}
