//! Reads one bucket of a bbolt database, which is a B+ tree of little-endian pages.

use std::io::{Read, Seek, SeekFrom};

use crate::Error;

const MAGIC_AND_VERSION: [u8; 8] = [0xed, 0xda, 0x0c, 0xed, 2, 0, 0, 0];
/// The size of a page header, of a bucket header, and of each element of a page.
const HEADER_BYTES: usize = 16;
/// A meta page's fields, up to its checksum.
const META: std::ops::Range<usize> = 16..72;
const BRANCH: u64 = 1;
const LEAF: u64 = 2;
/// A leaf holds a few values, and etcd's requests have 1.5 MiB by default.
const MAX_PAGE_BYTES: u64 = 256 << 20;

type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;

pub(crate) struct Database<R> {
    file: R,
    page_bytes: u64,
    root: u64,
    length: u64,
    /// No page of a tree is read twice, so a walk that exceeds the file's size has met a cycle.
    unread_bytes: u64,
}

fn slice(bytes: &[u8], at: usize, length: usize) -> Result<&[u8], Error> {
    bytes
        .get(at..)
        .and_then(|it| it.get(..length))
        .ok_or(Error::Damaged("an element lies outside its page"))
}

fn number(bytes: &[u8], at: usize, length: usize) -> Result<u64, Error> {
    Ok(slice(bytes, at, length)?
        .iter()
        .rfold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

impl<R: Read + Seek> Database<R> {
    pub fn open(file: R, length: u64) -> Result<Self, Error> {
        let mut database = Database {
            file,
            page_bytes: 0,
            root: 0,
            length,
            unread_bytes: length,
        };
        let meta_bytes = META.end as u64 + 8;
        let first = database.read(0, meta_bytes.min(length))?;
        if first.get(META.start..META.start + 8) != Some(&MAGIC_AND_VERSION) {
            return Err(Error::Foreign(match first.as_slice() {
                [b'P', b'K', ..] | [0x1f, 0x8b, ..] => ", but a compressed file; unpack it first",
                start if start.starts_with(b"SQLite") => {
                    ", but an SQLite database; import from the running cluster with --kubeconfig"
                }
                _ => "; create one with `etcdctl snapshot save`",
            }));
        }

        database.page_bytes = number(&first, 24, 4)?.max(meta_bytes);
        let second = database.read(database.page_bytes, meta_bytes)?;
        let valid = [first, second]
            .into_iter()
            .filter(|it| number(it, META.end, 8).is_ok_and(|sum| sum == fnv1a(&it[META])));
        let newest = valid
            .max_by_key(|it| number(it, 64, 8).ok())
            .ok_or(Error::Damaged("no meta page is valid"))?;
        if number(&newest, 56, 8)?.saturating_mul(database.page_bytes) > length {
            return Err(Error::Damaged("the file ends before its last page"));
        }
        database.root = number(&newest, 32, 8)?;
        Ok(database)
    }

    fn read(&mut self, at: u64, length: u64) -> Result<Vec<u8>, Error> {
        if at.saturating_add(length) > self.length || length > MAX_PAGE_BYTES {
            return Err(Error::Damaged("a page lies outside the file"));
        }
        let mut bytes = vec![0; length as usize];
        self.file.seek(SeekFrom::Start(at))?;
        self.file.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn page(&mut self, id: u64) -> Result<Vec<u8>, Error> {
        let at = id.saturating_mul(self.page_bytes);
        let overflow_pages = number(&self.read(at, HEADER_BYTES as u64)?, 12, 4)?;
        let page = self.read(at, (1 + overflow_pages) * self.page_bytes)?;
        self.unread_bytes = self
            .unread_bytes
            .checked_sub(page.len() as u64)
            .ok_or(Error::Damaged("the pages form a cycle"))?;
        Ok(page)
    }

    /// Visits the pairs below a page in key order.
    fn walk(&mut self, mut page: Vec<u8>, visit: Visit) -> Result<(), Error> {
        let mut pending = Vec::new();
        loop {
            let elements = (1..=number(&page, 10, 2)? as usize).map(|it| it * HEADER_BYTES);
            match number(&page, 8, 2)? {
                BRANCH => {
                    for at in elements.rev() {
                        pending.push(number(&page, at + 8, 8)?);
                    }
                }
                LEAF => {
                    let mut end = 0;
                    for at in elements {
                        let field = |offset| number(&page, at + offset, 4).map(|it| it as usize);
                        let start = at + field(4)?;
                        let key_bytes = field(8)?;
                        let value_bytes = field(12)?;
                        if start < std::mem::replace(&mut end, start + key_bytes + value_bytes) {
                            return Err(Error::Damaged("two elements overlap"));
                        }
                        visit(
                            slice(&page, start, key_bytes)?,
                            slice(&page, start + key_bytes, value_bytes)?,
                        )?;
                    }
                }
                _ => return Err(Error::Damaged("a page has an unexpected type")),
            }

            let Some(id) = pending.pop() else {
                return Ok(());
            };
            page = self.page(id)?;
        }
    }

    pub fn visit_bucket(&mut self, name: &[u8], visit: Visit) -> Result<(), Error> {
        let root = self.page(self.root)?;
        let mut bucket = None;
        self.walk(root, &mut |key, value| {
            if key == name {
                bucket = Some(value.to_vec());
            }
            Ok(())
        })?;
        let bucket = bucket.ok_or(Error::Foreign(", but another bbolt database"))?;
        let page = match number(&bucket, 0, 8)? {
            // A small bucket has its only page inline.
            0 => bucket.get(HEADER_BYTES..).unwrap_or_default().to_vec(),
            id => self.page(id)?,
        };
        self.walk(page, visit)
    }
}
