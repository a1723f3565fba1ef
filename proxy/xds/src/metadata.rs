//! Reads and writes the Istio-compatible `filter_metadata` of xDS resources. This metadata records three things: the
//! Kubernetes object from which a resource was generated, the services behind a cluster, and the workload behind an
//! endpoint.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::pb::envoy::config::core::v3::Metadata;
use crate::pb::google::protobuf::value::Kind;
use crate::pb::google::protobuf::{ListValue, Struct, Value};

/// The `filter_metadata` key that holds Istio's fields.
pub const ISTIO: &str = "istio";
/// Istio metadata field that marks a cluster whose service is outside the mesh.
pub const EXTERNAL: &str = "external";
/// Name of a Trireme-specific cluster metadata field. It applies to clusters that use the client's HTTP version for
/// upstream connections. If the field is set, only gRPC requests keep the client's version, and other requests use
/// HTTP/1.1. Envoy and older Trireme proxies ignore the field.
pub const GRPC_ONLY: &str = "grpc_alone";
/// The response header with which a sidecar tells the client's proxy that it could not connect to its application, so
/// that the request can be retried safely. It is valid only on a mesh mTLS connection.
pub const UNREACHED_HEADER: &str = "x-trireme-unreached";
/// The `filter_metadata` key from which Envoy reads an endpoint's subset labels.
pub const ENVOY_LB: &str = "envoy.lb";
/// The key in an endpoint's `filter_metadata` whose fields Envoy compares with the cluster's
/// `transport_socket_matches`, to choose between mTLS and plaintext for that endpoint.
pub const ENVOY_TRANSPORT_SOCKET_MATCH: &str = "envoy.transport_socket_match";

/// Builder for a protobuf `Struct`, with fields sorted by name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Fields(BTreeMap<String, Value>);

impl Fields {
    pub fn new() -> Fields {
        Fields::default()
    }

    /// Creates a builder from string-valued fields.
    pub fn text<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Fields {
        let mut fields = Fields::new();
        for (name, value) in pairs {
            fields.set(name, string(value));
        }
        fields
    }

    pub fn set(&mut self, name: &str, value: Value) -> &mut Fields {
        self.0.insert(name.to_owned(), value);
        self
    }

    pub fn into_struct(self) -> Struct {
        Struct {
            fields: self.0.into_iter().collect(),
        }
    }

    pub fn into_value(self) -> Value {
        Value {
            kind: Some(Kind::StructValue(self.into_struct())),
        }
    }
}

pub fn string(text: &str) -> Value {
    Value {
        kind: Some(Kind::StringValue(text.to_owned())),
    }
}

pub fn list(values: Vec<Value>) -> Value {
    Value {
        kind: Some(Kind::ListValue(ListValue { values })),
    }
}

/// Returns a string field, or `None` if it is absent or has another type.
pub fn text<'a>(fields: &'a Struct, name: &str) -> Option<&'a str> {
    match fields.fields.get(name)?.kind.as_ref()? {
        Kind::StringValue(text) => Some(text),
        _ => None,
    }
}

/// Returns a nested `Struct` field, or `None` if it is absent or has another type.
pub fn inner<'a>(fields: &'a Struct, name: &str) -> Option<&'a Struct> {
    match fields.fields.get(name)?.kind.as_ref()? {
        Kind::StructValue(inner) => Some(inner),
        _ => None,
    }
}

/// Sets one field in `filter_metadata[filter]`, preserving the others.
pub fn set(metadata: &mut Option<Metadata>, filter: &str, field: &str, value: Value) {
    metadata
        .get_or_insert_default()
        .filter_metadata
        .entry(filter.to_owned())
        .or_default()
        .fields
        .insert(field.to_owned(), value);
}

/// Returns `filter_metadata[filter]`.
pub fn filter<'a>(metadata: Option<&'a Metadata>, filter: &str) -> Option<&'a Struct> {
    metadata?.filter_metadata.get(filter)
}

