//! Converts messages to and from the JSON of etcd's gateway.

use std::sync::LazyLock;

use prost::Message;
use prost::bytes::Bytes;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
};
use serde::de::Error as _;
use serde_json::{Error, Result, Value};

const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

fn descriptor(name: &str) -> Result<MessageDescriptor> {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).unwrap_or_default());
    POOL.get_message_by_name(name)
        .ok_or_else(|| Error::custom(format!("unknown message {name}")))
}

/// Removes the first JSON document from `buffer`, and encodes it as the named message. Returns `None` if the document is
/// incomplete.
pub fn take_message(name: &str, buffer: &mut Vec<u8>) -> Result<Option<Vec<u8>>> {
    let text = buffer.strip_prefix("\u{feff}".as_bytes()).unwrap_or(buffer);
    let mut documents = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
    let Some(document) = documents
        .next()
        .filter(|it| !it.as_ref().is_err_and(Error::is_eof))
    else {
        return Ok(None);
    };
    *buffer = text[documents.byte_offset()..].to_vec();
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    Ok(Some(
        DynamicMessage::deserialize_with_options(descriptor(name)?, document?, &options)?
            .encode_to_vec(),
    ))
}

/// Appends the JSON of an encoded message to `out`.
pub fn write_message(name: &str, message: Bytes, out: &mut Vec<u8>) -> Result<()> {
    let message = DynamicMessage::decode(descriptor(name)?, message).map_err(Error::custom)?;
    message.serialize_with_options(
        &mut serde_json::Serializer::new(out),
        &SerializeOptions::new().use_proto_field_name(true),
    )
}
