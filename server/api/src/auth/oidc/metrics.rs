//! JWKS fetch metrics, with kube-apiserver's names and labels.

use std::sync::Arc;

use trireme_metrics::{Encoder, Labels, MetricType};

use crate::metrics::hash_label;
use crate::request::clock;

/// The last successful and the last failed fetch of one issuer's JWKS.
#[derive(Clone, Default)]
pub(super) struct FetchHistory {
    last_success: Option<jiff::Timestamp>,
    last_failure: Option<jiff::Timestamp>,
    key_set_hash: Option<Arc<str>>,
}

impl FetchHistory {
    pub fn record_success(&mut self, key_set: &[u8]) {
        self.last_success = Some(clock::now());
        self.key_set_hash = Some(hash_label(key_set).into());
    }

    pub fn record_failure(&mut self) {
        self.last_failure = Some(clock::now());
    }
}

/// Encodes the metrics of the given issuers, which are identified by their URLs.
pub(super) fn encode(encoder: &mut Encoder<'_>, server_id: &str, issuers: &[(&str, FetchHistory)]) {
    let server = Labels::of("apiserver_id_hash", &hash_label(server_id));
    let labels_of = |url: &str| server.clone().with("jwt_issuer_hash", &hash_label(url));

    let mut family = encoder.family(
        "apiserver_authentication_jwt_authenticator_jwks_fetch_last_key_set_info",
        MetricType::Gauge,
        "Always 1. The label `hash` identifies the JWKS that was last fetched from an OIDC issuer.",
    );
    for (url, history) in issuers {
        if let Some(hash) = &history.key_set_hash {
            family.sample(&labels_of(url).with("hash", hash), 1);
        }
    }

    let mut family = encoder.family(
        "apiserver_authentication_jwt_authenticator_jwks_fetch_last_timestamp_seconds",
        MetricType::Gauge,
        "Time of the last JWKS fetch from an OIDC issuer, by result.",
    );
    for (url, history) in issuers {
        for (result, time) in [
            ("failure", history.last_failure),
            ("success", history.last_success),
        ] {
            if let Some(time) = time {
                family.sample(&labels_of(url).with("result", result), time.as_second());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_fetch_keeps_the_last_key_set() {
        let mut history = FetchHistory::default();
        history.record_success(b"{}");
        history.record_failure();

        let mut text = String::new();
        encode(
            &mut Encoder::new(&mut text),
            "1",
            &[("https://example.com", history)],
        );
        assert!(text.contains("hash=\"sha256:44136fa355b3"), "{text}");
        assert!(text.contains("result=\"success\""), "{text}");
        assert!(text.contains("result=\"failure\""), "{text}");
    }
}
