//! JSON pretty-printing. As in kube-apiserver, responses are pretty-printed for curl, Wget and browsers, and for
//! requests with `?pretty=true`.

use bytes::Bytes;
use http::{Request, Response, header};
use http_body::Body as _;
use http_body_util::BodyExt;

use crate::request::offload;
use crate::request::params::Params;
use crate::request::respond::{self, Body};

const PRETTY_USER_AGENTS: [&str; 3] = ["curl", "Wget", "Mozilla/5.0"];
const INDENT: &[u8] = b"  ";

/// A response extension that marks a proxied response. Such a response must be forwarded unchanged, so its body is
/// neither pretty-printed nor compressed.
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
        .is_some_and(|value| value == "application/json");
    let is_buffered = response.body().size_hint().exact().is_some();
    let is_proxied = response.extensions().get::<Verbatim>().is_some();
    if !json || !is_buffered || is_proxied || headers.contains_key(header::ETAG) {
        return response;
    }
    let (head, body) = response.into_parts();
    offload::if_large_read(body.size_hint().lower() as usize).await;
    let body = match body.collect().await {
        Ok(body) => respond::full(Indenter::default().indent(&body.to_bytes())),
        // Collecting an in-memory body cannot fail.
        Err(_) => respond::empty(),
    };
    Response::from_parts(head, body)
}

/// Indents JSON like Go's `json.Indent`, preserving field order. The JSON may be passed in several parts.
#[derive(Clone, Default)]
pub(crate) struct Indenter {
    depth: usize,
    quoted: bool,
    escaped: bool,
    /// True if the previous byte opened an object or array. An empty object or array stays on one line.
    just_opened: bool,
}

impl Indenter {
    /// Returns the indented form of the next part of the JSON.
    pub fn indent(&mut self, json: &[u8]) -> Vec<u8> {
        let mut lines = Vec::with_capacity(json.len() * 2);
        let new_line = |lines: &mut Vec<u8>, depth: usize| {
            lines.push(b'\n');
            lines.extend(std::iter::repeat_n(INDENT, depth).flatten());
        };
        for &byte in json {
            if self.quoted {
                lines.push(byte);
                self.quoted = self.escaped || byte != b'"';
                self.escaped = !self.escaped && byte == b'\\';
                continue;
            }
            let closes = matches!(byte, b'}' | b']');
            if closes {
                self.depth = self.depth.saturating_sub(1);
            }
            if closes != self.just_opened {
                new_line(&mut lines, self.depth);
            }
            lines.push(byte);
            self.just_opened = matches!(byte, b'{' | b'[');
            match byte {
                b'{' | b'[' => self.depth += 1,
                b',' => new_line(&mut lines, self.depth),
                b':' => lines.push(b' '),
                _ => self.quoted = byte == b'"',
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indentation_matches_serde_json() {
        let value = serde_json::json!({
            "a": {}, "b": [], "c": [1, {"d": "{\"x\": [1,2]}\\"}], "e": {"f": null, "g": "\""},
        });
        let json = value.to_string();
        for part_bytes in [json.len(), 1] {
            let mut indenter = Indenter::default();
            let parts = json.as_bytes().chunks(part_bytes);
            let lines = parts.flat_map(|part| indenter.indent(part)).collect();
            assert_eq!(
                String::from_utf8(lines).unwrap(),
                serde_json::to_string_pretty(&value).unwrap()
            );
        }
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
