//! Names that nothing else has: of objects, requests, tokens and reviews.

/// A UUID of version 4, from the thread's generator: the system's would be a call for each.
pub(crate) fn generate() -> String {
    let uuid = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
    uuid.to_string()
}
