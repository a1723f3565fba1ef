//! Binary encoding of commands in the Raft log.
//!
//! Decoding is zero-copy: keys and values are slices of the log entry. Integers are big-endian, and lists and byte
//! strings are prefixed with their length. The first byte is a tag for the command type, so later releases can add
//! commands and still read old logs. The [cluster version](crate::cluster_version) ensures that a new command is only
//! proposed once all members can decode it.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::command::{Command, Compare, Operation, Txn};

const TXN: u8 = 1;
const COMPACT: u8 = 2;
const FINALIZE_VERSION: u8 = 3;
const ETCD: u8 = 4;
const SEQUENCE: u8 = 5;
const ETCD_IMPORT: u8 = 6;
const FUTURE: u8 = 255;

const MOD_REVISION: u8 = 1;
const EXISTS: u8 = 2;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const GET: u8 = 3;

/// Error returned when bytes are not a valid command, or are a command of a later release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("the command is truncated")]
    Short,
    #[error("the command has {0} trailing bytes")]
    Long(usize),
    #[error(
        "the Raft command contains the unknown type tag {0}, which this release does not support"
    )]
    Unknown(u8),
}

impl Command {
    /// Returns true if an encoded command is a [`Command::Etcd`] or a [`Command::EtcdImport`].
    pub fn is_etcd(encoded: &[u8]) -> bool {
        matches!(encoded, [ETCD | ETCD_IMPORT, ..])
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_bytes());
        match self {
            Command::Compact { revision } => {
                out.put_u8(COMPACT);
                out.put_u64(*revision);
            }
            Command::FinalizeVersion { version: level } => {
                out.put_u8(FINALIZE_VERSION);
                out.put_u32(*level);
            }
            Command::Etcd(commands) => {
                out.put_u8(ETCD);
                commands
                    .iter()
                    .for_each(|command| put_bytes(&mut out, command));
            }
            Command::EtcdImport(step) => {
                out.put_u8(ETCD_IMPORT);
                put_bytes(&mut out, step);
            }
            Command::Future => out.put_u8(FUTURE),
            Command::Txn(txn) | Command::Sequence(txn) => {
                out.put_u8(if matches!(self, Command::Txn(_)) {
                    TXN
                } else {
                    SEQUENCE
                });
                out.put_u32(txn.compare.len() as u32);
                for compare in &txn.compare {
                    match compare {
                        Compare::ModRevision { key, equals } => {
                            out.put_u8(MOD_REVISION);
                            put_bytes(&mut out, key);
                            out.put_u64(*equals);
                        }
                        Compare::Exists { key } => {
                            out.put_u8(EXISTS);
                            put_bytes(&mut out, key);
                        }
                    }
                }
                for operations in [&txn.success, &txn.failure] {
                    out.put_u32(operations.len() as u32);
                    for operation in operations {
                        match operation {
                            Operation::Put { key, value } => {
                                out.put_u8(PUT);
                                put_bytes(&mut out, key);
                                put_bytes(&mut out, value);
                            }
                            Operation::Delete { key } => {
                                out.put_u8(DELETE);
                                put_bytes(&mut out, key);
                            }
                            Operation::Get { key } => {
                                out.put_u8(GET);
                                put_bytes(&mut out, key);
                            }
                        }
                    }
                }
            }
        }
        out.freeze()
    }

    /// Returns the size in bytes of the output of [`encode`](Self::encode).
    pub fn encoded_bytes(&self) -> usize {
        let txn = match self {
            Command::Txn(txn) | Command::Sequence(txn) => txn,
            Command::Compact { .. } => return 9,
            Command::FinalizeVersion { .. } => return 5,
            Command::Etcd(commands) => {
                return 1 + commands
                    .iter()
                    .map(|command| 4 + command.len())
                    .sum::<usize>();
            }
            Command::EtcdImport(step) => return 5 + step.len(),
            Command::Future => return 1,
        };
        let compare = txn.compare.iter().map(|compare| match compare {
            Compare::ModRevision { key, .. } => 13 + key.len(),
            Compare::Exists { key } => 5 + key.len(),
        });
        let operations = txn.success.iter().chain(&txn.failure);
        let operations = operations.map(|operation| match operation {
            Operation::Put { key, value } => 9 + key.len() + value.len(),
            Operation::Delete { key } | Operation::Get { key } => 5 + key.len(),
        });
        13 + compare.sum::<usize>() + operations.sum::<usize>()
    }

    pub fn decode(mut bytes: Bytes) -> Result<Command, CodecError> {
        let from = &mut bytes;
        let command = match take_u8(from)? {
            COMPACT => Command::Compact {
                revision: take_u64(from)?,
            },
            FINALIZE_VERSION => Command::FinalizeVersion {
                version: take_u32(from)?,
            },
            ETCD => {
                // The commands continue to the end of the entry.
                let mut commands = vec![take_bytes(from)?];
                while !from.is_empty() {
                    commands.push(take_bytes(from)?);
                }
                Command::Etcd(commands)
            }
            ETCD_IMPORT => Command::EtcdImport(take_bytes(from)?),
            FUTURE => Command::Future,
            TXN => Command::Txn(take_txn(from)?),
            SEQUENCE => Command::Sequence(take_txn(from)?),
            kind => return Err(CodecError::Unknown(kind)),
        };
        match bytes.len() {
            0 => Ok(command),
            left => Err(CodecError::Long(left)),
        }
    }
}

