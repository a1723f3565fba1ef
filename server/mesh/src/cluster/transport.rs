//! Upstream TLS: applies a DestinationRule's TLS settings. Without such settings, auto mTLS applies: mTLS is used for
//! every endpoint that accepts mTLS.

use trireme_model::istio::{
    ClientTlsMode, ClientTlsSettings, ProxyProtocolVersion, TlsProtocol, TrafficPolicy,
};
use trireme_proxy_xds::metadata::{self, Fields};

use super::ClusterBuilder;
use crate::proto::{cluster as pb, core, extensions, tls};
use crate::protocol::Treatment;
use crate::scope::Scope;
use crate::service::{Origin, Port, Service};
use crate::transport_socket::{CA_SECRET_SUFFIX, TLS_SOCKET, file, san, secret, socket, versions};
use crate::view::View;
use crate::workload::Role;
use crate::{endpoint, mtls};

/// Path of the system CA bundle on Debian and in the Trireme proxy image.
pub const SYSTEM_CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
pub fn apply(
    builder: &mut ClusterBuilder,
    view: &View,
    service: &Service,
    port: &Port,
    policy: &TrafficPolicy,
    scope: &Scope,
) {
    // A proxyless gRPC client has no workload certificate, so it cannot use Istio mTLS.
    let has_identity = view.issues_identities() && scope.key.role != Role::Grpc;
    let mtls_socket = |names: &[String]| {
        // Prefer the SNI that the DestinationRule specifies. If the destination is a gateway, that gateway uses the SNI
        // to select one of the servers in its Gateway resources.
        let sni = match policy
            .tls
            .as_ref()
            .filter(|settings| !settings.sni.is_empty())
        {
            Some(settings) => settings.sni.clone(),
            None => format!("outbound_.{}_._.{}", port.number, service.host),
        };
        let names = if names.is_empty() {
            &service.subject_alt_names
        } else {
            names
        };
        mtls::upstream(view, sni, port.protocol, &service.namespace, names)
    };
    let mut socket = None;
    match policy
        .tls
        .as_ref()
        .map(|settings| (settings, settings.mode))
    {
        Some((settings, ClientTlsMode::Simple | ClientTlsMode::Mutual)) => {
            socket = upstream(builder, service, port, settings, scope);
        }
        Some((settings, ClientTlsMode::IstioMutual)) if has_identity => {
            socket = Some(mtls_socket(&settings.subject_alt_names));
        }
        Some(_) => {}
        // A client of a headless Service connects directly to a pod address, so the proxy has no endpoint metadata with
        // which to choose mTLS per endpoint. Use mTLS only if all endpoints accept mTLS.
        None if has_identity && service.is_headless() => {
            socket = endpoint::all_accept_mtls(view, service, port).then(|| mtls_socket(&[]));
        }
        None if has_identity
            && view.mesh.enable_auto_mtls != Some(false)
            && !service.mesh_external =>
        {
            let (mode, value) = metadata::MTLS_LABEL;
            builder.cluster.transport_socket_matches = vec![
                pb::cluster::TransportSocketMatch {
                    name: "tlsMode-istio".to_owned(),
                    r#match: Some(Fields::text([(mode, value)]).into_struct()),
                    transport_socket: Some(mtls_socket(&[])),
                },
                pb::cluster::TransportSocketMatch {
                    name: "tlsMode-disabled".to_owned(),
                    r#match: Some(Fields::new().into_struct()),
                    transport_socket: Some(plain()),
                },
            ];
        }
        None => {}
    }

    builder.cluster.transport_socket = match &policy.proxy_protocol {
        None => socket,
        Some(proxy_protocol) => Some(with_proxy_protocol(socket, proxy_protocol.version)),
    };
}

fn plain() -> core::TransportSocket {
    socket(
        "envoy.transport_sockets.raw_buffer",
        &extensions::transport_sockets::raw_buffer::v3::RawBuffer::default(),
    )
}

