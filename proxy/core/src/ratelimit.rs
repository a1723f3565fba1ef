//! Rate limiting: request descriptors and the local token bucket.
//!
//! A bucket refills continuously instead of at timer ticks, like Envoy's `AtomicTokenBucketImpl`.

mod bucket;
mod descriptor;

pub use bucket::{BucketStatus, LimitDecision, LimitState};
pub use descriptor::descriptors;
pub(crate) use descriptor::route_descriptors;

use crate::config::DescriptorEntry;

/// The key-value entries that make up one rate limit descriptor.
pub type Entries = Vec<DescriptorEntry>;
