//! Tests every parser and evaluator of user input at and beyond its limits, with caps on CPU time and memory.

mod budget;
mod documents;
mod expressions;
mod patches;
mod validation;

use trireme_model::Value;
use trireme_model::status::Status;

/// Maximum size of a request body.
const MAX_BODY_BYTES: usize = 3 * 512 * 1024;

#[track_caller]
fn assert_rejected<T>(result: Result<T, Status>, code: u16, limit: &str) {
    let status = result.err().expect("a rejection");
    let message: String = status.message.chars().take(500).collect();
    assert_eq!(status.code, code, "{message}");
    assert!(status.message.contains(limit), "{message}");
}

fn list(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

/// Returns `inner` wrapped in `levels` nested objects: `{"a": {"a": ... inner}}`.
fn nested(levels: usize, inner: Value) -> Value {
    (0..levels).fold(inner, |value, _| Value::from_iter([("a", value)]))
}

fn now() -> jiff::Timestamp {
    jiff::Timestamp::UNIX_EPOCH
}
