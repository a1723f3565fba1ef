//! Reads the buckets of a bbolt database, the file format of etcd's backend.
//!
//! The file is an array of pages. The first two are meta pages, of which the valid one with the higher transaction ID
//! points to the root bucket. A bucket is a B+ tree of branch and leaf pages, and the values of the root bucket are the
//! headers of the named buckets. All integers are little-endian.

use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;

use crate::error::{Damage, Error, ForeignFile};

/// The size of a page header, of a bucket header, and of the header of each element of a page.
const HEADER_BYTES: usize = 16;
/// A leaf holds a few values, and etcd's requests have at most 1.5 MiB by default.
const MAX_PAGE_BYTES: u64 = 256 << 20;

// The fields of a page header, as byte ranges of the page.
const PAGE_TYPE: Range<usize> = 8..10;
const PAGE_ELEMENT_COUNT: Range<usize> = 10..12;
/// The number of following pages that also belong to this page.
const PAGE_OVERFLOW_COUNT: Range<usize> = 12..16;

// The values of `PAGE_TYPE`.
const BRANCH_PAGE: u64 = 1;
const LEAF_PAGE: u64 = 2;

// The fields of a meta page, as byte ranges of the page.
const META_MAGIC_AND_VERSION: Range<usize> = 16..24;
const META_PAGE_SIZE: Range<usize> = 24..28;
const META_ROOT_PAGE: Range<usize> = 32..40;
const META_PAGE_COUNT: Range<usize> = 56..64;
const META_TRANSACTION_ID: Range<usize> = 64..72;
const META_CHECKSUM: Range<usize> = 72..80;
/// The fields that `META_CHECKSUM` covers.
const META_CHECKSUMMED: Range<usize> = META_MAGIC_AND_VERSION.start..META_CHECKSUM.start;
const META_BYTES: u64 = META_CHECKSUM.end as u64;

const MAGIC_AND_VERSION: [u8; 8] = [0xed, 0xda, 0x0c, 0xed, 2, 0, 0, 0];

// The fields of an element, as byte ranges of the element's header.
const BRANCH_CHILD_PAGE: Range<usize> = 8..16;
/// The distance from the element's header to its key, which the value follows.
const LEAF_KEY_OFFSET: Range<usize> = 4..8;
const LEAF_KEY_SIZE: Range<usize> = 8..12;
const LEAF_VALUE_SIZE: Range<usize> = 12..16;

/// The field of a bucket header that has the bucket's root page, or [`INLINE_BUCKET`].
const BUCKET_ROOT_PAGE: Range<usize> = 0..8;
/// Marks a small bucket whose only page directly follows the bucket header.
const INLINE_BUCKET: u64 = 0;

/// A callback that receives a key and its value.
type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;

/// An open bbolt database.
pub(crate) struct Database<R> {
    file: BoundedFile<R>,
    page_bytes: u64,
    root_page: u64,
    /// No page of a tree is read twice, so a walk that reads more than the file's size has met a cycle.
    unread_bytes: u64,
}

impl<R: Read + Seek> Database<R> {
    /// Reads and validates the meta pages of `file`, which has `length` bytes.
    pub fn open(file: R, length: u64) -> Result<Self, Error> {
        let mut file = BoundedFile { file, length };
        let first_meta = file.read(0, META_BYTES.min(length))?;
        if first_meta.get(META_MAGIC_AND_VERSION) != Some(&MAGIC_AND_VERSION) {
            return Err(Error::Foreign(identify_foreign_file(&first_meta)));
        }

        let page_bytes = integer(&first_meta, META_PAGE_SIZE)?.max(META_BYTES);
        let second_meta = file.read(page_bytes, META_BYTES)?;
        let meta = [first_meta, second_meta]
            .into_iter()
            .filter(|meta| has_valid_checksum(meta))
            .max_by_key(|meta| integer(meta, META_TRANSACTION_ID).ok())
            .ok_or(Damage::NoValidMetaPage)?;

        let page_count = integer(&meta, META_PAGE_COUNT)?;
        if page_count.saturating_mul(page_bytes) > length {
            return Err(Damage::Truncated.into());
        }

        Ok(Database {
            file,
            page_bytes,
            root_page: integer(&meta, META_ROOT_PAGE)?,
            unread_bytes: length,
        })
    }

    /// Visits the key-value pairs of the bucket `name` in key order.
    pub fn visit_bucket(&mut self, name: &[u8], visit: Visitor) -> Result<(), Error> {
        self.unread_bytes = self.file.length;
        let bucket = self.find_bucket(name)?;
        let root = match integer(&bucket, BUCKET_ROOT_PAGE)? {
            INLINE_BUCKET => bucket.get(HEADER_BYTES..).unwrap_or_default().to_vec(),
            id => self.read_page(id)?,
        };
        self.visit_tree(root, visit)
    }

