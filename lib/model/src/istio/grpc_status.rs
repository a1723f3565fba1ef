//! gRPC status codes, as specified in a fault injection abort.

/// Status names, indexed by code.
const NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// Returns the code of a gRPC status given by its upper-case name or its number, or `None` if there is no such status.
pub fn grpc_status(text: &str) -> Option<u32> {
    let by_name = NAMES.iter().position(|name| *name == text);
    let code = by_name.or_else(|| text.parse().ok().filter(|number| *number < NAMES.len()));
    code.and_then(|code| u32::try_from(code).ok())
}

#[cfg(test)]
mod tests {
    use super::grpc_status;

    #[test]
    fn names_and_numbers() {
        assert_eq!(grpc_status("OK"), Some(0));
        assert_eq!(grpc_status("UNAVAILABLE"), Some(14));
        assert_eq!(grpc_status("16"), Some(16));
        assert_eq!(grpc_status("17"), None);
        assert_eq!(grpc_status("unavailable"), None);
        assert_eq!(grpc_status(""), None);
    }
}
