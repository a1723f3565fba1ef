//! Support for the async runtime: threads for CPU-bound work, and the backoff of retried steps.

pub(crate) mod retry;
pub(crate) mod threads;
