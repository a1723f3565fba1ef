//! Building blocks of TLS transport sockets, shared by clusters and listeners: TLS versions, SAN matchers and SDS
//! references.

use trireme_model::istio::TlsProtocol;

use crate::proto::{ads, core, exact, tls};

use tls::tls_parameters::TlsProtocol as Version;

pub const TLS_SOCKET: &str = "envoy.transport_sockets.tls";

/// Prefix of SDS resource names that refer to Kubernetes Secrets.
pub const SECRET_PREFIX: &str = "kubernetes://";

pub fn socket<M: prost::Message + prost::Name>(name: &str, config: &M) -> core::TransportSocket {
    core::TransportSocket {
        name: name.to_owned(),
        config_type: Some(core::transport_socket::ConfigType::TypedConfig(
            trireme_proxy_xds::pack(config),
        )),
    }
}

/// Returns Envoy's value for a minimum TLS version. The proxy has no version below TLS 1.2.
pub fn minimum_version(configured: TlsProtocol) -> i32 {
    match configured {
        TlsProtocol::V1_3 => Version::TlSv13 as i32,
        _ => Version::TlSv12 as i32,
    }
}

/// Returns the parameters that allow all TLS versions from `minimum`.
pub fn versions(minimum: TlsProtocol) -> tls::TlsParameters {
    tls::TlsParameters {
        tls_minimum_protocol_version: minimum_version(minimum),
        tls_maximum_protocol_version: Version::TlSv13 as i32,
        ..tls::TlsParameters::default()
    }
}

pub fn san(name: &str) -> tls::SubjectAltNameMatcher {
    use tls::subject_alt_name_matcher::SanType;
    let kind = match (name.contains("://"), name.parse::<std::net::IpAddr>()) {
        (true, _) => SanType::Uri,
        (false, Ok(_)) => SanType::IpAddress,
        (false, Err(_)) => SanType::Dns,
    };
    tls::SubjectAltNameMatcher {
        san_type: kind as i32,
        matcher: Some(exact(name)),
        ..tls::SubjectAltNameMatcher::default()
    }
}

/// Returns the SDS config for a Kubernetes Secret.
pub fn secret(name: &str) -> tls::SdsSecretConfig {
    match name.starts_with(SECRET_PREFIX) {
        true => sds_config(name.to_owned()),
        false => sds_config(format!("{SECRET_PREFIX}{name}")),
    }
}

/// Returns an SDS config that requests the secret `name` over the ADS stream. The name is used as is, without adding
/// the `kubernetes://` prefix.
pub fn sds_config(name: String) -> tls::SdsSecretConfig {
    tls::SdsSecretConfig {
        name,
        sds_config: Some(ads()),
    }
}

pub fn file(path: &str) -> core::DataSource {
    core::DataSource {
        specifier: Some(core::data_source::Specifier::Filename(path.to_owned())),
        ..core::DataSource::default()
    }
}

/// Name suffix of a CA bundle Secret: `NAME-cacert` holds the CA bundle for the certificate Secret `NAME`.
pub const CA_SECRET_SUFFIX: &str = "-cacert";
