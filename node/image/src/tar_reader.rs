//! Reads tar archives as Go's `archive/tar` does: V7, ustar, GNU and PAX, with all of GNU's sparse file formats.
//!
//! The `tar` crate decodes the header blocks. Its own reader splits PAX records at newlines, which breaks binary extended
//! attributes, and it does not know PAX sparse files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use rustix::fs::Timespec;
use tar::{EntryType, GnuExtSparseHeader, Header};

const BLOCK_BYTES: u64 = 512;
/// Go's limit for a long name, a PAX header or a sparse map.
const MAX_METADATA_BYTES: u64 = 1 << 20;

/// PAX records in their original order. A key can repeat.
type Records = Vec<(String, Vec<u8>)>;

pub(crate) struct Entry {
    pub kind: EntryType,
    pub name: Vec<u8>,
    pub link: Vec<u8>,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub modified: Timespec,
    pub device: u64,
    pub xattrs: Records,
    /// The size of the file, including its holes.
    pub size: u64,
    /// For a sparse file, the offset and the length of each stored part, alternating.
    sparse_map: Option<Vec<u64>>,
}

pub(crate) struct TarReader<R> {
    /// Limited to the rest of the current entry's data.
    input: io::Take<R>,
    padding: u64,
}

fn invalid(what: &str) -> io::Error {
    io::Error::other(format!("invalid {what}"))
}

fn decimal(text: &[u8]) -> io::Result<u64> {
    str::from_utf8(text)
        .ok()
        .and_then(|digits| digits.parse().ok())
        .ok_or_else(|| invalid("number in a PAX header"))
}

/// Parses a header field: octal digits, or a big-endian number if the top bit is set. A blank field is zero.
fn numeric(field: &[u8]) -> io::Result<u64> {
    let value = match field {
        [0x80, rest @ ..] => rest.iter().try_fold(0u64, |sum, byte| {
            Some(sum.checked_mul(256)? | u64::from(*byte))
        }),
        _ => str::from_utf8(field).ok().and_then(|text| {
            u64::from_str_radix(
                text.split([' ', '\0'])
                    .find(|digits| !digits.is_empty())
                    .unwrap_or("0"),
                8,
            )
            .ok()
        }),
    };
    value.ok_or_else(|| invalid("number in a tar header"))
}

/// Parses `SECONDS[.FRACTION]`. Returns `None` for a time before 1970.
fn timestamp(text: &[u8]) -> Option<Timespec> {
    let text = str::from_utf8(text)
        .ok()
        .filter(|text| !text.contains('-'))?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some(Timespec {
        tv_sec: seconds.parse().ok()?,
        tv_nsec: format!("{fraction:0<9.9}").parse().ok()?,
    })
}

/// Parses records of the form `LENGTH KEY=VALUE\n`.
fn parse_records(mut text: &[u8]) -> Option<Records> {
    let mut records = Vec::new();
    while !text.is_empty() {
        let digits = text.iter().position(|byte| *byte == b' ')?;
        let (record, rest) =
            text.split_at_checked(decimal(&text[..digits]).ok()?.try_into().ok()?)?;
        let mut parts = record
            .get(digits + 1..)?
            .strip_suffix(b"\n")?
            .splitn(2, |byte| *byte == b'=');
        records.push((
            String::from_utf8_lossy(parts.next()?).into_owned(),
            parts.next()?.to_vec(),
        ));
        text = rest;
    }
    Some(records)
}

impl<R: Read> TarReader<R> {
    pub fn new(input: R) -> Self {
        TarReader {
            input: input.take(0),
            padding: 0,
        }
    }

    pub fn next(&mut self) -> io::Result<Option<Entry>> {
        let mut records = Records::new();
        let mut long_names = BTreeMap::new();
        while let Some(header) = self.header()? {
            let kind = header.entry_type().as_byte();
            if !b"xgLK".contains(&kind) {
                records.extend(long_names);
                return self.entry(&header, &records).map(Some);
            }
            self.begin_data(numeric(&header.as_old().size)?);
            if self.input.limit() > MAX_METADATA_BYTES {
                return Err(io::Error::other("an extended tar header exceeds 1 MiB"));
            }
            let mut data = Vec::new();
            self.input.read_to_end(&mut data)?;
            match kind {
                b'x' => records = parse_records(&data).ok_or_else(|| invalid("PAX record"))?,
                b'g' => {}
                _ => {
                    let key = if kind == b'L' { "path" } else { "linkpath" };
                    long_names.insert(
                        key.to_owned(),
                        data.into_iter().take_while(|byte| *byte != 0).collect(),
                    );
                }
            }
        }
        Ok(None)
    }

    fn begin_data(&mut self, size: u64) {
        self.input.set_limit(size);
        self.padding = size.wrapping_neg() % BLOCK_BYTES;
    }

    fn header(&mut self) -> io::Result<Option<Header>> {
        self.copy(self.input.limit(), &mut io::sink())?;
        self.input.set_limit(self.padding + BLOCK_BYTES);
        let mut bytes = Vec::new();
        self.input.read_to_end(&mut bytes)?;
        // Some tools omit the last entry's padding and the end-of-archive blocks.
        let block = bytes.get(self.padding as usize..).unwrap_or_default();
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let mut header = Header::new_old();
        *header.as_mut_bytes() = block.try_into().map_err(|_| io::ErrorKind::UnexpectedEof)?;
        let expected = numeric(&std::mem::replace(
            &mut header.as_old_mut().cksum,
            [b' '; 8],
        ))?;
        // Old implementations add the bytes as signed numbers.
        let sum = |widen: fn(u8) -> i64| header.as_bytes().iter().copied().map(widen).sum::<i64>();
        if ![sum(i64::from), sum(|byte| byte.cast_signed().into())]
            .contains(&expected.cast_signed())
        {
            return Err(invalid("tar header checksum"));
        }
        Ok(Some(header))
    }

