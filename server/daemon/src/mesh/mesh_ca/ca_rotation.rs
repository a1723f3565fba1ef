//! Mesh CA rotation. The generated root certificate is replaced on request, or after two thirds of its lifetime.
//!
//! Rotation has three steps. First, proxies trust both the old and the new root. Next, workload certificates are signed
//! with the new root. Finally, the old root is dropped.
//!
//! The delay between steps equals the lifetime of a workload certificate. A workload whose certificate is still valid
//! at one step must have obtained that certificate after the previous step. The workload has therefore received the
//! changes of the previous step, even if a network partition has since cut the workload off.
//!
//! All state is in the CA's Secret, so a new leader can continue a rotation.

use std::time::Duration;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_identity::{CertificateAuthority, Validity};
use trireme_model::meta;

/// The annotation on the CA's Secret that controls rotation. Setting it to any value requests a rotation. During a
/// rotation, its value is the time at which the next step is due.
const ROTATE_ANNOTATION: &str = "mesh.trireme.io/rotate";
const CERTIFICATE: &str = "ca-cert.pem";
const KEY: &str = "ca-key.pem";
const NEXT_CERTIFICATE: &str = "next-cert.pem";
const NEXT_KEY: &str = "next-key.pem";
const TRUST_BUNDLE: &str = "root-cert.pem";

fn text(secret: &Value, name: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(secret["data"][name].as_str()?).ok()?).ok()
}

/// Returns the Secret after the next rotation step, if one is due. `lifetime` returns the lifetime of workload
/// certificates.
pub(super) fn next_step(
    mut secret: Value,
    lifetime: impl FnOnce() -> Duration,
    now: Timestamp,
) -> Result<Option<Value>> {
    let Some((certificate, key)) = text(&secret, CERTIFICATE).zip(text(&secret, KEY)) else {
        return Ok(None);
    };
    // A next root that was generated while the clock was ahead must never sign, and its step would be due far too late.
    let is_valid = |pem: &str| Validity::of(pem).is_ok_and(|period| period.contains(now.into()));
    let must_restart = is_valid(&certificate)
        && text(&secret, NEXT_CERTIFICATE).is_some_and(|next| !is_valid(&next));

    let requested = meta::annotations(&secret).remove(ROTATE_ANNOTATION);
    let due: Option<Timestamp> = requested.as_ref().and_then(|time| time.parse().ok());
    let is_due = match (requested, due) {
        (_, Some(due)) => now >= due,
        (Some(_), None) => true,
        (None, None) => Validity::of(&certificate)?.is_due(now.into()),
    };
    if !is_due && !must_restart {
        return Ok(None);
    }

    secret["metadata"]["annotations"][ROTATE_ANNOTATION] =
        now.checked_add(lifetime())?.to_string().into();
    let pending = text(&secret, NEXT_CERTIFICATE).zip(text(&secret, NEXT_KEY));
    let data = match (pending, text(&secret, TRUST_BUNDLE)) {
        (Some((certificate, key)), Some(both)) if !must_restart => {
            vec![(CERTIFICATE, certificate), (KEY, key), (TRUST_BUNDLE, both)]
        }
        (None, Some(both)) if both != certificate => {
            meta::map_mut(&mut secret["metadata"]["annotations"]).remove(ROTATE_ANNOTATION);
            vec![(CERTIFICATE, certificate), (KEY, key)]
        }
        _ => {
            // Give the new root certificate a unique name, so that verifiers can distinguish it from the old root
            // certificate.
            let new_ca = CertificateAuthority::generate(&format!("cluster.local {now:.0}"))?;
            let next = new_ca.certificate_pem().to_owned();
            let next_key = new_ca.key_pem().to_owned();
            let both = format!("{}\n{next}", certificate.trim_end());
            vec![
                (CERTIFICATE, certificate),
                (KEY, key),
                (NEXT_CERTIFICATE, next),
                (NEXT_KEY, next_key),
                (TRUST_BUNDLE, both),
            ]
        }
    };
    secret["data"] = data
        .into_iter()
        .map(|(name, pem)| (name, json!(STANDARD.encode(pem))))
        .collect();
    Ok(Some(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_root_from_the_future_is_replaced() {
        const YEAR: Duration = trireme_identity::CERTIFICATE_LIFETIME;
        let current = CertificateAuthority::generate("current").unwrap();
        let now = Timestamp::now();
        let future = now + YEAR * 8;
        let next = current
            .issue_at(&Default::default(), future.into())
            .unwrap();
        let secret = json!({
            "metadata": {"annotations": {ROTATE_ANNOTATION: future.to_string()}},
            "data": {
                CERTIFICATE: STANDARD.encode(current.certificate_pem()),
                KEY: STANDARD.encode(current.key_pem()),
                NEXT_CERTIFICATE: STANDARD.encode(&next.certificate_pem),
                NEXT_KEY: STANDARD.encode(&next.key_pem),
                TRUST_BUNDLE: STANDARD.encode(&next.certificate_pem),
            },
        });
        let step = |secret: &Value, time| next_step(secret.clone(), || YEAR / 365, time).unwrap();

        let restarted = step(&secret, now).unwrap();
        assert_eq!(text(&restarted, KEY), text(&secret, KEY));
        assert_ne!(text(&restarted, NEXT_KEY), text(&secret, NEXT_KEY));
        assert_eq!(step(&restarted, now), None);
        assert_eq!(step(&restarted, now - YEAR), None);
    }

    #[test]
    fn root_is_trusted_one_lifetime_before_and_after_it_signs() {
        const DAY: Duration = Duration::from_secs(24 * 3600);
        let old = CertificateAuthority::generate("old").unwrap();
        let pem = old.certificate_pem();
        let key = old.key_pem();
        let mut secret =
            json!({"data": {CERTIFICATE: STANDARD.encode(pem), KEY: STANDARD.encode(key)}});
        let begin = Timestamp::now();
        let step = |secret: &Value, days: u32| {
            next_step(secret.clone(), || DAY, begin + DAY * days).unwrap()
        };
        assert_eq!(step(&secret, 0), None);
        assert!(
            step(&secret, 100 * 365).is_some(),
            "an old root should be rotated without a request"
        );
        secret["metadata"] = json!({"annotations": {ROTATE_ANNOTATION: "now"}});

        let announced = step(&secret, 0).unwrap();
        let new = text(&announced, NEXT_CERTIFICATE).unwrap();
        let both = text(&announced, TRUST_BUNDLE).unwrap();
        assert!(both.contains(pem.trim()) && both.contains(&new));
        assert_eq!(text(&announced, CERTIFICATE).unwrap(), pem);
        assert_eq!(step(&announced, 0), None);

        let signing = step(&announced, 1).unwrap();
        assert_eq!(text(&signing, KEY), text(&announced, NEXT_KEY));
        assert_eq!(text(&signing, TRUST_BUNDLE), Some(both));
        assert_eq!(step(&signing, 1), None);

        let done = step(&signing, 2).unwrap();
        assert_eq!(
            (text(&done, CERTIFICATE), text(&done, TRUST_BUNDLE)),
            (Some(new), None)
        );
        assert_eq!(step(&done, 3), None);
    }
}
