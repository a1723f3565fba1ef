//! Whether somebody may do what he asks for: Envoy's RBAC, with its words for refusals.

mod index;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub(crate) use index::Index;

use crate::config::{AccessAction, AccessMatch, AccessPolicy, AccessRules, ShadowRules};
use crate::exchange::PeerCertificate;
use crate::head::RequestHead;
use crate::metadata::Metadata;
use crate::route::{matches_any, matches_header, matches_string};

/// Under which name trials of requests write metadata,
pub const HTTP_FILTER_NAME: &str = "envoy.filters.http.rbac";
/// and those of connections.
pub const NETWORK_FILTER_NAME: &str = "envoy.filters.network.rbac";

/// Whoever asks, and what for.
#[derive(Clone, Copy, Debug)]
pub struct RbacContext<'a> {
    /// The request; none where bytes are passed on as they are.
    pub head: Option<&'a RequestHead>,
    /// The directly connected peer.
    pub peer: IpAddr,
    /// The client, by `x-forwarded-for` where that is trusted.
    pub client: IpAddr,
    /// Where the connection was meant to go.
    pub destination: SocketAddr,
    /// The name that the client asked for by TLS.
    pub server_name: Option<&'a str>,
    /// Whether it is TLS that ends here.
    pub tls: bool,
    /// The client's certificate, which was found good.
    pub certificate: Option<&'a PeerCertificate>,
    /// What earlier filters found out.
    pub metadata: &'a Metadata,
}

impl RbacContext<'_> {
    /// All that his certificate calls him.
    fn principal_names(&self) -> impl Iterator<Item = &str> {
        let all = self.certificate.into_iter().flat_map(|certificate| {
            certificate
                .uris
                .iter()
                .chain(&certificate.dns_names)
                .chain([&certificate.subject])
        });
        all.map(|name| &**name)
    }
}

/// What was decided about somebody, for statistics and the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Whether policies let him pass.
    Rbac(bool),
    /// The policy of this name wants him noted.
    Audited(Arc<str>),
    /// What policies on trial would have done.
    Shadow(ShadowResult),
    /// Whether his tokens, or their absence, let him pass.
    Jwt(bool),
}

/// What came of a [`ShadowRules`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShadowResult {
    /// The trial's.
    pub prefix: Arc<str>,
    /// Whether he would have been refused.
    pub denied: bool,
    /// The first policy that is for him.
    pub policy: Option<Arc<str>>,
}

impl ShadowResult {
    /// Envoy's word for it.
    #[must_use]
    pub fn result(&self) -> &'static str {
        if self.denied { "denied" } else { "allowed" }
    }

    /// Writes it where later filters look: by this Istio chooses whom an authorizer is asked about.
    pub fn write_metadata(&self, filter: &'static str, metadata: &mut Metadata) {
        let mut set = |key: &str, value: &str| {
            metadata.set(
                filter,
                format!("{}{key}", self.prefix).into(),
                Arc::new(value.into()),
            );
        };
        set("shadow_engine_result", self.result());
        if let Some(policy) = &self.policy {
            set("shadow_effective_policy_id", policy);
        }
    }
}

/// Whether he is refused, and the name of the first policy that is for him.
fn decide<'a>(rules: &'a AccessRules, context: &RbacContext<'_>) -> (bool, Option<&'a Arc<str>>) {
    let found = rules
        .index
        .first_match(context, |at| policy_matches(&rules.policies[at], context));
    let denied = match rules.action {
        AccessAction::Allow => found.is_none(),
        AccessAction::Deny => found.is_some(),
        AccessAction::Log => false,
    };
    (denied, found.map(|at| &rules.policies[at].name))
}

/// The verdict, and why he may not, in Envoy's words.
#[must_use]
pub fn evaluate(rules: &AccessRules, context: &RbacContext<'_>) -> (Verdict, Option<String>) {
    match decide(rules, context) {
        (true, policy) => {
            let name = policy
                .map_or("none", |name| &**name)
                .replace(char::is_whitespace, "_");
            (
                Verdict::Rbac(false),
                Some(format!("rbac_access_denied_matched_policy[{name}]")),
            )
        }
        (false, Some(policy)) if rules.action == AccessAction::Log => {
            (Verdict::Audited(policy.clone()), None)
        }
        (false, _) => (Verdict::Rbac(true), None),
    }
}

/// Why he may not; none if he may.
#[must_use]
pub fn denial_details(rules: &AccessRules, context: &RbacContext<'_>) -> Option<String> {
    evaluate(rules, context).1
}

/// What rules would do with him.
#[must_use]
pub fn evaluate_shadow(shadow: &ShadowRules, context: &RbacContext<'_>) -> ShadowResult {
    let (denied, policy) = decide(&shadow.rules, context);
    ShadowResult {
        prefix: shadow.prefix.clone(),
        denied,
        policy: policy.cloned(),
    }
}

fn policy_matches(policy: &AccessPolicy, context: &RbacContext<'_>) -> bool {
    policy
        .principals
        .iter()
        .any(|it| condition_matches(it, context))
        && policy
            .permissions
            .iter()
            .any(|it| condition_matches(it, context))
}

fn condition_matches(condition: &AccessMatch, context: &RbacContext<'_>) -> bool {
    match condition {
        AccessMatch::Any => true,
        AccessMatch::All(all) => all.iter().all(|it| condition_matches(it, context)),
        AccessMatch::OneOf(some) => some.iter().any(|it| condition_matches(it, context)),
        AccessMatch::Not(other) => !condition_matches(other, context),
        AccessMatch::Header(matcher) => match context.head {
            Some(head) => matches_header(matcher, head),
            None => matches_any(matcher, std::iter::empty()),
        },
        AccessMatch::Path(matcher) => context
            .head
            .is_some_and(|head| matches_string(matcher, head.path.path())),
        AccessMatch::PathTemplate(template) => context
            .head
            .is_some_and(|head| template.matches(head.path.path())),
        AccessMatch::DestinationAddress(range) => range.contains(context.destination.ip()),
        AccessMatch::DestinationPorts(first, end) => {
            (*first..*end).contains(&u32::from(context.destination.port()))
        }
        AccessMatch::ServerName(matcher) => {
            matches_string(matcher, context.server_name.unwrap_or_default())
        }
        AccessMatch::Authenticated(None) => context.tls,
        AccessMatch::Authenticated(Some(matcher)) => context
            .principal_names()
            .any(|name| matches_string(matcher, name)),
        AccessMatch::Metadata(matcher) => matcher.matches(context.metadata),
        AccessMatch::PeerAddress(range) => range.contains(context.peer),
        AccessMatch::ClientAddress(range) => range.contains(context.client),
    }
}
