//! DRA device health (KEP-4680): follows a driver's `DRAResourceHealth` stream, and expires its reports.

use super::Driver;
use crate::context::mailbox::PodMessage;
use crate::context::pod_index::PodIndex;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};
use trireme_model::dra::claims_of;
use trireme_proto::dra::health::{DeviceHealth, HealthStatus};
use trireme_sync::lock;

/// How long a report is valid if the driver sets no timeout, as in the kubelet.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit on a driver's own timeout: ten years. It only keeps the deadline from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Delay before a stream that ended is opened again, as in the kubelet.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The API's limit on the `message` of a device's health.
const MAX_MESSAGE_BYTES: usize = 1024;
/// Limit on the reports that are kept for one driver. It is far above the device count of a real node.
const MAX_DEVICES: usize = 16_384;

/// The health of one device. The default is `Unknown`, without a message.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Health {
    pub status: HealthStatus,
    pub message: Option<String>,
}

struct Report {
    health: Health,
    expires_at: Instant,
}

/// The latest reports of one driver, by pool name and device name.
#[derive(Default)]
struct Reports(BTreeMap<(String, String), Report>);

impl Reports {
    /// Stores new reports. An omitted device keeps its report until that expires. Returns true if any health changed.
    fn update(&mut self, devices: Vec<DeviceHealth>, now: Instant) -> bool {
        let mut has_changed = false;
        for device in devices {
            let timeout = match u64::try_from(device.health_check_timeout_seconds) {
                Ok(0) | Err(_) => DEFAULT_TIMEOUT,
                Ok(seconds) => Duration::from_secs(seconds).min(MAX_TIMEOUT),
            };
            let health = Health {
                status: device.health(),
                message: (!device.message.is_empty()).then(|| truncate(&device.message)),
            };
            let identifier = device.device.unwrap_or_default();
            let key = (identifier.pool_name, identifier.device_name);

            let previous = self.0.get(&key);
            if previous.is_none() && self.0.len() >= MAX_DEVICES {
                continue;
            }
            has_changed |= previous.is_none_or(|report| report.health != health);
            let expires_at = now + timeout;
            self.0.insert(key, Report { health, expires_at });
        }
        has_changed
    }

    /// Removes the expired reports. Returns true if there were any.
    fn expire(&mut self, now: Instant) -> bool {
        let count = self.0.len();
        self.0.retain(|_, report| report.expires_at > now);
        self.0.len() < count
    }

    fn next_expiry(&self) -> Option<Instant> {
        self.0.values().map(|report| report.expires_at).min()
    }
}

fn truncate(message: &str) -> String {
    const ELLIPSIS: &str = "...";
    if message.len() <= MAX_MESSAGE_BYTES {
        return message.to_owned();
    }
    let end = message.floor_char_boundary(MAX_MESSAGE_BYTES - ELLIPSIS.len());
    format!("{}{ELLIPSIS}", &message[..end])
}

/// Follows the health stream of one driver instance until it is dropped.
pub(super) struct HealthWatcher {
    reports: Arc<Mutex<Reports>>,
    _task: AbortOnDropHandle<()>,
}

