//! A pair of proxies connected by mTLS, as in a mesh. Trireme and Envoy are configured with the same xDS messages. The
//! pair uses TLS 1.3 with P-256 certificates on both sides. A separate port has 100 authorization policies, and the
//! last policy allows the benchmark's requests.

use std::path::Path;

use prost::Message as _;
use trireme_proxy_xds::pack;
use trireme_proxy_xds::pb::envoy::config::bootstrap::v3::{Bootstrap, bootstrap::StaticResources};
use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
use trireme_proxy_xds::pb::envoy::config::rbac::v3 as rbac;
use trireme_proxy_xds::pb::envoy::extensions::filters::http::rbac::v3::Rbac;
use trireme_proxy_xds::pb::envoy::extensions::filters::network::http_connection_manager::v3 as http;
use trireme_proxy_xds::pb::envoy::extensions::transport_sockets::tls::v3 as tls;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::DiscoveryResponse;
use trireme_proxy_xds::pb::envoy::r#type::matcher::v3 as matcher;
use trireme_proxy_xds::pb::google::protobuf::{Any, BoolValue};

use super::configuration::{Ports, UPSTREAM_HTTP1, manager, upstream_cluster};
use super::peer::System;
use super::{load, pinned, wait_for};
use crate::process::Process;

/// `CREDENTIAL` names the file with the certificate and key that the proxies and the load generator use for mTLS.
/// `CA_FILE` names the file with the certificate of the issuing CA.
pub const CREDENTIAL: &str = "workload.pem";
const CA_FILE: &str = "authority.pem";
const IDENTITY: &str = "spiffe://cluster.local/ns/shop/sa/web";
const POLICIES: usize = 100;

/// Generates the CA and the workload certificate and writes both files.
pub fn write_certificates(directory: &Path) -> anyhow::Result<()> {
    let mut params = rcgen::CertificateParams::default();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "authority");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = rcgen::CertifiedIssuer::self_signed(
        params,
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    )?;
    let mut params = rcgen::CertificateParams::default();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    params
        .subject_alt_names
        .push(rcgen::SanType::URI(IDENTITY.try_into()?));
    std::fs::write(
        directory.join(CREDENTIAL),
        params.signed_by(&key, &ca)?.pem() + &key.serialize_pem(),
    )?;
    Ok(std::fs::write(directory.join(CA_FILE), ca.pem())?)
}

fn prefix_matcher(text: &str) -> matcher::StringMatcher {
    matcher::StringMatcher {
        match_pattern: Some(matcher::string_matcher::MatchPattern::Prefix(text.into())),
        ignore_case: false,
    }
}

fn mtls_context(directory: &Path) -> tls::CommonTlsContext {
    let file = |name: &str| {
        let path = directory.join(name).display().to_string();
        Some(core::DataSource {
            specifier: Some(core::data_source::Specifier::Filename(path)),
            ..Default::default()
        })
    };
    let validation = tls::CertificateValidationContext {
        trusted_ca: file(CA_FILE),
        match_typed_subject_alt_names: vec![tls::SubjectAltNameMatcher {
            san_type: tls::subject_alt_name_matcher::SanType::Uri.into(),
            matcher: Some(prefix_matcher(IDENTITY)),
            ..Default::default()
        }],
        ..Default::default()
    };
    tls::CommonTlsContext {
        tls_params: Some(tls::TlsParameters {
            tls_maximum_protocol_version: tls::tls_parameters::TlsProtocol::TlSv13.into(),
            ..Default::default()
        }),
        tls_certificates: vec![tls::TlsCertificate {
            certificate_chain: file(CREDENTIAL),
            private_key: file(CREDENTIAL),
            ..Default::default()
        }],
        validation_context_type: Some(
            tls::common_tls_context::ValidationContextType::ValidationContext(validation),
        ),
        ..Default::default()
    }
}

fn socket(context: Any) -> core::TransportSocket {
    core::TransportSocket {
        name: "envoy.transport_sockets.tls".into(),
        config_type: Some(core::transport_socket::ConfigType::TypedConfig(context)),
    }
}

fn policies() -> http::HttpFilter {
    let paths = (1..POLICIES)
        .map(|number| format!("/last/of/{number}"))
        .chain([load::PATH.to_owned()]);
    let policies = paths.map(|path| {
        let rule = Some(matcher::path_matcher::Rule::Path(prefix_matcher(&path)));
        let policy = rbac::Policy {
            permissions: vec![rbac::Permission {
                rule: Some(rbac::permission::Rule::UrlPath(matcher::PathMatcher {
                    rule,
                })),
            }],
            principals: vec![rbac::Principal {
                identifier: Some(rbac::principal::Identifier::Any(true)),
            }],
            ..Default::default()
        };
        (path, policy)
    });

    let rules = Some(rbac::Rbac {
        policies: policies.collect(),
        ..Default::default()
    });
    http::HttpFilter {
        name: "envoy.filters.http.rbac".into(),
        config_type: Some(http::http_filter::ConfigType::TypedConfig(pack(&Rbac {
            rules,
            ..Default::default()
        }))),
        ..Default::default()
    }
}

/// Starts two proxies that connect to each other with mTLS, one as the server side and one as the client side. Both are
/// pinned to `core`.
pub fn start(
    system: System,
    program: &Path,
    directory: &Path,
    ports: &Ports,
    core: &str,
) -> anyhow::Result<Vec<Process>> {
    let listener = |port: u16, filter| {
        let mut listener_config = manager(
            port,
            http::http_connection_manager::CodecType::Http1,
            "next",
            filter,
        );
        listener_config.name = port.to_string();
        listener_config
    };
    let mut terminating = listener(ports.mutual, None);
    terminating.filter_chains[0].transport_socket =
        Some(socket(pack(&tls::DownstreamTlsContext {
            common_tls_context: Some(mtls_context(directory)),
            require_client_certificate: Some(BoolValue { value: true }),
            ..Default::default()
        })));

    let mut server = upstream_cluster("next", ports.mutual, false);
    server.transport_socket = Some(socket(pack(&tls::UpstreamTlsContext {
        common_tls_context: Some(mtls_context(directory)),
        ..Default::default()
    })));

    let mut processes = Vec::new();
    for (port, listeners, cluster) in [
        (
            ports.mutual,
            vec![terminating, listener(ports.policies, Some(policies()))],
            upstream_cluster("next", UPSTREAM_HTTP1, false),
        ),
        (ports.pair, vec![listener(ports.pair, None)], server),
    ] {
        let file = directory.join(format!("{port}.pb"));
        let mut command = pinned(core, program);
        let configuration = if system == System::Envoy {
            command.arg("-c").arg(&file).args([
                "--concurrency",
                "1",
                "--disable-hot-restart",
                "-l",
                "error",
            ]);
            let static_resources = Some(StaticResources {
                listeners,
                clusters: vec![cluster],
                ..Default::default()
            });
            Bootstrap {
                static_resources,
                ..Default::default()
            }
            .encode_to_vec()
        } else {
            command.arg("static").arg(&file).args([
                "--status=none",
                "--metrics=none",
                "--admin=none",
            ]);
            let resources = listeners.iter().map(pack).chain([pack(&cluster)]).collect();
            DiscoveryResponse {
                resources,
                ..Default::default()
            }
            .encode_to_vec()
        };
        std::fs::write(&file, configuration)?;
        let mut process = Process::start(command, &system.to_string())?;
        wait_for(([127, 0, 0, 1], port).into(), &mut process)?;
        processes.push(process);
    }
    Ok(processes)
}
