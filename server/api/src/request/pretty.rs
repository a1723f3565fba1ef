//! JSON pretty-printing. As in kube-apiserver, responses are pretty-printed for curl, Wget and browsers, and for
//! requests with `?pretty=true`.

use bytes::Bytes;
use http::{Request, Response, header};
use http_body::Body as _;
use http_body_util::BodyExt;

use crate::request::params::Params;
use crate::request::respond::{self, Body};

const PRETTY_USER_AGENTS: [&str; 3] = ["curl", "Wget", "Mozilla/5.0"];
const INDENT: &[u8] = b"  ";

/// A response extension that marks a proxied response. Such a response must be forwarded unchanged, so its body is not
/// pretty-printed.
#[derive(Clone, Copy)]
pub(crate) struct Verbatim;

pub(crate) fn is_requested(request: &Request<Bytes>) -> bool {
    let params = Params::parse(request.uri().query());
    if params.has("pretty") {
        return params.flag("pretty");
    }
    let agent = request.headers().get(header::USER_AGENT);
    let agent = agent.map(header::HeaderValue::as_bytes).unwrap_or_default();
    PRETTY_USER_AGENTS
        .iter()
        .any(|prefix| agent.starts_with(prefix.as_bytes()))
}

/// Indents a JSON response. Streams, proxied responses and documents with an ETag are left unchanged.
pub(crate) async fn pretty_print(response: Response<Body>) -> Response<Body> {
    let headers = response.headers();
    let json = headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|it| it == "application/json");
    let is_buffered = response.body().size_hint().exact().is_some();
    let is_proxied = response.extensions().get::<Verbatim>().is_some();
    if !json || !is_buffered || is_proxied || headers.contains_key(header::ETAG) {
        return response;
    }
    let (head, body) = response.into_parts();
    let body = match body.collect().await {
        Ok(body) => respond::full(indent(&body.to_bytes())),
        // Collecting an in-memory body cannot fail.
        Err(_) => respond::empty(),
    };
    Response::from_parts(head, body)
}

/// Indents JSON like Go's `json.Indent`, preserving field order.
fn indent(json: &[u8]) -> Vec<u8> {
    let mut lines = Vec::with_capacity(json.len() * 2);
    let mut depth = 0usize;
    let (mut quoted, mut escaped) = (false, false);
    let new_line = |lines: &mut Vec<u8>, depth: usize| {
        lines.push(b'\n');
        lines.extend(std::iter::repeat_n(INDENT, depth).flatten());
    };
    for (index, byte) in json.iter().enumerate() {
        if quoted {
            lines.push(*byte);
            quoted = escaped || *byte != b'"';
            escaped = !escaped && *byte == b'\\';
            continue;
        }
        match byte {
            b'{' | b'[' => {
                lines.push(*byte);
                depth += 1;
                if !matches!(json.get(index + 1), Some(b'}' | b']')) {
                    new_line(&mut lines, depth);
                }
            }
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                if !matches!(lines.last(), Some(b'{' | b'[')) {
                    new_line(&mut lines, depth);
                }
                lines.push(*byte);
            }
            b',' => {
                lines.push(b',');
                new_line(&mut lines, depth);
            }
            b':' => lines.extend(b": "),
            _ => {
                quoted = *byte == b'"';
                lines.push(*byte);
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indentation_matches_serde_json() {
        let value = serde_json::json!({
            "a": {}, "b": [], "c": [1, {"d": "{\"x\": [1,2]}\\"}], "e": {"f": null, "g": "\""},
        });
        let lines = indent(value.to_string().as_bytes());
        assert_eq!(
            String::from_utf8(lines).unwrap(),
            serde_json::to_string_pretty(&value).unwrap()
        );
    }

    #[test]
    fn pretty_printing_depends_on_user_agent_and_query() {
        let is_pretty = |agent: &str, path: &str| {
            let request = Request::get(path).header(header::USER_AGENT, agent);
            is_requested(&request.body(Bytes::new()).unwrap())
        };
        assert!(is_pretty("curl/8.5.0", "/api"));
        assert!(!is_pretty("curl/8.5.0", "/api?pretty=false"));
        assert!(!is_pretty("kubectl/v1.37", "/api"));
        assert!(is_pretty("kubectl/v1.37", "/api?pretty=true"));
    }
}
