//! The revocation list, and the properties of a certificate that it refers to.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use ring::rand::{SecureRandom, SystemRandom};

use crate::der;
use crate::parse::{certificates, fingerprint};

/// The first bytes of a serial number that contains an epoch. Eight bytes of the epoch and eight random ones follow.
const SERIAL_PREFIX: &[u8] = b"trm1";
const SERIAL_BYTES: usize = 20;
/// The group orders of the curves P-256 and P-384.
const CURVE_ORDERS: [&[u8]; 2] = [
    b"\xff\xff\xff\xff\x00\x00\x00\x00\xff\xff\xff\xff\xff\xff\xff\xff\
      \xbc\xe6\xfa\xad\xa7\x17\x9e\x84\xf3\xb9\xca\xc2\xfc\x63\x25\x51",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\
      \xff\xff\xff\xff\xff\xff\xff\xff\xc7\x63\x4d\x81\xf4\x37\x2d\xdf\
      \x58\x1a\x0d\xb2\x48\xb0\xa7\x7a\xec\xec\x19\x6a\xcc\xc5\x29\x73",
];

/// A revocation list. It revokes single certificates, and all certificates that have been issued for a name so far.
///
/// Revoking a name raises its **epoch**. A certificate has the epoch of its name at the time of issuance in its serial
/// number, and is revoked once that is less than the name's epoch. The comparison needs no clock. A name can get new
/// certificates, and a machine with an outdated list accepts those too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocations {
    /// The SHA-256 fingerprints of certificates, in hexadecimal.
    pub certificates: BTreeSet<String>,
    /// The epoch of each revoked common name.
    pub names: BTreeMap<String, u64>,
}

impl Revocations {
    pub fn epoch(&self, name: &str) -> u64 {
        self.names.get(name).copied().unwrap_or(0)
    }

    pub fn contains(&self, id: &CertificateId) -> bool {
        let mut fingerprints = id.equivalents.iter().chain([&id.fingerprint]);
        id.epoch < self.epoch(&id.name)
            || fingerprints.any(|fingerprint| self.certificates.contains(fingerprint))
    }

    /// Adds the entries of `other`, and returns true if any was new.
    pub(crate) fn merge(&mut self, other: &Revocations) -> bool {
        let count = self.certificates.len();
        self.certificates.extend(other.certificates.iter().cloned());
        let mut has_changed = self.certificates.len() > count;
        for (name, epoch) in &other.names {
            if *epoch > self.epoch(name) {
                self.names.insert(name.clone(), *epoch);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Returns one line for each entry: `certificate FINGERPRINT` or `name EPOCH NAME`.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for fingerprint in &self.certificates {
            let _ = writeln!(text, "certificate {fingerprint}");
        }
        for (name, epoch) in &self.names {
            let _ = writeln!(text, "name {epoch} {name}");
        }
        text
    }

    /// Parses the output of [`to_text`](Self::to_text). It skips other lines, which a later release may add.
    pub fn from_text(text: &str) -> Revocations {
        let mut list = Revocations::default();
        for line in text.lines() {
            if let Some(fingerprint) = line.strip_prefix("certificate ") {
                list.certificates.insert(fingerprint.to_owned());
            } else if let Some(entry) = line.strip_prefix("name ")
                && let Some((epoch, name)) = entry.split_once(' ')
                && let Ok(epoch) = epoch.parse()
            {
                list.names.insert(name.to_owned(), epoch);
            }
        }
        list
    }
}

/// The properties by which a certificate is listed and revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateId {
    /// The SHA-256 hash of the certificate's DER, in hexadecimal.
    pub fingerprint: String,
    /// The common name.
    pub name: String,
    /// The organizations.
    pub groups: Vec<String>,
    /// The epoch, which is 0 if the serial number has none.
    pub epoch: u64,
    /// The Unix time of the certificate's last valid second.
    pub not_after: i64,
    /// True for the certificate of a CA.
    pub is_ca: bool,
    /// The fingerprints of the other encodings of this certificate that its holder can produce.
    equivalents: Vec<String>,
}

impl CertificateId {
    /// Returns `None` if the certificate cannot be parsed.
    pub fn of(certificate: &[u8]) -> Option<CertificateId> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let subject = parsed.subject();
        let mut names = subject.iter_common_name().flat_map(|name| name.as_str());
        let groups = subject.iter_organization().flat_map(|group| group.as_str());
        let equivalents = CURVE_ORDERS
            .iter()
            .filter_map(|order| with_negated_signature(certificate, order));
        Some(CertificateId {
            fingerprint: fingerprint(certificate),
            name: names.next().unwrap_or_default().to_owned(),
            groups: groups.map(str::to_owned).collect(),
            epoch: epoch_of(parsed.raw_serial()).unwrap_or(0),
            not_after: parsed.validity().not_after.timestamp(),
            is_ca: parsed.is_ca(),
            equivalents: equivalents.map(|twin| fingerprint(&twin)).collect(),
        })
    }

