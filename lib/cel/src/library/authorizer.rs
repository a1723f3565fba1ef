//! The Kubernetes CEL authorizer library: the `authorizer` variable and its builder-style authorization checks.

use std::fmt::Debug;
use std::rc::Rc;

use trireme_formats::name;

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

/// Makes the authorization decisions for `authorizer` checks.
pub trait CelAuthorizer: Debug {
    /// Returns whether the request is allowed, and the reason.
    fn decide(&self, attributes: &CheckAttributes) -> (bool, String);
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
    authorizer: &'a dyn CelAuthorizer,
    attributes: CheckAttributes,
    stage: Stage,
}

#[derive(Clone, Debug)]
enum Stage {
    Authorizer,
    Path,
    Group,
    Resource,
    Decided { allowed: bool, reason: String },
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
            Stage::Decided { .. } => "kubernetes.authorization.Decision",
        }
    }
}

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let Some((Value::AuthzCheck(check), arguments)) = values.split_first() else {
        return no_such_overload(call, &values);
    };
    let texts: Vec<&str> = arguments
        .iter()
        .map_while(|value| match value {
            Value::String(text) => Some(&**text),
            _ => None,
        })
        .collect();
    let mut next = AuthzCheck::clone(check);
    let attributes = &mut next.attributes;
    match (&check.stage, call.name.as_str(), texts.as_slice()) {
        (Stage::Authorizer, "serviceAccount", [namespace, account]) => {
            if !name::subdomain(account).is_empty() {
                return Err(EvalError::error("Invalid service account name"));
            }
            if !name::label(namespace).is_empty() {
                return Err(EvalError::error("Invalid service account namespace"));
            }
            attributes.account = Some(((*namespace).to_owned(), (*account).to_owned()));
        }
        (Stage::Authorizer, "path", [path]) => {
            attributes.path = Some(require_non_empty(path, "path")?);
            next.stage = Stage::Path;
        }
        (Stage::Authorizer, "group", [group]) => {
            attributes.group = (*group).to_owned();
            next.stage = Stage::Group;
        }
        (Stage::Group, "resource", [resource]) => {
            attributes.resource = require_non_empty(resource, "resource")?;
            next.stage = Stage::Resource;
        }
        (Stage::Resource, "subresource", [part]) => attributes.subresource = (*part).to_owned(),
        (Stage::Resource, "namespace", [namespace]) => {
            attributes.namespace = (*namespace).to_owned()
        }
        (Stage::Resource, "name", [name]) => attributes.name = (*name).to_owned(),
        (Stage::Resource, "fieldSelector", [text]) => {
            attributes.field_selector = (*text).to_owned()
        }
        (Stage::Resource, "labelSelector", [text]) => {
            attributes.label_selector = (*text).to_owned()
        }
        (Stage::Path | Stage::Resource, "check", [verb]) => {
            attributes.verb = (*verb).to_owned();
            let (allowed, reason) = check.authorizer.decide(attributes);
            next.stage = Stage::Decided { allowed, reason };
        }
        (Stage::Decided { allowed, .. }, "allowed", []) => return Ok(Value::Bool(*allowed)),
        (Stage::Decided { reason, .. }, "reason", []) => return Ok(Value::text(reason.as_str())),
        // `CelAuthorizer::decide` cannot fail, so a decision's `errored()` is always false and its `error()` is always
        // empty.
        (Stage::Decided { .. }, "errored", []) => return Ok(Value::Bool(false)),
        (Stage::Decided { .. }, "error", []) => return Ok(Value::text("")),
        _ => return no_such_overload(call, &values),
    }
    Ok(Value::AuthzCheck(Rc::new(next)))
}

fn require_non_empty(text: &str, field: &str) -> Result<String, EvalError> {
    match text.trim().is_empty() {
        true => Err(EvalError::Error(format!("{field} must not be empty"))),
        false => Ok(text.to_owned()),
    }
}
