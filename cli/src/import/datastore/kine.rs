//! Reads the latest state from the SQLite database of kine, the default datastore of k3s.
//!
//! SQLite creates files next to a database even to read it, so it only gets a private copy. The database is untrusted,
//! and is opened as <https://www.sqlite.org/security.html> recommends.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, ErrorCode, OpenFlags, PrepFlags, Row, Statement};
use trireme_import::{Damage, Error, ForeignFile, State};

use super::sqlite_damage;

/// The table has one row for each revision, and the row ID is the revision. A scan without an index has that order.
const REVISIONS_QUERY: &str = "SELECT rowid, name, deleted, value FROM kine NOT INDEXED";

/// A stored object has a few MiB at most.
const MAX_VALUE_BYTES: i32 = 64 << 20;
/// Enough for the schema, the page cache and a row of the largest values.
const MAX_HEAP_MIB: u64 = 512;
/// The time limit for the smallest database. It outlasts the pauses of a busy machine.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit grows with the files at this rate, which even an SD card exceeds.
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;
/// SQLite checks the time limit after this many instructions, which read about 20 rows.
const TIMEOUT_CHECK_INSTRUCTIONS: i32 = 100;

/// Returns the latest value of each stored object, by its etcd key.
///
/// `wal` is the database's write-ahead log, which has the most recent transactions.
pub fn read(database: File, wal: Option<File>) -> Result<BTreeMap<String, Vec<u8>>> {
    sqlite_damage::verify(&database, wal.as_ref())?;
    if let Some(wal) = &wal
        && sqlite_damage::may_wal_be_incomplete(&database, wal)?
    {
        eprintln!(
            "warning: the -wal file is empty, truncated or damaged; if it is a copy, copy it again, or recent changes are lost"
        );
    }

    // The copy contains the source's Secrets.
    let directory = tempfile::Builder::new()
        .prefix("trireme-import-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .context("failed to create a temporary directory; set TMPDIR")?;
    let path = directory.path().join("state.db");
    let copy_error = "failed to copy the database to a temporary directory; set TMPDIR";
    let database_bytes = copy(database, &path).context(copy_error)?;
    let wal_bytes = match wal {
        Some(wal) => copy(wal, &path.with_extension("db-wal")).context(copy_error)?,
        None => 0,
    };

    // The time limit covers two scans.
    let total_bytes = 2 * database_bytes + wal_bytes;
    let timeout = BASE_TIMEOUT + Duration::from_secs(total_bytes / MIN_BYTES_PER_SECOND);
    let connection = open(&path, timeout).map_err(explain)?;
    let statement = prepare_scan(&connection)?;
    let without_wal = open(&uri_without_wal(&path), timeout).ok();

    // SQLite has opened all its files. Without their names, they also disappear if the import is killed.
    drop(directory);
    let objects = read_revisions(statement)?;

    if let Some(without_wal) = without_wal.filter(|_| wal_bytes > 0) {
        ensure!(
            !is_wal_outdated(&connection, &objects, &without_wal),
            "the -wal file is older than the database, or belongs to another one; stop the source's server, and copy both files again"
        );
    }
    Ok(objects)
}

/// Returns a URI with which SQLite ignores the database's WAL.
fn uri_without_wal(path: &Path) -> PathBuf {
    let bytes = path.as_os_str().as_encoded_bytes().iter();
    let escaped: String = bytes.map(|byte| format!("%{byte:02x}")).collect();
    format!("file:{escaped}?immutable=1").into()
}

/// Returns true if the WAL has replaced newer pages of the database, which SQLite does not notice. `objects` is the state
/// with the WAL. During a checkpoint, the database alone may be unreadable.
fn is_wal_outdated(
    with_wal: &Connection,
    objects: &BTreeMap<String, Vec<u8>>,
    without_wal: &Connection,
) -> bool {
    // Kine never deletes the latest revision, and does not change an object without adding one.
    match latest_revision(with_wal).cmp(&latest_revision(without_wal)) {
        Ordering::Less => true,
        Ordering::Equal => prepare_scan(without_wal)
            .and_then(read_revisions)
            .is_ok_and(|checkpointed| checkpointed != *objects),
        Ordering::Greater => false,
    }
}

fn latest_revision(connection: &Connection) -> Option<i64> {
    let query = "SELECT rowid FROM kine NOT INDEXED ORDER BY rowid DESC LIMIT 1";
    let prepared = connection.prepare_with_flags(query, PrepFlags::SQLITE_PREPARE_NO_VTAB);
    prepared.ok()?.query_row([], |row| row.get(0)).ok()
}

/// Copies no more than the current length of `source`, which a running server may be extending. Returns that length.
fn copy(mut source: File, destination: &Path) -> io::Result<u64> {
    let length = source.metadata()?.len();
    source.rewind()?;
    let mut destination = File::create_new(destination)?;
    io::copy(&mut source.take(length), &mut destination)
}

/// Opens an untrusted database, with limits on time and memory.
fn open(path: &Path, timeout: Duration) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let mut connection = Connection::open_with_flags(path, flags)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_VIEW, false)?;
    connection.pragma_update(None, "cell_size_check", true)?;

    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)?;
    // This limit applies to the whole process, which has no other use for SQLite.
    let heap_limit = format!("PRAGMA hard_heap_limit = {}", MAX_HEAP_MIB << 20);
    connection.query_row(&heap_limit, [], |_| Ok(()))?;

    let deadline = Instant::now() + timeout;
    let has_timed_out = move || Instant::now() >= deadline;
    connection.progress_handler(TIMEOUT_CHECK_INSTRUCTIONS, Some(has_timed_out))?;
    Ok(connection)
}

