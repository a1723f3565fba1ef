//! Writes a bbolt database, which is a B+ tree of little-endian pages, from sorted pairs.

use bytes::BufMut;

use crate::Result;

pub const PAGE_BYTES: usize = 4096;
/// The size of a page header, and of each element of a page.
const HEADER_BYTES: usize = 16;
const MAGIC: u32 = 0xed0c_daed;
const FORMAT_VERSION: u32 = 2;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREELIST: u16 = 16;
/// The two meta pages come first, then the list of free pages.
const FREELIST_PAGE: u64 = 2;

pub type Pair = (Vec<u8>, Vec<u8>);

/// The page number of the root, and the number of pages in the file.
#[derive(Clone, Copy)]
pub struct Layout {
    root: u64,
    pub pages: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Values {
    Data,
    Buckets,
    Pages,
}

/// Writes the pages that follow the [`head`].
pub struct Writer<'a> {
    out: &'a mut dyn FnMut(&[u8]) -> Result<()>,
    next_page: u64,
    buckets: Vec<Pair>,
}

fn page(id: u64, kind: u16, count: usize, content: &[u8]) -> Vec<u8> {
    let mut page = Vec::new();
    let pages = (HEADER_BYTES + content.len()).div_ceil(PAGE_BYTES);
    page.put_u64_le(id);
    page.put_u16_le(kind);
    page.put_u16_le(count as u16);
    page.put_u32_le(pages as u32 - 1);
    page.put_slice(content);
    page.resize(pages * PAGE_BYTES, 0);
    page
}

/// Returns the first pages of the file.
pub fn head(Layout { root, pages }: Layout) -> Vec<u8> {
    let meta = |transaction| {
        let mut meta = [MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, 0]
            .map(u32::to_le_bytes)
            .concat();
        meta.extend(
            [root, 0, FREELIST_PAGE, pages, transaction]
                .map(u64::to_le_bytes)
                .concat(),
        );
        let fnv1a = meta.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        });
        meta.put_u64_le(fnv1a);
        page(transaction, META, 0, &meta)
    };
    [meta(0), meta(1), page(FREELIST_PAGE, FREELIST, 0, &[])].concat()
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut dyn FnMut(&[u8]) -> Result<()>) -> Self {
        Writer {
            out,
            next_page: FREELIST_PAGE + 1,
            buckets: Vec::new(),
        }
    }

    pub fn bucket(
        &mut self,
        name: &str,
        pairs: impl IntoIterator<Item = Result<Pair>>,
    ) -> Result<()> {
        let mut header = self.tree(Values::Data, &mut pairs.into_iter())?;
        // The bucket's sequence number.
        header.put_u64_le(0);
        self.buckets.push((name.into(), header));
        Ok(())
    }

    pub fn finish(mut self) -> Result<Layout> {
        let mut buckets = std::mem::take(&mut self.buckets);
        let root = self.next_page;
        buckets.sort();
        self.node(Values::Buckets, &buckets)?;
        Ok(Layout {
            root,
            pages: self.next_page,
        })
    }

    /// Writes one level of a tree, and then the levels above it. Returns the encoded page number of the root.
    fn tree(
        &mut self,
        values: Values,
        pairs: &mut dyn Iterator<Item = Result<Pair>>,
    ) -> Result<Vec<u8>> {
        let mut parents = Vec::new();
        let mut node = Vec::new();
        let mut bytes = HEADER_BYTES;
        let mut pairs = pairs.peekable();
        while let Some(pair) = pairs.next().transpose()? {
            let size = HEADER_BYTES + pair.0.len() + pair.1.len();
            // bbolt needs at least two elements in each page, including the last.
            if bytes + size > PAGE_BYTES && node.len() >= 2 && pairs.peek().is_some() {
                parents.push(self.node(values, &std::mem::take(&mut node))?);
                bytes = HEADER_BYTES;
            }
            bytes += size;
            node.push(pair);
        }
        let last = self.node(values, &node)?;
        match parents.is_empty() {
            true => Ok(last.1),
            false => self.tree(
                Values::Pages,
                &mut parents.into_iter().chain([last]).map(Ok),
            ),
        }
    }

    /// Writes a page, and returns its element for the parent.
    fn node(&mut self, values: Values, pairs: &[Pair]) -> Result<Pair> {
        let mut content = Vec::new();
        let mut data = Vec::new();
        for (index, (key, value)) in pairs.iter().enumerate() {
            let position = [(pairs.len() - index) * HEADER_BYTES + data.len(), key.len()]
                .map(|it| (it as u32).to_le_bytes())
                .concat();
            data.put_slice(key);
            if values == Values::Pages {
                content.extend(position);
                content.extend(value);
            } else {
                content.put_u32_le((values == Values::Buckets).into());
                content.extend(position);
                content.put_u32_le(value.len() as u32);
                data.put_slice(value);
            }
        }

        content.extend(data);
        let id = self.next_page;
        let page = page(
            id,
            if values == Values::Pages {
                BRANCH
            } else {
                LEAF
            },
            pairs.len(),
            &content,
        );
        self.next_page += (page.len() / PAGE_BYTES) as u64;
        (self.out)(&page)?;
        Ok((
            pairs.first().map(|it| it.0.clone()).unwrap_or_default(),
            id.to_le_bytes().into(),
        ))
    }
}
