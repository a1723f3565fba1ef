//! Whether somebody may do what he asks for: Envoy's RBAC, with its words for refusals.

mod index;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub(crate) use index::Index;

use crate::config::{AccessAction, AccessMatch, AccessPolicy, AccessRules, Trial};
use crate::exchange::PeerCertificate;
use crate::head::RequestHead;
use crate::metadata::Metadata;
use crate::route::{matches_any, matches_header, matches_string};

/// Under which name trials of requests write metadata,
pub const OF_REQUESTS: &str = "envoy.filters.http.rbac";
/// and those of connections.
pub const OF_CONNECTIONS: &str = "envoy.filters.network.rbac";

/// Whoever asks, and what for.
#[derive(Clone, Copy, Debug)]
pub struct Asking<'a> {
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

impl Asking<'_> {
    /// All that his certificate calls him.
    fn names(&self) -> impl Iterator<Item = &str> {
        let all = self.certificate.into_iter().flat_map(|shown| {
            shown
                .uris
                .iter()
                .chain(&shown.dns_names)
                .chain([&shown.subject])
        });
        all.map(|name| &**name)
    }
}

/// What was decided about somebody, for statistics and the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Whether policies let him pass.
    Rules(bool),
    /// The policy of this name wants him noted.
    Audited(Arc<str>),
    /// What policies on trial would have done.
    Tried(Tried),
    /// Whether his tokens, or their absence, let him pass.
    Tokens(bool),
}

/// What came of a [`Trial`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tried {
    /// The trial's.
    pub prefix: Arc<str>,
    /// Whether he would have been refused.
    pub denied: bool,
    /// The first policy that is for him.
    pub policy: Option<Arc<str>>,
}

impl Tried {
    /// Envoy's word for it.
    #[must_use]
    pub fn result(&self) -> &'static str {
        if self.denied { "denied" } else { "allowed" }
    }

    /// Writes it where later filters look: by this Istio chooses whom an authorizer is asked about.
    pub fn note(&self, filter: &'static str, metadata: &mut Metadata) {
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
fn decide<'a>(rules: &'a AccessRules, asking: &Asking<'_>) -> (bool, Option<&'a Arc<str>>) {
    let found = rules
        .index
        .first(asking, |at| is_for(&rules.policies[at], asking));
    let refused = match rules.action {
        AccessAction::Allow => found.is_none(),
        AccessAction::Deny => found.is_some(),
        AccessAction::Log => false,
    };
    (refused, found.map(|at| &rules.policies[at].name))
}

/// The verdict, and why he may not, in Envoy's words.
#[must_use]
pub fn judge(rules: &AccessRules, asking: &Asking<'_>) -> (Verdict, Option<String>) {
    match decide(rules, asking) {
        (true, policy) => {
            let name = policy
                .map_or("none", |name| &**name)
                .replace(char::is_whitespace, "_");
            (
                Verdict::Rules(false),
                Some(format!("rbac_access_denied_matched_policy[{name}]")),
            )
        }
        (false, Some(policy)) if rules.action == AccessAction::Log => {
            (Verdict::Audited(policy.clone()), None)
        }
        (false, _) => (Verdict::Rules(true), None),
    }
}

/// Why he may not; none if he may.
#[must_use]
pub fn refusal(rules: &AccessRules, asking: &Asking<'_>) -> Option<String> {
    judge(rules, asking).1
}

/// What rules would do with him.
#[must_use]
pub fn try_out(trial: &Trial, asking: &Asking<'_>) -> Tried {
    let (denied, policy) = decide(&trial.rules, asking);
    Tried {
        prefix: trial.prefix.clone(),
        denied,
        policy: policy.cloned(),
    }
}

fn is_for(policy: &AccessPolicy, asking: &Asking<'_>) -> bool {
    policy.principals.iter().any(|it| holds(it, asking))
        && policy.permissions.iter().any(|it| holds(it, asking))
}

fn holds(wanted: &AccessMatch, asking: &Asking<'_>) -> bool {
    match wanted {
        AccessMatch::Any => true,
        AccessMatch::All(all) => all.iter().all(|it| holds(it, asking)),
        AccessMatch::OneOf(some) => some.iter().any(|it| holds(it, asking)),
        AccessMatch::Not(other) => !holds(other, asking),
        AccessMatch::Header(matcher) => match asking.head {
            Some(head) => matches_header(matcher, head),
            None => matches_any(matcher, std::iter::empty()),
        },
        AccessMatch::Path(matcher) => asking
            .head
            .is_some_and(|head| matches_string(matcher, head.path.path())),
        AccessMatch::PathTemplate(template) => asking
            .head
            .is_some_and(|head| template.matches(head.path.path())),
        AccessMatch::DestinationAddress(range) => range.contains(asking.destination.ip()),
        AccessMatch::DestinationPorts(first, end) => {
            (*first..*end).contains(&u32::from(asking.destination.port()))
        }
        AccessMatch::ServerName(matcher) => {
            matches_string(matcher, asking.server_name.unwrap_or_default())
        }
        AccessMatch::Authenticated(None) => asking.tls,
        AccessMatch::Authenticated(Some(matcher)) => {
            asking.names().any(|name| matches_string(matcher, name))
        }
        AccessMatch::Metadata(matcher) => matcher.matches(asking.metadata),
        AccessMatch::PeerAddress(range) => range.contains(asking.peer),
        AccessMatch::ClientAddress(range) => range.contains(asking.client),
    }
}
