//! The workload's own identity: a key that is made here and sent to no server, the certificate that the servers give
//! for it, and how people and applications in the pod get to see them.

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

/// Istio's names for the secret with a workload's certificate,
pub const WORKLOAD_SECRET: &str = "default";
/// and for that with the authorities which it believes.
pub const ROOT_CA_SECRET: &str = "ROOTCA";
/// A proxy whose clock is far ahead takes every certificate for ended, and must not ask without pause.
const MIN_RENEWAL_DELAY: Duration = Duration::from_secs(2);
const DAY_S: u64 = 24 * 3600;

/// A key that waits for its certificate.
pub(crate) struct PendingKey {
    pair: rcgen::KeyPair,
    /// PKCS #10 in PEM. It names nobody: the servers go by our token.
    pub csr: String,
}

impl PendingKey {
    pub fn generate() -> Result<PendingKey, rcgen::Error> {
        let pair = rcgen::KeyPair::generate()?;
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let csr = params.serialize_request(&pair)?.pem()?;
        Ok(PendingKey { pair, csr })
    }

    /// The key in PEM, if the chain is for it.
    pub fn pem_if_certified_by(&self, chain: &[u8]) -> Option<Arc<[u8]>> {
        let chain = tls::chain(chain).ok()?;
        let (_, leaf) = parse_x509_certificate(chain.first()?).ok()?;
        let certified = *leaf.public_key().subject_public_key.data == *self.pair.public_key_raw();
        certified.then(|| self.pair.serialize_pem().as_bytes().into())
    }
}

/// From when to when a certificate is valid, since 1970.
fn validity(certificate: &CertificateDer<'_>) -> Option<[Duration; 2]> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    let times = [parsed.validity().not_before, parsed.validity().not_after];
    Some(times.map(|it| Duration::from_secs(u64::try_from(it.timestamp()).unwrap_or(0))))
}

/// How long a certificate is valid still.
fn remaining_lifetime(shared: &Shared, certificate: &CertificateDer<'_>) -> Duration {
    let [_, end] = validity(certificate).unwrap_or_default();
    end.saturating_sub(Duration::from_nanos(shared.unix_nanos(Instant::now())))
}

/// When a certificate that has just come is to be replaced: after half of its life. Its own beginning says little, since
/// authorities set that back for the sake of slow clocks.
pub(crate) fn renewal_time(shared: &Shared, secret: &Secret) -> Option<Instant> {
    let chain = tls::chain(&secret.certificate_chain).ok()?;
    Instant::now()
        .checked_add((remaining_lifetime(shared, chain.first()?) / 2).max(MIN_RENEWAL_DELAY))
}

/// Who the workload is now.
pub struct Identity {
    /// `spiffe://…`
    pub name: String,
    /// How long its certificate is valid still.
    pub remaining_lifetime: Duration,
    secret: Arc<Secret>,
    ca_bundle: Arc<[u8]>,
}

impl Identity {
    /// None before both secrets have come.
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

/// Keeps the certificates in a directory under Istio's names, for ever. The key is written nowhere.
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

/// All certificates that discovery has brought, as Envoy's `/certs` has them.
pub(crate) fn certs_json(shared: &Shared) -> Value {
    let (_, secrets) = shared.secrets();
    let all = secrets.iter().map(|(name, secret)| {
        let each = |pem: &[u8]| -> Vec<Value> {
            let chain = tls::chain(pem).unwrap_or_default();
            chain
                .iter()
                .filter_map(|it| certificate_json(shared, name, it))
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
