//! The Kubernetes CEL authorizer library: the `authorizer` variable and its builder-style authorization checks.

use std::rc::Rc;

use trireme_formats::name;

use super::no_such_overload;
use crate::authorization::{AuthzCheck, Stage};
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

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
            next.stage = Stage::Decided(check.authorizer.decide(attributes));
        }
        (Stage::Decided(decision), "allowed", []) => return Ok(Value::Bool(decision.allowed)),
        (Stage::Decided(decision), "reason", []) => {
            return Ok(Value::text(decision.reason.as_str()));
        }
        (Stage::Decided(decision), "errored", []) => {
            return Ok(Value::Bool(decision.error.is_some()));
        }
        (Stage::Decided(decision), "error", []) => {
            return Ok(Value::text(decision.error.as_deref().unwrap_or_default()));
        }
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
