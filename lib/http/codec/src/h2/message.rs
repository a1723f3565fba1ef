//! Builds HTTP/2 requests, responses and trailers from header fields. Messages that are malformed under RFC 9113 §8 are
//! rejected here, before routing.

use http::header::{CONNECTION, CONTENT_LENGTH, COOKIE, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use trireme_http_types::headers::Headers;

use super::hpack::Field;

/// Names of two hop-by-hop headers that HTTP/2 forbids and for which the `http` crate has no constants.
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
/// Extra capacity for headers that the proxy adds, which avoids a reallocation.
const SPARE_HEADERS: usize = 8;

/// Limits for a header block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum total size of the fields, counting 32 bytes of overhead for each (§6.5.2).
    pub bytes: usize,
    /// Maximum number of headers.
    pub headers: usize,
    /// If false, an invalid `:authority` is ignored. Only a server that never uses the authority may do that.
    pub checks_authority: bool,
}

/// Returns true for connection-specific headers, which HTTP/2 forbids (§8.2.2).
#[must_use]
pub fn is_connection_specific(name: &HeaderName) -> bool {
    *name == CONNECTION
        || *name == TRANSFER_ENCODING
        || *name == UPGRADE
        || *name == KEEP_ALIVE
        || *name == PROXY_CONNECTION
}

/// Accumulates the decoded fields of one header block.
#[derive(Debug)]
pub struct Block {
    method: Option<Method>,
    scheme: Option<HeaderValue>,
    authority: Option<HeaderValue>,
    path: Option<PathAndQuery>,
    protocol: Option<HeaderValue>,
    status: Option<StatusCode>,
    headers: Headers,
    bytes: usize,
    /// Number of `cookie` fields. They count as one header, because browsers send each cookie in its own field.
    cookie_crumbs: usize,
    limits: Limits,
    malformed: Option<&'static str>,
    too_large: bool,
}

/// The reason that a header block is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageError {
    /// The message is malformed, so the stream is reset (§8.1.1).
    Malformed(&'static str),
    /// The block exceeds a limit. A request gets status 431.
    TooLarge,
}

/// An HTTP/2 request head.
#[derive(Debug, PartialEq, Eq)]
pub struct Request {
    /// The `:method` pseudo-header.
    pub method: Method,
    /// True if `:scheme` is `https`.
    pub https: bool,
    /// The value of `:authority`, falling back to the `host` header. Empty if both are missing.
    pub authority: HeaderValue,
    /// The `:path` pseudo-header.
    pub path: PathAndQuery,
    /// `:protocol` of an extended CONNECT (RFC 8441).
    pub protocol: Option<HeaderValue>,
    /// Request headers, without `host`.
    pub headers: Headers,
    /// Body length declared by `Content-Length`.
    pub length: Option<u64>,
}

/// An HTTP/2 response head.
#[derive(Debug)]
pub struct Response {
    /// The `:status` pseudo-header.
    pub status: StatusCode,
    /// Response headers.
    pub headers: Headers,
    /// Expected body length: `Content-Length`, or 0 if the response cannot have a body.
    pub length: Option<u64>,
}

fn put<T>(slot: &mut Option<T>, value: T, duplicate: &mut bool) {
    *duplicate |= slot.replace(value).is_some();
}

/// Parses `Content-Length`. Fails if it is repeated or not a number.
fn content_length(headers: &Headers) -> Result<Option<u64>, MessageError> {
    let mut all = headers.get_all(CONTENT_LENGTH);
    let Some(first) = all.next() else {
        return Ok(None);
    };
    let digits = first.as_bytes();
    // 19 digits always fit in a `u64`.
    let number = !digits.is_empty() && digits.len() <= 19 && digits.iter().all(u8::is_ascii_digit);
    if all.next().is_some() || !number {
        return Err(MessageError::Malformed(
            "Content-Length is repeated or not a number",
        ));
    }
    Ok(Some(digits.iter().fold(0, |length, digit| {
        length * 10 + u64::from(digit - b'0')
    })))
}

