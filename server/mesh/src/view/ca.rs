//! The mesh CA, which signs workload certificates, and the trust bundle.

use k8s_openapi::api::core::v1 as core;

use super::View;
use crate::invalidation::{Invalidation, Types};

/// A CA that signs workload certificates. Certificates and keys are PEM-encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SigningCa {
    pub certificate: Vec<u8>,
    pub private_key: Vec<u8>,
    /// The intermediate certificates between the CA and its root, if the CA is not itself a root.
    pub chain: Vec<u8>,
    /// The root certificates that workloads must trust for this CA.
    pub roots: Vec<u8>,
    /// True if this CA has been activated for signing. It is activated once every proxy has had time to receive its
    /// root certificates.
    pub in_use: bool,
}

/// The annotation on a mesh CA Secret that activates the CA. Once it is set, workloads present certificates from that
/// CA, and their peers may require them.
pub const CA_IN_USE_ANNOTATION: &str = "mesh.trireme.io/in-use";

/// Name of the Secret with the built-in, self-signed CA.
pub const SELF_SIGNED_CA_SECRET: &str = "istio-ca-secret";

/// Name of the Secret with a user-supplied (plug-in) CA.
pub const PLUG_IN_CA_SECRET: &str = "cacerts";

/// The CA Secrets, in order of precedence.
pub(super) const CA_SECRETS: [&str; 2] = [PLUG_IN_CA_SECRET, SELF_SIGNED_CA_SECRET];

impl View {
    /// Returns the CA that currently signs workload certificates. If a second CA is added, it starts signing only after
    /// it is marked as in use.
    pub fn signing_ca(&self) -> Option<&SigningCa> {
        let all = CA_SECRETS.iter().filter_map(|name| self.cas.get(*name));
        all.min_by_key(|ca| !ca.in_use)
    }

    /// Returns the root certificates of all CAs. During a rotation, the bundle includes the new CA, so workloads trust
    /// the new CA before it starts signing.
    pub fn trust_bundle(&self) -> Vec<u8> {
        let mut all = Vec::new();
        for ca in self.cas.values() {
            all.extend(&ca.roots);
            all.push(b'\n');
        }
        all
    }

    /// Returns true if workloads are issued certificates and can authenticate each other.
    pub fn issues_identities(&self) -> bool {
        // If only the user-supplied (plug-in) CA exists, treat it as active even if its Secret lacks the
        // `mesh.trireme.io/in-use` annotation. The built-in CA is deleted only after the plug-in CA has been activated.
        // The annotation can therefore only be missing briefly, after the `cacerts` Secret has been rewritten.
        let is_replaced = self.cas.keys().eq([PLUG_IN_CA_SECRET]);
        is_replaced || self.cas.values().any(|ca| ca.in_use)
    }

    /// Applies a change to one of the mesh CA Secrets.
    pub(super) fn update_ca(&mut self, name: &str, secret: Option<&core::Secret>) -> Invalidation {
        let data = secret.and_then(|secret| secret.data.as_ref());
        let take = |name: &str| Some(data?.get(name)?.0.clone());
        let read = || {
            let certificate = take("ca-cert.pem")?;
            let chain = take("cert-chain.pem").filter(|chain| *chain != certificate);
            Some(SigningCa {
                private_key: take("ca-key.pem")?,
                chain: chain.unwrap_or_default(),
                roots: take("root-cert.pem").unwrap_or_else(|| certificate.clone()),
                in_use: secret.is_some_and(|secret| {
                    let annotations = secret.metadata.annotations.as_ref();
                    annotations.is_some_and(|all| all.contains_key(CA_IN_USE_ANNOTATION))
                }),
                certificate,
            })
        };

        let state = |view: &View| (view.signing_ca().is_some(), view.issues_identities());
        let state_before = state(self);
        let before = self.cas.get(name).cloned();
        match read() {
            Some(ca) => drop(self.cas.insert(name.to_owned(), ca)),
            None => drop(self.cas.remove(name)),
        }

        let state_after = state(self);
        Invalidation {
            types: match (
                before.as_ref() == self.cas.get(name),
                state_before == state_after,
            ) {
                (true, _) => Types::NONE,
                (false, true) => Types::SECRETS,
                // mTLS is enabled only while a CA exists and is in use. Enabling or disabling mTLS affects every
                // resource type.
                (false, false) => Types::ALL,
            },
            conditions: state_before != state_after,
            ..Invalidation::default()
        }
    }
}
