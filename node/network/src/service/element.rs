//! Encodes Service map elements in the kernel's binary format.

use super::desired::{Frontend, Key, Value};
use crate::Address;
use crate::elements::{Data, Element, register};

pub(super) fn element<A: Address>(key: &Key<A>, value: &Value<A>) -> Element {
    let data = match value {
        Value::Member => Data::Member,
        Value::Goto(chain) => Data::Goto(chain.to_string()),
        // Session affinity marks and endpoint indexes are encoded in host byte order, because the kernel computes them
        // itself instead of reading them from packets.
        Value::Mark(mark) => Data::Value(mark.to_ne_bytes().to_vec()),
        Value::Endpoint(address, port) => {
            let mut data = Vec::with_capacity(20);
            address.write(&mut data);
            data.extend(register(&port.to_be_bytes()));
            Data::Value(data)
        }
    };
    Element {
        set: key.map().into(),
        key: key_bytes(key),
        data,
    }
}

fn key_bytes<A: Address>(key: &Key<A>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16);
    let mut front = |front: &Frontend<A>| {
        if let Some(address) = front.address {
            address.write(&mut bytes);
        }
        bytes.extend(register(&[front.protocol.number()]));
        bytes.extend(register(&front.port.to_be_bytes()));
    };
    match key {
        Key::Frontend(frontend) | Key::HostPort(frontend) => front(frontend),
        Key::Endpoint(frontend, number)
        | Key::AffinityMark(frontend, number)
        | Key::MarkedEndpoint(frontend, number) => {
            front(frontend);
            bytes.extend(number.to_ne_bytes());
        }
        Key::Hairpin(address) => {
            address.write(&mut bytes);
            address.write(&mut bytes);
        }
        Key::Loopback(protocol, port) => {
            bytes.extend(register(&[protocol.number()]));
            bytes.extend(register(&port.to_be_bytes()));
        }
        Key::ServiceOnly(address) => address.write(&mut bytes),
    }
    bytes
}
