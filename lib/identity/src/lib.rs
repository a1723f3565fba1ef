//! PKI of a cluster: CAs, certificates, certificate renewal without restarts, and encryption at rest.
//!
//! - A [`ReloadableCertificate`] can be replaced while TLS configurations are using it. [`Validity`] determines when a
//!   certificate is due for renewal.
//! - The trusted CAs in a [`TrustStore`] can also be replaced while they are in use, and [`Revocations`] can be added.
//! - A [`GuardedStream`] ends a connection when its client's certificate is no longer valid. Every port uses it.
//! - A machine renews its certificate with a [`RenewalProof`] that is signed with its current key. This works even
//!   after the certificate has expired.
//! - Clients other than the cluster's machines request certificates with a [`Csr`].
//! - [`OptionalClientAuth`] lets clients with invalid certificates complete the handshake, so that they get an API
//!   error instead of a TLS error.
//! - An [`EncryptionKey`] encrypts stored values that only servers may read.
//!
//! This crate does not store files or handle requests. It also does not decide which names a client may request.

#![forbid(unsafe_code)]

mod bundle;
mod ca;
mod csr;
mod der;
mod encryption_at_rest;
mod guard;
mod integrity;
mod key_format;
mod node_verifier;
mod parse;
mod reloadable;
mod renewal_proof;
mod revocation;
mod sec1;
mod trust;
mod untrusted_clients;
mod validity;

pub use bundle::{merge_bundles, split_bundle};
pub use ca::{
    CERTIFICATE_LIFETIME, CertificateAuthority, Credential, Subject, certificate_request,
    signing_key_pem,
};
pub use csr::{Csr, CsrError, user_request};
pub use encryption_at_rest::{
    EncryptionError, EncryptionKey, KeyMaterial, derived_material, encryption_key_number,
    new_material,
};
pub use guard::{
    CHECK_INTERVAL, Guard, GuardedStream, MAX_ACCESS_DELAY, VerifiedChain, server_config,
};
pub use integrity::{
    IntegrityError, certificate_public_key, check_ca_bundle, check_private_key, check_signed_by,
    public_key,
};
pub use node_verifier::NodeVerifier;
pub use parse::{AuthorityError, certificates, fingerprint, private_key, subject_common_name};
#[allow(deprecated)]
pub use reloadable::Live;
pub use reloadable::ReloadableCertificate;
#[allow(deprecated)]
pub use renewal_proof::Proof;
pub use renewal_proof::{ProofError, RenewalProof};
pub use revocation::{CertificateId, Revocations};
pub use sec1::to_sec1;
#[allow(deprecated)]
pub use trust::Trust;
pub use trust::TrustStore;
#[allow(deprecated)]
pub use untrusted_clients::Guests;
pub use untrusted_clients::OptionalClientAuth;
#[allow(deprecated)]
pub use validity::Span;
pub use validity::Validity;

/// Returns the cryptography for TLS.
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange; see ARCHITECTURE.md"
    )]
    rustls::crypto::ring::default_provider()
}
