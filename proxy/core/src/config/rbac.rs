//! RBAC configuration: policies, permissions and principals.

use std::sync::Arc;

use trireme_cidr::Cidr;

use super::ext_authz::Authorizer;
use super::matcher::{HeaderMatcher, Regex, StringMatcher};
use super::metadata_matcher::MetadataMatcher;
use super::rbac_index::Index;

/// The action for requests that match a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessAction {
    /// Allows matching requests and denies all others.
    Allow,
    /// Denies matching requests and allows all others.
    Deny,
    /// Allows all requests and marks the matching ones for audit logging.
    Log,
}

/// Envoy's RBAC rules: a set of policies with one action.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessRules {
    /// The action that applies to all policies.
    pub action: AccessAction,
    /// The policies, sorted by name, which is their evaluation order.
    pub(crate) policies: Vec<AccessPolicy>,
    pub(crate) index: Index,
}

impl AccessRules {
    /// Creates rules from policies in any order.
    #[must_use]
    pub fn new(action: AccessAction, mut policies: Vec<AccessPolicy>) -> AccessRules {
        policies.sort_by(|one, other| one.name.cmp(&other.name));
        AccessRules {
            action,
            index: Index::of(&policies),
            policies,
        }
    }

    /// Returns the policies, sorted by name.
    #[must_use]
    pub fn policies(&self) -> &[AccessPolicy] {
        &self.policies
    }
}

/// Envoy's RBAC shadow rules. Their result is recorded in statistics and dynamic metadata, but is not enforced.
#[derive(Clone, Debug, PartialEq)]
pub struct ShadowRules {
    /// Prefix for the statistic names and metadata keys.
    pub prefix: Arc<str>,
    /// The rules to evaluate.
    pub rules: AccessRules,
}

/// A network filter that authorizes a connection before it is proxied.
#[derive(Clone, Debug, PartialEq)]
pub enum NetworkAuthzFilter {
    /// Enforced RBAC rules.
    Rules(Arc<AccessRules>),
    /// RBAC shadow rules.
    Shadow(Arc<ShadowRules>),
    /// An external authorization service (`ext_authz`).
    Authorizer(Arc<Authorizer>),
}

/// An RBAC policy. The policy matches a request if at least one principal and at least one permission match.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessPolicy {
    /// The policy name.
    pub name: Arc<str>,
    /// Conditions on the requested operation.
    pub permissions: Vec<AccessMatch>,
    /// Conditions on the client.
    pub principals: Vec<AccessMatch>,
}

/// A condition on a request or connection.
#[derive(Clone, Debug, PartialEq)]
pub enum AccessMatch {
    /// Always matches.
    Any,
    /// Matches if all conditions match.
    All(Vec<AccessMatch>),
    /// Matches if any condition matches.
    OneOf(Vec<AccessMatch>),
    /// Matches if the condition does not match.
    Not(Box<AccessMatch>),
    /// Matches a request header.
    Header(HeaderMatcher),
    /// Matches the path without its query string.
    Path(StringMatcher),
    /// Matches the path without its query string against a URI template.
    PathTemplate(Regex),
    /// Matches the original destination IP address.
    DestinationAddress(Cidr),
    /// Matches an original destination port in the half-open range `[start, end)`.
    DestinationPorts(u32, u32),
    /// Matches the TLS SNI.
    ServerName(StringMatcher),
    /// Matches a principal name in the client certificate. If the matcher is `None`, matches any TLS connection.
    Authenticated(Option<StringMatcher>),
    /// Matches the IP address of the directly connected peer.
    PeerAddress(Cidr),
    /// Matches the IP address of the original client, taken from `x-forwarded-for` if that header is trusted.
    ClientAddress(Cidr),
    /// Matches dynamic metadata from an earlier filter, such as a JWT claim.
    Metadata(MetadataMatcher),
}
