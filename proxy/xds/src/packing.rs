//! Packing and unpacking of `google.protobuf.Any`.

use prost::{Message, Name};

use crate::canonical;
use crate::pb::google::protobuf::Any;

/// Error from unpacking an `Any`.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum UnpackError {
    #[error("the Any message has type {found}, expected {expected}")]
    Type { expected: String, found: String },
    #[error("failed to decode {expected}: {source}")]
    Bytes {
        expected: String,
        source: prost::DecodeError,
    },
}

/// Returns the `Any` type URL of `T`.
pub fn type_url<T: Name>() -> String {
    T::type_url()
}

/// Packs a message into an `Any`. Maps are sorted by key, so equal messages produce equal bytes.
pub fn pack<T: Message + Name>(message: &T) -> Any {
    Any {
        type_url: T::type_url(),
        value: encode(message),
    }
}

/// Encodes a message with its maps sorted by key. Protobuf does not define an order for map entries, and the maps in
/// the generated types iterate in random order.
pub fn encode<T: Message + Name>(message: &T) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    canonical::sort_maps(&T::full_name(), bytes)
}

/// Decodes the message in an `Any`.
pub fn unpack<T: Message + Name + Default>(any: &Any) -> Result<T, UnpackError> {
    if any.type_url != T::type_url() {
        return Err(UnpackError::Type {
            expected: T::full_name(),
            found: any.type_url.clone(),
        });
    }
    T::decode(any.value.as_slice()).map_err(|source| UnpackError::Bytes {
        expected: T::full_name(),
        source,
    })
}
