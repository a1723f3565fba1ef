//! URI parsing that is compatible with Go's `net/url`.

use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uri {
    pub scheme: String,
    /// Host name and optional port.
    pub host: String,
    /// The path, without percent-decoding.
    pub path: String,
    pub query: String,
}

/// A URI that cannot be parsed. The message matches Go's `url.ParseRequestURI`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse {uri:?}: {reason}")]
pub struct UriError {
    uri: String,
    reason: String,
}

/// Parses an absolute URI or an absolute path, like Go's `url.ParseRequestURI`.
pub fn parse_request_uri(text: &str) -> Result<Uri, UriError> {
    let invalid = |reason: &str| {
        Err(UriError {
            uri: text.to_owned(),
            reason: reason.to_owned(),
        })
    };
    if text.is_empty() {
        return invalid("empty url");
    }
    if text.bytes().any(|byte| byte < 0x20 || byte == 0x7f) {
        return invalid("net/url: invalid control character in URL");
    }

    let (scheme, rest) = match text.split_once(':') {
        Some(("", _)) => return invalid("missing protocol scheme"),
        Some((scheme, rest)) if is_scheme(scheme) => (scheme.to_ascii_lowercase(), rest),
        _ => (String::new(), text),
    };
    if scheme.is_empty() && !rest.starts_with('/') {
        return invalid("invalid URI for request");
    }

    let rest = rest.split_once('#').map_or(rest, |(rest, _)| rest);
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let authority = rest
        .strip_prefix("//")
        .filter(|_| !scheme.is_empty() || !rest.starts_with("///"));
    let (host, path) = match authority {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None if rest.starts_with('/') => ("", rest),
        // An opaque URI such as `mailto:ann@example.com` has no path.
        None => ("", ""),
    };
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    if host.contains(' ') {
        return invalid("invalid character \" \" in host name");
    }

    let port = host
        .rsplit_once(':')
        .filter(|(_, port)| !port.contains(']'));
    if let Some((_, port)) = port
        && !port.bytes().all(|byte| byte.is_ascii_digit())
    {
        let port = format!(":{port}");
        return invalid(&format!("invalid port {port:?} after host"));
    }

    if let Some(escape) = bad_escape(path) {
        return invalid(&format!("invalid URL escape {escape:?}"));
    }
    Ok(Uri {
        scheme,
        host: host.to_owned(),
        path: path.to_owned(),
        query: query.to_owned(),
    })
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.'))
}

/// Returns the first percent escape that does not have two hex digits.
fn bad_escape(path: &str) -> Option<&str> {
    path.match_indices('%').find_map(|(at, _)| {
        let digits = path.as_bytes().get(at + 1..at + 3);
        let valid = digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        (!valid).then(|| path.get(at..at + 3).unwrap_or(&path[at..]))
    })
}

/// Decodes percent escapes, and converts plus signs to spaces.
fn unescaped(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        match first {
            b'+' => bytes.push(b' '),
            b'%' => {
                let digits = std::str::from_utf8(rest.get(..2)?).ok()?;
                bytes.push(u8::from_str_radix(digits, 16).ok()?);
                rest = &rest[2..];
            }
            _ => bytes.push(*first),
        }
    }
    String::from_utf8(bytes).ok()
}

impl Uri {
    /// Returns the host without its port and without the brackets of an IPv6 address.
    pub fn hostname(&self) -> &str {
        if let Some(rest) = self.host.strip_prefix('[') {
            return rest.split_once(']').map_or(rest, |(name, _)| name);
        }
        self.host
            .rsplit_once(':')
            .map_or(self.host.as_str(), |(name, _)| name)
    }

    pub fn port(&self) -> &str {
        let port = self.host.rsplit_once(':').map(|(_, port)| port);
        port.filter(|port| !port.contains(']')).unwrap_or_default()
    }

    /// Returns the query parameters, each with all its values.
    pub fn query_params(&self) -> BTreeMap<String, Vec<String>> {
        let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for pair in self.query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if let Some(name) = unescaped(name)
                && let Some(value) = unescaped(value)
            {
                all.entry(name).or_default().push(value);
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uri_is_split_into_components() {
        let uri = parse_request_uri("https://ann@[fd00::1]:8443/a%20b?x=1&x=2&y=a+b#end").unwrap();
        assert_eq!(
            (uri.scheme.as_str(), uri.hostname(), uri.port()),
            ("https", "fd00::1", "8443")
        );
        assert_eq!(uri.path, "/a%20b");
        assert_eq!(uri.query_params()["x"], ["1", "2"]);
        assert_eq!(uri.query_params()["y"], ["a b"]);
        let plain = parse_request_uri("http://example.com").unwrap();
        assert_eq!(
            (plain.hostname(), plain.port(), plain.path.as_str()),
            ("example.com", "", "")
        );
        assert!(parse_request_uri("/only/a/path").is_ok());
    }

    #[test]
    fn invalid_uris_are_rejected() {
        for invalid in [
            "",
            "example.com",
            "a b",
            ":x",
            "http://a:b/",
            "http://a/%zz",
        ] {
            assert!(parse_request_uri(invalid).is_err(), "{invalid}");
        }
    }
}
