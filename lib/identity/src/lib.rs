//! Who the machines of a cluster are to each other: authorities, certificates, and their renewal while connections are made.
//!
//! A [`Live`] certificate can be exchanged under TLS configurations that are in use; [`Span`] says when it is time. So can the
//! authorities that are believed: [`Trust`].
//! Whoever has a certificate proves it by its key when he asks for the next one ([`Proof`]), so that one that has ended is a
//! way back in, too. [`Guests`] lets clients through TLS whose certificates are no good, to be told so in the words of the API.
//! What lies on disks and is for the servers alone is encrypted by a [`SealingKey`].
//!
//! What anybody else asks to have certified is a [`Request`].
//!
//! Deliberately not here: files, requests, and who may have which name.

#![forbid(unsafe_code)]

mod authority;
mod guests;
mod live;
mod proof;
mod request;
mod sealing;
mod span;
mod trust;

pub use authority::{
    Authority, AuthorityError, CERTIFICATE_LIFETIME, Credential, Subject, certificate_request,
    certificates, holder, private_key, signing_key_pem,
};
pub use guests::Guests;
pub use live::Live;
pub use proof::{Proof, ProofError};
pub use request::{Request, RequestError};
pub use sealing::{Material, SealingError, SealingKey, derived_material, new_material, sealed_by};
pub use span::Span;
pub use trust::Trust;