impl Block {
    /// Creates an empty block.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            method: None,
            scheme: None,
            authority: None,
            path: None,
            protocol: None,
            status: None,
            headers: Headers::new(),
            bytes: 0,
            cookie_crumbs: 0,
            limits,
            malformed: None,
            too_large: false,
        }
    }

    /// Adds a field whose size, including overhead, is `bytes`.
    pub fn add(&mut self, field: Field, bytes: usize) {
        self.bytes += bytes;
        self.cookie_crumbs +=
            usize::from(matches!(&field, Field::Header(name, _) if *name == COOKIE));
        let max_fields = self.limits.headers + self.cookie_crumbs.saturating_sub(1);
        if self.bytes > self.limits.bytes || self.headers.len() >= max_fields {
            self.too_large = true;
        }
        if self.too_large || self.malformed.is_some() {
            return;
        }
        if let Field::Header(name, value) = field {
            return self.header(name, value);
        }

        let mut duplicate = false;
        match field {
            _ if !self.headers.is_empty() => {
                self.malformed = Some("pseudo-header after a regular header");
            }
            Field::Method(value) => put(&mut self.method, value, &mut duplicate),
            Field::Scheme(value) => put(&mut self.scheme, value, &mut duplicate),
            Field::Malformed(super::hpack::Name::Authority) if !self.limits.checks_authority => {}
            Field::Authority(value) => put(&mut self.authority, value, &mut duplicate),
            Field::Path(value) => put(&mut self.path, value, &mut duplicate),
            Field::Protocol(value) => put(&mut self.protocol, value, &mut duplicate),
            Field::Status(value) => put(&mut self.status, value, &mut duplicate),
            Field::Header(..) | Field::Malformed(_) => {
                self.malformed = Some("a field's name or value is malformed");
            }
        }

        if duplicate {
            self.malformed = Some("duplicate pseudo-header");
        }
    }

    fn header(&mut self, name: HeaderName, value: HeaderValue) {
        if is_connection_specific(&name) {
            self.malformed = Some("connection-specific header");
        } else if name == TE && !value.as_bytes().eq_ignore_ascii_case(b"trailers") {
            self.malformed = Some("the TE header has a value other than \"trailers\"");
        } else {
            if self.headers.is_empty() {
                self.headers.reserve(SPARE_HEADERS);
            }
            self.headers.append(name, value);
        }
    }

    fn checked(&self) -> Result<(), MessageError> {
        match self.malformed {
            _ if self.too_large => Err(MessageError::TooLarge),
            Some(message) => Err(MessageError::Malformed(message)),
            None => Ok(()),
        }
    }

    /// Converts the block to a request head.
    ///
    /// # Errors
    /// Fails if the block is malformed or too large.
    pub fn request(mut self, connect_protocol: bool) -> Result<Request, MessageError> {
        self.checked()?;
        let malformed = |message| Err(MessageError::Malformed(message));
        if self.status.is_some() {
            return malformed("a request must not have the :status pseudo-header");
        }

        let Some(method) = self.method else {
            return malformed("missing :method");
        };
        let path = if method == Method::CONNECT && self.protocol.is_none() {
            if self.scheme.is_some() || self.path.is_some() || self.authority.is_none() {
                return malformed("CONNECT must have :authority and no :scheme or :path");
            }
            PathAndQuery::from_static("/")
        } else {
            if self.protocol.is_some() && (method != Method::CONNECT || !connect_protocol) {
                return malformed(
                    "the :protocol pseudo-header is allowed only in a CONNECT request, and only if extended CONNECT is enabled",
                );
            }
            if self.scheme.is_none() {
                return malformed("missing :scheme");
            }
            match self.path {
                None => return malformed("missing :path"),
                Some(path) => {
                    let asterisk = method == Method::OPTIONS && path.as_str() == "*";
                    if !path.as_str().starts_with('/') && !asterisk {
                        return malformed(":path is not absolute");
                    }
                    path
                }
            }
        };

        let length = content_length(&self.headers)?;
        if self.headers.contains_key(COOKIE) {
            join_cookies(&mut self.headers);
        }
        let host = if self.headers.contains_key(HOST) {
            if self.headers.get_all(HOST).count() > 1 {
                return malformed("more than one Host header");
            }
            self.headers.remove(HOST)
        } else {
            None
        };
        Ok(Request {
            method,
            https: self.scheme.is_some_and(|scheme| scheme == "https"),
            authority: self
                .authority
                .filter(|authority| !authority.is_empty())
                .or(host)
                .unwrap_or_else(|| HeaderValue::from_static("")),
            path,
            protocol: self.protocol,
            headers: self.headers,
            length,
        })
    }

    /// Converts the block to a response head. `request_method` is the method of the corresponding request.
    ///
    /// # Errors
    /// Fails if the block is malformed or too large.
    pub fn response(self, request_method: &Method) -> Result<Response, MessageError> {
        self.checked()?;
        let has_request_fields = self.method.is_some()
            || self.scheme.is_some()
            || self.authority.is_some()
            || self.path.is_some()
            || self.protocol.is_some();
        let Some(status) = self.status.filter(|_| !has_request_fields) else {
            return Err(MessageError::Malformed(
                "a response must have :status and no other pseudo-header",
            ));
        };
        if status == StatusCode::SWITCHING_PROTOCOLS {
            return Err(MessageError::Malformed(
                "status 101 is not allowed in HTTP/2",
            ));
        }
        let length = content_length(&self.headers)?;
        let bodiless = *request_method == Method::HEAD
            || status == StatusCode::NO_CONTENT
            || status == StatusCode::NOT_MODIFIED;
        Ok(Response {
            status,
            headers: self.headers,
            length: if bodiless { Some(0) } else { length },
        })
    }

    /// Converts the block to trailers.
    ///
    /// # Errors
    /// Fails if the block is malformed or too large.
    pub fn trailers(self) -> Result<HeaderMap, MessageError> {
        self.checked()?;
        let pseudo = self.method.is_some()
            || self.scheme.is_some()
            || self.authority.is_some()
            || self.path.is_some()
            || self.protocol.is_some()
            || self.status.is_some();
        if pseudo {
            return Err(MessageError::Malformed(
                "trailers must not contain a pseudo-header",
            ));
        }
        Ok(self.headers.into())
    }
}

