//! Client errors, classified by whether the request may have been executed.

use tonic::Code;
use trireme_model::status::Status;

/// gRPC metadata key under which servers return the Kubernetes `Status`, as JSON.
pub const STATUS_METADATA: &str = "trireme-status-bin";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server rejected the request with a Kubernetes `Status`.
    #[error(transparent)]
    Status(Status),

    /// No server accepted the request before the deadline. It was certainly not executed.
    #[error("{operation}: none of the servers {servers} accepted the request: {cause}")]
    Unreachable {
        operation: String,
        servers: String,
        cause: String,
    },

    /// The request was sent but no response arrived. It may or may not have been executed.
    #[error("{operation}: no response from {server}: {cause}")]
    Lost {
        operation: String,
        server: String,
        cause: String,
    },

    /// The server returned a malformed response, or a gRPC error without a `Status`.
    #[error("{operation}: {server} returned {code:?}: {message}")]
    Protocol {
        operation: String,
        server: String,
        code: Code,
        message: String,
    },

    /// The request is invalid or could not be prepared.
    #[error("{0}")]
    Request(String),
}

impl Error {
    /// Returns the Kubernetes `Status` if the API server rejected the request with a `Status`.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Error::Status(status) => Some(status),
            _ => None,
        }
    }

    fn has_code(&self, code: u16) -> bool {
        self.status().is_some_and(|status| status.code == code)
    }

    fn has_reason(&self, reason: &str) -> bool {
        self.status().is_some_and(|status| status.reason == reason)
    }

    pub fn is_not_found(&self) -> bool {
        self.has_code(404)
    }

    /// Returns true for a 409 Conflict error, which means that a precondition such as the `resourceVersion` did not
    /// match. Read the object again before retrying.
    pub fn is_conflict(&self) -> bool {
        self.has_reason("Conflict")
    }

    pub fn is_already_exists(&self) -> bool {
        self.has_reason("AlreadyExists")
    }

    pub fn is_invalid(&self) -> bool {
        self.has_code(422)
    }

    pub fn is_forbidden(&self) -> bool {
        self.has_code(403)
    }

    /// Returns true if the requested revision or continue token has expired. The caller must then list again.
    pub fn is_gone(&self) -> bool {
        self.has_code(410)
    }

    /// Returns true if the server's release does not implement this call.
    pub fn is_unknown_call(&self) -> bool {
        matches!(self, Error::Protocol { code, .. } if *code == Code::Unimplemented)
    }

    /// Returns true if the server may or may not have executed the request. The caller should then read the object to
    /// find out, or retry if the request is idempotent.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Error::Lost { .. }) || self.has_code(504)
    }

    /// Returns true if the request was not processed and can be retried later.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Unreachable { .. } => true,
            Error::Status(status) => matches!(status.code, 429 | 503),
            _ => false,
        }
    }

    /// Returns true if an idempotent request should be repeated: the error is transient, or the outcome is unknown.
    pub fn is_retryable(&self) -> bool {
        self.is_transient() || self.status().is_none_or(|status| status.code >= 500)
    }
}

/// Extracts the Kubernetes `Status` from a gRPC error.
pub(crate) fn status_of(error: &tonic::Status) -> Option<Status> {
    let bytes = error.metadata().get_bin(STATUS_METADATA)?.to_bytes().ok()?;
    let value = serde_json::from_slice(&bytes).ok()?;
    Status::from_value(&value)
}