/// Returns an object reference in Istio's format, such as
/// `/apis/networking.istio.io/v1/namespaces/shop/virtual-service/reviews`. `kind` is in CamelCase, such as
/// `VirtualService`.
pub fn object_reference(
    group: &str,
    version: &str,
    kind: &str,
    namespace: &str,
    name: &str,
) -> String {
    let mut dashed = String::with_capacity(kind.len() + 4);
    for (index, letter) in kind.chars().enumerate() {
        if letter.is_ascii_uppercase() && index > 0 {
            dashed.push('-');
        }
        dashed.push(letter.to_ascii_lowercase());
    }
    format!("/apis/{group}/{version}/namespaces/{namespace}/{dashed}/{name}")
}

/// Records the Kubernetes object from which a cluster, route, virtual host or filter chain was generated.
pub fn set_object(metadata: &mut Option<Metadata>, reference: &str) {
    set(metadata, ISTIO, "config", string(reference));
}

/// Returns the path of the Kubernetes object, such as a VirtualService, from which an xDS resource was generated, as
/// recorded in the resource's Istio metadata.
pub fn object(metadata: Option<&Metadata>) -> Option<&str> {
    text(filter(metadata, ISTIO)?, "config")
}

/// A service that an Envoy cluster represents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    pub host: String,
    pub name: String,
    pub namespace: String,
}

/// Records the services that a cluster represents, for use in telemetry labels.
pub fn set_services(metadata: &mut Option<Metadata>, services: &[Service]) {
    let services = services.iter().map(|service| {
        Fields::text([
            ("host", service.host.as_str()),
            ("name", &service.name),
            ("namespace", &service.namespace),
        ])
        .into_value()
    });
    set(metadata, ISTIO, "services", list(services.collect()));
}

/// Returns true if the cluster's service is outside the mesh.
pub fn is_external(metadata: Option<&Metadata>) -> bool {
    is_set(metadata, EXTERNAL)
}

/// Sets a boolean field in the Istio metadata to true.
pub fn set_true(metadata: &mut Option<Metadata>, field: &str) {
    let kind = Some(Kind::BoolValue(true));
    set(metadata, ISTIO, field, Value { kind });
}

pub fn is_set(metadata: Option<&Metadata>, field: &str) -> bool {
    let flag = filter(metadata, ISTIO).and_then(|fields| fields.fields.get(field));
    matches!(
        flag.and_then(|value| value.kind.as_ref()),
        Some(Kind::BoolValue(true))
    )
}

pub fn services(metadata: Option<&Metadata>) -> Vec<Service> {
    let listed = filter(metadata, ISTIO).and_then(|fields| fields.fields.get("services"));
    let Some(Kind::ListValue(list)) = listed.and_then(|value| value.kind.as_ref()) else {
        return Vec::new();
    };
    let mut services = Vec::new();
    for value in &list.values {
        if let Some(Kind::StructValue(fields)) = &value.kind {
            let field = |name| text(fields, name).unwrap_or_default().to_owned();
            services.push(Service {
                host: field("host"),
                name: field("name"),
                namespace: field("namespace"),
            });
        }
    }
    services
}

/// The workload of an endpoint. Istio encodes it as `name;namespace;canonical name;canonical revision;cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    pub name: String,
    pub namespace: String,
    pub canonical_name: String,
    pub canonical_revision: String,
    pub cluster: String,
}

impl Workload {
    pub fn to_text(&self) -> String {
        format!(
            "{};{};{};{};{}",
            self.name, self.namespace, self.canonical_name, self.canonical_revision, self.cluster
        )
    }

    /// Parses Istio's encoding. Returns `None` unless the string has exactly five parts.
    pub fn from_text(text: &str) -> Option<Workload> {
        let mut parts = text.split(';').map(str::to_owned);
        let workload = Workload {
            name: parts.next()?,
            namespace: parts.next()?,
            canonical_name: parts.next()?,
            canonical_revision: parts.next()?,
            cluster: parts.next()?,
        };
        parts.next().is_none().then_some(workload)
    }
}

/// Records the workload of an endpoint.
pub fn set_workload(metadata: &mut Option<Metadata>, workload: &Workload) {
    set(metadata, ISTIO, "workload", string(&workload.to_text()));
}

pub fn workload(metadata: Option<&Metadata>) -> Option<Workload> {
    Workload::from_text(text(filter(metadata, ISTIO)?, "workload")?)
}

