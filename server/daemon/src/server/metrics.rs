//! Metrics of the server daemon: repairs, scheduled backups and certificates.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;
use trireme_identity::Validity;
use trireme_metrics::MetricType::{Counter, Gauge};
use trireme_metrics::{Encoder, Labels};

use crate::backup::BackupTime;
use crate::security::credentials::Credentials;

/// The sources of the daemon's metrics. They are all in memory, so a scrape succeeds even if the disk hangs.
pub struct DaemonMetrics {
    /// The number of times that the store was found to be damaged. A repair restarts the server, so it is constant.
    pub repairs: u64,
    pub backup_interval: Option<Duration>,
    /// The time of this server's newest scheduled backup.
    pub last_backup: watch::Receiver<Option<BackupTime>>,
    pub credentials: Arc<Credentials>,
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

impl DaemonMetrics {
    pub fn write(&self, encoder: &mut Encoder<'_>) {
        let last_backup = *self.last_backup.borrow();
        for (name, kind, help, value) in [
            (
                "trireme_store_repairs_total",
                Counter,
                "Number of times that this server's store was found damaged and replaced. It persists across restarts.",
                self.repairs,
            ),
            (
                "trireme_backup_interval_seconds",
                Gauge,
                "Interval between scheduled backups, or 0 if they are disabled.",
                self.backup_interval.unwrap_or_default().as_secs(),
            ),
            (
                "trireme_backup_last_success_timestamp_seconds",
                Gauge,
                "Unix time of this server's newest scheduled backup, or 0 if there is none.",
                last_backup.map_or(0, |time| unix_seconds(time.wall_clock())),
            ),
        ] {
            encoder
                .family(name, kind, help)
                .sample(&Labels::new(), value);
        }
        self.write_certificates(encoder);
        crate::controllers::control_loop::metrics::encode(encoder);
        trireme_client::metrics::encode(encoder);
    }

    fn write_certificates(&self, encoder: &mut Encoder<'_>) {
        let credentials = &self.credentials;
        let labels = |name: &str| Labels::new().with("certificate", name);
        let renewed = [
            ("server", credentials.server.validity()),
            ("peer", credentials.peer.validity()),
        ];
        let cas = [("ca", credentials.ca()), ("peer-ca", credentials.peer_ca())];
        let cas = cas
            .into_iter()
            .filter_map(|(name, ca)| Some((name, Validity::of(ca.certificate_pem()).ok()?)));
        let mut family = encoder.family(
            "trireme_certificate_expiration_timestamp_seconds",
            Gauge,
            "Unix time at which a certificate expires. The label `certificate` is `server`, `peer`, `ca` or `peer-ca`.",
        );
        for (name, validity) in renewed.into_iter().chain(cas) {
            family.sample(&labels(name), unix_seconds(validity.ends));
        }

        let mut family = encoder.family(
            "trireme_certificate_renewal_timestamp_seconds",
            Gauge,
            "Unix time at which this server is due to renew its `server` or `peer` certificate.",
        );
        for (name, validity) in renewed {
            family.sample(&labels(name), unix_seconds(validity.renewal_time()));
        }
    }
}
