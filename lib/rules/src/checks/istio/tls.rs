//! Validation of Istio's client and server TLS settings.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use trireme_model::istio::{
    CIPHER_SUITES, ClientTlsMode, ClientTlsSettings, ServerTlsMode, ServerTlsSettings, TlsProtocol,
};

use super::Report;

/// Maximum number of certificates in a server's TLS settings: one for each key type.
const MAX_CERTIFICATES: usize = 2;

pub fn client(settings: Option<&ClientTlsSettings>, path: &str, report: &mut Report) {
    let Some(tls) = settings else { return };
    let path = format!("{path}.tls");
    let has = |text: &str| !text.is_empty();
    if tls.insecure_skip_verify == Some(true) {
        let names = !tls.subject_alt_names.is_empty();
        let field = format!("{path}.insecureSkipVerify");
        match tls.mode {
            ClientTlsMode::Simple
                if has(&tls.ca_certificates) || has(&tls.credential_name) || names =>
            {
                report.forbidden(field, "cannot specify CaCertificates or CredentialName or SubjectAltNames when InsecureSkipVerify is set true");
            }
            ClientTlsMode::Mutual if has(&tls.ca_certificates) || names => {
                report.forbidden(field, "cannot specify CaCertificates or SubjectAltNames when InsecureSkipVerify is set true");
            }
            _ => {}
        }
    }

    let uses_secret = has(&tls.credential_name)
        && matches!(tls.mode, ClientTlsMode::Simple | ClientTlsMode::Mutual);
    if uses_secret {
        if [
            &tls.client_certificate,
            &tls.ca_certificates,
            &tls.private_key,
            &tls.ca_crl,
        ]
        .into_iter()
        .any(|text| has(text))
        {
            let detail = "cannot specify client certificates or CA certificate or CA CRL If credentialName is set";
            report.forbidden(format!("{path}.credentialName"), detail);
        }
        return;
    }

    if tls.mode == ClientTlsMode::Mutual {
        if !has(&tls.client_certificate) {
            let detail = "client certificate required for mutual tls";
            report.required(format!("{path}.clientCertificate"), detail);
        }
        if !has(&tls.private_key) {
            let detail = "private key required for mutual tls";
            report.required(format!("{path}.privateKey"), detail);
        }
    }
}

pub fn server(tls: &ServerTlsSettings, path: &str, report: &mut Report) {
    let has = |text: &str| !text.is_empty();
    parameters(tls, path, report);
    client_constraints(tls, path, report);
    if tls.mode == ServerTlsMode::IstioMutual {
        for (field, is_set, noun) in [
            (
                "serverCertificate",
                has(&tls.server_certificate),
                "server certificate",
            ),
            ("privateKey", has(&tls.private_key), "private key"),
            ("caCertificates", has(&tls.ca_certificates), "CA bundle"),
            (
                "tlsCertificates",
                !tls.tls_certificates.is_empty(),
                "tlsCertificates",
            ),
            (
                "credentialName",
                has(&tls.credential_name),
                "credentialName",
            ),
            (
                "credentialNames",
                !tls.credential_names.is_empty(),
                "credentialNames",
            ),
        ] {
            if is_set {
                let detail = format!("ISTIO_MUTUAL TLS cannot have associated {noun}");
                report.forbidden(format!("{path}.{field}"), detail);
            }
        }
        return;
    }

    let sources = [
        has(&tls.server_certificate) && (has(&tls.private_key) || !tls.tls_certificates.is_empty()),
        has(&tls.credential_name),
        !tls.credential_names.is_empty(),
        !tls.tls_certificates.is_empty(),
    ];
    if is_passthrough(tls.mode)
        && (sources.contains(&true)
            || has(&tls.ca_crl)
            || has(&tls.server_certificate)
            || has(&tls.private_key)
            || has(&tls.ca_certificates))
    {
        let mode = if tls.mode == ServerTlsMode::Passthrough {
            "PASSTHROUGH"
        } else {
            "AUTO_PASSTHROUGH"
        };
        report.warn(
            path,
            format!("{mode} mode does not use certificates, they will be ignored"),
        );
    }

    if sources.into_iter().filter(|is_set| *is_set).count() > 1 {
        report.forbidden(path, "only one of credential_name, credential_names, server_certificate/private_key, tls_certificates should be specified");
    }
    if is_passthrough(tls.mode) || has(&tls.credential_name) || !tls.credential_names.is_empty() {
        return;
    }

    certificates(tls, path, report);
    if has(&tls.ca_crl) && tls.mode == ServerTlsMode::Simple {
        report.forbidden(
            format!("{path}.caCrl"),
            "CRL is not supported with SIMPLE TLS",
        );
    }
}