    /// Returns the header of the bucket `name`, followed by its page if the bucket is inline.
    fn find_bucket(&mut self, name: &[u8]) -> Result<Vec<u8>, Error> {
        let root = self.read_page(self.root_page)?;
        let mut bucket = None;
        self.visit_tree(root, &mut |key, value| {
            if key == name {
                bucket = Some(value.to_vec());
            }
            Ok(())
        })?;
        bucket.ok_or(Error::Foreign(ForeignFile::OtherDatabase))
    }

    /// Visits the key-value pairs of a tree in key order. It does not recurse, because the file determines the depth.
    fn visit_tree(&mut self, root: Vec<u8>, visit: Visitor) -> Result<(), Error> {
        let mut page = root;
        let mut pending_pages = Vec::new();
        loop {
            let elements = element_offsets(&page)?;
            match integer(&page, PAGE_TYPE)? {
                BRANCH_PAGE => {
                    // The first child is pushed last, so that it is visited next.
                    for element in elements.rev() {
                        pending_pages.push(element_field(&page, element, BRANCH_CHILD_PAGE)?);
                    }
                }
                LEAF_PAGE => visit_leaf(&page, elements, visit)?,
                _ => return Err(Damage::UnexpectedPageType.into()),
            }

            let Some(id) = pending_pages.pop() else {
                return Ok(());
            };
            page = self.read_page(id)?;
        }
    }

    /// Reads a page together with its overflow pages.
    fn read_page(&mut self, id: u64) -> Result<Vec<u8>, Error> {
        let offset = id.saturating_mul(self.page_bytes);
        let header = self.file.read(offset, HEADER_BYTES as u64)?;
        let page_count = 1 + integer(&header, PAGE_OVERFLOW_COUNT)?;
        let page = self.file.read(offset, page_count * self.page_bytes)?;

        self.unread_bytes = self
            .unread_bytes
            .checked_sub(page.len() as u64)
            .ok_or(Damage::PageCycle)?;
        Ok(page)
    }
}

/// A file with a known length, so that a damaged size field cannot cause a large allocation.
struct BoundedFile<R> {
    file: R,
    length: u64,
}

impl<R: Read + Seek> BoundedFile<R> {
    fn read(&mut self, offset: u64, length: u64) -> Result<Vec<u8>, Error> {
        if offset.saturating_add(length) > self.length || length > MAX_PAGE_BYTES {
            return Err(Damage::PageOutOfBounds.into());
        }

        let mut bytes = vec![0; length as usize];
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// Identifies the files that users are likely to pass instead of a snapshot, by their first bytes.
fn identify_foreign_file(start: &[u8]) -> ForeignFile {
    const ZIP_MAGIC: &[u8] = b"PK";
    const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

    if start.starts_with(ZIP_MAGIC) || start.starts_with(GZIP_MAGIC) {
        ForeignFile::Compressed
    } else if start.starts_with(b"SQLite") {
        ForeignFile::Sqlite
    } else {
        ForeignFile::Unknown
    }
}

fn has_valid_checksum(meta: &[u8]) -> bool {
    integer(meta, META_CHECKSUM).is_ok_and(|checksum| checksum == fnv1a(&meta[META_CHECKSUMMED]))
}

/// Returns the 64-bit FNV-1a hash of `bytes`.
fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;

    bytes.iter().fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    })
}

/// Returns the offsets of a page's element headers, which directly follow the page header.
fn element_offsets(page: &[u8]) -> Result<impl DoubleEndedIterator<Item = usize> + use<>, Damage> {
    let count = integer(page, PAGE_ELEMENT_COUNT)? as usize;
    Ok((0..count).map(|index| HEADER_BYTES + index * HEADER_BYTES))
}

fn visit_leaf(
    page: &[u8],
    elements: impl Iterator<Item = usize>,
    visit: Visitor,
) -> Result<(), Error> {
    let mut previous_end = 0;
    for element in elements {
        let key_start = element + element_field(page, element, LEAF_KEY_OFFSET)? as usize;
        let value_start = key_start + element_field(page, element, LEAF_KEY_SIZE)? as usize;
        let value_end = value_start + element_field(page, element, LEAF_VALUE_SIZE)? as usize;

        // With overlapping elements, a small file could contain an amount of data that is quadratic in its size.
        if key_start < previous_end {
            return Err(Damage::OverlappingElements.into());
        }
        previous_end = value_end;

        let key = slice(page, key_start..value_start)?;
        let value = slice(page, value_start..value_end)?;
        visit(key, value)?;
    }
    Ok(())
}

/// Reads a field of the element whose header is at the offset `element`.
fn element_field(page: &[u8], element: usize, field: Range<usize>) -> Result<u64, Damage> {
    integer(page, element + field.start..element + field.end)
}

/// Reads a little-endian integer of up to 8 bytes.
fn integer(bytes: &[u8], field: Range<usize>) -> Result<u64, Damage> {
    let field = slice(bytes, field)?;
    let mut padded = [0; 8];
    padded[..field.len()].copy_from_slice(field);
    Ok(u64::from_le_bytes(padded))
}

fn slice(bytes: &[u8], range: Range<usize>) -> Result<&[u8], Damage> {
    bytes.get(range).ok_or(Damage::ElementOutOfBounds)
}