fn put_bytes(out: &mut BytesMut, bytes: &Bytes) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn take_u8(from: &mut Bytes) -> Result<u8, CodecError> {
    from.try_get_u8().map_err(|_| CodecError::Short)
}

fn take_u32(from: &mut Bytes) -> Result<u32, CodecError> {
    from.try_get_u32().map_err(|_| CodecError::Short)
}

fn take_u64(from: &mut Bytes) -> Result<u64, CodecError> {
    from.try_get_u64().map_err(|_| CodecError::Short)
}

fn take_bytes(from: &mut Bytes) -> Result<Bytes, CodecError> {
    let length = take_u32(from)? as usize;
    if length > from.len() {
        return Err(CodecError::Short);
    }
    Ok(from.split_to(length))
}

fn take_list<T>(
    from: &mut Bytes,
    take: fn(&mut Bytes) -> Result<T, CodecError>,
) -> Result<Vec<T>, CodecError> {
    let length = take_u32(from)? as usize;
    // Every list item is at least 5 bytes long. Reject a length that cannot fit in the remaining input before
    // allocating memory for it.
    if length > from.len() / 5 {
        return Err(CodecError::Short);
    }
    let mut list = Vec::with_capacity(length);
    for _ in 0..length {
        list.push(take(from)?);
    }
    Ok(list)
}

fn take_txn(from: &mut Bytes) -> Result<Txn, CodecError> {
    Ok(Txn {
        compare: take_list(from, take_compare)?,
        success: take_list(from, take_operation)?,
        failure: take_list(from, take_operation)?,
    })
}

fn take_compare(from: &mut Bytes) -> Result<Compare, CodecError> {
    Ok(match take_u8(from)? {
        MOD_REVISION => Compare::ModRevision {
            key: take_bytes(from)?,
            equals: take_u64(from)?,
        },
        EXISTS => Compare::Exists {
            key: take_bytes(from)?,
        },
        kind => return Err(CodecError::Unknown(kind)),
    })
}

fn take_operation(from: &mut Bytes) -> Result<Operation, CodecError> {
    Ok(match take_u8(from)? {
        PUT => Operation::Put {
            key: take_bytes(from)?,
            value: take_bytes(from)?,
        },
        DELETE => Operation::Delete {
            key: take_bytes(from)?,
        },
        GET => Operation::Get {
            key: take_bytes(from)?,
        },
        kind => return Err(CodecError::Unknown(kind)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_of_other_commands_are_stable() {
        for (command, encoded) in [
            (
                Command::Compact { revision: 7 },
                &[2, 0, 0, 0, 0, 0, 0, 0, 7][..],
            ),
            (Command::FinalizeVersion { version: 2 }, &[3, 0, 0, 0, 2]),
            (
                Command::Etcd(vec!["x".into(), "y".into()]),
                &[4, 0, 0, 0, 1, b'x', 0, 0, 0, 1, b'y'],
            ),
            (Command::EtcdImport("x".into()), &[6, 0, 0, 0, 1, b'x']),
            (Command::Future, &[255]),
        ] {
            assert_eq!(command.encode(), encoded);
            assert_eq!(command.encoded_bytes(), encoded.len());
            assert_eq!(Command::decode(Bytes::from_static(encoded)), Ok(command));
        }
    }

    #[test]
    fn encoding_of_a_transaction_is_stable() {
        let command = Command::Txn(Txn {
            compare: vec![Compare::ModRevision {
                key: "k".into(),
                equals: 7,
            }],
            success: vec![Operation::Put {
                key: "k".into(),
                value: "v".into(),
            }],
            failure: vec![Operation::Get { key: "k".into() }],
        });
        let golden: &[u8] = b"\x01\
            \0\0\0\x01\x01\0\0\0\x01k\0\0\0\0\0\0\0\x07\
            \0\0\0\x01\x01\0\0\0\x01k\0\0\0\x01v\
            \0\0\0\x01\x03\0\0\0\x01k";
        assert_eq!(command.encode(), golden);
        assert_eq!(command.encoded_bytes(), golden.len());
        assert_eq!(Command::decode(Bytes::from_static(golden)), Ok(command));
        for cut in 0..golden.len() {
            assert!(
                Command::decode(Bytes::from_static(&golden[..cut])).is_err(),
                "{cut}"
            );
        }

        let mut long = golden.to_vec();
        long.push(0);
        assert_eq!(Command::decode(long.into()), Err(CodecError::Long(1)));
        assert_eq!(
            Command::decode(Bytes::from_static(&[9])),
            Err(CodecError::Unknown(9))
        );
        let overstated = Bytes::from_static(b"\x01\xff\xff\xff\xff");
        assert_eq!(Command::decode(overstated), Err(CodecError::Short));
    }
}