/// Validates the protocol versions and cipher suites. Offering fewer than requested is safe as long as some remain.
fn parameters(tls: &ServerTlsSettings, path: &str, report: &mut Report) {
    if (tls.min_protocol_version, tls.max_protocol_version)
        == (TlsProtocol::V1_3, TlsProtocol::V1_2)
    {
        let detail = "must not be lower than minProtocolVersion";
        report.forbidden(format!("{path}.maxProtocolVersion"), detail);
    }

    let path = format!("{path}.cipherSuites");
    let suites = tls.cipher_suites.iter().map(String::as_str);
    let (supported, others): (Vec<&str>, Vec<&str>) =
        suites.partition(|suite| ServerTlsSettings::supports_cipher_suite(suite));
    if others.is_empty() {
        return;
    }
    if supported.is_empty() {
        report.forbidden(
            path,
            format!("must include one of {}", CIPHER_SUITES.join(", ")),
        );
    } else {
        report.warn(
            &path,
            format!("not supported and not offered: {}", others.join(", ")),
        );
    }
}

/// Validates the settings that restrict client certificates. One that would be ignored is rejected.
fn client_constraints(tls: &ServerTlsSettings, path: &str, report: &mut Report) {
    for hash in &tls.verify_certificate_hash {
        let digits = hash.replace(':', "");
        if ![64, 95].contains(&hash.len())
            || digits.len() != 64
            || !digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            report.invalid(
                format!("{path}.verifyCertificateHash"),
                hash.as_str(),
                "must be a SHA-256 digest in hexadecimal",
            );
        }
    }
    for hash in &tls.verify_certificate_spki {
        if !BASE64.decode(hash).is_ok_and(|digest| digest.len() == 32) {
            report.invalid(
                format!("{path}.verifyCertificateSpki"),
                hash.as_str(),
                "must be a SHA-256 digest in Base64",
            );
        }
    }

    // Only these modes ask the client for a certificate and check it against these fields.
    let has_constraints = !tls.verify_certificate_hash.is_empty()
        || !tls.verify_certificate_spki.is_empty()
        || !tls.subject_alt_names.is_empty();
    if has_constraints
        && !matches!(
            tls.mode,
            ServerTlsMode::Mutual | ServerTlsMode::OptionalMutual
        )
    {
        let detail = "subjectAltNames, verifyCertificateHash and verifyCertificateSpki require mode MUTUAL or OPTIONAL_MUTUAL";
        report.forbidden(format!("{path}.mode"), detail);
    }
    let has_secret = !tls.credential_name.is_empty() || !tls.credential_names.is_empty();
    if has_secret && !tls.ca_crl.is_empty() {
        let detail =
            "has no effect with a Secret; put the revocation list in the Secret's key ca.crl";
        report.forbidden(format!("{path}.caCrl"), detail);
    }
    if !tls.ca_cert_credential_name.is_empty()
        && (!has_secret || tls.ca_cert_credential_name.contains('/'))
    {
        let detail = "must be the name of a Secret, and requires credentialName or credentialNames";
        report.forbidden(format!("{path}.caCertCredentialName"), detail);
    }
}

fn is_passthrough(mode: ServerTlsMode) -> bool {
    matches!(
        mode,
        ServerTlsMode::Passthrough | ServerTlsMode::AutoPassthrough
    )
}

/// Validates the certificate file paths in a server's TLS settings. Applies when the certificates do not come from a
/// Secret.
fn certificates(tls: &ServerTlsSettings, path: &str, report: &mut Report) {
    let prefix = if tls.mode == ServerTlsMode::Simple {
        "SIMPLE TLS"
    } else {
        "MUTUAL TLS"
    };
    if tls.mode != ServerTlsMode::Simple && tls.ca_certificates.is_empty() {
        let detail = format!("{prefix} requires a client CA bundle");
        report.required(format!("{path}.caCertificates"), detail);
    }

    if tls.tls_certificates.len() > MAX_CERTIFICATES {
        let detail = format!("{prefix} can support up to 2 server certificates");
        report.warn(&format!("{path}.tlsCertificates"), detail);
    }
    let mut pairs: Vec<(String, &str, &str)> = tls
        .tls_certificates
        .iter()
        .enumerate()
        .map(|(index, entry)| {
            let path = super::item_path(path, "tlsCertificates", index);
            (
                path,
                entry.server_certificate.as_str(),
                entry.private_key.as_str(),
            )
        })
        .collect();
    if pairs.is_empty() {
        pairs.push((path.to_owned(), &tls.server_certificate, &tls.private_key));
    }

    for (path, certificate, key) in pairs {
        if certificate.is_empty() {
            let detail = format!("{prefix} requires a server certificate");
            report.required(format!("{path}.serverCertificate"), detail);
        }
        if key.is_empty() {
            let detail = format!("{prefix} requires a private key");
            report.required(format!("{path}.privateKey"), detail);
        }
    }
}
