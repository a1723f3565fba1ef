//! Local replies: responses that the proxy generates itself, like Envoy's `sendLocalReply`.

use std::borrow::Cow;

use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderName, HeaderValue, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::effect::{Effect, Reply};
use super::{Exchange, Stage, hop};
use crate::config::{DirectResponse, HeaderAddition};
use crate::flags::Flags;
use crate::header_change::{add_to_response, change_response};
use crate::headers::Headers;
use crate::time::Nanos;

pub(super) const OVERLOADED: HeaderName = HeaderName::from_static("x-envoy-overloaded");
pub(super) const ATTEMPT_COUNT: HeaderName = HeaderName::from_static("x-envoy-attempt-count");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Characters that are percent-encoded in `grpc-message`: `%` and everything that is not printable ASCII.
const GRPC_MESSAGE_SET: &AsciiSet = &CONTROLS.add(b'%');

/// A response that the proxy generates itself (a local reply), in its initial form. The route's header changes and the
/// HTTP connection manager's local reply rules are applied to it later.
pub(super) struct LocalReply {
    status: u16,
    body: Cow<'static, [u8]>,
    details: Cow<'static, str>,
    flags: Flags,
    late_flags: Flags,
    headers: Headers,
    additions: Vec<HeaderAddition>,
    grpc_status: Option<u32>,
    is_attempt: bool,
    is_plain: bool,
}

impl LocalReply {
    pub fn new(
        status: u16,
        body: impl Into<Cow<'static, str>>,
        details: impl Into<Cow<'static, str>>,
    ) -> LocalReply {
        LocalReply {
            status,
            body: match body.into() {
                Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
                Cow::Owned(text) => Cow::Owned(text.into_bytes()),
            },
            details: details.into(),
            flags: Flags::NONE,
            late_flags: Flags::NONE,
            headers: Headers::new(),
            additions: Vec::new(),
            grpc_status: None,
            is_attempt: false,
            is_plain: false,
        }
    }

    /// Creates the reply for a route's direct response.
    pub fn direct(direct: &DirectResponse) -> LocalReply {
        let mut reply = LocalReply::new(direct.status.as_u16(), "", "direct_response");
        reply.body = Cow::Owned(direct.body.to_vec());
        if let Some(kind) = &direct.content_type
            && let Ok(value) = HeaderValue::from_str(kind)
        {
            reply.headers.insert(CONTENT_TYPE, value);
        }
        reply
    }

    pub fn flags(mut self, flags: Flags) -> LocalReply {
        self.flags = flags;
        self
    }

    /// Sets the response flags that are added only after this proxy-generated response has been built, as in Envoy.
    /// They appear in access logs, but not in the response's headers.
    pub fn late_flags(mut self, flags: Flags) -> LocalReply {
        self.late_flags = flags;
        self
    }

    pub fn body(mut self, body: Vec<u8>) -> LocalReply {
        self.body = Cow::Owned(body);
        self
    }

    pub fn location(mut self, location: String) -> LocalReply {
        if let Ok(value) = HeaderValue::from_str(&location) {
            self.headers.insert(LOCATION, value);
        }
        self
    }

    pub fn header(mut self, name: HeaderName, value: &'static str) -> LocalReply {
        self.headers.insert(name, HeaderValue::from_static(value));
        self
    }

    pub fn headers(mut self, headers: Headers) -> LocalReply {
        self.headers = headers;
        self
    }

    /// Sets headers to add to this proxy-generated response, with values that are Envoy format strings. They are added
    /// after the route's own header changes.
    pub fn additions(mut self, additions: &[HeaderAddition]) -> LocalReply {
        self.additions = additions.to_vec();
        self
    }

    /// Overrides the gRPC status that is otherwise derived from the HTTP status.
    pub fn grpc(mut self, status: Option<u32>) -> LocalReply {
        self.grpc_status = status;
        self
    }

    /// Marks this proxy-generated response as sent after the router started selecting an upstream host. The response
    /// can then report the number of upstream attempts in `x-envoy-attempt-count`.
    pub fn attempt(mut self) -> LocalReply {
        self.is_attempt = true;
        self
    }

    /// Marks a response that a filter generates directly, such as a CORS preflight response. Envoy does not treat such
    /// a response as a local reply, so the route's header changes do not apply.
    pub fn plain(mut self) -> LocalReply {
        self.is_plain = true;
        self
    }
}

impl Exchange {
    /// Sends a local reply, or resets the downstream stream if a response has already started.
    pub(super) fn reply(&mut self, local: LocalReply, effects: &mut Vec<Effect>) {
        self.flags.insert(local.flags);
        self.cancel(effects);
        if self.stage == Stage::Streaming {
            self.flags.insert(local.late_flags);
            self.details = local.details;
            self.finish(self.last_activity);
            effects.push(Effect::ResetDownstream);
            return;
        }
        let late = local.late_flags;
        let mut reply = self.build(local);
        self.flags.insert(late);
        reply.flags = self.flags;
        self.details = reply.details.clone();
        self.status = Some(reply.status.as_u16());
        self.is_local_reply = true;
        let now = self.last_activity;
        self.response_started_at = Some(now);
        self.finish(now);
        effects.push(Effect::Reply(reply));
    }

