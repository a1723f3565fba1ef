//! Cached value of the HTTP `Date` header.

use std::cell::RefCell;
use std::time::SystemTime;

use http::HeaderValue;
use tokio::time::Instant;

struct Cached {
    created: Instant,
    value: HeaderValue,
}

thread_local! {
    static CACHED: RefCell<Option<Cached>> = const { RefCell::new(None) };
}

/// Age at which the cached value is regenerated. The header has a resolution of one second.
const MAX_AGE_MS: u128 = 500;

/// Returns the current time as an HTTP date.
#[must_use]
pub fn now() -> HeaderValue {
    CACHED.with_borrow_mut(|cached| {
        let now = Instant::now();
        if let Some(cached) = cached
            && now.saturating_duration_since(cached.created).as_millis() < MAX_AGE_MS
        {
            return cached.value.clone();
        }
        let text = httpdate::fmt_http_date(SystemTime::now());
        let value = HeaderValue::from_str(&text).unwrap_or_else(|_| HeaderValue::from_static(""));
        *cached = Some(Cached {
            created: now,
            value: value.clone(),
        });
        value
    })
}
