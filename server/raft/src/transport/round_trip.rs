//! Round-trip time (RTT) estimates for the peers, from which the election, dial and keep-alive timeouts are derived.
//!
//! The leader measures its heartbeats and sends each follower the result. A candidate measures its pre-vote requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use trireme_sync::lock;

use crate::fault_point::FaultPoint;

/// The estimate for a peer is its smallest RTT sample within this time before its newest sample. Taking the minimum
/// removes most of the time that responses spend waiting for the peer's CPU or disk.
const WINDOW: Duration = Duration::from_secs(1);
/// An RTT estimate expires after this long without a sample, so that a past network problem does not keep timeouts long.
const MAX_AGE: Duration = Duration::from_secs(10);
/// The largest RTT that timeouts adapt to. It bounds the failover time after an outlier, such as a paused peer.
pub const MAX_ADAPTED_ROUND_TRIP: Duration = Duration::from_millis(500);

/// A peer's RTT samples with their times. A sample is dropped when a smaller one arrives, so the first is the minimum.
type Samples = VecDeque<(Instant, Duration)>;

#[derive(Default)]
pub struct RoundTrips(Mutex<BTreeMap<u64, Samples>>);

fn estimate(samples: &Samples) -> Option<Duration> {
    let (newest, _) = samples.back()?;
    let (_, minimum) = samples.front()?;
    (newest.elapsed() <= MAX_AGE).then_some(*minimum)
}

impl RoundTrips {
    pub fn record(&self, peer: u64, sample: Duration) {
        if FaultPoint::IgnoreRoundTrip.fires() {
            return;
        }
        let now = Instant::now();
        let mut peers = lock(&self.0);
        let samples = peers.entry(peer).or_default();
        samples.retain(|(at, earlier)| now - *at <= WINDOW && *earlier < sample);
        samples.push_back((now, sample));
    }

    /// Returns the RTT estimate for a peer, as measured.
    pub fn measured(&self, peer: u64) -> Option<Duration> {
        estimate(lock(&self.0).get(&peer)?)
    }

    /// Returns the RTT estimate for a peer, limited to the largest RTT that timeouts adapt to.
    pub fn bounded(&self, peer: u64) -> Option<Duration> {
        Some(self.measured(peer)?.min(MAX_ADAPTED_ROUND_TRIP))
    }

    /// Returns the largest [bounded](Self::bounded) RTT estimate of all peers, or zero if there is none.
    pub fn slowest(&self) -> Duration {
        let slowest = lock(&self.0).values().filter_map(estimate).max();
        slowest.unwrap_or_default().min(MAX_ADAPTED_ROUND_TRIP)
    }

    /// Removes the expired estimates, and returns the others by server ID.
    pub fn current(&self) -> BTreeMap<u64, Duration> {
        let mut peers = lock(&self.0);
        peers.retain(|_, samples| estimate(samples).is_some());
        let estimates = peers.iter();
        estimates
            .filter_map(|(id, samples)| Some((*id, estimate(samples)?)))
            .collect()
    }
}

/// Encodes a duration for a `Payload` field, in which zero means that the sender has no measurement.
pub fn to_micros(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).map_or(u32::MAX, |micros| micros.max(1))
}

/// Decodes a `Payload` field that [`to_micros`] encoded.
pub fn from_micros(micros: u32) -> Option<Duration> {
    (micros > 0).then(|| Duration::from_micros(micros.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn estimate_ignores_spikes_follows_lasting_changes_and_expires() {
        let ms = Duration::from_millis;
        let round_trips = RoundTrips::default();
        round_trips.record(2, ms(1));
        round_trips.record(2, ms(400));
        assert_eq!(round_trips.measured(2), Some(ms(1)));
        for _ in 0..8 {
            tokio::time::advance(ms(150)).await;
            round_trips.record(2, ms(150));
        }
        assert_eq!(round_trips.measured(2), Some(ms(150)));
        round_trips.record(3, ms(2_000));
        assert_eq!(round_trips.slowest(), MAX_ADAPTED_ROUND_TRIP);
        tokio::time::advance(2 * MAX_AGE).await;
        assert_eq!(round_trips.slowest(), Duration::ZERO);
        assert_eq!(round_trips.current(), BTreeMap::new());
    }
}
