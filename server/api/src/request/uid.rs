//! UID generation for objects, requests, tokens and reviews.

/// Returns a version 4 UUID. Uses the thread-local RNG, because the operating system's RNG needs a system call for each
/// UUID.
pub(crate) fn generate() -> String {
    let uuid = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
    uuid.to_string()
}
