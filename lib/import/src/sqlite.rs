//! A read-only scan of one table of an SQLite database, after <https://www.sqlite.org/fileformat2.html>.

mod record;
mod wal;

use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};

use crate::error::{Damage, Error, ForeignFile};
use record::{Column, Cursor};
use wal::Wal;

/// The first bytes of an SQLite database.
pub const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";

/// The file header, with which the first page starts.
const FILE_HEADER_BYTES: usize = 100;
const PAGE_SIZE_OFFSET: usize = 16;
const RESERVED_BYTES_OFFSET: usize = 20;
const PAGE_COUNT_OFFSET: usize = 28;
const MIN_USABLE_BYTES: usize = 480;

const SCHEMA_PAGE: u64 = 1;
const INTERIOR_PAGE: u64 = 5;
const LEAF_PAGE: u64 = 13;
const PAGE_NUMBER_BYTES: usize = 4;
/// A row of kine has two versions of an object, each of which has a few MiB at most.
const MAX_ROW_BYTES: u64 = 64 << 20;

type Visitor<'a> = &'a mut dyn FnMut(&[Column<'_>]) -> Result<(), Error>;

pub(crate) struct Database<R> {
    file: R,
    wal: Option<Wal<R>>,
    page_bytes: usize,
    /// The size of a page without the space that is reserved for extensions.
    usable_bytes: usize,
    /// Each page has one parent, so a scan that reaches a page twice has met a cycle.
    visited_pages: BTreeSet<u64>,
}

impl<R: Read + Seek> Database<R> {
    pub fn open(mut file: R, wal: Option<R>) -> Result<Self, Error> {
        let header = read_at(&mut file, 0, FILE_HEADER_BYTES)?;
        let page_bytes = match Cursor::at(&header, PAGE_SIZE_OFFSET)?.integer(2)? {
            1 => 1 << 16,
            size => size as usize,
        };
        let usable_bytes = page_bytes.saturating_sub(header[RESERVED_BYTES_OFFSET].into());
        if !header.starts_with(SQLITE_MAGIC)
            || !page_bytes.is_power_of_two()
            || usable_bytes < MIN_USABLE_BYTES
        {
            return Err(Damage::InvalidHeader.into());
        }

        let wal = match wal {
            Some(wal) => Wal::open(wal, page_bytes)?,
            None => None,
        };
        // During a checkpoint, the header can count pages that are still only in the log.
        let page_count = Cursor::at(&header, PAGE_COUNT_OFFSET)?.integer(PAGE_NUMBER_BYTES)?;
        if wal.is_none() && file.seek(SeekFrom::End(0))? < page_count * page_bytes as u64 {
            return Err(Damage::Truncated.into());
        }

        Ok(Database {
            file,
            wal,
            page_bytes,
            usable_bytes,
            visited_pages: BTreeSet::new(),
        })
    }

    /// Visits the rows of the table `name` in the order of their IDs.
    pub fn visit_table(mut self, name: &str, visit: Visitor) -> Result<(), Error> {
        let mut root = None;
        self.visit_tree(SCHEMA_PAGE, &mut |row| {
            if let [object_type, object_name, _table, root_page, ..] = row
                && object_type.bytes() == b"table"
                && object_name.bytes() == name.as_bytes()
            {
                root = Some(root_page.integer());
            }
            Ok(())
        })?;
        self.visit_tree(root.ok_or(Error::Foreign(ForeignFile::OtherSqlite))?, visit)
    }

    /// Visits the rows of a B-tree. It does not recurse, because the file determines the depth.
    fn visit_tree(&mut self, root: u64, visit: Visitor) -> Result<(), Error> {
        let mut pending_pages = vec![root];
        while let Some(number) = pending_pages.pop() {
            let page = self.read_page(number)?;
            let header_offset = if number == SCHEMA_PAGE {
                FILE_HEADER_BYTES
            } else {
                0
            };
            let mut header = Cursor::at(&page, header_offset)?;
            let page_type = header.integer(1)?;
            let _first_free_block = header.take(2)?;
            let cell_count = header.integer(2)?;
            let _free_space = header.take(3)?;

            match page_type {
                INTERIOR_PAGE => {
                    // The header has the last child. The first child is pushed last, so that it is visited next.
                    pending_pages.push(header.integer(PAGE_NUMBER_BYTES)?);
                    for mut cell in cells(&page, header, cell_count)?.into_iter().rev() {
                        pending_pages.push(cell.integer(PAGE_NUMBER_BYTES)?);
                    }
                }
                LEAF_PAGE => self.visit_leaf(cells(&page, header, cell_count)?, visit)?,
                _ => return Err(Damage::UnexpectedPageType.into()),
            }
        }
        Ok(())
    }

    fn visit_leaf(&mut self, cells: Vec<Cursor<'_>>, visit: Visitor) -> Result<(), Error> {
        let mut unused_bytes = self.usable_bytes;
        for mut cell in cells {
            let row_bytes = cell.varint()?;
            let _row_id = cell.varint()?;
            if row_bytes > MAX_ROW_BYTES {
                return Err(Damage::ElementOutOfBounds.into());
            }

            let row_bytes = row_bytes as usize;
            let mut row = cell.take(self.local_bytes(row_bytes))?.to_vec();
            unused_bytes = unused_bytes
                .checked_sub(row.len())
                .ok_or(Damage::OverlappingElements)?;
            if row.len() < row_bytes {
                self.read_overflow(cell.integer(PAGE_NUMBER_BYTES)?, row_bytes, &mut row)?;
            }
            visit(&record::columns(&row)?)?;
        }
        Ok(())
    }

    /// Returns how much of a row is stored in its leaf page. The file format defines the constants.
    fn local_bytes(&self, row_bytes: usize) -> usize {
        let max_local = self.usable_bytes - 35;
        if row_bytes <= max_local {
            return row_bytes;
        }
        let min_local = (self.usable_bytes - 12) * 32 / 255 - 23;
        let local = min_local + (row_bytes - min_local) % (self.usable_bytes - PAGE_NUMBER_BYTES);
        if local <= max_local { local } else { min_local }
    }

    /// Appends a chain of overflow pages to `row`, until it has `row_bytes`.
    fn read_overflow(
        &mut self,
        mut number: u64,
        row_bytes: usize,
        row: &mut Vec<u8>,
    ) -> Result<(), Error> {
        while row.len() < row_bytes {
            let page = self.read_page(number)?;
            number = Cursor::at(&page, 0)?.integer(PAGE_NUMBER_BYTES)?;
            row.extend_from_slice(&page[PAGE_NUMBER_BYTES..]);
        }
        row.truncate(row_bytes);
        Ok(())
    }

    /// Returns the usable part of the latest committed version of a page. Page numbers start at 1.
    fn read_page(&mut self, number: u64) -> Result<Vec<u8>, Error> {
        if number == 0 || number > u64::from(u32::MAX) {
            return Err(Damage::PageOutOfBounds.into());
        }
        if !self.visited_pages.insert(number) {
            return Err(Damage::PageCycle.into());
        }

        if let Some(wal) = &mut self.wal
            && let Some(&offset) = wal.page_offsets.get(&number)
        {
            return read_at(&mut wal.file, offset, self.usable_bytes);
        }
        let offset = (number - 1) * self.page_bytes as u64;
        read_at(&mut self.file, offset, self.usable_bytes)
    }
}

/// Returns the cells of `page`, whose offsets are at `offsets`.
fn cells<'a>(
    page: &'a [u8],
    mut offsets: Cursor<'_>,
    count: u64,
) -> Result<Vec<Cursor<'a>>, Damage> {
    (0..count)
        .map(|_| Cursor::at(page, offsets.integer(2)? as usize))
        .collect()
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, length: usize) -> Result<Vec<u8>, Error> {
    let mut bytes = vec![0; length];
    file.seek(SeekFrom::Start(offset))?;
    match file.read_exact(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(Damage::Truncated.into()),
        Err(error) => Err(error.into()),
    }
}