/// Joins multiple `Cookie` headers into one header. Only HTTP/2 allows the cookies to be split across several headers
/// (§8.2.3).
fn join_cookies(headers: &mut Headers) {
    if headers.get_all(COOKIE).nth(1).is_none() {
        return;
    }
    let mut joined = Vec::new();
    let mut sensitive = false;
    for crumb in headers.get_all(COOKIE) {
        if !joined.is_empty() {
            joined.extend_from_slice(b"; ");
        }
        joined.extend_from_slice(crumb.as_bytes());
        sensitive |= crumb.is_sensitive();
    }
    // This cannot fail, because both the values and the separator are valid in a header value.
    if let Ok(mut value) = HeaderValue::from_bytes(&joined) {
        value.set_sensitive(sensitive);
        headers.insert(COOKIE, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookie_crumbs_count_as_one_header() {
        let check = |crumbs, others| {
            let mut block = Block::new(Limits {
                bytes: 10_000,
                headers: 3,
                checks_authority: true,
            });
            for name in [vec![COOKIE; crumbs], vec![http::header::ACCEPT; others]].concat() {
                block.add(Field::Header(name, HeaderValue::from_static("a=b")), 41);
            }
            block.checked()
        };
        assert_eq!(check(200, 2), Ok(()));
        assert_eq!(check(200, 3), Err(MessageError::TooLarge));
        assert_eq!(check(250, 0), Err(MessageError::TooLarge));
    }
}
