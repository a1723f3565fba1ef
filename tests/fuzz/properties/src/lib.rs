//! Fuzz tests for the parsers of network input. Each parser must not panic or hang, and must satisfy its own
//! invariants.
//!
//! Each test is a function, called a property, that takes arbitrary bytes and panics if an invariant is violated.
//! `scripts/fuzz.sh` runs `cargo fuzz` to search for inputs that cause such a panic. In addition, every regular test
//! run includes `tests/mutations.rs`, which tries mutated inputs from a fixed random seed. Both start from the inputs
//! in `tests/fuzz/corpus`, which also contains regression inputs.
//!
//! Parsing done by serde_json, prost, hyper, rustls and hickory is out of scope.

#![forbid(unsafe_code)]

mod cluster;
mod etcd;
mod http1;
mod http2;
mod import;
mod node;
mod proxy;

/// A fuzz test function. It passes arbitrary bytes to a parser, and panics if the parser violates an invariant.
pub type Property = fn(&[u8]);

/// All fuzz test functions (properties) with their names. Each name is also the name of the function's input directory
/// in `tests/fuzz/corpus`.
pub const PROPERTIES: &[(&str, Property)] = &[
    ("chunks", http1::chunks),
    ("client_hello", proxy::client_hello),
    ("detect", proxy::detect),
    ("dns", node::dns),
    ("etcd_commands", etcd::commands),
    ("etcd_gateway", etcd::gateway),
    ("etcd_snapshot", import::snapshot),
    ("etcd_value", import::value),
    ("expressions", cluster::expressions),
    ("h2_client", http2::h2_client),
    ("h2_server", http2::h2_server),
    ("hpack", http2::hpack),
    ("huffman", http2::huffman),
    ("objects", cluster::objects),
    ("patches", cluster::patches),
    ("protobuf", cluster::protobuf),
    ("request_head", http1::request_head),
    ("response_head", http1::response_head),
    ("selectors", cluster::selectors),
    ("spdy", node::spdy),
    ("spdy_headers", node::spdy_headers),
    ("websocket", node::websocket),
    ("xds", proxy::xds),
];

/// Runs one property on `bytes`.
///
/// # Panics
/// Panics if the property is violated or the name is unknown.
pub fn check(name: &str, bytes: &[u8]) {
    let found = PROPERTIES
        .iter()
        .find(|(property_name, _)| *property_name == name);
    let (_, property) = found.unwrap_or_else(|| panic!("unknown property {name}"));
    property(bytes);
}
