//! Secret discovery (SDS). A workload can request only the certificates that its own configuration refers to.

use std::collections::{BTreeMap, BTreeSet};

use trireme_reconcile::ObjectKey;

use crate::proto::{core, tls};
use crate::resource::{Resource, Subscription};
use crate::scope::Scope;
use crate::transport_socket::SECRET_PREFIX;
use crate::view::{Credential, View};
use crate::workload::{Role, Workload};
use crate::{gateway, mtls, server_tls};

pub use crate::transport_socket::CA_SECRET_SUFFIX;

/// The authenticated client of an xDS stream.
pub struct Requester<'a> {
    /// True if the xDS client's ServiceAccount token is bound to the pod that the client claims to be. Otherwise the
    /// client's labels and role (sidecar or gateway) are only what it reports about itself.
    pub is_pod: bool,
    /// A callback that returns true if Kubernetes RBAC allows the xDS client to `get` the given Secret.
    pub may_read: &'a dyn Fn(&ObjectKey) -> bool,
}

/// Returns the SDS secrets in `names` that the xDS client (`requester`) is authorized to receive. They come from
/// Secrets in the workload's namespace, or in the namespace of an Ingress that the workload serves. A private key is
/// sent only to a client that RBAC allows to read the Secret, or to a gateway pod that serves the corresponding
/// certificate.
pub fn secrets(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    names: &Subscription,
    requester: &Requester<'_>,
) -> Vec<Resource> {
    let pod = view.pods.get(&workload.key()).filter(|_| requester.is_pod);
    let is_router = workload.role == Role::Router;
    let is_gateway = is_router && pod.is_some_and(|pod| pod.gateway);
    // A pod that runs a proxy other than Trireme's, such as stock Envoy, counts as a gateway if a Gateway in the pod's
    // own namespace selects the pod.
    let can_be_gateway = is_gateway || (is_router && pod.is_some_and(|pod| !pod.sidecar));
    let servers = match is_router {
        true => gateway::servers(view, workload)
            .into_values()
            .flatten()
            .collect(),
        false => Vec::new(),
    };

    // The Secret names that the workload's configuration refers to. The value is true if the xDS client is a gateway
    // that serves the certificate in that Secret, and may therefore receive it without RBAC permission.
    let mut referenced: BTreeMap<&str, bool> = BTreeMap::new();
    for server in &servers {
        let key = &server.source.key;
        let is_selected = key.namespace == workload.namespace
            && view
                .gateways
                .get(key)
                .is_some_and(|gateway| !gateway.spec.selector.is_empty());
        let Some(tls) = &server.server.tls else {
            continue;
        };
        for name in tls.credential_names.iter().chain([&tls.credential_name]) {
            *referenced.entry(name).or_default() |= is_gateway || (can_be_gateway && is_selected);
        }
        let ca_name = tls.ca_cert_credential_name.as_str();
        referenced
            .entry(ca_name.trim_end_matches(CA_SECRET_SUFFIX))
            .or_default();
    }

    for name in client_credentials(scope, workload) {
        *referenced.entry(name).or_default() |= is_gateway;
    }
    let mut local = BTreeMap::new();
    for (reference, is_served) in referenced.into_iter().filter(|(name, _)| !name.is_empty()) {
        let base = reference.strip_prefix(SECRET_PREFIX).unwrap_or(reference);
        for plain in [base.to_owned(), format!("{base}{CA_SECRET_SUFFIX}")] {
            let name = format!("{SECRET_PREFIX}{plain}");
            if names.contains(&name)
                && let Some((key, secret)) = find(view, &workload.namespace, &name, &plain)
            {
                // A CA bundle contains no private key, so any pod may receive it.
                let is_public = pod.is_some() && plain.ends_with(CA_SECRET_SUFFIX);
                if is_served || is_public || (requester.may_read)(&key) {
                    local.insert(name.clone(), Resource::new(name, &secret));
                }
            }
        }
    }

    let local = local.into_values();
    let certificates: BTreeSet<&ObjectKey> = servers
        .iter()
        .filter_map(|server| server.certificate.as_ref())
        .collect();
    let certificates = certificates.into_iter().filter_map(|key| {
        let name = server_tls::secret_name(key);
        let is_sent = names.contains(&name) && (can_be_gateway || (requester.may_read)(key));
        let credential = view.certificate(key).filter(|_| is_sent)?;
        let secret = tls::Secret {
            name: name.clone(),
            r#type: Some(tls::secret::Type::TlsCertificate(certificate(credential))),
        };
        Some(Resource::new(name, &secret))
    });

    let root_ca = view
        .signing_ca()
        .filter(|_| names.contains(mtls::ROOT_CA_SECRET));
    let root_ca = root_ca.map(|_| {
        let secret = tls::Secret {
            name: mtls::ROOT_CA_SECRET.to_owned(),
            r#type: Some(tls::secret::Type::ValidationContext(
                tls::CertificateValidationContext {
                    trusted_ca: Some(bytes(&view.trust_bundle())),
                    ..tls::CertificateValidationContext::default()
                },
            )),
        };
        Resource::new(mtls::ROOT_CA_SECRET, &secret)
    });
    local.chain(certificates).chain(root_ca).collect()
}

