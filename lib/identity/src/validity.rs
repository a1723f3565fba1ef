//! The validity period of a certificate, and its renewal time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::ca::CLOCK_SKEW;
use crate::parse::{AuthorityError, with_first_certificate};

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
        self.ends - self.lifetime() / 3
    }

    /// Returns the lifetime with which the certificate was issued, which excludes the backdating for clock skew.
    pub fn lifetime(&self) -> Duration {
        let period = self.ends.duration_since(self.begins).unwrap_or_default();
        period.saturating_sub(CLOCK_SKEW)
    }

    /// Returns true if `now` is within the validity period.
    pub fn contains(&self, now: SystemTime) -> bool {
        self.begins <= now && !self.is_expired(now)
    }

    /// Returns true if the certificate is due for renewal, or is not valid yet because it was issued by a server whose
    /// clock was ahead.
    pub fn needs_renewal(&self, now: SystemTime) -> bool {
        now < self.begins || self.is_due(now)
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
