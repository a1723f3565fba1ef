//! Istio Gateway: the ports, hosts and TLS settings of an edge proxy.

use std::collections::BTreeMap;

use super::Object;

pub type Gateway = Object<GatewaySpec>;

message! {
    pub struct GatewaySpec {
        pub servers: Vec<Server>,
        /// Labels that select the gateway pods, in any namespace.
        pub selector: BTreeMap<String, String>,
    }

    pub struct Server {
        pub port: Option<Port>,
        pub bind: String,
        /// Hosts as `[namespace/]name`. The namespace may be `*` or `.`, and the name may be `*` or start with `*.`.
        pub hosts: Vec<String>,
        pub tls: Option<ServerTlsSettings>,
        pub default_endpoint: String,
        pub name: String,
    }

    pub struct Port {
        pub number: u32,
        /// `HTTP`, `HTTPS`, `GRPC`, `HTTP2`, `MONGO`, `TCP` or `TLS`, case-insensitive.
        pub protocol: String,
        pub name: String,
        pub target_port: u32,
    }

    pub struct ServerTlsSettings {
        pub https_redirect: bool,
        pub mode: ServerTlsMode,
        pub server_certificate: String,
        pub private_key: String,
        pub ca_certificates: String,
        pub ca_crl: String,
        /// Name of the Secret with the server's TLS certificate and key. The Secret is in the namespace of the gateway
        /// pods.
        pub credential_name: String,
        pub credential_names: Vec<String>,
        pub ca_cert_credential_name: String,
        pub tls_certificates: Vec<TlsCertificate>,
        pub subject_alt_names: Vec<String>,
        pub verify_certificate_spki: Vec<String>,
        pub verify_certificate_hash: Vec<String>,
        pub min_protocol_version: TlsProtocol,
        pub max_protocol_version: TlsProtocol,
        pub cipher_suites: Vec<String>,
        pub insecure_skip_verify: Option<bool>,
    }

    pub struct TlsCertificate {
        pub server_certificate: String,
        pub private_key: String,
        pub ca_certificates: String,
    }
}

impl ServerTlsSettings {
    /// Returns true if the proxy implements an entry of `cipher_suites`, or one suite of a group such as `[A|B]`.
    pub fn supports_cipher_suite(entry: &str) -> bool {
        let mut names = entry.split(['[', '|', ']']);
        names.any(|name| CIPHER_SUITES.contains(&name))
    }
}

/// The cipher suites of TLS 1.2 that the proxy implements.
pub const CIPHER_SUITES: [&str; 6] = [
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-CHACHA20-POLY1305",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-RSA-CHACHA20-POLY1305",
];

choice! {
    pub enum ServerTlsMode {
        Passthrough = "PASSTHROUGH",
        Simple = "SIMPLE",
        Mutual = "MUTUAL",
        AutoPassthrough = "AUTO_PASSTHROUGH",
        IstioMutual = "ISTIO_MUTUAL",
        OptionalMutual = "OPTIONAL_MUTUAL",
    }

    pub enum TlsProtocol {
        Auto = "TLS_AUTO",
        V1_0 = "TLSV1_0",
        V1_1 = "TLSV1_1",
        V1_2 = "TLSV1_2",
        V1_3 = "TLSV1_3",
    }
}
