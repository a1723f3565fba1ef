//! Undecided divergence: the replicas differ and no quorum agrees, so any of them can be wrong. The leader finds this
//! condition and reports it to the followers, whose health checks show it.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataValue;
use trireme_proto::raft::CompareRequest;
use trireme_sync::lock;

/// The header with which the leader's consistency check tells the followers that no quorum agrees on a hash.
const UNDECIDED_HEADER: &str = "trireme-undecided-divergence";
/// How long an undecided divergence is reported unless the leader confirms it. The limit covers several rounds of the
/// consistency check, and ends the report if a server without that check becomes the leader.
const UNDECIDED_EXPIRY: Duration = Duration::from_secs(15);

/// This server's knowledge of an undecided divergence.
#[derive(Default)]
pub struct UndecidedDivergence {
    /// The time at which the consistency check last found an undecided divergence, unless it has been resolved.
    found_at: Mutex<Option<Instant>>,
}

impl UndecidedDivergence {
    /// Records whether the consistency check has just found an undecided divergence.
    pub fn set(&self, is_undecided: bool) {
        *lock(&self.found_at) = is_undecided.then(Instant::now);
    }

    /// Returns true if the consistency check has recently found an undecided divergence.
    pub fn exists(&self) -> bool {
        let found_at = *lock(&self.found_at);
        found_at.is_some_and(|at| at.elapsed() < UNDECIDED_EXPIRY)
    }

    /// Returns the leader's request for a follower, with a header that reports an undecided divergence.
    pub fn annotate(&self, message: CompareRequest) -> Request<CompareRequest> {
        let mut request = Request::new(message);
        if self.exists() {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert(UNDECIDED_HEADER, value);
        }
        request
    }

    /// Records on a follower whether the leader's request reports an undecided divergence.
    pub fn observe(&self, request: &Request<CompareRequest>) {
        // Any server can send a request without a slice, but only the leader sends one with a slice.
        if request.get_ref().slice.is_some() {
            self.set(request.metadata().contains_key(UNDECIDED_HEADER));
        }
    }
}