    fn entry(&mut self, header: &Header, records: &Records) -> io::Result<Entry> {
        let old = header.as_old();
        let pax = |key: &str| {
            records
                .iter()
                .rfind(|(name, value)| name == key && !value.is_empty())
                .map(|(_, value)| value.as_slice())
        };
        let number = |key, field| pax(key).map_or_else(|| numeric(field), decimal);

        // For chown(2), the largest ID means "unchanged".
        let id = |key, field| {
            u32::try_from(number(key, field)?)
                .ok()
                .filter(|id| *id != u32::MAX)
                .ok_or_else(|| invalid(key))
        };
        let name = pax("GNU.sparse.name")
            .or(pax("path"))
            .map_or_else(|| header.path_bytes().into_owned(), Vec::from);
        let kind = match old.linkflag {
            [0] if name.ends_with(b"/") => EntryType::Directory,
            [b'7' | b'S'] => EntryType::Regular,
            _ => header.entry_type(),
        };

        // Links, directories and devices have no data, whatever their size field says.
        let mut size = if kind.is_file() {
            number("size", &old.size)?
        } else {
            0
        };
        self.begin_data(size);

        let mut sparse_map = None;
        if let Some(gnu) = header.as_gnu().filter(|_| old.linkflag == *b"S") {
            size = numeric(&gnu.realsize)?;
            sparse_map = Some(self.gnu_sparse_map(gnu)?);
        } else if let Some(real_size) = pax("GNU.sparse.realsize").or(pax("GNU.sparse.size")) {
            let listed = records.iter().filter(|(name, _)| {
                matches!(
                    name.strip_prefix("GNU.sparse."),
                    Some("map" | "offset" | "numbytes")
                )
            });
            size = decimal(real_size)?;
            sparse_map = Some(match pax("GNU.sparse.major") {
                Some(b"1") => self.inline_sparse_map()?,
                _ => listed
                    .flat_map(|(_, value)| value.split(|byte| *byte == b','))
                    .map(decimal)
                    .collect::<Result<_, _>>()?,
            });
        }

        let [major, minor] = [header.device_major(), header.device_minor()]
            .map(|number| number.ok().flatten().unwrap_or(0));
        let seconds = numeric(&old.mtime).unwrap_or(0).try_into().unwrap_or(0);
        Ok(Entry {
            kind,
            name,
            size,
            sparse_map,
            link: pax("linkpath").map_or_else(
                || header.link_name_bytes().unwrap_or_default().into_owned(),
                Vec::from,
            ),
            mode: (numeric(&old.mode)? & 0o7777) as u32,
            uid: id("uid", &old.uid)?,
            gid: id("gid", &old.gid)?,
            modified: pax("mtime").and_then(timestamp).unwrap_or(Timespec {
                tv_sec: seconds,
                tv_nsec: 0,
            }),
            device: rustix::fs::makedev(major, minor),
            xattrs: records
                .iter()
                .filter_map(|(key, value)| {
                    Some((key.strip_prefix("SCHILY.xattr.")?.to_owned(), value.clone()))
                })
                .collect(),
        })
    }

    /// Reads a map that starts in the header, and continues in blocks that do not count as data.
    fn gnu_sparse_map(&mut self, header: &tar::GnuHeader) -> io::Result<Vec<u64>> {
        let mut map = Vec::new();
        let mut block = GnuExtSparseHeader::new();
        let mut parts = &header.sparse[..];
        let mut continues = header.is_extended();
        for _ in 0..MAX_METADATA_BYTES / BLOCK_BYTES {
            for part in parts.iter().take_while(|part| part.offset[0] != 0) {
                map.extend([numeric(&part.offset)?, numeric(&part.numbytes)?]);
            }
            if !continues {
                return Ok(map);
            }
            self.input.get_mut().read_exact(block.as_mut_bytes())?;
            parts = &block.sparse[..];
            continues = block.is_extended();
        }
        Err(io::Error::other("a sparse map exceeds 1 MiB"))
    }

    /// Reads a map at the start of the data: the number of parts and then their positions, one number per line.
    fn inline_sparse_map(&mut self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        let mut line = Vec::new();
        let mut block = [0; BLOCK_BYTES as usize];
        for _ in 0..MAX_METADATA_BYTES / BLOCK_BYTES {
            self.input.read_exact(&mut block)?;
            for byte in block {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }
                numbers.push(decimal(&std::mem::take(&mut line))?);
                if numbers.len() as u64 > numbers[0].saturating_mul(2) {
                    return Ok(numbers.split_off(1));
                }
            }
        }
        Err(io::Error::other("a sparse map exceeds 1 MiB"))
    }

    fn copy(&mut self, length: u64, target: &mut impl io::Write) -> io::Result<()> {
        match io::copy(&mut self.input.by_ref().take(length), target)? == length {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Writes the content of the current entry to an empty file.
    pub fn write_content(&mut self, entry: &Entry, file: &mut File) -> io::Result<()> {
        let Some(map) = &entry.sparse_map else {
            return self.copy(entry.size, file);
        };
        let mut end = 0;
        for [offset, length] in map.as_chunks().0 {
            end = offset
                .checked_add(*length)
                .filter(|part_end| *offset >= end && *part_end <= entry.size)
                .ok_or_else(|| invalid("sparse map"))?;
            file.seek(SeekFrom::Start(*offset))?;
            self.copy(*length, file)?;
        }
        file.set_len(entry.size)
    }
}