    /// Like [`of`](Self::of), for the first certificate in `pem`.
    pub fn of_pem(pem: &str) -> Option<CertificateId> {
        CertificateId::of(certificates(pem).ok()?.first()?)
    }
}

pub(crate) fn serial_number(epoch: u64) -> Result<Vec<u8>, rcgen::Error> {
    let mut random = [0; 8];
    let filled = SystemRandom::new().fill(&mut random);
    filled.map_err(|_| rcgen::Error::RingUnspecified)?;
    Ok([SERIAL_PREFIX, &epoch.to_be_bytes(), &random].concat())
}

fn epoch_of(serial: &[u8]) -> Option<u64> {
    let rest = serial.strip_prefix(SERIAL_PREFIX)?;
    let epoch = u64::from_be_bytes(*rest.first_chunk()?);
    (serial.len() == SERIAL_BYTES).then_some(epoch)
}

/// Replaces the ECDSA signature (r, s) of a certificate by (r, `order` - s). That signature is just as valid and needs no
/// key, so the holder of a revoked certificate could use it to get another fingerprint.
fn with_negated_signature(certificate: &[u8], order: &[u8]) -> Option<Vec<u8>> {
    let [signed, algorithm, signature] = der::elements(certificate)?[..] else {
        return None;
    };
    let [r, s] = der::elements(der::content(signature)?.get(1..)?)?[..] else {
        return None;
    };

    let mut digits = der::content(s)?.iter().rev();
    let mut difference = order.to_vec();
    let mut borrow = false;
    for byte in difference.iter_mut().rev() {
        let (partial, first) = byte.overflowing_sub(*digits.next().unwrap_or(&0));
        let (result, second) = partial.overflowing_sub(borrow.into());
        *byte = result;
        borrow = first || second;
    }

    // A DER integer has no leading zero, unless it would otherwise be negative.
    let magnitude = &difference[difference.iter().position(|byte| *byte != 0)?..];
    let sign: &[u8] = if magnitude[0] < 0x80 { &[] } else { &[0] };
    let negated = der::element(der::INTEGER, &[sign, magnitude]);
    let signature = der::bit_string(&der::element(der::SEQUENCE, &[r, &negated]));
    Some(der::element(
        der::SEQUENCE,
        &[signed, algorithm, &signature],
    ))
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::{CertificateAuthority, Subject, TrustStore};

    fn issue(ca: &CertificateAuthority, name: &str) -> Vec<u8> {
        let subject = Subject {
            common_name: name.to_owned(),
            ..Subject::default()
        };
        let issued = ca.issue(&subject).unwrap();
        certificates(&issued.certificate_pem).unwrap()[0].to_vec()
    }

    fn accepts(trust: &TrustStore, certificate: &[u8]) -> bool {
        let chain = [certificate.into()];
        trust.verify_chain(&chain, UnixTime::now()).is_ok()
    }

    #[test]
    fn revoking_a_name_ends_only_its_earlier_certificates() {
        let ca = CertificateAuthority::generate("cluster").unwrap();
        let trust = TrustStore::of(ca.certificate_pem()).unwrap();
        let outdated = TrustStore::of(ca.certificate_pem()).unwrap();
        let ca = ca.with_epochs_of(trust.clone());
        let earlier = issue(&ca, "Jane Doe");
        let other = issue(&ca, "Jane");

        assert!(trust.revoke(&Revocations::from_text("name 7 Jane Doe\n")));
        assert!(!trust.revoke(&Revocations::from_text("name 3 Jane Doe\n")));
        let later = issue(&ca, "Jane Doe");

        assert!(!accepts(&trust, &earlier));
        assert!(accepts(&trust, &other));
        assert!(accepts(&trust, &later) && accepts(&outdated, &later));
    }

    #[test]
    fn negating_the_signature_does_not_evade_a_revocation() {
        let ca = CertificateAuthority::generate("cluster").unwrap();
        let trust = TrustStore::of(ca.certificate_pem()).unwrap();
        for _ in 0..300 {
            let certificate = issue(&ca, "jane");
            let twin = with_negated_signature(&certificate, CURVE_ORDERS[0]).unwrap();
            assert!(twin != certificate && accepts(&trust, &twin));

            let entry = format!("certificate {}", fingerprint(&certificate));
            trust.revoke(&Revocations::from_text(&entry));
            assert!(!accepts(&trust, &certificate) && !accepts(&trust, &twin));
        }
    }

    #[test]
    fn list_round_trips_through_text() {
        let text = "certificate ab\nname 7 Jane Doe\n";
        assert_eq!(Revocations::from_text(text).to_text(), text);
    }
}
