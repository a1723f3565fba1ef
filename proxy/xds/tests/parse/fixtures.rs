//! Builders of Envoy messages that several test modules use.

use trireme_proxy_xds::metadata;
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::google::protobuf as google;
use trireme_proxy_xds::pb::google::protobuf::UInt32Value;

pub fn number(value: u32) -> Option<UInt32Value> {
    Some(UInt32Value { value })
}

pub fn seconds(seconds: i64) -> Option<google::Duration> {
    Some(google::Duration { seconds, nanos: 0 })
}

pub fn address(host: &str, port: u32) -> Option<core::Address> {
    Some(core::Address {
        address: Some(core::address::Address::SocketAddress(core::SocketAddress {
            address: host.into(),
            port_specifier: Some(core::socket_address::PortSpecifier::PortValue(port)),
            ..core::SocketAddress::default()
        })),
    })
}

pub fn caused_by(object: &str) -> Option<core::Metadata> {
    let mut object_metadata = None;
    metadata::set_object(&mut object_metadata, object);
    object_metadata
}

pub const OBJECT: &str = "/apis/networking.istio.io/v1/namespaces/shop/virtual-service/reviews";
