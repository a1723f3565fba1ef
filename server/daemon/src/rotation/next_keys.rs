//! The next keys of a rotation, and the contents of a server's key files in each phase.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use rustls::pki_types::UnixTime;
use serde::{Deserialize, Serialize};
use trireme_identity::{
    CertificateAuthority, Credential, Subject, TrustStore, certificate_public_key, certificates,
    fingerprint, merge_bundles, new_material, public_key, signing_key_pem, split_bundle,
};

use super::{Key, Phase};
use crate::replication::replica::successor_name;
use crate::security::bootstrap::GENERATED_CA_NAME;
use crate::security::credentials::Credentials;
use crate::security::secrets::root;
use crate::security::service_account_keys::ServiceAccountKeys;
use crate::storage::directory::{Directory, DirectoryError};

/// The files in `tls/` that hold next keys begin with this. Each attempt to start a rotation has its own.
const FILE_PREFIX: &str = "next-keys-";

#[derive(Default, Serialize, Deserialize)]
pub struct NextKeys {
    pub cluster_ca: Option<NextCa>,
    pub peer_ca: Option<NextCa>,
    pub service_account_key: Option<String>,
    pub root_key: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct NextCa {
    /// The CA's certificate and those of its ancestors. For the cluster CA, the cross-signed certificate follows. It stays
    /// in the bundle for the clients that never read their CA file again, and gives the previous CA no authority.
    pub bundle_pem: String,
    key_pem: String,
}

impl NextCa {
    fn cross_signed(current: &CertificateAuthority, next: &CertificateAuthority) -> Result<NextCa> {
        let next_ca = NextCa {
            bundle_pem: merge_bundles(&[next.certificate_pem(), &current.cross_sign(next)?])?,
            key_pem: next.key_pem().to_owned(),
        };

        let accepts = |phase, ca: &CertificateAuthority| -> Result<bool> {
            let trust = TrustStore::of(&next_ca.files(phase, current)?.certificate_pem)?;
            let chain = certificates(&ca.issue(&Subject::default())?.certificate_pem)?;
            Ok(trust.verify_chain(&chain, UnixTime::now()).is_ok())
        };
        let is_independent = accepts(Phase::Issue, next)?
            && !accepts(Phase::Drop, current)?
            && !is_issued_by(next, current);
        ensure!(
            is_independent,
            "the new CA must not be the current CA, or be in its chain, or be issued by it"
        );
        Ok(next_ca)
    }

    /// Returns the CA that is in use, if a rotation has not dropped its predecessors. Release 0.3.0 leaves no record of a
    /// rotation.
    pub fn of_unfinished_rotation(current: &CertificateAuthority) -> Result<Option<NextCa>> {
        let all = split_bundle(current.certificate_pem())?;
        let key = certificate_public_key(current.certificate_pem())?;
        let is_cross_signed =
            |pem: &String| certificate_public_key(pem).is_ok_and(|other| other == key);
        let last = all.iter().rposition(is_cross_signed).unwrap_or(0);
        Ok((last > 0 && last + 1 < all.len()).then(|| NextCa {
            bundle_pem: all[..=last].concat(),
            key_pem: current.key_pem().to_owned(),
        }))
    }

    /// Returns the CA's files in a phase, given the CA that the server has. The result does not change if the server has
    /// already applied the phase.
    pub fn files(&self, phase: Phase, current: &CertificateAuthority) -> Result<Credential> {
        let (bundles, key_pem) = match phase {
            Phase::Accept => (
                [current.certificate_pem(), &self.bundle_pem],
                current.key_pem(),
            ),
            Phase::Issue => (
                [&self.bundle_pem, current.certificate_pem()],
                &*self.key_pem,
            ),
            Phase::Drop | Phase::Done => ([&self.bundle_pem, ""], &*self.key_pem),
        };
        Ok(Credential {
            certificate_pem: merge_bundles(&bundles)?,
            key_pem: key_pem.to_owned(),
        })
    }

