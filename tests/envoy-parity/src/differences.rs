//! What differs from Envoy on purpose.

/// A case whose difference is meant, and why.
pub struct Difference {
    /// `group/name`; a `*` at the end stands for any rest.
    pub case: &'static str,
    pub reason: &'static str,
}

const DELIBERATE: &[Difference] = &[
    Difference {
        case: "protocol/a folded header",
        reason: "a line that continues a header is refused with 400 (RFC 9112, 5.2): proxies that read it differently \
                 are how requests are smuggled; Envoy joins it",
    },
    Difference {
        case: "protocol/two hosts",
        reason: "more than one Host is refused with 400 (RFC 9112, 3.2); Envoy joins them",
    },
    Difference {
        case: "protocol/HTTP/3.0",
        reason: "a request line of another version is malformed: 400; Envoy answers 426",
    },
    Difference {
        case: "protocol/no version",
        reason: "a request line without a version is malformed: 400; Envoy answers 426",
    },
    Difference {
        case: "protocol/a query that is not escaped",
        reason: "quotes and angle brackets, which a URI has in escaped form only, are sent on as browsers send them; Envoy \
                 leaves them as they are",
    },
    Difference {
        case: "protocol/an upgrade that is not allowed",
        reason: "a request to upgrade that has no body is complete, so that its connection goes on after the 403; \
                 Envoy closes it",
    },
    Difference {
        case: "connections/a client that expects 100 of no route",
        reason: "a request that its head decides is answered at once, and its body is not asked for (RFC 9110, 10.1.1); \
                 Envoy says 100 first",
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
