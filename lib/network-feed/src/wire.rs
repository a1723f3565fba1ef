//! The encoding of differences, and the digests of records.
//!
//! An update is a sequence of length-delimited [`ShardDifference`] messages. Digests cover the encoded keys, values and
//! members, so a node can verify records that it does not understand.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::Wrapping;

use bytes::Bytes;
use prost::{Enumeration, Message};
use sha2::{Digest as _, Sha256};

use crate::Labels;

/// The wrapping sum of the hashes of some values and members. It is zero if there are none.
pub type Digest = u64;

/// The digests of the shards that a node holds, by shard name.
pub type Digests = BTreeMap<String, Digest>;

pub(crate) type Sum = Wrapping<Digest>;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ShardDifference {
    #[prost(string, tag = "1")]
    pub name: String,
    /// True if `records` is the whole shard, and replaces what the node holds.
    #[prost(bool, tag = "2")]
    pub is_complete: bool,
    #[prost(message, repeated, tag = "3")]
    pub records: Vec<RecordDifference>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RecordDifference {
    /// An encoded [`Key`].
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Set if the record is new or its value has changed.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
    #[prost(bool, tag = "3")]
    pub is_deleted: bool,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub added: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub removed: Vec<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub(crate) enum RecordKind {
    /// A kind that a later release has added.
    Unknown = 0,
    Node = 1,
    Service = 2,
    EndpointSlice = 3,
    Namespace = 4,
    Policy = 5,
    SelectedPods = 6,
    NamedPort = 7,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(crate) struct Key {
    #[prost(enumeration = "RecordKind", tag = "1")]
    pub kind: i32,
    #[prost(string, tag = "2")]
    pub namespace: String,
    /// The object's name. For an EndpointSlice it is the name of the Service, and for selected pods the pod selector.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The name of an EndpointSlice, the namespace selector of selected pods, or the protocol of a named port.
    #[prost(string, tag = "4")]
    pub qualifier: String,
}

impl Key {
    pub fn new(kind: RecordKind, namespace: &str, name: &str) -> Key {
        Key {
            kind: kind.into(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            qualifier: String::new(),
        }
    }

    pub fn with_qualifier(self, qualifier: &str) -> Key {
        Key {
            qualifier: qualifier.to_owned(),
            ..self
        }
    }
}

/// The value of a Namespace's record.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NamespaceLabels {
    #[prost(btree_map = "string, string", tag = "1")]
    pub labels: Labels,
}

/// Hashes the value and the members of one record.
pub(crate) struct RecordHasher {
    key_hash: Digest,
}

impl RecordHasher {
    pub fn new(encoded_key: &[u8]) -> RecordHasher {
        RecordHasher {
            key_hash: hash(&[encoded_key]),
        }
    }

    pub fn key(&self) -> Digest {
        self.key_hash
    }

    pub fn value(&self, value: &[u8]) -> Sum {
        Wrapping(hash(&[&self.key_hash.to_be_bytes(), b"v", value]))
    }

    fn member(&self, member: &[u8]) -> Sum {
        Wrapping(hash(&[&self.key_hash.to_be_bytes(), b"m", member]))
    }

    pub fn members<'a>(&self, members: impl IntoIterator<Item = &'a Bytes>) -> Sum {
        members.into_iter().map(|member| self.member(member)).sum()
    }
}

fn hash(parts: &[&[u8]]) -> Digest {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
    }

    let mut first_bytes = [0; size_of::<Digest>()];
    first_bytes.copy_from_slice(&hasher.finalize()[..size_of::<Digest>()]);
    Digest::from_be_bytes(first_bytes)
}

pub(crate) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(crate) fn encode_address(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

pub(crate) fn decode_address(octets: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(octets) {
        Ok(ipv4) => Some(ipv4.into()),
        Err(_) => <[u8; 16]>::try_from(octets).ok().map(IpAddr::from),
    }
}