    pub fn authority(&self) -> Result<CertificateAuthority> {
        Ok(CertificateAuthority::from_pem(
            &self.bundle_pem,
            &self.key_pem,
        )?)
    }
}

fn is_issued_by(ca: &CertificateAuthority, issuer: &CertificateAuthority) -> bool {
    trireme_identity::check_signed_by(ca.certificate_pem(), issuer.certificate_pem()).is_ok()
}

/// Returns the fingerprint of the first private key in `pem`.
pub fn key_fingerprint(pem: &str) -> Result<String> {
    Ok(fingerprint(&public_key(pem)?))
}

impl NextKeys {
    /// Generates the keys. `provided` is used as the cluster CA instead.
    pub fn generate(
        keys: &BTreeSet<Key>,
        provided: Option<CertificateAuthority>,
        credentials: &Credentials,
        cluster: &str,
    ) -> Result<NextKeys> {
        // Verifiers tell the CAs in a bundle apart by their names.
        let suffix = Timestamp::now().as_millisecond();
        let mut next = NextKeys::default();
        if keys.contains(&Key::ClusterCa) {
            let ca = match provided {
                Some(ca) => ca,
                None => CertificateAuthority::generate(&format!("{GENERATED_CA_NAME}-{suffix}"))?,
            };
            next.cluster_ca = Some(NextCa::cross_signed(&credentials.ca(), &ca)?);
        }
        if keys.contains(&Key::PeerCa) {
            let ca = CertificateAuthority::generate(&successor_name(cluster, suffix))?;
            next.peer_ca = Some(NextCa {
                bundle_pem: ca.certificate_pem().to_owned(),
                key_pem: ca.key_pem().to_owned(),
            });
        }
        if keys.contains(&Key::ServiceAccount) {
            next.service_account_key = Some(signing_key_pem()?);
        }
        if keys.contains(&Key::Root) {
            next.root_key = Some(root::text(&new_material()?));
        }
        Ok(next)
    }

    pub fn fingerprints(&self) -> Result<BTreeMap<Key, String>> {
        let private_keys = [
            (
                Key::ClusterCa,
                self.cluster_ca.as_ref().map(|ca| &ca.key_pem),
            ),
            (Key::PeerCa, self.peer_ca.as_ref().map(|ca| &ca.key_pem)),
            (Key::ServiceAccount, self.service_account_key.as_ref()),
        ];
        let mut fingerprints = BTreeMap::new();
        for (key, pem) in private_keys {
            if let Some(pem) = pem {
                fingerprints.insert(key, key_fingerprint(pem)?);
            }
        }
        if let Some(text) = &self.root_key {
            fingerprints.insert(Key::Root, root::name(&root::parse(text)?[0]));
        }
        Ok(fingerprints)
    }

    /// Returns the file of the service account keys in a phase.
    pub fn service_account_file(next: &str, phase: Phase, current: &str) -> String {
        let mut file = ServiceAccountKeys::parse(current);
        let next = next.trim().to_owned();
        file.keys.retain(|key| *key != next);
        match phase {
            Phase::Accept => file.keys.push(next),
            Phase::Issue => file.keys.insert(0, next),
            Phase::Drop | Phase::Done => file.keys = vec![next],
        }
        file.to_text()
    }

    pub fn file(rotation: u64) -> String {
        format!("tls/{FILE_PREFIX}{rotation:016x}.json")
    }

    pub fn load(directory: &Directory, rotation: u64) -> Result<NextKeys> {
        let text = directory.read(&NextKeys::file(rotation))?.context(
            "this server does not have the next keys; run `trireme certificates rotate` again on another server",
        )?;
        // A parse error could quote a key.
        let keys = serde_json::from_str(&text).ok();
        keys.context("the file of the next keys is damaged; run `trireme certificates rotate` again on another server")
    }

    /// Deletes the keys of a completed rotation, and those of earlier attempts.
    pub fn remove_all(directory: &Directory, rotation: u64) -> Result<(), DirectoryError> {
        if !directory.path(&NextKeys::file(rotation)).exists() {
            return Ok(());
        }
        let entries = std::fs::read_dir(directory.path("tls")).into_iter();
        for entry in entries.flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(FILE_PREFIX) {
                directory.remove(&format!("tls/{name}"))?;
            }
        }
        Ok(())
    }
}
