//! Who signs the certificates of workloads, and who is believed.

use k8s_openapi::api::core::v1 as core;

use super::View;
use crate::invalidation::{Invalidation, Types};

/// Who signs what workloads show each other, in PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SigningCa {
    pub certificate: Vec<u8>,
    pub private_key: Vec<u8>,
    /// Between the two, where it is not a root itself.
    pub chain: Vec<u8>,
    /// Who is believed.
    pub roots: Vec<u8>,
    /// Every proxy has had time to hear of it.
    pub in_use: bool,
}

/// On the Secret of an authority: from then on workloads show certificates, and are asked for them.
pub const CA_IN_USE_ANNOTATION: &str = "mesh.trireme.io/in-use";

/// The Secret of our own authority.
pub const SELF_SIGNED_CA_SECRET: &str = "istio-ca-secret";

/// The Secret of one that users bring.
pub const PLUG_IN_CA_SECRET: &str = "cacerts";

/// In the order in which they count.
pub(super) const CA_SECRETS: [&str; 2] = [PLUG_IN_CA_SECRET, SELF_SIGNED_CA_SECRET];

impl View {
    /// The authority that signs now. One that comes beside another waits until it is in use.
    pub fn signing_ca(&self) -> Option<&SigningCa> {
        let all = CA_SECRETS.iter().filter_map(|name| self.cas.get(*name));
        all.min_by_key(|it| !it.in_use)
    }

    /// Everybody who is believed: who comes in the place of another is so before he signs.
    pub fn trust_bundle(&self) -> Vec<u8> {
        let mut all = Vec::new();
        for ca in self.cas.values() {
            all.extend(&ca.roots);
            all.push(b'\n');
        }
        all
    }

    /// Whether workloads know each other by certificates.
    pub fn issues_identities(&self) -> bool {
        // Ours goes only after that, and what is written anew in its place lacks the mark for a moment.
        let is_replaced = self.cas.keys().eq([PLUG_IN_CA_SECRET]);
        is_replaced || self.cas.values().any(|it| it.in_use)
    }

    /// Takes in a Secret of the mesh's authority.
    pub(super) fn update_ca(&mut self, name: &str, secret: Option<&core::Secret>) -> Invalidation {
        let data = secret.and_then(|secret| secret.data.as_ref());
        let take = |name: &str| Some(data?.get(name)?.0.clone());
        let read = || {
            let certificate = take("ca-cert.pem")?;
            let chain = take("cert-chain.pem").filter(|it| *it != certificate);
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
        let (had, before) = (state(self), self.cas.get(name).cloned());
        match read() {
            Some(ca) => drop(self.cas.insert(name.to_owned(), ca)),
            None => drop(self.cas.remove(name)),
        }
        let has = state(self);
        Invalidation {
            types: match (before.as_ref() == self.cas.get(name), had == has) {
                (true, _) => Types::NONE,
                (false, true) => Types::SECRETS,
                // With the first one everything is secured.
                (false, false) => Types::ALL,
            },
            conditions: had != has,
            ..Invalidation::default()
        }
    }
}