/// The key and value that mark an endpoint as accepting mTLS. Istio's clusters have a `transport_socket_matches` entry
/// that selects mTLS for endpoints with this label.
pub const MTLS_LABEL: (&str, &str) = ("tlsMode", "istio");
/// Name of the endpoint metadata field that holds the SPIFFE ID that the endpoint's certificate must contain. The field
/// is stored under the `envoy.transport_socket_match` key.
pub const IDENTITY: &str = "identity";

/// Marks an endpoint as accepting mTLS and records its expected identity.
pub fn set_identity(metadata: &mut Option<Metadata>, identity: &str) {
    let (mode, mode_value) = MTLS_LABEL;
    set(
        metadata,
        ENVOY_TRANSPORT_SOCKET_MATCH,
        mode,
        string(mode_value),
    );
    set(
        metadata,
        ENVOY_TRANSPORT_SOCKET_MATCH,
        IDENTITY,
        string(identity),
    );
}

/// Sets the endpoint labels that subset load balancing matches on.
pub fn set_labels<'a>(
    metadata: &mut Option<Metadata>,
    labels: impl IntoIterator<Item = (&'a str, &'a str)>,
) {
    for (name, value) in labels {
        set(metadata, ENVOY_LB, name, string(value));
    }
}

/// Returns the endpoint's string-valued subset labels.
pub fn labels(metadata: Option<&Metadata>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    if let Some(fields) = filter(metadata, ENVOY_LB) {
        for name in fields.fields.keys() {
            if let Some(value) = text(fields, name) {
                labels.insert(name.clone(), value.to_owned());
            }
        }
    }
    labels
}

/// The name of the listener, and the key of its metadata, that holds the names for DNS capture.
pub const DNS_LISTENER: &str = "dnsNames";
/// The loopback port to which a pod's DNS queries are redirected.
pub const DNS_CAPTURE_PORT: u16 = 15053;

pub fn set_dns_names(metadata: &mut Option<Metadata>, names: &BTreeMap<String, Vec<IpAddr>>) {
    for (name, addresses) in names {
        let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        set(metadata, DNS_LISTENER, name, string(&addresses.join(",")));
    }
}

pub fn dns_names(metadata: Option<&Metadata>) -> BTreeMap<String, Vec<IpAddr>> {
    let Some(table) = filter(metadata, DNS_LISTENER) else {
        return BTreeMap::new();
    };
    let addresses = |name| {
        text(table, name)
            .unwrap_or_default()
            .split(',')
            .flat_map(str::parse)
            .collect()
    };
    table
        .fields
        .keys()
        .map(|name| (name.clone(), addresses(name)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_reference_uses_istio_format() {
        let reference = object_reference(
            "networking.istio.io",
            "v1",
            "VirtualService",
            "shop",
            "reviews",
        );
        assert_eq!(
            reference,
            "/apis/networking.istio.io/v1/namespaces/shop/virtual-service/reviews"
        );
    }

    #[test]
    fn metadata_round_trips() {
        let mut metadata = None;
        set_object(&mut metadata, "/apis/a");
        let services = [Service {
            host: "a.shop.svc.cluster.local".into(),
            name: "a".into(),
            namespace: "shop".into(),
        }];
        set_services(&mut metadata, &services);
        let expected_workload = Workload {
            name: "a-v1".into(),
            namespace: "shop".into(),
            canonical_name: "a".into(),
            canonical_revision: "v1".into(),
            cluster: "Kubernetes".into(),
        };
        set_workload(&mut metadata, &expected_workload);
        set_labels(&mut metadata, [("version", "v1")]);
        let metadata = metadata.as_ref();
        assert_eq!(object(metadata), Some("/apis/a"));
        assert_eq!(super::services(metadata), services);
        assert_eq!(workload(metadata), Some(expected_workload));
        assert_eq!(labels(metadata)["version"], "v1");
    }

    #[test]
    fn missing_or_malformed_metadata_returns_none() {
        assert_eq!(object(None), None);
        assert_eq!(workload(Some(&Metadata::default())), None);
        assert_eq!(Workload::from_text("a;b;c"), None);
        assert_eq!(Workload::from_text("a;b;c;d;e;f"), None);
    }
}
