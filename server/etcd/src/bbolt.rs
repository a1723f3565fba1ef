//! Writes a bbolt database from sorted key-value pairs: <https://github.com/etcd-io/bbolt>.
//!
//! The file consists of little-endian pages: two meta pages, the freelist, and one B+ tree for each bucket. A last page, the
//! root, lists the buckets.

use bytes::BufMut;

use crate::Result;

/// The size of a page. A larger node continues on overflow pages.
pub const PAGE_BYTES: usize = 4096;
const PAGE_HEADER_BYTES: usize = 16;
/// The size of the descriptor that a page has for each of its elements.
const ELEMENT_BYTES: usize = 16;
/// bbolt needs this many elements in each page of a tree that has several, including the last page.
const MIN_ELEMENTS_PER_PAGE: usize = 2;
const MAGIC: u32 = 0xed0c_daed;
const FORMAT_VERSION: u32 = 2;
/// The page that follows the two meta pages.
const FREELIST_PAGE: u64 = 2;
/// The flag of a leaf element whose value is the header of a bucket.
const BUCKET_FLAG: u32 = 1;

/// The destination of a file's bytes.
pub type Output<'a> = &'a mut dyn FnMut(&[u8]) -> Result<()>;

/// A key and its value.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair {
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Pair {
    /// Returns a pair that owns its key and value.
    pub fn new(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Pair {
        Pair {
            key: key.into(),
            value: value.into(),
        }
    }
}

/// The information that the meta pages need about the rest of the file.
#[derive(Clone, Copy)]
pub struct Layout {
    root_page: u64,
    /// The number of pages in the file.
    pub page_count: u64,
}

/// The type of a page, with the value of its flags field.
#[derive(Clone, Copy)]
enum PageType {
    Branch = 1,
    Leaf = 2,
    Meta = 4,
    Freelist = 16,
}

/// The meaning of the values in a tree node.
#[derive(Clone, Copy)]
enum NodeType {
    /// The values are the data of a bucket.
    Data,
    /// The values are the headers of buckets.
    Buckets,
    /// The values are the page numbers of child nodes.
    Branch,
}

/// Returns the first pages of the file: the two meta pages and the empty freelist.
pub fn first_pages(layout: Layout) -> Vec<u8> {
    let freelist = encode_page(FREELIST_PAGE, PageType::Freelist, 0, &[]);
    [meta_page(0, layout), meta_page(1, layout), freelist].concat()
}

fn meta_page(page_id: u64, layout: Layout) -> Vec<u8> {
    let flags = 0;
    let root_sequence = 0;
    let transaction_id = page_id;

    let mut meta = Vec::new();
    meta.put_u32_le(MAGIC);
    meta.put_u32_le(FORMAT_VERSION);
    meta.put_u32_le(PAGE_BYTES as u32);
    meta.put_u32_le(flags);
    meta.put_u64_le(layout.root_page);
    meta.put_u64_le(root_sequence);
    meta.put_u64_le(FREELIST_PAGE);
    meta.put_u64_le(layout.page_count);
    meta.put_u64_le(transaction_id);

    let checksum = fnv1a(&meta);
    meta.put_u64_le(checksum);
    encode_page(page_id, PageType::Meta, 0, &meta)
}

/// Returns the 64-bit FNV-1a hash.
fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;
    bytes.iter().fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    })
}

/// Returns a page, followed by as many overflow pages as its content needs.
fn encode_page(page_id: u64, page_type: PageType, element_count: usize, content: &[u8]) -> Vec<u8> {
    let page_count = (PAGE_HEADER_BYTES + content.len()).div_ceil(PAGE_BYTES);
    let overflow_count = page_count as u32 - 1;

    let mut page = Vec::new();
    page.put_u64_le(page_id);
    page.put_u16_le(page_type as u16);
    page.put_u16_le(element_count as u16);
    page.put_u32_le(overflow_count);
    page.put_slice(content);
    page.resize(page_count * PAGE_BYTES, 0);
    page
}

