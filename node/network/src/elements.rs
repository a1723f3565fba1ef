//! Updates the elements of nftables sets and maps in a single netlink transaction.

use std::borrow::Cow;
use std::io;

use crate::netfilter::{Messages, NLM_F_ACK, NLM_F_CREATE, Netfilter, attribute, nested, string};
use crate::{Address, NetworkError};

/// Constants from `linux/netfilter/nfnetlink.h` and `nf_tables.h`.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
const NFT_MSG_NEWSETELEM: u16 = 12;
const NFT_MSG_DELSETELEM: u16 = 14;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NFT_GOTO: i32 = -4;

/// Maximum number of elements per netlink message. The elements must fit in one attribute, whose length field has 16
/// bits, and an element takes at most about 100 bytes.
const ELEMENTS_PER_MESSAGE: usize = 400;

/// Maximum number of nftables set elements that one netlink transaction may change. For larger changes, rebuilding the
/// whole nftables table is cheaper. At about 90 bytes per element, a transaction stays below 1 MiB.
pub(crate) const MAX_BATCH_ELEMENTS: usize = 8192;

/// The value of an element in an nftables map, or no value for an element of a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Data {
    /// A set element, which has no data.
    Member,
    Value(Vec<u8>),
    Goto(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Element {
    pub set: Cow<'static, str>,
    /// The element's key in the kernel's binary format. It is the concatenation of the key's fields, each padded to 32
    /// bits by [`register`].
    pub key: Vec<u8>,
    pub data: Data,
}

/// Pads one field of an nftables concatenated key with zeros to 32 bits, the size of an nftables register.
pub(crate) fn register(value: &[u8]) -> [u8; 4] {
    let mut register = [0; 4];
    register[..value.len()].copy_from_slice(value);
    register
}

/// Atomically removes and adds set elements in the table of one IP family. If a key is in both lists, its element is
/// replaced.
pub(crate) fn change<A: Address>(
    table: &str,
    removed: &[Element],
    added: &[Element],
) -> Result<(), NetworkError> {
    let failed = |source: io::Error| NetworkError::Netlink {
        operation: format!(
            "change {} elements of table {table}",
            removed.len() + added.len()
        ),
        source,
    };
    let mut messages = Messages::default();
    let batch = |kind: u16, messages: &mut Messages| {
        messages.message(kind, 0, 0, NFNL_SUBSYS_NFTABLES, |_| {})
    };
    batch(NFNL_MSG_BATCH_BEGIN, &mut messages);

    let removals = parts(removed).map(|part| (NFT_MSG_DELSETELEM, part));
    let additions = parts(added).map(|part| (NFT_MSG_NEWSETELEM, part));
    let mut parts = removals.chain(additions).peekable();
    while let Some((kind, elements)) = parts.next() {
        let is_new = kind == NFT_MSG_NEWSETELEM;
        let mut flags = if is_new { NLM_F_CREATE } else { 0 };
        if parts.peek().is_none() {
            flags |= NLM_F_ACK;
        }
        messages.message(
            NFNL_SUBSYS_NFTABLES << 8 | kind,
            flags,
            A::FAMILY_NUMBER,
            0,
            |bytes| {
                string(bytes, NFTA_SET_ELEM_LIST_TABLE, table);
                string(bytes, NFTA_SET_ELEM_LIST_SET, &elements[0].set);
                nested(bytes, NFTA_SET_ELEM_LIST_ELEMENTS, |bytes| {
                    for element in elements {
                        write(bytes, element, is_new);
                    }
                });
            },
        );
    }

    let last = messages.sequence;
    batch(NFNL_MSG_BATCH_END, &mut messages);
    Netfilter::open()
        .and_then(|mut netfilter| netfilter.transact(&messages, last))
        .map_err(failed)
}

/// Splits nftables set elements into consecutive, non-empty chunks. The elements of a chunk belong to the same set and
/// fit in one netlink message.
fn parts(elements: &[Element]) -> impl Iterator<Item = &[Element]> {
    let by_set = elements.chunk_by(|one, next| one.set == next.set);
    by_set.flat_map(|all| all.chunks(ELEMENTS_PER_MESSAGE))
}

fn write(bytes: &mut Vec<u8>, element: &Element, with_data: bool) {
    nested(bytes, NFTA_LIST_ELEM, |bytes| {
        nested(bytes, NFTA_SET_ELEM_KEY, |bytes| {
            attribute(bytes, NFTA_DATA_VALUE, &element.key)
        });
        match &element.data {
            Data::Value(value) if with_data => nested(bytes, NFTA_SET_ELEM_DATA, |bytes| {
                attribute(bytes, NFTA_DATA_VALUE, value);
            }),
            Data::Goto(chain) if with_data => nested(bytes, NFTA_SET_ELEM_DATA, |bytes| {
                nested(bytes, NFTA_DATA_VERDICT, |bytes| {
                    attribute(bytes, NFTA_VERDICT_CODE, &NFT_GOTO.to_be_bytes());
                    string(bytes, NFTA_VERDICT_CHAIN, chain);
                });
            }),
            _ => {}
        }
    });
}