fn read_revisions(mut statement: Statement<'_>) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut rows = statement.query([]).map_err(explain)?;

    let mut state = State::default();
    let mut previous_id = None;
    while let Some(row) = rows.next().map_err(explain)? {
        let revision = Revision::decode(row).ok_or(Error::Damaged(Damage::MalformedRevision))?;
        // SQLite does not notice that a damaged table refers to a page twice.
        if previous_id.is_some_and(|previous_id| revision.id <= previous_id) {
            bail!(Error::Damaged(Damage::InconsistentDatabase));
        }
        previous_id = Some(revision.id);
        state.set(revision.key, revision.value)?;
    }
    Ok(state.into_objects()?)
}

/// Prepares [`REVISIONS_QUERY`]. Rejects a view, a virtual table and generated columns, with which the file could make
/// SQLite evaluate expressions.
fn prepare_scan(connection: &Connection) -> Result<Statement<'_>> {
    let not_kine = Error::Foreign(ForeignFile::OtherSqlite);
    let prepared =
        connection.prepare_with_flags(REVISIONS_QUERY, PrepFlags::SQLITE_PREPARE_NO_VTAB);
    let statement = match prepared {
        Ok(statement) => statement,
        // A query that does not match the schema has no specific error code.
        Err(error) if matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown)) => {
            bail!(not_kine)
        }
        Err(error) => return Err(explain(error)),
    };

    if has_generated_column(connection).map_err(explain)? {
        bail!(not_kine);
    }
    Ok(statement)
}