impl HealthWatcher {
    pub fn start(name: String, driver: Arc<Driver>, pods: Arc<PodIndex>) -> HealthWatcher {
        let reports = Arc::new(Mutex::new(Reports::default()));
        let task = tokio::spawn(watch(name, driver, reports.clone(), pods));
        HealthWatcher {
            reports,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns a device's health, or `None` if it has no valid report.
    pub fn get(&self, pool: &str, device: &str) -> Option<Health> {
        let reports = lock(&self.reports);
        let report = reports.0.get(&(pool.to_owned(), device.to_owned()))?;
        Some(report.health.clone())
    }
}

async fn watch(
    name: String,
    driver: Arc<Driver>,
    reports: Arc<Mutex<Reports>>,
    pods: Arc<PodIndex>,
) {
    loop {
        let result = follow_stream(&driver, &reports, &pods).await;
        let had_reports = !std::mem::take(&mut lock(&reports).0).is_empty();
        if had_reports {
            wake_pods(&pods);
        }

        if let Err(error) = result {
            if error.code() == Code::Unimplemented {
                return;
            }
            tracing::debug!(driver = name, %error, "the health stream of a DRA driver failed");
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn follow_stream(
    driver: &Driver,
    reports: &Mutex<Reports>,
    pods: &PodIndex,
) -> Result<(), Status> {
    let mut stream = driver.watch_health().await?;
    loop {
        let next_expiry = lock(reports).next_expiry();
        let received = match next_expiry {
            Some(deadline) => tokio::time::timeout_at(deadline, stream.message()).await,
            None => Ok(stream.message().await),
        };
        let devices = match received {
            Ok(Ok(Some(response))) => response.devices,
            Ok(Ok(None)) => return Ok(()),
            Ok(Err(status)) => return Err(status),
            Err(_elapsed) => Vec::new(),
        };

        let now = Instant::now();
        let has_changed = lock(reports).update(devices, now);
        let has_expired = lock(reports).expire(now);
        if has_changed || has_expired {
            wake_pods(pods);
        }
    }
}

/// Makes each pod that has ResourceClaims compute its status again.
pub(super) fn wake_pods(pods: &PodIndex) {
    for handle in pods.all() {
        let pod = handle.snapshot.borrow().pod.clone();
        let has_claims = claims_of(&pod).next().is_some();
        if has_claims {
            // A worker with a full mailbox is about to sync anyway.
            let _ = handle.mailbox.try_send(PodMessage::ClaimHealthChanged);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_proto::dra::health::DeviceIdentifier;

    fn device(name: &str, timeout_seconds: i64, message: &str) -> DeviceHealth {
        DeviceHealth {
            device: Some(DeviceIdentifier {
                pool_name: "pool".to_owned(),
                device_name: name.to_owned(),
            }),
            health: HealthStatus::Healthy.into(),
            health_check_timeout_seconds: timeout_seconds,
            message: message.to_owned(),
        }
    }

    #[test]
    fn each_report_expires_after_its_own_timeout() {
        let start = Instant::now();
        let mut reports = Reports::default();
        for timeout in [5, 0, -1, i64::MAX] {
            reports.update(vec![device(&timeout.to_string(), timeout, "")], start);
        }
        for (seconds, remaining) in [(4, 4), (5, 3), (29, 3), (30, 1)] {
            reports.expire(start + Duration::from_secs(seconds));
            assert_eq!(reports.0.len(), remaining, "after {seconds} s");
        }
    }

    #[test]
    fn repeated_report_only_extends_the_deadline() {
        let start = Instant::now();
        let later = start + Duration::from_secs(10);
        let mut reports = Reports::default();
        assert!(reports.update(vec![device("a", 0, "cool")], start));
        assert!(!reports.update(vec![device("a", 0, "cool")], later));
        assert_eq!(reports.next_expiry(), Some(later + DEFAULT_TIMEOUT));
        assert!(reports.update(vec![device("a", 0, "warm")], later));
    }

    #[test]
    fn known_devices_are_still_updated_at_the_limit() {
        let now = Instant::now();
        let mut reports = Reports::default();
        let devices = (0..MAX_DEVICES).map(|index| device(&index.to_string(), 0, ""));
        reports.update(devices.collect(), now);
        assert!(!reports.update(vec![device("new", 0, "")], now));
        assert!(reports.update(vec![device("0", 0, "warm")], now));
    }

    #[test]
    fn long_message_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate(&"x".repeat(1024)), "x".repeat(1024));
        assert_eq!(truncate(&"x".repeat(1025)), "x".repeat(1021) + "...");
        assert_eq!(truncate(&"°".repeat(600)), "°".repeat(510) + "...");
    }
}
