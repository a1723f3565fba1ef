//! The validity period of a certificate, and its renewal time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::ca::{AuthorityError, CLOCK_SKEW, with_first_certificate};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub begins: SystemTime,
    pub ends: SystemTime,
}

impl Validity {
    /// Returns the validity period of the first certificate in `pem`.
    pub fn of(pem: &str) -> Result<Validity, AuthorityError> {
        let at = |seconds: i64| UNIX_EPOCH + Duration::from_secs(seconds.max(0).unsigned_abs());
        with_first_certificate(pem, |certificate| Validity {
            begins: at(certificate.validity().not_before.timestamp()),
            ends: at(certificate.validity().not_after.timestamp()),
        })
    }

    /// Returns the time at which the certificate should be renewed: after two thirds of its lifetime.
    pub fn renewal_time(&self) -> SystemTime {
        let lifetime = self.ends.duration_since(self.begins).unwrap_or_default();
        self.ends - lifetime.saturating_sub(CLOCK_SKEW) / 3
    }

    pub fn is_due(&self, now: SystemTime) -> bool {
        now >= self.renewal_time()
    }

    /// Returns true if the certificate has expired. `not_after` is inclusive, so the certificate is valid until the end
    /// of that second.
    pub fn is_expired(&self, now: SystemTime) -> bool {
        now >= self.ends + Duration::from_secs(1)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `renewal_time`")]
    pub fn due(&self) -> SystemTime {
        self.renewal_time()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `is_expired`")]
    pub fn is_over(&self, now: SystemTime) -> bool {
        self.is_expired(now)
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `Validity`")]
pub type Span = Validity;