/// Builds the SDS secret for a workload's own PEM certificate. `private_key` is empty if the workload generated its own
/// key.
pub fn workload_certificate(certificate: &[u8], private_key: &[u8]) -> Resource {
    let secret = tls::Secret {
        name: mtls::WORKLOAD_CERT_SECRET.to_owned(),
        r#type: Some(tls::secret::Type::TlsCertificate(tls::TlsCertificate {
            certificate_chain: Some(bytes(certificate)),
            private_key: (!private_key.is_empty()).then(|| bytes(private_key)),
            ..tls::TlsCertificate::default()
        })),
    };
    Resource::new(mtls::WORKLOAD_CERT_SECRET, &secret)
}

/// Returns the `credentialName`s of the workload's DestinationRules.
fn client_credentials<'a>(scope: &'a Scope, workload: &Workload) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for rule in scope.rules.values() {
        if workload.role != Role::Router && rule.selector.is_empty() {
            continue;
        }
        let subset_policies = rule
            .subsets
            .iter()
            .filter_map(|subset| subset.traffic_policy.as_ref());
        for policy in rule.policy.iter().chain(subset_policies) {
            let port_settings = policy
                .port_level_settings
                .iter()
                .filter_map(|settings| settings.tls.as_ref());
            for settings in policy.tls.iter().chain(port_settings) {
                names.insert(settings.credential_name.as_str());
            }
        }
    }
    names
}

/// Looks up the Kubernetes Secret in `namespace` for the SDS resource `name`. `plain` is the same name without its
/// `kubernetes://` prefix. Returns the key of the Kubernetes Secret and the Envoy SDS secret that is built from it.
fn find(view: &View, namespace: &str, name: &str, plain: &str) -> Option<(ObjectKey, tls::Secret)> {
    use tls::secret::Type;
    let lookup = |name: &str| {
        view.credentials
            .get_key_value(&ObjectKey::new(namespace, name))
    };
    let (key, content) = match plain.strip_suffix(CA_SECRET_SUFFIX) {
        Some(base) => {
            let mut both = [plain, base].into_iter().filter_map(lookup);
            let (key, found) = both.find(|(_, credential)| !credential.ca_bundle.is_empty())?;
            // A revocation list counts in either Secret, so that it is never ignored.
            let both = [plain, base].into_iter().filter_map(lookup);
            let lists = both.filter_map(|(_, credential)| credential.revocation_lists.as_deref());
            // With its line break, even an empty list is configured, and rejects every peer.
            let lists: Vec<u8> = lists.flat_map(|list| [list, b"\n"].concat()).collect();
            let context = tls::CertificateValidationContext {
                trusted_ca: Some(bytes(&found.ca_bundle)),
                crl: (!lists.is_empty()).then(|| bytes(&lists)),
                ..tls::CertificateValidationContext::default()
            };
            (key, Type::ValidationContext(context))
        }
        None => {
            let (key, found) =
                lookup(plain).filter(|(_, credential)| !credential.certificate.is_empty())?;
            (key, Type::TlsCertificate(certificate(found)))
        }
    };
    let secret = tls::Secret {
        name: name.to_owned(),
        r#type: Some(content),
    };
    Some((key.clone(), secret))
}

fn bytes(content: &[u8]) -> core::DataSource {
    core::DataSource {
        specifier: Some(core::data_source::Specifier::InlineBytes(content.to_vec())),
        ..core::DataSource::default()
    }
}

fn certificate(credential: &Credential) -> tls::TlsCertificate {
    tls::TlsCertificate {
        certificate_chain: Some(bytes(&credential.certificate)),
        private_key: Some(bytes(&credential.private_key)),
        ..tls::TlsCertificate::default()
    }
}
