//! The parity test cases in which the Trireme proxy deliberately behaves differently from Envoy, each with the reason.

/// A case that is expected to differ from Envoy, with the reason.
pub struct Difference {
    /// The name of the parity test case, written as `group/name`. A trailing `*` matches any suffix.
    pub case: &'static str,
    pub reason: &'static str,
}

const DELIBERATE: &[Difference] = &[
    Difference {
        case: "protocol/folded header",
        reason: "obsolete line folding is rejected with 400 (RFC 9112, 5.2), because proxies that parse it differently \
             enable request smuggling; Envoy unfolds it",
    },
    Difference {
        case: "protocol/duplicate Host",
        reason: "multiple Host headers are rejected with 400 (RFC 9112, 3.2); Envoy joins them",
    },
    Difference {
        case: "protocol/HTTP/3.0",
        reason: "a request line with an unknown HTTP version is rejected as malformed with 400; Envoy returns 426",
    },
    Difference {
        case: "protocol/missing version",
        reason: "a request line without a version is rejected as malformed with 400; Envoy returns 426",
    },
    Difference {
        case: "protocol/unescaped query",
        reason: "quotes and angle brackets, which are invalid in a URI, are percent-encoded as browsers do; Envoy \
             forwards them unchanged",
    },
    Difference {
        case: "protocol/disallowed upgrade",
        reason: "an upgrade request without a body is complete, so its connection stays open after the 403; Envoy closes it",
    },
    Difference {
        case: "generated/retry of a large HTTP/2 request",
        reason: "at most 1 MiB of a body is kept for retries; for an HTTP/2 client, Envoy keeps as much as the stream's window",
    },
    Difference {
        case: "generated/server certificate p384*",
        reason: "an upstream may have a P-384 key; Envoy does not offer that curve by default",
    },
];

pub fn find(group: &str, name: &str) -> Option<&'static Difference> {
    let full = format!("{group}/{name}");
    DELIBERATE
        .iter()
        .find(|difference| match difference.case.strip_suffix('*') {
            Some(prefix) => full.starts_with(prefix),
            None => full == difference.case,
        })
}
