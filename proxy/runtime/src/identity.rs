//! The workload identity for mTLS: a private key and a certificate. The proxy generates the key and never sends it to a
//! server. The control plane issues the certificate for that key. This module also makes the identity available to
//! administrators and to applications in the pod.

pub mod workload_api;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_proxy_core::format::strftime;
use x509_parser::parse_x509_certificate;

use crate::peer_cert;
use crate::shared::Shared;
use crate::tls::{self, Secret};

/// Istio's SDS name for the secret that holds the workload certificate.
pub const WORKLOAD_SECRET: &str = "default";
/// Istio's SDS name for the secret that holds the trusted CA bundle.
pub const ROOT_CA_SECRET: &str = "ROOTCA";
/// Minimum delay between renewals. A proxy whose clock is far ahead sees every certificate as expired. Without this
/// delay, such a proxy would renew in a tight loop.
const MIN_RENEWAL_DELAY: Duration = Duration::from_secs(2);
const DAY_S: u64 = 24 * 3600;

/// A private key whose certificate has not been issued yet.
pub(crate) struct PendingKey {
    pair: rcgen::KeyPair,
    /// The certificate signing request (PEM-encoded PKCS #10). Its subject is empty, because the control plane derives
    /// the workload's identity from the token with which the proxy authenticates.
    pub csr: String,
}

impl PendingKey {
    pub fn generate() -> Result<PendingKey, rcgen::Error> {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let csr = params.serialize_request(&pair)?.pem()?;
        Ok(PendingKey { pair, csr })
    }

    /// Returns the PEM-encoded private key if the leaf certificate of `chain` was issued for this key.
    pub fn pem_if_certified_by(&self, chain: &[u8]) -> Option<Arc<[u8]>> {
        let chain = tls::chain(chain).ok()?;
        let (_, leaf) = parse_x509_certificate(chain.first()?).ok()?;
        let certified = *leaf.public_key().subject_public_key.data == *self.pair.public_key_raw();
        certified.then(|| self.pair.serialize_pem().as_bytes().into())
    }
}

/// Returns a certificate's `notBefore` and `notAfter` as durations since the Unix epoch.
fn validity(certificate: &CertificateDer<'_>) -> Option<[Duration; 2]> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let times = [parsed.validity().not_before, parsed.validity().not_after];
    Some(times.map(|time| Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))))
}

/// Returns the remaining lifetime of a certificate.
fn remaining_lifetime(shared: &Shared, certificate: &CertificateDer<'_>) -> Duration {
    let [_, end] = validity(certificate).unwrap_or_default();
    end.saturating_sub(Duration::from_nanos(shared.unix_nanos(Instant::now())))
}

/// Returns the time at which to renew a newly issued certificate: halfway between now and its expiry. The lifetime is
/// not measured from `notBefore`, because CAs backdate that field to allow for clock skew.
pub(crate) fn renewal_time(shared: &Shared, secret: &Secret) -> Option<Instant> {
    let chain = tls::chain(&secret.certificate_chain).ok()?;
    Instant::now()
        .checked_add((remaining_lifetime(shared, chain.first()?) / 2).max(MIN_RENEWAL_DELAY))
}

/// The workload's current identity.
pub struct Identity {
    /// SPIFFE ID of the workload.
    pub name: String,
    /// Remaining lifetime of the certificate.
    pub remaining_lifetime: Duration,
    secret: Arc<Secret>,
    ca_bundle: Arc<[u8]>,
}

impl Identity {
    /// Returns the current identity, or `None` until both the certificate and the CA bundle have arrived.
    #[must_use]
    pub fn current(shared: &Shared) -> Option<Identity> {
        let (_, secrets) = shared.secrets();
        let secret = secrets.get(WORKLOAD_SECRET)?.clone();
        let chain = tls::chain(&secret.certificate_chain).ok()?;
        let leaf = chain.first()?;
        Some(Identity {
            name: peer_cert::names(leaf).ok()?.uris.into_iter().next()?,
            remaining_lifetime: remaining_lifetime(shared, leaf),
            secret,
            ca_bundle: secrets.get(ROOT_CA_SECRET)?.trusted_ca.clone(),
        })
    }
}

/// Writes the workload's certificate chain and the root CA bundle to `directory` whenever they change. The file names
/// are the same as in Istio. The private key is never written.
pub async fn write_files(shared: Arc<Shared>, directory: PathBuf) {
    let mut changes = shared.subscribe_secrets();
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        let Some(identity) = Identity::current(&shared) else {
            continue;
        };
        for (name, content) in [
            ("root-cert.pem", &identity.ca_bundle),
            ("cert-chain.pem", &identity.secret.certificate_chain),
        ] {
            let file = directory.join(name);
            if let Err(error) = trireme_atomic_file::replace_unsynced(&file, content) {
                tracing::warn!(%error, file = %file.display(), "failed to write a certificate to OUTPUT_CERTS");
            }
        }
    }
}

/// Returns all certificates received over SDS, in the format of Envoy's `/certs` endpoint.
pub(crate) fn certs_json(shared: &Shared) -> Value {
    let (_, secrets) = shared.secrets();
    let all = secrets.iter().map(|(name, secret)| {
        let each = |pem: &[u8]| -> Vec<Value> {
            let chain = tls::chain(pem).unwrap_or_default();
            chain
                .iter()
                .filter_map(|certificate| certificate_json(shared, name, certificate))
                .collect()
        };
        json!({"ca_cert": each(&secret.trusted_ca), "cert_chain": each(&secret.certificate_chain)})
    });
    json!({"certificates": all.collect::<Vec<_>>()})
}

fn certificate_json(
    shared: &Shared,
    secret: &str,
    certificate: &CertificateDer<'_>,
) -> Option<Value> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let names = peer_cert::names(certificate).ok()?;
    let uris = names.uris.iter().map(|uri| json!({"uri": uri}));
    let names: Vec<Value> = uris
        .chain(names.dns.iter().map(|dns| json!({"dns": dns})))
        .collect();
    let [from, until] = validity(certificate)?.map(|time| {
        let mut text = String::new();
        strftime(
            "%Y-%m-%dT%H:%M:%SZ",
            u64::try_from(time.as_nanos()).unwrap_or(u64::MAX),
            &mut text,
        );
        text
    });
    Some(json!({
        "path": secret,
        "serial_number": parsed.serial.to_str_radix(16),
        "subject_alt_names": names,
        "days_until_expiration": (remaining_lifetime(shared, certificate).as_secs() / DAY_S).to_string(),
        "valid_from": from,
        "expiration_time": until,
    }))
}
