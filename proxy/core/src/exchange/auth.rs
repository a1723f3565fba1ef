//! The filters that say whether a request may pass: tokens, policies, authorizers.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use http::header::WWW_AUTHENTICATE;

use super::connection::Context;
use super::effect::{Authorization, Effect, HeaderEdit};
use super::filters::Said;
use super::reply::LocalReply;
use super::{Exchange, Stage, Wait};
use crate::access::{self, Asking, Verdict};
use crate::config::{AccessRules, AppendAction, Authorizer, HttpFilter, TokenRules, Trial};
use crate::flags::Flags;
use crate::headers::Headers;
use crate::rewrite;
use crate::token::{self, Fault};

/// Of the path that a challenge repeats, as in Envoy.
const REALM_PATH_BYTES_MAX: usize = 256;

impl Exchange {
    fn asking(&self) -> Asking<'_> {
        let connection = &self.connection;
        Asking {
            head: Some(&self.head),
            peer: connection.remote.ip(),
            client: self.remote.ip(),
            destination: connection.local,
            server_name: connection.server_name.as_deref(),
            tls: connection.tls,
            certificate: connection.peer_certificate.as_deref(),
            metadata: &self.metadata,
        }
    }

    pub(super) fn access_filter(&mut self, rules: &AccessRules, effects: &mut Vec<Effect>) -> Said {
        let (verdict, refusal) = access::judge(rules, &self.asking());
        effects.push(Effect::Judged(verdict));
        let Some(details) = refusal else {
            return Said::Continue;
        };
        self.reply(
            LocalReply::new(403, "RBAC: access denied", details),
            effects,
        );
        Said::Stop
    }

    pub(super) fn trial_filter(&mut self, trial: &Trial, effects: &mut Vec<Effect>) -> Said {
        let tried = access::try_out(trial, &self.asking());
        tried.note(access::OF_REQUESTS, &mut self.metadata);
        effects.push(Effect::Judged(Verdict::Tried(tried)));
        Said::Continue
    }

    pub(super) fn token_filter(
        &mut self,
        rules: &TokenRules,
        context: &Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> Said {
        let unix_s = Duration::from_nanos(context.unix_nanos).as_secs();
        let asked = self.head.path.clone();
        let checked = token::check(rules, &mut self.head, &mut self.metadata, unix_s);
        effects.push(Effect::Judged(Verdict::Tokens(checked.is_ok())));
        match checked {
            Ok(true) => self.route_anew(context),
            Ok(false) => {}
            Err(fault) => {
                self.reply(self.challenge(fault, asked.as_str()), effects);
                return Said::Stop;
            }
        }
        Said::Continue
    }

    /// RFC 6750, 3.
    fn challenge(&self, fault: Fault, path: &str) -> LocalReply {
        let path = &path[..path.floor_char_boundary(REALM_PATH_BYTES_MAX)];
        let (scheme, authority) = (self.head.scheme(), self.head.authority());
        let mut challenge = format!("Bearer realm=\"{scheme}://{authority}{path}\"");
        if fault != Fault::Missing {
            challenge.push_str(", error=\"invalid_token\"");
        }
        let header = HeaderValue::try_from(challenge).map(|value| (WWW_AUTHENTICATE, value));
        let words = fault.to_string();
        let details = format!("jwt_authn_access_denied{{{}}}", words.replace(' ', "_"));
        LocalReply::new(fault.status(), words, details).headers(header.into_iter().collect())
    }

    pub(super) fn ask_authorizer(
        &mut self,
        index: usize,
        authorizer: &Arc<Authorizer>,
        effects: &mut Vec<Effect>,
    ) -> Said {
        if !authorizer.is_asked(&self.metadata) {
            return Said::Continue;
        }
        self.stage = Stage::Filter(index, Wait::Authorizer);
        effects.push(Effect::AskAuthorizer(authorizer.clone()));
        Said::Stop
    }

    pub(super) fn authorized(
        &mut self,
        answer: Authorization,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Stage::Filter(index, Wait::Authorizer) = self.stage else {
            return;
        };
        let hcm = self.connection.hcm.clone();
        let Some(HttpFilter::Authorizer { authorizer, .. }) = hcm.filters.get(index) else {
            return;
        };
        self.see(context.now);
        let refusal = |status, details: &'static str| {
            LocalReply::new(status, "", details).flags(Flags::UNAUTHORIZED_EXTERNAL)
        };
        match answer {
            Authorization::Allowed(consent) => {
                edit(&mut self.head.headers, &consent.request);
                for name in &consent.removed {
                    self.head.headers.remove(name);
                }
                for (name, value) in &consent.parameters {
                    rewrite::set_parameter(&mut self.head, name, value.as_deref());
                }
                self.response_edits.extend(consent.response);
                if authorizer.routes_anew {
                    self.route_anew(context);
                }
                self.filters(index + 1, context, effects);
            }
            Authorization::Denied(head, body) => {
                let reply = refusal(head.status.as_u16(), "ext_authz_denied");
                self.reply(reply.headers(head.headers).body(body), effects);
            }
            Authorization::TooLarge => self.reply(
                LocalReply::new(413, "Payload Too Large", "request_payload_too_large"),
                effects,
            ),
            Authorization::Error if authorizer.fails_open => {
                self.filters(index + 1, context, effects)
            }
            Authorization::Error => self.reply(
                refusal(authorizer.status_on_error, "ext_authz_error"),
                effects,
            ),
        }
    }
}

pub(super) fn edit(headers: &mut Headers, edits: &[HeaderEdit]) {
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
