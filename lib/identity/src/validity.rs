//! From when until when a certificate is good.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::authority::{AuthorityError, CLOCK_SKEW, with_first};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub begins: SystemTime,
    pub ends: SystemTime,
}

impl Span {
    /// Of the first certificate in a PEM text.
    pub fn of(pem: &str) -> Result<Span, AuthorityError> {
        let at = |seconds: i64| UNIX_EPOCH + Duration::from_secs(seconds.max(0).unsigned_abs());
        with_first(pem, |certificate| Span {
            begins: at(certificate.validity().not_before.timestamp()),
            ends: at(certificate.validity().not_after.timestamp()),
        })
    }

    /// When another is to take its place: after two thirds of its life.
    pub fn due(&self) -> SystemTime {
        let life = self.ends.duration_since(self.begins).unwrap_or_default();
        self.ends - life.saturating_sub(CLOCK_SKEW) / 3
    }

    pub fn is_due(&self, now: SystemTime) -> bool {
        now >= self.due()
    }

    /// It is still good in the second that is named as its end.
    pub fn is_over(&self, now: SystemTime) -> bool {
        now >= self.ends + Duration::from_secs(1)
    }
}
