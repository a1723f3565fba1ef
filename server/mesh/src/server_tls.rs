//! TLS termination at gateways and at the ingress listeners of a Sidecar resource.

use trireme_model::istio::{ServerTlsMode, ServerTlsSettings, TlsProtocol};
use trireme_reconcile::ObjectKey;

use crate::mtls;
use crate::proto::{boolean, core, tls};
use crate::transport_socket::{
    CA_SECRET_SUFFIX, TLS_SOCKET, file, minimum_version, san, sds_config, secret, socket,
};
use crate::view::View;

use tls::common_tls_context::{CombinedCertificateValidationContext, ValidationContextType};
use tls::tls_parameters::TlsProtocol as Version;

const HTTP_PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// Returns the `kubernetes-gateway://` SDS resource name for a TLS Secret, which may be in any namespace. Istio
/// Gateways cannot use this form, because their Secrets must be in the same namespace as the gateway pods.
pub fn secret_name(secret: &ObjectKey) -> String {
    format!("kubernetes-gateway://{secret}")
}

/// Builds a transport socket that terminates TLS with one certificate.
pub fn with_certificate(view: &View, secret: &ObjectKey, http: bool) -> core::TransportSocket {
    let common = tls::CommonTlsContext {
        tls_params: Some(tls::TlsParameters {
            tls_minimum_protocol_version: minimum_version(
                view.mesh.tls_defaults.min_protocol_version,
            ),
            ..tls::TlsParameters::default()
        }),
        alpn_protocols: protocols(http),
        tls_certificate_sds_secret_configs: vec![sds_config(secret_name(secret))],
        ..tls::CommonTlsContext::default()
    };
    finish(common, false)
}

/// Builds the transport socket that terminates TLS for an Istio Gateway server. Returns `None` if there is no
/// certificate, in which case the gateway cannot accept connections for that server.
pub fn downstream(
    view: &View,
    settings: &ServerTlsSettings,
    http: bool,
) -> Option<core::TransportSocket> {
    if settings.mode == ServerTlsMode::IstioMutual {
        return view.signing_ca().map(|_| mtls::downstream(view, http));
    }
    let mut common = tls::CommonTlsContext {
        tls_params: Some(tls::TlsParameters {
            tls_minimum_protocol_version: minimum_version(match settings.min_protocol_version {
                TlsProtocol::Auto if settings.max_protocol_version != TlsProtocol::V1_2 => {
                    view.mesh.tls_defaults.min_protocol_version
                }
                version => version,
            }),
            tls_maximum_protocol_version: envoy_tls_version(settings.max_protocol_version) as i32,
            cipher_suites: cipher_suites(settings),
            ..tls::TlsParameters::default()
        }),
        alpn_protocols: protocols(http),
        ..tls::CommonTlsContext::default()
    };

    let mut names: Vec<&String> = settings.credential_names.iter().collect();
    if !settings.credential_name.is_empty() {
        names.push(&settings.credential_name);
    }
    let mut files: Vec<(&str, &str)> = Vec::new();
    for configured in &settings.tls_certificates {
        files.push((&configured.server_certificate, &configured.private_key));
    }
    if !settings.server_certificate.is_empty() {
        files.push((&settings.server_certificate, &settings.private_key));
    }

    match names.is_empty() {
        false => {
            common.tls_certificate_sds_secret_configs =
                names.iter().map(|name| secret(name)).collect();
        }
        true => {
            common.tls_certificates = files
                .iter()
                .map(|(certificate, key)| tls::TlsCertificate {
                    certificate_chain: Some(file(certificate)),
                    private_key: Some(file(key)),
                    ..tls::TlsCertificate::default()
                })
                .collect();
        }
    }

    if common.tls_certificates.is_empty() && common.tls_certificate_sds_secret_configs.is_empty() {
        return None;
    }
    let require_client_cert = match settings.mode {
        ServerTlsMode::Mutual => true,
        ServerTlsMode::OptionalMutual => false,
        ServerTlsMode::Simple => return Some(finish(common, false)),
        ServerTlsMode::Passthrough
        | ServerTlsMode::AutoPassthrough
        | ServerTlsMode::IstioMutual => return None,
    };
    let validation = tls::CertificateValidationContext {
        match_typed_subject_alt_names: settings
            .subject_alt_names
            .iter()
            .map(|name| san(name))
            .collect(),
        verify_certificate_spki: settings.verify_certificate_spki.clone(),
        verify_certificate_hash: settings.verify_certificate_hash.clone(),
        ..tls::CertificateValidationContext::default()
    };
    common.validation_context_type = Some(match names.last() {
        Some(name) => {
            let ca_secret = match settings.ca_cert_credential_name.as_str() {
                "" => name.as_str(),
                configured => configured.trim_end_matches(CA_SECRET_SUFFIX),
            };
            let ca_name = format!("{ca_secret}{CA_SECRET_SUFFIX}");
            ValidationContextType::CombinedValidationContext(CombinedCertificateValidationContext {
                default_validation_context: Some(validation),
                validation_context_sds_secret_config: Some(secret(&ca_name)),
                ..CombinedCertificateValidationContext::default()
            })
        }
        None => ValidationContextType::ValidationContext(tls::CertificateValidationContext {
            trusted_ca: Some(file(&settings.ca_certificates)),
            crl: (!settings.ca_crl.is_empty()).then(|| file(&settings.ca_crl)),
            ..validation
        }),
    });
    Some(finish(common, require_client_cert))
}

/// Omits the cipher suites that the proxy lacks. If none would remain, the list is kept, because an empty list enables all.
fn cipher_suites(settings: &ServerTlsSettings) -> Vec<String> {
    let mut suites = settings.cipher_suites.clone();
    suites.retain(|suite| ServerTlsSettings::supports_cipher_suite(suite));
    match suites.is_empty() {
        true => settings.cipher_suites.clone(),
        false => suites,
    }
}

fn protocols(http: bool) -> Vec<String> {
    match http {
        true => HTTP_PROTOCOLS.map(str::to_owned).to_vec(),
        false => Vec::new(),
    }
}

fn finish(common: tls::CommonTlsContext, require_client_cert: bool) -> core::TransportSocket {
    let context = tls::DownstreamTlsContext {
        common_tls_context: Some(common),
        require_client_certificate: boolean(require_client_cert),
        ..tls::DownstreamTlsContext::default()
    };
    socket(TLS_SOCKET, &context)
}

fn envoy_tls_version(version: TlsProtocol) -> Version {
    match version {
        TlsProtocol::Auto => Version::TlsAuto,
        TlsProtocol::V1_0 => Version::TlSv10,
        TlsProtocol::V1_1 => Version::TlSv11,
        TlsProtocol::V1_2 => Version::TlSv12,
        TlsProtocol::V1_3 => Version::TlSv13,
    }
}
