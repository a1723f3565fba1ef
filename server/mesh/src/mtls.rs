//! Mutual TLS (mTLS) between workloads: SPIFFE identities, PeerAuthentication modes, and the client and server
//! transport sockets.
//!
//! A workload's identity is `spiffe://TRUST-DOMAIN/ns/NAMESPACE/sa/ACCOUNT`, and it presents a certificate for that
//! identity. mTLS takes effect as soon as the mesh has a CA.

use std::collections::BTreeMap;

use trireme_model::istio::v1alpha1_security::{PeerMode, Policy};
use trireme_model::istio::{MutualTlsMode, PeerAuthentication};

use crate::proto::{boolean, core, matcher, tls};
use crate::protocol::{Protocol, Treatment};
use crate::transport_socket::{TLS_SOCKET, san, sds_config, socket, versions};
use crate::view::{Pod, View, in_namespace, selects};
use crate::workload_port::WorkloadPort;

/// SDS name of a workload's own certificate. [`ROOT_CA_SECRET`] is the SDS name of the CA bundle that it trusts.
pub const WORKLOAD_CERT_SECRET: &str = "default";
pub const ROOT_CA_SECRET: &str = "ROOTCA";
/// The ALPN values that a proxy offers to indicate that an mTLS connection carries HTTP. For any other protocol, the
/// proxy offers [`TCP_ALPN`].
pub const HTTP_ALPN: [&str; 3] = ["istio-http/1.0", "istio-http/1.1", "istio-h2"];
pub const TCP_ALPN: [&str; 2] = ["istio-peer-exchange", "istio"];
/// All of Istio's mTLS ALPN values.
pub const ISTIO_ALPN: [&str; 5] = [
    "istio-http/1.0",
    "istio-http/1.1",
    "istio-h2",
    "istio-peer-exchange",
    "istio",
];

/// The mTLS mode of a workload port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Mesh mTLS is disabled, and only plaintext is accepted.
    Plain,
    /// Both mTLS and plaintext are accepted.
    Permissive,
    /// Only mTLS is accepted.
    Strict,
}

fn mode_of(mode: MutualTlsMode) -> Option<Mode> {
    match mode {
        MutualTlsMode::Unset => None,
        MutualTlsMode::Disable => Some(Mode::Plain),
        MutualTlsMode::Permissive => Some(Mode::Permissive),
        MutualTlsMode::Strict => Some(Mode::Strict),
    }
}

/// Returns the SPIFFE identity of a service account.
pub fn identity(view: &View, namespace: &str, account: &str) -> String {
    let domain = &view.mesh.trust_domain;
    format!("spiffe://{domain}/ns/{namespace}/sa/{account}")
}

/// Returns the mTLS mode of one port of the workload with this namespace and these labels. Port 0 stands for all ports
/// that no Service or Sidecar declares.
pub fn mode(view: &View, namespace: &str, labels: &BTreeMap<String, String>, port: u32) -> Mode {
    mode_at(
        view,
        WorkloadPort {
            namespace,
            labels,
            pod: None,
            port,
        },
    )
}

pub(crate) fn mode_at(view: &View, workload_port: WorkloadPort<'_>) -> Mode {
    if view.signing_ca().is_none() {
        return Mode::Plain;
    }
    let configured = peer_authentication(view, workload_port).map(|(mode, _)| mode);
    match configured.or_else(|| workload_port.policy(view).map(legacy_mode)) {
        // Treat `STRICT` as `PERMISSIVE` while the mesh CA is not issuing certificates yet, because no client could use
        // mTLS.
        Some(Mode::Strict) if !view.issues_identities() => Mode::Permissive,
        mode => mode.unwrap_or(Mode::Permissive),
    }
}

fn legacy_mode(policy: &Policy) -> Mode {
    match policy.spec.peers.first().map(|peer| peer.mtls.mode) {
        None => Mode::Plain,
        Some(PeerMode::Strict) if !policy.spec.peer_is_optional => Mode::Strict,
        Some(_) => Mode::Permissive,
    }
}

/// Returns the most specific PeerAuthentication that sets a mode. The order of precedence is port, workload, namespace
/// and mesh. If several policies apply at the same level, the oldest policy wins.
pub(crate) fn peer_authentication<'a>(
    view: &'a View,
    workload_port: WorkloadPort<'_>,
) -> Option<(Mode, &'a PeerAuthentication)> {
    let WorkloadPort {
        namespace,
        labels,
        port,
        ..
    } = workload_port;
    let root = view.mesh.root_namespace.as_str();
    let mut all: Vec<_> = in_namespace(&view.peer_authentications, namespace).collect();
    if root != namespace {
        all.extend(in_namespace(&view.peer_authentications, root));
    }

    all.sort_by_key(|&policy| policy.creation_order());
    let selects_workload = |policy: &PeerAuthentication| {
        let selector = policy.spec.selector.as_ref();
        selector.is_some_and(|selector| {
            !selector.match_labels.is_empty() && selects(&selector.match_labels, labels)
        })
    };
    let is_namespace_wide = |policy: &PeerAuthentication| {
        let selector = policy.spec.selector.as_ref();
        selector.is_none_or(|selector| selector.match_labels.is_empty())
    };
    let general =
        |policy: &'a PeerAuthentication| Some((mode_of(policy.spec.mtls.as_ref()?.mode)?, policy));
    let workload_policy = all
        .iter()
        .copied()
        .find(|policy| policy.namespace() == namespace && selects_workload(policy));
    let port_mode = workload_policy.and_then(|policy| {
        Some((
            mode_of(policy.spec.port_level_mtls.get(&port)?.mode)?,
            policy,
        ))
    });
    let namespace_mode = |policy_namespace: &str| {
        let policy = all
            .iter()
            .copied()
            .find(|policy| policy.namespace() == policy_namespace && is_namespace_wide(policy));
        policy.and_then(general)
    };
    port_mode
        .or_else(|| workload_policy.and_then(general))
        .or_else(|| namespace_mode(namespace))
        .or_else(|| namespace_mode(root))
}

