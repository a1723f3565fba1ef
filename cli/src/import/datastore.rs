//! Opens an etcd snapshot or an SQLite database, which can be compressed. The content determines the format.

mod kine;
mod sqlite_damage;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use flate2::read::MultiGzDecoder;
use zip::ZipArchive;
use zip::result::ZipError;

const ZIP_MAGIC: &[u8] = b"PK\x03\x04";
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// The first bytes of a rollback journal that has an unfinished transaction.
const JOURNAL_MAGIC: &[u8] = b"\xd9\xd5\x05\xf9";
/// Twice the largest database that etcd recommends.
const MAX_UNPACKED_GIB: u64 = 16;

/// A database and its write-ahead log, both uncompressed.
struct Files {
    database: File,
    wal: Option<File>,
}

/// Returns the latest value of each stored object, by its etcd key.
pub fn read(path: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    // SQLite keeps its other files next to the target of a symbolic link.
    let path = path.canonicalize()?;
    let before = modification_times(&path);
    let values = open(&path).and_then(|files| read_files(files, &path));
    ensure!(
        modification_times(&path) == before,
        "the file changed while it was read; stop the source's server first, or use --kubeconfig"
    );
    values
}

fn modification_times(path: &Path) -> [Option<SystemTime>; 2] {
    [path, &with_suffix(path, "-wal")].map(|path| path.metadata().ok()?.modified().ok())
}

fn read_files(mut files: Files, path: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    if !starts_with(&mut files.database, sqlite_damage::MAGIC)? {
        return Ok(trireme_import::read_snapshot(files.database)?);
    }

    if let Some(mut journal) = open_companion(path, "-journal")? {
        ensure!(
            !starts_with(&mut journal, JOURNAL_MAGIC)?,
            "the database has an unfinished transaction; query it once with sqlite3 to roll that back"
        );
    }
    if files.wal.is_none() {
        eprintln!(
            "warning: the database has no -wal file; if the source has one, copy it too, or recent changes are lost"
        );
    }
    kine::read(files.database, files.wal)
}

fn open(path: &Path) -> Result<Files> {
    let mut file = File::open(path)?;
    if starts_with(&mut file, ZIP_MAGIC)? {
        return open_zip(file);
    }
    Ok(Files {
        database: gunzip(file)?,
        wal: open_companion(path, "-wal")?,
    })
}

/// Opens a file that SQLite keeps next to `database`, such as `state.db-wal` or `state.db-wal.gz` for `state.db.gz`.
fn open_companion(database: &Path, suffix: &str) -> Result<Option<File>> {
    let plain = match database.extension() {
        Some(extension) if extension == "gz" => with_suffix(&database.with_extension(""), suffix),
        _ => with_suffix(database, suffix),
    };
    for path in [&plain, &with_suffix(&plain, ".gz")] {
        if path.try_exists()? {
            let file = File::open(path).map_err(Into::into).and_then(gunzip);
            return file
                .map(Some)
                .with_context(|| format!("failed to read {}", path.display()));
        }
    }
    Ok(None)
}

fn open_zip(file: File) -> Result<Files> {
    let mut archive = ZipArchive::new(BufReader::new(file)).map_err(explain_zip_error)?;
    ensure!(
        !archive.has_duplicate_names(),
        "the zip archive has several files with the same name; unpack the one to import"
    );

    let mut databases = Vec::new();
    for name in archive.file_names() {
        let name = name.map_err(explain_zip_error)?;
        let is_database = !["/", "-wal", "-shm"]
            .iter()
            .any(|suffix| name.ends_with(suffix));
        if is_database {
            databases.push(name.into_owned());
        }
    }
    let [database_name] = databases.as_slice() else {
        bail!(
            "the zip archive has {} files instead of one; unpack the one to import",
            databases.len()
        );
    };
    let wal_name = format!("{database_name}-wal");
    let has_wal = archive.index_for_name(&wal_name).is_some();

    let mut extract = |name: &str| -> Result<File> {
        let mut entry = archive.by_name(name).map_err(explain_zip_error)?;
        unpack(&mut entry)
    };
    Ok(Files {
        database: extract(database_name)?,
        wal: has_wal.then(|| extract(&wal_name)).transpose()?,
    })
}

fn explain_zip_error(error: ZipError) -> anyhow::Error {
    let cause = match error {
        ZipError::UnsupportedArchive(_) | ZipError::CompressionMethodNotSupported(_) => {
            "the zip archive uses encryption or another unsupported feature; unpack it first"
        }
        _ => "the zip archive is truncated or damaged",
    };
    anyhow::Error::new(error).context(cause)
}

/// Decompresses `file` if it is a gzip file.
fn gunzip(mut file: File) -> Result<File> {
    if starts_with(&mut file, GZIP_MAGIC)? {
        return unpack(&mut MultiGzDecoder::new(file));
    }
    Ok(file)
}

/// Copies `content` to a temporary file. The file has no name, so the source's Secrets cannot be left behind.
fn unpack(content: &mut dyn Read) -> Result<File> {
    let mut file = tempfile::tempfile().context("failed to create a temporary file; set TMPDIR")?;
    let limit_bytes = MAX_UNPACKED_GIB << 30;
    let length = io::copy(&mut content.take(limit_bytes), &mut file).map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::StorageFull => "there is no space to unpack it; set TMPDIR",
            _ => "the compressed file is truncated or damaged",
        };
        anyhow::Error::new(error).context(cause)
    })?;
    ensure!(
        length < limit_bytes,
        "the content exceeds {MAX_UNPACKED_GIB} GiB; unpack it first"
    );
    Ok(file)
}

fn starts_with(file: &mut File, magic: &[u8]) -> io::Result<bool> {
    let mut start = Vec::new();
    file.rewind()?;
    file.take(magic.len() as u64).read_to_end(&mut start)?;
    file.rewind()?;
    Ok(start == magic)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests;
