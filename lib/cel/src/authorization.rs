//! The values of the CEL authorizer library, and the interface through which the caller makes its decisions.

use std::fmt::Debug;
use std::rc::Rc;

use crate::value::Value;

/// Makes the authorization decisions for `authorizer` checks.
pub trait CelAuthorizer: Debug {
    fn decide(&self, attributes: &CheckAttributes) -> CheckDecision;
}

/// The result of an `authorizer` check.
#[derive(Clone, Debug)]
pub struct CheckDecision {
    pub allowed: bool,
    pub reason: String,
    /// The failure of an authorizer, such as an unreachable webhook.
    pub error: Option<String>,
}

/// Attributes of the request to authorize.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckAttributes {
    /// Namespace and name of the service account to check. If unset, the check applies to the requesting user.
    pub account: Option<(String, String)>,
    /// The URL path of a non-resource request, such as `/healthz`. If it is set, the check uses only the path and the
    /// verb, and ignores the resource attributes.
    pub path: Option<String>,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub field_selector: String,
    pub label_selector: String,
    pub verb: String,
}

/// The CEL value that each step of a call chain such as `authorizer.group('').resource('pods').check('get')` returns.
/// It holds the attributes so far, or the final decision.
#[derive(Clone, Debug)]
pub struct AuthzCheck<'a> {
    pub(crate) authorizer: &'a dyn CelAuthorizer,
    pub(crate) attributes: CheckAttributes,
    pub(crate) stage: Stage,
}

/// The position of an [`AuthzCheck`] in its call chain, which determines its CEL type and its methods.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    Authorizer,
    Path,
    Group,
    Resource,
    Decided(CheckDecision),
}

impl<'a> AuthzCheck<'a> {
    /// Returns the value of the `authorizer` variable.
    pub fn root(authorizer: &'a dyn CelAuthorizer) -> Value<'a> {
        AuthzCheck::new_value(authorizer, CheckAttributes::default(), Stage::Authorizer)
    }

    /// Returns the value of `authorizer.requestResource`: a resource check with all attributes set except the verb.
    pub fn for_resource(
        authorizer: &'a dyn CelAuthorizer,
        attributes: CheckAttributes,
    ) -> Value<'a> {
        AuthzCheck::new_value(authorizer, attributes, Stage::Resource)
    }

    fn new_value(
        authorizer: &'a dyn CelAuthorizer,
        attributes: CheckAttributes,
        stage: Stage,
    ) -> Value<'a> {
        Value::AuthzCheck(Rc::new(AuthzCheck {
            authorizer,
            attributes,
            stage,
        }))
    }

    pub fn type_name(&self) -> &'static str {
        match self.stage {
            Stage::Authorizer => "kubernetes.authorization.Authorizer",
            Stage::Path => "kubernetes.authorization.PathCheck",
            Stage::Group => "kubernetes.authorization.GroupCheck",
            Stage::Resource => "kubernetes.authorization.ResourceCheck",
            Stage::Decided(_) => "kubernetes.authorization.Decision",
        }
    }
}