fn has_generated_column(connection: &Connection) -> rusqlite::Result<bool> {
    let mut statement = connection.prepare("PRAGMA table_xinfo(kine)")?;
    let mut columns = statement.query([])?;
    while let Some(column) = columns.next()? {
        let is_generated: bool = column.get("hidden")?;
        if is_generated {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A row of [`REVISIONS_QUERY`].
struct Revision<'a> {
    id: i64,
    key: &'a [u8],
    /// The new value, or `None` if the revision deletes the key.
    value: Option<Vec<u8>>,
}

impl<'a> Revision<'a> {
    /// Returns `None` if a column has an unexpected type.
    fn decode(row: &'a Row<'_>) -> Option<Revision<'a>> {
        let key = bytes_column(row, "name")?;
        let value = bytes_column(row, "value")?;
        let is_deleted: Option<bool> = row.get("deleted").ok()?;
        Some(Revision {
            id: row.get(0).ok()?,
            key,
            value: (is_deleted != Some(true)).then(|| value.to_vec()),
        })
    }
}

/// Returns a text or a blob. `NULL` counts as empty.
fn bytes_column<'a>(row: &'a Row<'_>, name: &str) -> Option<&'a [u8]> {
    let column = row.get_ref(name).ok()?;
    let bytes = column.as_bytes_or_null().ok()?;
    Some(bytes.unwrap_or_default())
}

/// Converts an error of SQLite. Its message for a damaged database is dropped, because it can quote the file.
fn explain(error: rusqlite::Error) -> anyhow::Error {
    match error.sqlite_error_code() {
        Some(ErrorCode::NotADatabase) => Error::Damaged(Damage::InvalidHeader).into(),
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::TooBig) => {
            Error::Damaged(Damage::InconsistentDatabase).into()
        }
        Some(ErrorCode::OperationInterrupted) => anyhow!(
            "reading the database timed out; check it with sqlite3's `PRAGMA integrity_check`"
        ),
        Some(ErrorCode::OutOfMemory) => anyhow!(
            "reading the database needs more than {MAX_HEAP_MIB} MiB; check it with sqlite3's `PRAGMA integrity_check`"
        ),
        _ => anyhow::Error::new(error).context("SQLite failed to read a copy of the database"),
    }
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;

    const TABLE: &str = "CREATE TABLE kine (id INTEGER PRIMARY KEY, name, deleted, value);";

    fn create(sql: &str) -> NamedTempFile {
        let file = NamedTempFile::new().unwrap();
        let connection = Connection::open(file.path()).unwrap();
        connection.execute_batch(sql).unwrap();
        file
    }

    #[test]
    fn only_an_ordinary_table_is_read() {
        let row = "INSERT INTO kine (name, deleted) VALUES ('/registry/a', 0);";
        let file = create(&format!("{TABLE} {row}"));
        assert_eq!(read(file.reopen().unwrap(), None).unwrap().len(), 1);

        for schema in [
            "CREATE TABLE other (name);",
            "CREATE TABLE kine (name);",
            "CREATE VIEW kine AS SELECT 1 AS rowid, '/registry/a' AS name, 0 AS deleted, '' AS value;",
            "CREATE TABLE kine (name, deleted, value AS (zeroblob(1000)));",
        ] {
            let file = create(schema);
            let error = read(file.reopen().unwrap(), None).unwrap_err();
            assert!(
                matches!(
                    error.downcast_ref::<Error>(),
                    Some(Error::Foreign(ForeignFile::OtherSqlite))
                ),
                "{schema}: {error}"
            );
        }
    }

    #[test]
    fn a_damaged_wal_is_recognized_unless_it_ends_with_a_commit() {
        const FRAME_BYTES: usize = 24 + 512;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state.db");
        let connection = Connection::open(&path).unwrap();
        let execute = |sql: &str| connection.execute_batch(sql).unwrap();
        let read_wal = || std::fs::read(path.with_extension("db-wal")).unwrap();
        let is_reported = |wal: &[u8]| {
            let copy = NamedTempFile::new().unwrap();
            std::fs::write(&copy, wal).unwrap();
            let database = File::open(&path).unwrap();
            sqlite_damage::may_wal_be_incomplete(&database, copy.as_file()).unwrap()
        };

        execute(&format!(
            "PRAGMA page_size = 512; PRAGMA journal_mode = WAL; {TABLE}"
        ));
        let row = "INSERT INTO kine VALUES (NULL, '/registry/a', 0, randomblob(1000));";
        let mut commits = vec![read_wal().len()];
        for _ in 0..5 {
            execute(row);
            commits.push(read_wal().len());
        }

        let wal = read_wal();
        assert!(is_reported(&[]) && !is_reported(&wal));
        for end in (32..wal.len()).step_by(FRAME_BYTES / 2) {
            assert_eq!(is_reported(&wal[..end]), !commits.contains(&end), "{end}");

            let mut damaged = wal.clone();
            damaged[end + 100] ^= 1;
            assert!(is_reported(&damaged), "a wrong bit after {end}");
            damaged[end..].fill(0);
            assert!(is_reported(&damaged), "zeros after {end}");
        }

        // SQLite overwrites the start of the WAL, and leaves the other frames.
        execute(&format!("PRAGMA wal_checkpoint(RESTART); {row}"));
        assert!(!is_reported(&read_wal()));
    }

    #[test]
    fn an_outdated_wal_is_rejected_or_changes_nothing() {
        const ROWS: usize = 24;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state.db");
        let wal = path.with_extension("db-wal");
        let old_wal = |row: usize| path.with_extension(row.to_string());
        let read_with = |wal: &Path| read(File::open(&path).unwrap(), File::open(wal).ok());

        let connection = Connection::open(&path).unwrap();
        let execute = |sql: &str| connection.execute_batch(sql).unwrap();
        execute(&format!(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; {TABLE}"
        ));
        // A compacted database reuses its free pages. SQLite itself rejects a WAL from before the file has grown.
        execute("INSERT INTO kine VALUES (NULL, '', 0, zeroblob(50000)); DELETE FROM kine;");
        for row in 0..ROWS {
            if row % 3 == 0 {
                execute("PRAGMA wal_checkpoint(TRUNCATE);");
            }
            // Most rows do not add a page, so that their WAL lacks the root of the table.
            execute(&format!(
                "INSERT INTO kine VALUES (NULL, '/registry/{row}', 0, zeroblob(500));"
            ));
            assert_eq!(read_with(&wal).unwrap().len(), row + 1);
            std::fs::copy(&wal, old_wal(row)).unwrap();
        }

        execute("PRAGMA wal_checkpoint(FULL);");
        assert_eq!(read_with(&wal).unwrap().len(), ROWS);
        for row in 0..ROWS {
            if let Ok(objects) = read_with(&old_wal(row)) {
                assert_eq!(objects.len(), ROWS, "the WAL after row {row}");
            }
        }
        let error = read_with(&old_wal(0)).unwrap_err();
        assert!(error.to_string().contains("is older"), "{error}");
    }

    #[test]
    fn a_scan_ends_at_its_time_limit() {
        let row = "INSERT INTO kine VALUES (NULL, '/registry/a', 0, 'value');";
        let rows = row.repeat(1000);
        let file = create(&format!("BEGIN; {TABLE} {rows} COMMIT;"));

        let connection = open(file.path(), Duration::ZERO).unwrap();
        let scanned = prepare_scan(&connection).and_then(read_revisions);
        let error = scanned.unwrap_err();
        assert!(error.to_string().contains("timed out"), "{error}");
    }
}
