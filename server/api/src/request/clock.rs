//! The wall clock for object timestamps and token validity.

/// Returns the current time, truncated to whole seconds like Kubernetes' `metav1.Time`.
pub(crate) fn now() -> jiff::Timestamp {
    let now = jiff::Timestamp::now();
    jiff::Timestamp::from_second(now.as_second()).unwrap_or(now)
}