fn upstream(
    builder: &mut ClusterBuilder,
    service: &Service,
    port: &Port,
    settings: &ClientTlsSettings,
    scope: &Scope,
) -> Option<core::TransportSocket> {
    use tls::common_tls_context::{CombinedCertificateValidationContext, ValidationContextType};
    // A sidecar may use `credentialName` only if the DestinationRule has a workload selector.
    let selected = scope
        .rule(&service.host)
        .is_some_and(|rule| !rule.selector.is_empty());
    let without_secret;
    let mut settings = settings;
    if !settings.credential_name.is_empty() && scope.key.role == Role::Sidecar && !selected {
        // Other protocols may already be encrypted by the application. HTTP must not leave as plaintext.
        if port.protocol.treatment() != Treatment::Http {
            return None;
        }
        without_secret = ClientTlsSettings {
            mode: ClientTlsMode::Simple,
            credential_name: String::new(),
            ..settings.clone()
        };
        settings = &without_secret;
    }

    let skip = settings.insecure_skip_verify == Some(true);
    let mut names = settings.subject_alt_names.clone();
    if names.is_empty() && service.origin == Origin::ServiceEntry {
        names.clone_from(&service.subject_alt_names);
    }

    let auto_sni = settings.sni.is_empty();
    let auto_san = auto_sni && settings.subject_alt_names.is_empty() && !skip;
    if auto_sni || auto_san {
        let options = builder.http.get_or_insert_default();
        let options = options
            .upstream_http_protocol_options
            .get_or_insert_default();
        options.auto_sni = auto_sni;
        options.auto_san_validation = auto_san;
    }

    let mut common = tls::CommonTlsContext {
        tls_params: Some(versions(TlsProtocol::V1_2)),
        ..tls::CommonTlsContext::default()
    };
    let validation = tls::CertificateValidationContext {
        match_typed_subject_alt_names: names.iter().map(|name| san(name)).collect(),
        ..tls::CertificateValidationContext::default()
    };
    if !settings.credential_name.is_empty() {
        if settings.mode == ClientTlsMode::Mutual {
            common.tls_certificate_sds_secret_configs = vec![secret(&settings.credential_name)];
        }
        let ca_name = format!("{}{CA_SECRET_SUFFIX}", settings.credential_name);
        common.validation_context_type = Some(match skip {
            true => ValidationContextType::ValidationContext(Default::default()),
            false => ValidationContextType::CombinedValidationContext(
                CombinedCertificateValidationContext {
                    default_validation_context: Some(validation),
                    validation_context_sds_secret_config: Some(secret(&ca_name)),
                    ..CombinedCertificateValidationContext::default()
                },
            ),
        });
    } else {
        if settings.mode == ClientTlsMode::Mutual {
            common.tls_certificates = vec![tls::TlsCertificate {
                certificate_chain: Some(file(&settings.client_certificate)),
                private_key: Some(file(&settings.private_key)),
                ..tls::TlsCertificate::default()
            }];
        }
        let ca_path = match settings.ca_certificates.as_str() {
            "" | "system" => SYSTEM_CA_BUNDLE,
            path => path,
        };
        common.validation_context_type =
            Some(ValidationContextType::ValidationContext(match skip {
                true => tls::CertificateValidationContext::default(),
                false => tls::CertificateValidationContext {
                    trusted_ca: Some(file(ca_path)),
                    crl: (!settings.ca_crl.is_empty()).then(|| file(&settings.ca_crl)),
                    ..validation
                },
            }));
    }

    if builder.http2().is_some() {
        common.alpn_protocols = vec!["h2".to_owned()];
    }
    let context = tls::UpstreamTlsContext {
        common_tls_context: Some(common),
        sni: settings.sni.clone(),
        ..tls::UpstreamTlsContext::default()
    };
    Some(socket(TLS_SOCKET, &context))
}

fn with_proxy_protocol(
    inner: Option<core::TransportSocket>,
    version: ProxyProtocolVersion,
) -> core::TransportSocket {
    use extensions::transport_sockets::proxy_protocol;
    let inner = inner.unwrap_or_else(plain);
    let version = match version {
        ProxyProtocolVersion::V1 => core::proxy_protocol_config::Version::V1,
        ProxyProtocolVersion::V2 => core::proxy_protocol_config::Version::V2,
    };
    let config = proxy_protocol::v3::ProxyProtocolUpstreamTransport {
        config: Some(core::ProxyProtocolConfig {
            version: version as i32,
            ..core::ProxyProtocolConfig::default()
        }),
        transport_socket: Some(inner),
        ..proxy_protocol::v3::ProxyProtocolUpstreamTransport::default()
    };
    socket("envoy.transport_sockets.upstream_proxy_protocol", &config)
}
