//! Who the machines of a cluster are to each other: authorities, certificates, and their renewal while connections are made.
//!
//! A [`ReloadableCertificate`] certificate can be exchanged under TLS configurations that are in use; [`Validity`] says when it is time. So can the
//! authorities that are believed: [`TrustStore`].
//! Whoever has a certificate proves it by its key when he asks for the next one ([`RenewalProof`]), so that one that has ended is a
//! way back in, too. [`OptionalClientAuth`] lets clients through TLS whose certificates are no good, to be told so in the words of the API.
//! What lies on disks and is for the servers alone is encrypted by a [`EncryptionKey`].
//!
//! What anybody else asks to have certified is a [`Csr`].
//!
//! Deliberately not here: files, requests, and who may have which name.

#![forbid(unsafe_code)]

mod ca;
mod csr;
mod encryption_at_rest;
mod reloadable;
mod renewal_proof;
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
#[allow(deprecated)]
pub use reloadable::Live;
pub use reloadable::ReloadableCertificate;
#[allow(deprecated)]
pub use renewal_proof::Proof;
pub use renewal_proof::{ProofError, RenewalProof};
#[allow(deprecated)]
pub use trust::Trust;
pub use trust::TrustStore;
#[allow(deprecated)]
pub use untrusted_clients::Guests;
pub use untrusted_clients::OptionalClientAuth;
#[allow(deprecated)]
pub use validity::Span;
pub use validity::Validity;
