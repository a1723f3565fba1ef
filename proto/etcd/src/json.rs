//! Converts messages to and from the JSON of etcd's gateway.

use std::sync::LazyLock;

use prost::Message;
use prost::bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, SerializeOptions,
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
    write_whole(descriptor(name)?, message, out)
}

fn write_whole(descriptor: MessageDescriptor, message: Bytes, out: &mut Vec<u8>) -> Result<()> {
    let message = DynamicMessage::decode(descriptor, message).map_err(Error::custom)?;
    message.serialize_with_options(
        &mut serde_json::Serializer::new(out),
        &SerializeOptions::new().use_proto_field_name(true),
    )
}

/// Converts a large message to the same JSON as [`write_message`], one chunk at a time.
///
/// The elements of a repeated field must be adjacent, as they are in every message that prost encodes.
pub struct ChunkedJson {
    /// The objects that have been opened and not closed, the outermost first.
    objects: Vec<OpenObject>,
    chunk: Vec<u8>,
    chunk_bytes: usize,
}

struct OpenObject {
    descriptor: MessageDescriptor,
    unread: Bytes,
    has_fields: bool,
    /// The number of the repeated field whose array is open.
    open_array: Option<u32>,
}

impl ChunkedJson {
    /// Starts the conversion. A chunk ends with the field at which it reaches `chunk_bytes`.
    pub fn new(name: &str, message: Bytes, chunk_bytes: usize) -> Result<ChunkedJson> {
        let mut json = ChunkedJson {
            objects: Vec::new(),
            chunk: Vec::new(),
            chunk_bytes,
        };
        json.open_object(descriptor(name)?, message);
        Ok(json)
    }

    /// Returns the next chunk, or `None` at the end.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<u8>>> {
        while self.chunk.len() < self.chunk_bytes
            && let Some(object) = self.objects.last_mut()
        {
            if object.unread.is_empty() {
                object.close_array(&mut self.chunk);
                self.chunk.push(b'}');
                self.objects.pop();
            } else if let Some((descriptor, nested)) = object.write_field(&mut self.chunk)? {
                if nested.len() > self.chunk_bytes {
                    self.open_object(descriptor, nested);
                } else {
                    write_whole(descriptor, nested, &mut self.chunk)?;
                }
            }
        }
        Ok((!self.chunk.is_empty()).then(|| std::mem::take(&mut self.chunk)))
    }

    fn open_object(&mut self, descriptor: MessageDescriptor, unread: Bytes) {
        self.chunk.push(b'{');
        self.objects.push(OpenObject {
            descriptor,
            unread,
            has_fields: false,
            open_array: None,
        });
    }
}

impl OpenObject {
    /// Writes the next field. If its value is a message, returns that message for the caller to write.
    fn write_field(&mut self, out: &mut Vec<u8>) -> Result<Option<(MessageDescriptor, Bytes)>> {
        let (number, length) = peek_field(&self.unread)?;
        let field = self.descriptor.get_field(number);
        let field = field.ok_or_else(|| Error::custom(format!("unknown field {number}")))?;
        let Kind::Message(descriptor) = field.kind() else {
            self.write_scalars(number, out)?;
            return Ok(None);
        };

        if self.open_array == Some(number) {
            out.push(b',');
        } else {
            self.start_field(out);
            out.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
            if field.is_list() {
                out.push(b'[');
                self.open_array = Some(number);
            }
        }

        // The field's key and length precede the message.
        let mut nested = self.unread.split_to(length);
        decode_key(&mut nested).map_err(Error::custom)?;
        decode_varint(&mut nested).map_err(Error::custom)?;
        Ok(Some((descriptor, nested)))
    }

    /// Writes all values of a scalar field, by converting a message that has only this field.
    fn write_scalars(&mut self, number: u32, out: &mut Vec<u8>) -> Result<()> {
        let mut end = 0;
        while let Ok((next, length)) = peek_field(&self.unread[end..])
            && next == number
        {
            end += length;
        }

        let mut object = Vec::new();
        write_whole(
            self.descriptor.clone(),
            self.unread.split_to(end),
            &mut object,
        )?;
        if let [b'{', member @ .., b'}'] = &object[..]
            && !member.is_empty()
        {
            self.start_field(out);
            out.extend_from_slice(member);
        }
        Ok(())
    }

    fn start_field(&mut self, out: &mut Vec<u8>) {
        self.close_array(out);
        if self.has_fields {
            out.push(b',');
        }
        self.has_fields = true;
    }

    fn close_array(&mut self, out: &mut Vec<u8>) {
        if self.open_array.take().is_some() {
            out.push(b']');
        }
    }
}

/// Returns the number and the encoded length of the first field of a message.
fn peek_field(message: &[u8]) -> Result<(u32, usize)> {
    let mut rest = message;
    let (number, wire_type) = decode_key(&mut rest).map_err(Error::custom)?;
    skip_field(wire_type, number, &mut rest, DecodeContext::default()).map_err(Error::custom)?;
    Ok((number, message.len() - rest.len()))
}