/// Returns true if a pod accepts mTLS on a port.
pub fn accepts_mtls(view: &View, pod: &Pod, port: u32) -> bool {
    let workload_port = WorkloadPort {
        namespace: &pod.key.namespace,
        labels: &pod.labels,
        pod: Some(pod),
        port,
    };
    view.issues_identities()
        && pod.is_behind_proxy(port)
        && mode_at(view, workload_port) != Mode::Plain
}

fn common(
    view: &View,
    alpn: &[&str],
    names: Vec<tls::SubjectAltNameMatcher>,
) -> tls::CommonTlsContext {
    use tls::common_tls_context::{CombinedCertificateValidationContext, ValidationContextType};
    tls::CommonTlsContext {
        tls_params: Some(versions(view.mesh.mesh_mtls.min_protocol_version)),
        alpn_protocols: alpn.iter().map(|protocol| (*protocol).to_owned()).collect(),
        tls_certificate_sds_secret_configs: vec![sds_config(WORKLOAD_CERT_SECRET.to_owned())],
        validation_context_type: Some(ValidationContextType::CombinedValidationContext(
            CombinedCertificateValidationContext {
                default_validation_context: Some(tls::CertificateValidationContext {
                    match_typed_subject_alt_names: names,
                    ..tls::CertificateValidationContext::default()
                }),
                validation_context_sds_secret_config: Some(sds_config(ROOT_CA_SECRET.to_owned())),
                ..CombinedCertificateValidationContext::default()
            },
        )),
        ..tls::CommonTlsContext::default()
    }
}

/// Builds a matcher for URI SANs with the given prefix.
fn uri_prefix(text: String) -> tls::SubjectAltNameMatcher {
    tls::SubjectAltNameMatcher {
        san_type: tls::subject_alt_name_matcher::SanType::Uri as i32,
        matcher: Some(matcher::StringMatcher {
            match_pattern: Some(matcher::string_matcher::MatchPattern::Prefix(text)),
            ..matcher::StringMatcher::default()
        }),
        ..tls::SubjectAltNameMatcher::default()
    }
}

/// Builds matchers for the identities in the trust domain or one of its aliases whose path starts with `path`.
fn in_trust_domains(view: &View, path: &str) -> Vec<tls::SubjectAltNameMatcher> {
    let prefix = |domain| uri_prefix(format!("spiffe://{domain}/{path}"));
    view.mesh.trust_domains().map(prefix).collect()
}

/// Builds the server-side mTLS socket, which accepts and authenticates any client in the trust domain.
pub fn downstream(view: &View, http: bool) -> core::TransportSocket {
    // A client that offers only the `istio` ALPN value may use any HTTP version.
    let alpn: &[&str] = match http {
        true => &["h2", "http/1.1", "istio"],
        false => &[],
    };
    let names = in_trust_domains(view, "");
    let context = tls::DownstreamTlsContext {
        common_tls_context: Some(common(view, alpn, names)),
        require_client_certificate: boolean(true),
        ..tls::DownstreamTlsContext::default()
    };
    socket(TLS_SOCKET, &context)
}

/// Builds the client-side mTLS transport socket. The server must present one of the identities in `names` or, if
/// `names` is empty, any identity in `namespace`. The exact identity of each endpoint is specified separately, in the
/// endpoint's metadata.
pub fn upstream(
    view: &View,
    sni: String,
    protocol: Protocol,
    namespace: &str,
    names: &[String],
) -> core::TransportSocket {
    let names = match names.is_empty() {
        true => in_trust_domains(view, &format!("ns/{namespace}/sa/")),
        false => names.iter().map(|name| san(name)).collect(),
    };
    let alpn: &[&str] = match (protocol.is_http2(), protocol.treatment()) {
        (true, _) => &["istio-h2", "istio", "h2"],
        (false, Treatment::Http) => &["istio-http/1.1", "istio", "http/1.1"],
        _ => &TCP_ALPN,
    };
    let context = tls::UpstreamTlsContext {
        common_tls_context: Some(common(view, alpn, names)),
        sni,
        ..tls::UpstreamTlsContext::default()
    };
    socket(TLS_SOCKET, &context)
}
