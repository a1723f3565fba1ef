//! Encodes the exit status that a session sends on its error stream. The messages are the same as the kubelet's.

use bytes::Bytes;
use serde_json::json;

use crate::BackendError;

/// The wire format of the exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusFormat {
    /// A JSON `metav1.Status`, used by protocol v4 and later.
    Json,
    /// A plain-text error message, or nothing on success.
    Text,
}

impl StatusFormat {
    pub fn write(self, outcome: &Result<i32, BackendError>) -> Bytes {
        match self {
            StatusFormat::Json => json_status(outcome),
            StatusFormat::Text => text_status(outcome),
        }
    }
}

fn json_status(outcome: &Result<i32, BackendError>) -> Bytes {
    let status = match outcome {
        Ok(0) => json!({"metadata": {}, "status": "Success"}),
        Ok(code) => json!({
            "metadata": {},
            "status": "Failure",
            "message": format!("command terminated with non-zero exit code: exit status {code}"),
            "reason": "NonZeroExitCode",
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(error) => json!({
            "metadata": {},
            "status": "Failure",
            "message": format!("Internal error occurred: error executing command in container: {error}"),
            "reason": "InternalError",
            "details": {"causes": [{"message": format!("error executing command in container: {error}")}]},
            "code": 500,
        }),
    };
    Bytes::from(status.to_string())
}

fn text_status(outcome: &Result<i32, BackendError>) -> Bytes {
    match outcome {
        Ok(0) => Bytes::new(),
        Ok(code) => Bytes::from(format!(
            "error executing remote command: command terminated with non-zero exit code: exit status {code}"
        )),
        Err(error) => Bytes::from(format!("error executing remote command: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_is_reported_as_cause() {
        let text = StatusFormat::Json.write(&Ok(42));
        let status: serde_json::Value = serde_json::from_slice(&text).unwrap();
        assert_eq!(status["reason"], "NonZeroExitCode");
        assert_eq!(
            status["details"]["causes"][0],
            json!({"reason": "ExitCode", "message": "42"})
        );
        assert_eq!(StatusFormat::Text.write(&Ok(0)), Bytes::new());
    }
}
