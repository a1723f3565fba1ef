//! Canonical protobuf encoding: sorts map entries by key.
//!
//! Protobuf maps are unordered, and the generated Rust types store them in hash maps. Two equal messages can therefore
//! encode their entries in different orders. The version of an xDS resource is a digest of its encoded bytes, so those
//! bytes must not depend on the order. This module sorts the entries directly in the encoded bytes. The `TABLE`
//! constant lists the map fields of the messages that Trireme generates.

use prost::encoding::{decode_varint, encode_varint};

/// The type of a protobuf field that is a map or can contain one.
enum Field {
    /// A message of the named type, possibly repeated.
    Message(&'static str),
    /// A protobuf map with string keys. The payload is the full message type name of the map's values, or empty if the
    /// values contain no further maps to sort.
    Map(&'static str),
}

use Field::{Map, Message};

const METADATA: &str = "envoy.config.core.v3.Metadata";
const STRUCT: &str = "google.protobuf.Struct";
const VALUE: &str = "google.protobuf.Value";
const ROUTES: &str = "envoy.config.route.v3.RouteConfiguration";
const CLUSTER_WEIGHT: &str = "envoy.config.route.v3.WeightedCluster.ClusterWeight";
const FORMAT: &str = "envoy.config.core.v3.SubstitutionFormatString";
const RBAC: &str = "envoy.config.rbac.v3.RBAC";
const LOAD: &str = "envoy.config.endpoint.v3.ClusterLoadAssignment";

/// For each message type, the fields that are maps or contain maps. `Any` fields are not traversed because
/// [`crate::pack`] has already sorted their content.
const TABLE: &[(&str, &[(u32, Field)])] = &[
    (STRUCT, &[(1, Map(VALUE))]),
    (
        VALUE,
        &[
            (5, Message(STRUCT)),
            (6, Message("google.protobuf.ListValue")),
        ],
    ),
    ("google.protobuf.ListValue", &[(1, Message(VALUE))]),
    (METADATA, &[(1, Map(STRUCT)), (2, Map(""))]),
    (
        "envoy.config.core.v3.Node",
        &[(3, Message(STRUCT)), (12, Map(""))],
    ),
    (
        "envoy.config.cluster.v3.Cluster",
        &[
            (
                22,
                Message("envoy.config.cluster.v3.Cluster.LbSubsetConfig"),
            ),
            (25, Message(METADATA)),
            (33, Message(LOAD)),
            (36, Map("")),
            (
                43,
                Message("envoy.config.cluster.v3.Cluster.TransportSocketMatch"),
            ),
        ],
    ),
    (
        "envoy.config.cluster.v3.Cluster.LbSubsetConfig",
        &[(2, Message(STRUCT))],
    ),
    (
        "envoy.config.cluster.v3.Cluster.TransportSocketMatch",
        &[(2, Message(STRUCT))],
    ),
    (
        LOAD,
        &[
            (2, Message("envoy.config.endpoint.v3.LocalityLbEndpoints")),
            (5, Map("")),
        ],
    ),
    (
        "envoy.config.endpoint.v3.LocalityLbEndpoints",
        &[
            (2, Message("envoy.config.endpoint.v3.LbEndpoint")),
            (9, Message(METADATA)),
        ],
    ),
    (
        "envoy.config.endpoint.v3.LbEndpoint",
        &[(3, Message(METADATA))],
    ),
    (
        "envoy.config.listener.v3.Listener",
        &[
            (3, Message("envoy.config.listener.v3.FilterChain")),
            (6, Message(METADATA)),
            (25, Message("envoy.config.listener.v3.FilterChain")),
        ],
    ),
    (
        "envoy.config.listener.v3.FilterChain",
        &[(5, Message(METADATA))],
    ),
    (
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        &[(4, Message(ROUTES))],
    ),
    (
        "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy",
        &[(9, Message(METADATA))],
    ),
    (
        ROUTES,
        &[
            (2, Message("envoy.config.route.v3.VirtualHost")),
            (16, Map("")),
            (17, Message(METADATA)),
        ],
    ),
    (
        "envoy.config.route.v3.VirtualHost",
        &[
            (3, Message("envoy.config.route.v3.Route")),
            (15, Map("")),
            (24, Message(METADATA)),
        ],
    ),
    (
        "envoy.config.route.v3.Route",
        &[
            (2, Message("envoy.config.route.v3.RouteAction")),
            (4, Message(METADATA)),
            (13, Map("")),
        ],
    ),
    (
        "envoy.config.route.v3.RouteAction",
        &[
            (3, Message("envoy.config.route.v3.WeightedCluster")),
            (4, Message(METADATA)),
        ],
    ),
    (
        "envoy.config.route.v3.WeightedCluster",
        &[(1, Message(CLUSTER_WEIGHT))],
    ),
    (CLUSTER_WEIGHT, &[(3, Message(METADATA)), (10, Map(""))]),
    (
        "envoy.extensions.access_loggers.file.v3.FileAccessLog",
        &[
            (3, Message(STRUCT)),
            (4, Message(STRUCT)),
            (5, Message(FORMAT)),
        ],
    ),
    (FORMAT, &[(2, Message(STRUCT))]),
    (RBAC, &[(2, Map(""))]),
    (
        "envoy.extensions.filters.http.rbac.v3.RBAC",
        &[(1, Message(RBAC)), (2, Message(RBAC))],
    ),
    (
        "envoy.extensions.filters.network.rbac.v3.RBAC",
        &[(1, Message(RBAC)), (2, Message(RBAC))],
    ),
    (
        "envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication",
        &[(1, Map("")), (5, Map(""))],
    ),
    ("stats.PluginConfig", &[(8, Message("stats.MetricConfig"))]),
    ("stats.MetricConfig", &[(1, Map(""))]),
];

/// Takes the encoded `bytes` of a message of type `name`, and returns them with all map entries sorted by key.
pub(crate) fn sort_maps(name: &str, bytes: Vec<u8>) -> Vec<u8> {
    match fields_of(name) {
        // If the bytes cannot be parsed, return them unchanged.
        Some(fields) => sorted(fields, &bytes).unwrap_or(bytes),
        None => bytes,
    }
}

fn fields_of(name: &str) -> Option<&'static [(u32, Field)]> {
    TABLE
        .iter()
        .find(|(message, _)| *message == name)
        .map(|(_, fields)| *fields)
}

fn sorted(fields: &[(u32, Field)], bytes: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(bytes.len());
    // The encoded entries of the protobuf map field that is being read, buffered so that they can be sorted. prost
    // encodes all entries of one field consecutively.
    let mut entries: Vec<Vec<u8>> = Vec::new();
    let mut map = 0;
    let mut rest = bytes;
    while !rest.is_empty() {
        let input = rest;
        let (field, payload, after) = field(rest)?;
        rest = after;
        if field != map {
            flush(&mut out, map, &mut entries);
        }

        let known = fields.iter().find(|(number, _)| *number == field);
        match (known, payload) {
            (Some((_, Map(value))), Some(payload)) => {
                map = field;
                entries.push(match fields_of(value) {
                    Some(_) => sorted(&[(2, Message(value))], payload)?,
                    None => payload.to_vec(),
                });
            }
            (Some((_, Message(message))), Some(payload)) => {
                let inner = match fields_of(message) {
                    Some(fields) => sorted(fields, payload)?,
                    None => payload.to_vec(),
                };
                write(&mut out, field, &inner);
            }
            _ => out.extend_from_slice(&input[..input.len() - after.len()]),
        }
    }
    flush(&mut out, map, &mut entries);
    Some(out)
}

/// Writes the buffered map entries to `out`, sorted by key. Protobuf omits an empty key on the wire, and an entry
/// without a key sorts first.
fn flush(out: &mut Vec<u8>, field: u32, entries: &mut Vec<Vec<u8>>) {
    entries.sort_by(|one, other| key(one).cmp(key(other)));
    for entry in entries.drain(..) {
        write(out, field, &entry);
    }
}

fn key(entry: &[u8]) -> &[u8] {
    match field(entry) {
        Some((1, Some(key), _)) => key,
        _ => &[],
    }
}

fn write(out: &mut Vec<u8>, field: u32, payload: &[u8]) {
    encode_varint(u64::from(field) << 3 | 2, out);
    encode_varint(payload.len() as u64, out);
    out.extend_from_slice(payload);
}

/// Parses the next field. Returns the field number, the payload if the field is length-delimited, and the remaining
/// bytes.
fn field(bytes: &[u8]) -> Option<(u32, Option<&[u8]>, &[u8])> {
    let (tag, rest) = varint(bytes)?;
    let number = u32::try_from(tag >> 3).ok()?;
    match tag & 7 {
        0 => Some((number, None, varint(rest)?.1)),
        1 => Some((number, None, rest.get(8..)?)),
        2 => {
            let (length, rest) = varint(rest)?;
            let length = usize::try_from(length).ok()?;
            Some((number, Some(rest.get(..length)?), rest.get(length..)?))
        }
        5 => Some((number, None, rest.get(4..)?)),
        _ => None,
    }
}

/// Parses a varint. Returns its value and the remaining bytes.
fn varint(mut bytes: &[u8]) -> Option<(u64, &[u8])> {
    let value = decode_varint(&mut bytes).ok()?;
    Some((value, bytes))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use crate::metadata::{self, Fields};
    use crate::pb::envoy::config::core::v3::Metadata;
    use crate::pb::envoy::config::route::v3::{Route, RouteConfiguration, VirtualHost};
    use crate::{encode, pack};

    /// Builds a new route configuration whose maps have many entries.
    fn routes() -> RouteConfiguration {
        let names: Vec<String> = (0..20).map(|index| format!("key-{index}")).collect();
        let fields = || Fields::text(names.iter().map(|name| (name.as_str(), "value")));
        let metadata = Metadata {
            filter_metadata: names
                .iter()
                .map(|name| (name.clone(), fields().into_struct()))
                .collect(),
            ..Metadata::default()
        };
        let filters = names
            .iter()
            .map(|name| (name.clone(), pack(&metadata)))
            .collect();
        RouteConfiguration {
            name: "80".into(),
            virtual_hosts: vec![VirtualHost {
                name: "a".into(),
                domains: vec!["*".into()],
                routes: vec![Route {
                    metadata: Some(metadata.clone()),
                    typed_per_filter_config: filters,
                    ..Route::default()
                }],
                ..VirtualHost::default()
            }],
            ..RouteConfiguration::default()
        }
    }

    #[test]
    fn equal_messages_have_equal_bytes() {
        let first = encode(&routes());
        for _ in 0..20 {
            assert_eq!(encode(&routes()), first);
        }
        assert_eq!(
            RouteConfiguration::decode(first.as_slice()).as_ref(),
            Ok(&routes())
        );
    }

    #[test]
    fn equal_policies_have_equal_bytes() {
        use crate::pb::envoy::config::rbac::v3 as rules;
        use crate::pb::envoy::extensions::filters::http::rbac::v3::Rbac;
        let policies = || (0..20).map(|index| (index.to_string(), rules::Policy::default()));
        let filter = || Rbac {
            rules: Some(rules::Rbac {
                policies: policies().collect(),
                ..rules::Rbac::default()
            }),
            ..Rbac::default()
        };
        assert_eq!(encode(&filter()), encode(&filter()));
    }

    #[test]
    fn metadata_round_trips() {
        let mut object_metadata = None;
        metadata::set_object(&mut object_metadata, "/apis/x");
        let bytes = encode(object_metadata.as_ref().expect("set"));
        let read = Metadata::decode(bytes.as_slice()).expect("valid");
        assert_eq!(metadata::object(Some(&read)), Some("/apis/x"));
    }
}