    fn build(&mut self, local: LocalReply) -> Reply {
        let mut headers = Headers::new();
        if !local.is_plain
            && let Some(matched) = &self.matched_route
        {
            let info = self.stream_info(None);
            for changes in matched.header_changes() {
                change_response(changes, &mut headers, || info);
            }
        }

        for (name, value) in &local.headers {
            headers.append(name.clone(), value.clone());
        }
        add_to_response(&local.additions, &mut headers, &self.stream_info(None));
        if local.is_attempt
            && let Some(matched) = &self.matched_route
            && matched.virtual_host().include_attempt_count_in_response
        {
            headers.insert(ATTEMPT_COUNT, HeaderValue::from(self.attempts().max(1)));
        }

        let mut status = local.status;
        let mut body = local.body;
        if !local.is_plain {
            self.apply_local_reply_rules(&mut status, &mut body, &mut headers, local.flags);
        }

        let grpc = self.grpc && !local.is_plain;
        if grpc {
            grpc_headers(&mut headers, status, &body, local.grpc_status);
            self.grpc_status = headers
                .get(&GRPC_STATUS)
                .and_then(|value| value.to_str().ok())
                .and_then(|value| value.parse().ok());
            match self.grpc_web {
                Some(encoding) => headers.insert(CONTENT_TYPE, encoding.content_type()),
                None => status = 200,
            }
            body = Cow::Borrowed(b"");
        } else if body.is_empty() {
            headers.remove(CONTENT_TYPE);
        } else if !headers.contains_key(CONTENT_TYPE) {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        }

        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let bodiless = status == StatusCode::NO_CONTENT || status.is_informational();
        if !bodiless {
            headers.insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
        }

        self.add_filter_headers(&mut headers);
        hop::mutate_response_headers(&self.connection, &self.head, &mut headers);
        Reply {
            status,
            headers,
            body,
            flags: self.flags,
            details: local.details,
            origin: self.origin().cloned(),
        }
    }

    /// Modifies the status, body and headers of a proxy-generated response, according to the first matching rule in the
    /// HTTP connection manager's `local_replies`.
    fn apply_local_reply_rules(
        &self,
        status: &mut u16,
        body: &mut Cow<'static, [u8]>,
        headers: &mut Headers,
        flags: Flags,
    ) {
        let is_match = |mapper: &&crate::config::LocalReplyMapper| {
            let flag_names = flags.to_string();
            (mapper.statuses.is_empty() || mapper.statuses.contains(status))
                && (mapper.flags.is_empty()
                    || mapper
                        .flags
                        .iter()
                        .any(|flag| flag_names.split(',').any(|explicit| explicit == &**flag)))
        };
        let hcm = &*self.connection.hcm;
        let Some(mapper) = hcm.local_replies.iter().find(is_match) else {
            return;
        };

        let text = String::from_utf8_lossy(body).into_owned();
        let info = |code: u16| crate::format::StreamInfo {
            response_code: Some(code),
            local_reply_body: Some(&text),
            ..self.stream_info(None)
        };

        // Add the rule's headers before changing the status, and format the body afterwards. The header values thus see
        // the original status code, and the body sees the new one.
        add_to_response(&mapper.headers_to_add, headers, &info(*status));
        if let Some(code) = mapper.status {
            *status = code;
        }
        if let Some(format) = &mapper.body {
            *body = Cow::Owned(format.render(&info(*status)).into_bytes());
        }

        if let Some(kind) = &mapper.content_type
            && let Ok(value) = HeaderValue::from_str(kind)
        {
            headers.insert(CONTENT_TYPE, value);
        }
    }

    /// Adds the response headers that the request's HTTP filters have asked for: those from external authorization,
    /// CORS and rate limiting.
    pub(super) fn add_filter_headers(&self, headers: &mut Headers) {
        super::auth::apply_header_edits(headers, &self.response_edits);
        if let Some(allowed_origin) = &self.cors {
            crate::cors::add_response_headers(allowed_origin, headers);
        }
        if let Some(limit_status) = &self.rate_limit_status {
            let mut add = |name: &'static str, value: u64| {
                headers.append(name, HeaderValue::from(value));
            };
            add("x-ratelimit-limit", u64::from(limit_status.limit));
            add("x-ratelimit-remaining", limit_status.remaining);
            add("x-ratelimit-reset", limit_status.reset_secs);
        }
        for (name, value) in self.limit_headers.iter().flat_map(|headers| headers.iter()) {
            headers.append(name.clone(), value.clone());
        }
    }

    /// Moves the request's last-activity time, from which its idle timeout is measured, forward to `now`.
    pub(super) fn advance_time(&mut self, now: Nanos) {
        self.last_activity = self.last_activity.max(now);
    }
}

fn grpc_headers(headers: &mut Headers, status: u16, body: &[u8], explicit: Option<u32>) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let code = explicit.unwrap_or_else(|| http_to_grpc(status));
    headers.insert(GRPC_STATUS, HeaderValue::from(code));
    if !body.is_empty() {
        let text = String::from_utf8_lossy(body);
        let encoded = utf8_percent_encode(&text, GRPC_MESSAGE_SET).to_string();
        if let Ok(value) = HeaderValue::from_str(&encoded) {
            headers.insert(GRPC_MESSAGE, value);
        }
    }
}

/// Maps an HTTP status to a gRPC status, following gRPC's `http-grpc-status-mapping` document.
fn http_to_grpc(status: u16) -> u32 {
    match status {
        400 => 13,
        401 => 16,
        403 => 7,
        404 => 12,
        429 | 502 | 503 | 504 => 14,
        _ => 2,
    }
}
