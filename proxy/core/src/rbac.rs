//! RBAC policy evaluation, compatible with Envoy's `rbac` filters, including their response code details.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;

use crate::config::rbac_index::{Attribute, NAMESPACE};
use crate::config::{
    AccessAction, AccessMatch, AccessPolicy, AccessRules, ShadowRules, matches_any, matches_header,
    matches_string,
};
use crate::head::RequestHead;
use crate::metadata::Metadata;
use crate::peer_certificate::PeerCertificate;

/// Dynamic metadata namespace to which the HTTP RBAC filter writes the results of shadow rules, which are evaluated but
/// not enforced.
pub const HTTP_FILTER_NAME: &str = "envoy.filters.http.rbac";
/// Dynamic metadata namespace to which the network RBAC filter writes the results of shadow rules, which are evaluated
/// but not enforced.
pub const NETWORK_FILTER_NAME: &str = "envoy.filters.network.rbac";

/// Attributes of the request or connection to authorize.
#[derive(Clone, Copy, Debug)]
pub struct RbacContext<'a> {
    /// The request head, or `None` for a TCP connection.
    pub head: Option<&'a RequestHead>,
    /// IP address of the directly connected peer.
    pub peer: IpAddr,
    /// IP address of the original client, taken from `x-forwarded-for` if that header is trusted.
    pub client: IpAddr,
    /// Original destination of the connection.
    pub destination: SocketAddr,
    /// The SNI that the client sent.
    pub server_name: Option<&'a str>,
    /// True if this proxy terminates TLS for the connection.
    pub tls: bool,
    /// The verified client certificate.
    pub certificate: Option<&'a PeerCertificate>,
    /// Dynamic metadata set by earlier filters.
    pub metadata: &'a Metadata,
}

impl RbacContext<'_> {
    /// Returns the principal names in the client certificate: URI SANs, DNS SANs and the subject.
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

    /// Calls `each` with every value of an attribute by which policies are indexed.
    fn for_each_value(&self, attribute: &Attribute, each: &mut dyn FnMut(&str)) {
        match (attribute, self.head) {
            (Attribute::Path | Attribute::Header(_), None) => {}
            (Attribute::Path, Some(head)) => each(head.path.path()),
            (Attribute::Header(name), Some(head)) => match head.pseudo(name) {
                Some(value) => each(value),
                None => {
                    for value in head.headers.get_all(&**name) {
                        each(&String::from_utf8_lossy(value.as_bytes()));
                    }
                }
            },
            (Attribute::Principal, _) => self.principal_names().for_each(each),
            (Attribute::Namespace, _) => {
                for name in self.principal_names() {
                    for (at, _) in name.match_indices(NAMESPACE) {
                        each(&name[at + NAMESPACE.len()..]);
                    }
                }
            }
            (Attribute::Metadata(filter, path), _) => {
                if let Some(value) = self.metadata.get(filter, path) {
                    for_each_string(value, each);
                }
            }
        }
    }
}

fn for_each_string(value: &Value, each: &mut dyn FnMut(&str)) {
    match value {
        Value::String(text) => each(text),
        Value::Array(list) => list.iter().for_each(|value| for_each_string(value, each)),
        _ => {}
    }
}

/// The decision of an authentication or authorization filter, for statistics and the access log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Whether the RBAC policies allowed the request.
    Rbac(bool),
    /// The named audit policy (action `LOG`) matched.
    Audited(Arc<str>),
    /// The result of the RBAC shadow rules, which are evaluated but not enforced.
    Shadow(ShadowResult),
    /// Whether JWT authentication allowed the request.
    Jwt(bool),
}

/// The result of evaluating [`ShadowRules`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShadowResult {
    /// The prefix of the statistics and metadata keys under which this dry-run (shadow) RBAC result is recorded.
    pub prefix: Arc<str>,
    /// True if the rules would have denied the request.
    pub denied: bool,
    /// Name of the first matching policy.
    pub policy: Option<Arc<str>>,
}

impl ShadowResult {
    /// Returns the value of Envoy's `shadow_engine_result`.
    #[must_use]
    pub fn result(&self) -> &'static str {
        if self.denied { "denied" } else { "allowed" }
    }

    /// Writes the result to dynamic metadata for later filters. Istio uses this metadata to select the requests that
    /// are sent to an ext_authz provider.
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

/// Returns whether the request is denied, and the name of the first matching policy.
fn decide<'a>(rules: &'a AccessRules, context: &RbacContext<'_>) -> (bool, Option<&'a Arc<str>>) {
    let found = rules.index.first_match(
        |attribute, each| context.for_each_value(attribute, each),
        |at| policy_matches(&rules.policies[at], context),
    );
    let denied = match rules.action {
        AccessAction::Allow => found.is_none(),
        AccessAction::Deny => found.is_some(),
        AccessAction::Log => false,
    };
    (denied, found.map(|at| &rules.policies[at].name))
}

/// Evaluates RBAC rules for a request or connection. Returns the verdict. For a denial, also returns the text of
/// Envoy's `RESPONSE_CODE_DETAILS` access log field.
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

/// Returns the response code details if the rules deny the request, or `None` if they allow it.
#[must_use]
pub fn denial_details(rules: &AccessRules, context: &RbacContext<'_>) -> Option<String> {
    evaluate(rules, context).1
}

/// Evaluates shadow rules, which are not enforced.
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
        .any(|principal| condition_matches(principal, context))
        && policy
            .permissions
            .iter()
            .any(|permission| condition_matches(permission, context))
}

fn condition_matches(condition: &AccessMatch, context: &RbacContext<'_>) -> bool {
    match condition {
        AccessMatch::Any => true,
        AccessMatch::All(all) => all.iter().all(|inner| condition_matches(inner, context)),
        AccessMatch::OneOf(conditions) => conditions
            .iter()
            .any(|inner| condition_matches(inner, context)),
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
        // A dual-stack load balancer may report an IPv4 client with an IPv4-mapped address.
        AccessMatch::PeerAddress(range) => range.contains(context.peer.to_canonical()),
        AccessMatch::ClientAddress(range) => range.contains(context.client.to_canonical()),
    }
}
