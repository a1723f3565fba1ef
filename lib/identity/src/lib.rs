//! PKI of a cluster: CAs, certificates, certificate renewal without restarts, and encryption at rest.
//!
//! - A [`ReloadableCertificate`] can be replaced while TLS configurations are using it. [`Validity`] determines when a
//!   certificate is due for renewal.
//! - The trusted CAs in a [`TrustStore`] can also be replaced while they are in use.
//! - A machine renews its certificate with a [`RenewalProof`] that is signed with its current key. This works even
//!   after the certificate has expired.
//! - Clients other than the cluster's machines request certificates with a [`Csr`].
//! - [`OptionalClientAuth`] lets clients with invalid certificates complete the handshake, so that they get an API
//!   error instead of a TLS error.
//! - An [`EncryptionKey`] encrypts stored values that only servers may read.
//!
//! This crate does not store files or handle requests. It also does not decide which names a client may request.

#![forbid(unsafe_code)]

mod ca;
mod csr;
mod encryption_at_rest;
mod integrity;
mod reloadable;
mod renewal_proof;
mod sec1;
mod trust;
mod untrusted_clients;
mod validity;

pub use ca::{
    AuthorityError, CERTIFICATE_LIFETIME, CertificateAuthority, Credential, Subject,
    certificate_request, certificates, private_key, signing_key_pem, subject_common_name,
};
pub use csr::{Csr, CsrError};
pub use encryption_at_rest::{
    EncryptionError, EncryptionKey, KeyMaterial, derived_material, encryption_key_number,
    new_material,
};
pub use integrity::{
    IntegrityError, certificate_public_key, check_ca_bundle, check_private_key, fingerprint,
    public_key,
};
#[allow(deprecated)]
pub use reloadable::Live;
pub use reloadable::ReloadableCertificate;
#[allow(deprecated)]
pub use renewal_proof::Proof;
pub use renewal_proof::{ProofError, RenewalProof};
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
