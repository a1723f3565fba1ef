//! BGP NOTIFICATION messages: the error codes of RFC 4271, section 4.5, with the subcodes of RFC 4486, 5492 and 6608.

use std::fmt;

/// The error code and the subcode of a NOTIFICATION.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Code(pub u8, pub u8);

impl Code {
    pub const NOT_SYNCHRONIZED: Code = Code(1, 1);
    pub const BAD_MESSAGE_LENGTH: Code = Code(1, 2);
    pub const BAD_MESSAGE_TYPE: Code = Code(1, 3);
    pub const MALFORMED_OPEN: Code = Code(2, 0);
    pub const UNSUPPORTED_VERSION: Code = Code(2, 1);
    pub const BAD_PEER_AS: Code = Code(2, 2);
    pub const BAD_IDENTIFIER: Code = Code(2, 3);
    pub const UNSUPPORTED_PARAMETER: Code = Code(2, 4);
    pub const UNACCEPTABLE_HOLD_TIME: Code = Code(2, 6);
    pub const UNSUPPORTED_CAPABILITY: Code = Code(2, 7);
    pub const MALFORMED_ATTRIBUTES: Code = Code(3, 1);
    pub const HOLD_TIMER_EXPIRED: Code = Code(4, 0);
    pub const UNEXPECTED_IN_OPEN_SENT: Code = Code(5, 1);
    pub const UNEXPECTED_IN_OPEN_CONFIRM: Code = Code(5, 2);
    pub const UNEXPECTED_IN_ESTABLISHED: Code = Code(5, 3);
    pub const PEER_DECONFIGURED: Code = Code(6, 3);
}

impl fmt::Display for Code {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match *self {
            Code::UNSUPPORTED_VERSION => "Unsupported Version Number",
            Code::BAD_PEER_AS => "Bad Peer AS",
            Code::BAD_IDENTIFIER => "Bad BGP Identifier",
            Code::UNACCEPTABLE_HOLD_TIME => "Unacceptable Hold Time",
            Code::UNSUPPORTED_CAPABILITY => "Unsupported Capability",
            Code(1, _) => "Message Header Error",
            Code(2, _) => "OPEN Message Error",
            Code(3, _) => "UPDATE Message Error",
            Code(4, _) => "Hold Timer Expired",
            Code(5, _) => "Finite State Machine Error",
            Code(6, _) => "Cease",
            Code(..) => "unknown error",
        };
        write!(out, "{name} (code {}, subcode {})", self.0, self.1)
    }
}

/// An error that this speaker has found, and reports to the peer before it closes the connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(super) struct Notification {
    pub code: Code,
    pub data: Vec<u8>,
    /// The explanation for the operator.
    pub reason: String,
}

impl Notification {
    pub fn new(code: Code, reason: impl Into<String>) -> Notification {
        Notification {
            code,
            data: Vec::new(),
            reason: reason.into(),
        }
    }

    pub fn with_data(self, data: &[u8]) -> Notification {
        Notification {
            data: data.to_vec(),
            ..self
        }
    }
}