/// Returns the content of a node's page: the descriptors of all elements, followed by their keys and values.
fn encode_elements(node_type: NodeType, pairs: &[Pair]) -> Vec<u8> {
    let mut descriptors = Vec::new();
    let mut data = Vec::new();
    for (index, Pair { key, value }) in pairs.iter().enumerate() {
        // The offset of a key is relative to its own descriptor.
        let key_offset = (pairs.len() - index) * ELEMENT_BYTES + data.len();
        data.put_slice(key);

        let leaf_flags = match node_type {
            NodeType::Data => Some(0),
            NodeType::Buckets => Some(BUCKET_FLAG),
            NodeType::Branch => None,
        };
        if let Some(flags) = leaf_flags {
            descriptors.put_u32_le(flags);
            descriptors.put_u32_le(key_offset as u32);
            descriptors.put_u32_le(key.len() as u32);
            descriptors.put_u32_le(value.len() as u32);
            data.put_slice(value);
        } else {
            descriptors.put_u32_le(key_offset as u32);
            descriptors.put_u32_le(key.len() as u32);
            descriptors.put_slice(value);
        }
    }

    descriptors.extend(data);
    descriptors
}

/// Writes the pages that follow the [`first_pages`].
pub struct Writer<'a> {
    output: Output<'a>,
    next_page: u64,
    /// The name and header of each bucket that has been written.
    buckets: Vec<Pair>,
}

/// A node that has been written.
struct Node {
    first_key: Vec<u8>,
    page_id: u64,
}

impl Node {
    /// Returns the element that points to the node from its parent.
    fn into_branch_element(self) -> Pair {
        Pair::new(self.first_key, self.page_id.to_le_bytes())
    }
}

impl<'a> Writer<'a> {
    /// Returns a writer that passes each finished page to `output`.
    pub fn new(output: Output<'a>) -> Self {
        Writer {
            output,
            next_page: FREELIST_PAGE + 1,
            buckets: Vec::new(),
        }
    }

    /// Writes a bucket. The pairs must be sorted by key.
    pub fn write_bucket(
        &mut self,
        name: &str,
        pairs: impl IntoIterator<Item = Result<Pair>>,
    ) -> Result<()> {
        let root_page = self.write_tree(NodeType::Data, &mut pairs.into_iter())?;
        let sequence = 0;

        let mut header = Vec::new();
        header.put_u64_le(root_page);
        header.put_u64_le(sequence);
        self.buckets.push(Pair::new(name, header));
        Ok(())
    }

    /// Writes the list of buckets, and returns the layout of the complete file.
    pub fn finish(mut self) -> Result<Layout> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        let root = self.write_node(NodeType::Buckets, &buckets)?;
        Ok(Layout {
            root_page: root.page_id,
            page_count: self.next_page,
        })
    }

    /// Writes one level of a tree, and then the levels above it. Returns the page number of the root.
    fn write_tree(
        &mut self,
        node_type: NodeType,
        pairs: &mut dyn Iterator<Item = Result<Pair>>,
    ) -> Result<u64> {
        let mut full_nodes = Vec::new();
        let mut elements = Vec::new();
        let mut node_bytes = PAGE_HEADER_BYTES;

        let mut pairs = pairs.peekable();
        while let Some(pair) = pairs.next().transpose()? {
            let pair_bytes = ELEMENT_BYTES + pair.key.len() + pair.value.len();
            let is_full =
                node_bytes + pair_bytes > PAGE_BYTES && elements.len() >= MIN_ELEMENTS_PER_PAGE;
            // The last pair never starts a node, in which it would be alone.
            if is_full && pairs.peek().is_some() {
                full_nodes.push(self.write_node(node_type, &elements)?);
                elements.clear();
                node_bytes = PAGE_HEADER_BYTES;
            }
            node_bytes += pair_bytes;
            elements.push(pair);
        }

        let last_node = self.write_node(node_type, &elements)?;
        if full_nodes.is_empty() {
            return Ok(last_node.page_id);
        }
        let nodes = full_nodes.into_iter().chain([last_node]);
        let mut branch_elements = nodes.map(|node| Ok(node.into_branch_element()));
        self.write_tree(NodeType::Branch, &mut branch_elements)
    }

    fn write_node(&mut self, node_type: NodeType, pairs: &[Pair]) -> Result<Node> {
        let page_type = match node_type {
            NodeType::Data | NodeType::Buckets => PageType::Leaf,
            NodeType::Branch => PageType::Branch,
        };
        let page_id = self.next_page;
        let page = encode_page(
            page_id,
            page_type,
            pairs.len(),
            &encode_elements(node_type, pairs),
        );

        self.next_page += (page.len() / PAGE_BYTES) as u64;
        (self.output)(&page)?;
        Ok(Node {
            first_key: pairs
                .first()
                .map(|pair| pair.key.clone())
                .unwrap_or_default(),
            page_id,
        })
    }
}
