//! The authentication and authorization filters: JWT, RBAC and external authorization.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use http::header::WWW_AUTHENTICATE;

use super::connection::Context;
use super::effect::{Authorization, Effect, HeaderEdit};
use super::filters::FilterStatus;
use super::reply::LocalReply;
use super::{Exchange, Stage, Wait};
use crate::config::{
    AccessRules, AppendAction, Authorizer, HttpFilter, JwtAuthentication, ShadowRules,
};
use crate::flags::Flags;
use crate::headers::Headers;
use crate::jwt::{self, JwtError};
use crate::rbac::{self, RbacContext, Verdict};
use crate::rewrite;

/// Maximum length of the path in the `realm` of a `www-authenticate` challenge, as in Envoy.
const MAX_REALM_PATH_BYTES: usize = 256;

impl Exchange {
    fn rbac_context(&self) -> RbacContext<'_> {
        let connection = &self.connection;
        RbacContext {
            head: Some(&self.head),
            peer: connection.direct_remote.ip(),
            client: self.remote.ip(),
            destination: connection.local,
            server_name: connection.server_name.as_deref(),
            tls: connection.tls,
            certificate: connection.peer_certificate.as_deref(),
            metadata: &self.metadata,
        }
    }

    pub(super) fn rbac_filter(
        &mut self,
        rules: &AccessRules,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        let (verdict, denial) = rbac::evaluate(rules, &self.rbac_context());
        effects.push(Effect::AuthDecision(verdict));
        let Some(details) = denial else {
            return FilterStatus::Continue;
        };
        self.reply(
            LocalReply::new(403, "RBAC: access denied", details),
            effects,
        );
        FilterStatus::Stop
    }

    pub(super) fn shadow_rbac_filter(
        &mut self,
        shadow: &ShadowRules,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        let result = rbac::evaluate_shadow(shadow, &self.rbac_context());
        result.write_metadata(rbac::HTTP_FILTER_NAME, &mut self.metadata);
        effects.push(Effect::AuthDecision(Verdict::Shadow(result)));
        FilterStatus::Continue
    }

    pub(super) fn jwt_filter(
        &mut self,
        rules: &JwtAuthentication,
        context: &Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        let unix_s = Duration::from_nanos(context.unix_nanos).as_secs();
        let original_path = self.head.path.clone();
        let checked = jwt::authenticate(rules, &mut self.head, &mut self.metadata, unix_s);
        effects.push(Effect::AuthDecision(Verdict::Jwt(checked.is_ok())));
        match checked {
            Ok(true) => self.reselect_route(context),
            Ok(false) => {}
            Err(error) => {
                self.reply(self.challenge(error, original_path.as_str()), effects);
                return FilterStatus::Stop;
            }
        }
        FilterStatus::Continue
    }

    /// Builds the rejection for a JWT error, with a `www-authenticate` challenge (RFC 6750, section 3).
    fn challenge(&self, error: JwtError, path: &str) -> LocalReply {
        let path = &path[..path.floor_char_boundary(MAX_REALM_PATH_BYTES)];
        let scheme = self.head.scheme();
        let authority = self.head.authority();
        let mut challenge = format!("Bearer realm=\"{scheme}://{authority}{path}\"");
        if error != JwtError::Missing {
            challenge.push_str(", error=\"invalid_token\"");
        }
        let header = HeaderValue::try_from(challenge).map(|value| (WWW_AUTHENTICATE, value));
        let message = error.to_string();
        let details = format!("jwt_authn_access_denied{{{}}}", message.replace(' ', "_"));
        LocalReply::new(error.status(), message, details).headers(header.into_iter().collect())
    }

    pub(super) fn ext_authz_filter(
        &mut self,
        index: usize,
        authorizer: &Arc<Authorizer>,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        if !authorizer.applies_to(&self.metadata) {
            return FilterStatus::Continue;
        }
        self.stage = Stage::Filter(index, Wait::Authorizer);
        effects.push(Effect::CallAuthorizer(authorizer.clone()));
        FilterStatus::Stop
    }

    pub(super) fn on_authz_response(
        &mut self,
        response: Authorization,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Stage::Filter(index, Wait::Authorizer) = self.stage else {
            return;
        };
        let hcm = self.connection.hcm.clone();
        let Some(HttpFilter::ExtAuthz { authorizer, .. }) = hcm.filters.get(index) else {
            return;
        };
        self.advance_time(context.now);

        let denial = |status, details: &'static str| {
            LocalReply::new(status, "", details).flags(Flags::UNAUTHORIZED_EXTERNAL)
        };
        match response {
            Authorization::Allowed(mutations) => {
                apply_header_edits(&mut self.head.headers, &mutations.request);
                for name in &mutations.removed {
                    self.head.headers.remove(name);
                }
                for (name, value) in &mutations.parameters {
                    rewrite::set_parameter(&mut self.head, name, value.as_deref());
                }
                self.response_edits.extend(mutations.response);
                if authorizer.clear_route_cache {
                    self.reselect_route(context);
                }
                self.run_filters(index + 1, context, effects);
            }
            Authorization::Denied(head, body) => {
                let reply = denial(head.status.as_u16(), "ext_authz_denied");
                self.reply(reply.headers(head.headers).body(body), effects);
            }
            Authorization::TooLarge => self.reply(
                LocalReply::new(413, "Payload Too Large", "request_payload_too_large"),
                effects,
            ),
            Authorization::Error if authorizer.fails_open => {
                self.run_filters(index + 1, context, effects)
            }
            Authorization::Error => self.reply(
                denial(authorizer.status_on_error, "ext_authz_error"),
                effects,
            ),
        }
    }
}

pub(super) fn apply_header_edits(headers: &mut Headers, edits: &[HeaderEdit]) {
    for (name, value, action) in edits {
        match (action, headers.contains_key(name)) {
            (AppendAction::AddIfAbsent, true) | (AppendAction::OverwriteIfExists, false) => {}
            (AppendAction::AppendIfExistsOrAdd, _) => {
                headers.append(name, value.clone());
            }
            _ => headers.insert(name, value.clone()),
        }
    }
}
