//! Who may do what.

use std::sync::Arc;

use super::ext_authz::Authorizer;
use super::listener::Cidr;
use super::matcher::{HeaderMatcher, Regex, StringMatcher};
use crate::metadata::MetadataMatcher;
use crate::rbac::Index;

/// What becomes of whoever a policy is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessAction {
    /// He may, and nobody else.
    Allow,
    /// He may not; everybody else may.
    Deny,
    /// He may, as everybody.
    Log,
}

/// Envoy's RBAC: policies with one action.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessRules {
    /// What they have in common.
    pub action: AccessAction,
    /// In the order of their names, in which they are looked at.
    pub(crate) policies: Vec<AccessPolicy>,
    pub(crate) index: Index,
}

impl AccessRules {
    /// Of policies in any order.
    #[must_use]
    pub fn new(action: AccessAction, mut policies: Vec<AccessPolicy>) -> AccessRules {
        policies.sort_by(|one, other| one.name.cmp(&other.name));
        AccessRules {
            action,
            index: Index::of(&policies),
            policies,
        }
    }

    /// In the order of their names.
    #[must_use]
    pub fn policies(&self) -> &[AccessPolicy] {
        &self.policies
    }
}

/// Rules that refuse nobody: what they would do is counted and noted (Envoy's shadow rules).
#[derive(Clone, Debug, PartialEq)]
pub struct ShadowRules {
    /// Begins its names in statistics and metadata.
    pub prefix: Arc<str>,
    /// What is tried.
    pub rules: AccessRules,
}

/// What a connection has to pass before it is served.
#[derive(Clone, Debug, PartialEq)]
pub enum NetworkAuthzFilter {
    /// Policies.
    Rules(Arc<AccessRules>),
    /// Policies on trial.
    Shadow(Arc<ShadowRules>),
    /// A service that is asked.
    Authorizer(Arc<Authorizer>),
}

/// One of them: for any of its principals who asks for any of its permissions.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessPolicy {
    /// Its name.
    pub name: Arc<str>,
    /// What is asked for.
    pub permissions: Vec<AccessMatch>,
    /// Who asks.
    pub principals: Vec<AccessMatch>,
}

/// What must be so of a request or a connection.
#[derive(Clone, Debug, PartialEq)]
pub enum AccessMatch {
    /// Nothing.
    Any,
    /// All of these.
    All(Vec<AccessMatch>),
    /// One of these.
    OneOf(Vec<AccessMatch>),
    /// Not this.
    Not(Box<AccessMatch>),
    /// A header.
    Header(HeaderMatcher),
    /// The path without its query.
    Path(StringMatcher),
    /// The same, by a template.
    PathTemplate(Regex),
    /// Where the connection was meant to go: its address,
    DestinationAddress(Cidr),
    /// and its port, from the first to the one before the last.
    DestinationPorts(u32, u32),
    /// The name that the client asked for by TLS.
    ServerName(StringMatcher),
    /// Somebody who speaks TLS, and who he is by his certificate.
    Authenticated(Option<StringMatcher>),
    /// The directly connected peer's address.
    PeerAddress(Cidr),
    /// The client's address, by `x-forwarded-for` where that is trusted.
    ClientAddress(Cidr),
    /// What an earlier filter found out, such as a token's claim.
    Metadata(MetadataMatcher),
}
