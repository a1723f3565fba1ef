//! Token buckets of one local rate limit.
//!
//! A bucket refills continuously instead of at timer ticks, like Envoy's `AtomicTokenBucketImpl`.

use std::sync::{Arc, Mutex};

use trireme_sync::lock;

use super::rate_limit::{DescriptorEntry, Entries, LocalRateLimit, TokenBucket};
use crate::time::Nanos;

/// The number of tokens in a bucket at a point in time.
#[derive(Clone, Copy, Debug)]
struct Level {
    tokens: f64,
    at: Nanos,
}

/// The token buckets of a local rate limit. They are stored inside the limit's configuration. As in Envoy, an unchanged
/// limit therefore keeps its tokens across configuration updates, and a changed limit starts with full buckets. Any two
/// `LimitState` values compare equal, so token counts do not affect whether two configurations are equal.
#[derive(Clone, Debug, Default)]
pub struct LimitState(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    default: Option<Level>,
    /// The bucket of each configured descriptor, in configuration order.
    descriptors: Vec<Option<Level>>,
    /// The buckets of wildcard descriptors, which match any value of a key. Each distinct value has its own bucket.
    wildcards: Vec<(usize, Entries, Level)>,
}

/// Maximum number of buckets for wildcard values (Envoy's default for `max_dynamic_descriptors`). At the limit, the
/// least recently used bucket is evicted.
const MAX_DYNAMIC_DESCRIPTORS: usize = 20;

impl PartialEq for LimitState {
    fn eq(&self, _other: &LimitState) -> bool {
        true
    }
}

/// The state of a bucket, as reported in the `x-ratelimit-*` headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketStatus {
    /// The capacity of the bucket.
    pub limit: u32,
    /// Number of whole tokens left.
    pub remaining: u64,
    /// Seconds until the next token is available.
    pub reset_secs: u64,
}

/// The result of a local rate limit check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitDecision {
    /// True if the request is within the limit.
    pub allowed: bool,
    /// The state of the bucket that determined the result.
    pub status: Option<BucketStatus>,
}

impl LimitState {
    /// Consumes a token from every bucket that applies to a request with `descriptors`.
    #[must_use]
    pub fn take(
        &self,
        limit: &LocalRateLimit,
        descriptors: &[Entries],
        now: Nanos,
    ) -> LimitDecision {
        let mut state = lock(&self.0);
        if state.descriptors.len() != limit.descriptors.len() {
            state.descriptors = vec![None; limit.descriptors.len()];
        }
        let mut matched: Vec<(usize, &Entries)> = descriptors
            .iter()
            .filter_map(|entries| {
                let index = limit
                    .descriptors
                    .iter()
                    .position(|descriptor| descriptor_matches(&descriptor.entries, entries))?;
                Some((index, entries))
            })
            .collect();

        // Check the bucket with the lowest fill rate first, because it is the most likely to be empty. The sooner a
        // request is rejected, the fewer tokens it takes from the other buckets.
        matched.sort_by(|(one, _), (other, _)| {
            rate(&limit.descriptors[*one].bucket)
                .total_cmp(&rate(&limit.descriptors[*other].bucket))
        });

        let mut first = None;
        for (index, entries) in &matched {
            let bucket = limit.descriptors[*index].bucket;
            let level = state.level(limit, *index, entries);
            let (allowed, status) = consume(level, &bucket, now);
            first.get_or_insert(status);
            if !allowed {
                return LimitDecision {
                    allowed: false,
                    status: Some(status),
                };
            }
        }

        if (matched.is_empty() || limit.always_consume_default_bucket)
            && let Some(bucket) = limit.bucket
        {
            let level = state.default.get_or_insert(full(&bucket, now));
            let (allowed, status) = consume(level, &bucket, now);
            return LimitDecision {
                allowed,
                status: if allowed {
                    first.or(Some(status))
                } else {
                    Some(status)
                },
            };
        }

        LimitDecision {
            allowed: true,
            status: first,
        }
    }
}

impl State {
    /// Returns the token bucket for the configured rate limit descriptor at `index`. If that descriptor has a wildcard
    /// value, each distinct value of the request's `entries` has its own bucket.
    fn level(&mut self, limit: &LocalRateLimit, index: usize, entries: &Entries) -> &mut Level {
        let descriptor = &limit.descriptors[index];
        // An unused bucket is full regardless of the time, so a new bucket can use time zero as its timestamp.
        let fresh = full(&descriptor.bucket, Nanos::ZERO);
        if descriptor
            .entries
            .iter()
            .all(|entry| !entry.value.is_empty())
        {
            return self.descriptors[index].get_or_insert(fresh);
        }
        let existing = self
            .wildcards
            .iter()
            .position(|(descriptor_index, bucket_entries, _)| {
                *descriptor_index == index && bucket_entries == entries
            });
        let entry = match existing {
            Some(position) => self.wildcards.remove(position),
            None => {
                if self.wildcards.len() >= MAX_DYNAMIC_DESCRIPTORS {
                    self.wildcards.remove(0);
                }
                (index, entries.clone(), fresh)
            }
        };
        self.wildcards.push(entry);
        let last = self.wildcards.len() - 1;
        &mut self.wildcards[last].2
    }
}

/// Returns true if a request's entries match a configured descriptor. An empty value in the configured descriptor is a
/// wildcard that matches any value.
fn descriptor_matches(configured: &[DescriptorEntry], entries: &[DescriptorEntry]) -> bool {
    configured.len() == entries.len()
        && configured.iter().zip(entries).all(|(configured, entry)| {
            configured.key == entry.key
                && (configured.value.is_empty() || configured.value == entry.value)
        })
}

fn full(bucket: &TokenBucket, now: Nanos) -> Level {
    Level {
        tokens: f64::from(bucket.max_tokens),
        at: now,
    }
}

/// Returns the fill rate in tokens per second.
fn rate(bucket: &TokenBucket) -> f64 {
    let interval = bucket.fill_interval.as_secs_f64();
    if interval > 0.0 {
        f64::from(bucket.tokens_per_fill) / interval
    } else {
        f64::INFINITY
    }
}

fn consume(level: &mut Level, bucket: &TokenBucket, now: Nanos) -> (bool, BucketStatus) {
    let rate = rate(bucket);
    let gained = if rate.is_finite() {
        now.since(level.at).as_secs_f64() * rate
    } else {
        f64::from(bucket.max_tokens)
    };
    level.tokens = (level.tokens + gained).min(f64::from(bucket.max_tokens));
    level.at = level.at.max(now);
    let allowed = level.tokens >= 1.0;
    if allowed {
        level.tokens -= 1.0;
    }
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let status = BucketStatus {
        limit: bucket.max_tokens,
        remaining: level.tokens as u64,
        reset_secs: if level.tokens >= 1.0 || rate == 0.0 {
            0
        } else {
            ((1.0 - level.tokens) / rate).ceil() as u64
        },
    };
    (allowed, status)
}
