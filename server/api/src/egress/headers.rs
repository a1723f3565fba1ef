//! Removes hop-by-hop headers from proxied responses, and rewrites their redirects.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::link_rewrite;

/// Hop-by-hop headers, which apply to one connection and are not forwarded.
pub(crate) const HOP_BY_HOP: [HeaderName; 7] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
];

/// Removes the hop-by-hop headers from a proxied response, and rewrites redirects to stay under `prefix`.
pub(crate) fn rewrite_response_headers(mut headers: HeaderMap, prefix: &str) -> HeaderMap {
    for name in HOP_BY_HOP
        .iter()
        .filter(|name| **name != header::CONTENT_LENGTH)
    {
        headers.remove(name);
    }
    headers.remove("keep-alive");
    headers.remove(header::UPGRADE);
    let moved = headers
        .get(header::LOCATION)
        .and_then(|to| to.to_str().ok())
        .and_then(|to| HeaderValue::from_str(&link_rewrite::rewrite_url(to, prefix)?).ok());
    if let Some(moved) = moved {
        headers.insert(header::LOCATION, moved);
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_are_rewritten_to_proxy_path() {
        let moved = |to: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::LOCATION, HeaderValue::from_static(to));
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            let headers = rewrite_response_headers(headers, "/api/v1/nodes/n/proxy");
            assert!(!headers.contains_key(header::CONNECTION));
            headers[header::LOCATION].to_str().unwrap().to_owned()
        };
        assert_eq!(moved("/login?next=a"), "/api/v1/nodes/n/proxy/login?next=a");
        assert_eq!(moved("login"), "login");
        assert_eq!(moved("https://elsewhere/"), "https://elsewhere/");
    }
}
