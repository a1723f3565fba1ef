//! Restarts a server or a node agent after a clock that was ahead has been corrected.
//!
//! The timers of a process follow [`trireme_client::now`], which never goes backwards. After a boot with a clock in the
//! future they would stay ahead, and for example start CronJobs and expire join tokens too early.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

/// How far the timers can be ahead of the system clock without a restart. NTP makes smaller steps routinely.
const MAX_LEAD: SignedDuration = SignedDuration::from_secs(60);
/// The range of the interval between checks. It is random so that machines that were corrected together restart one
/// after the other.
const CHECK_INTERVAL: std::ops::Range<Duration> = Duration::from_secs(30)..Duration::from_secs(90);

/// Requests a restart when the timers are ahead at two consecutive checks, which a short step of the clock does not cause.
pub async fn restart_when_timers_are_ahead() {
    let mut was_ahead = false;
    loop {
        tokio::time::sleep(rand::random_range(CHECK_INTERVAL)).await;
        let lead = trireme_client::now().duration_since(Timestamp::now());
        let is_ahead = lead > MAX_LEAD;
        if was_ahead && is_ahead {
            tracing::warn!(
                seconds = lead.as_secs(),
                "restarting, because the system clock was set back"
            );
            return crate::maintenance::restart();
        }
        was_ahead = is_ahead;
    }
}
