//! Who may do what: the variable `authorizer`, and what is asked through it step by step.

use std::fmt::Debug;
use std::rc::Rc;

use trireme_formats::name;

use super::unfit;
use crate::expression::Call;
use crate::meter::{Fault, Meter};
use crate::value::{Answer, Value};

/// Who decides.
pub trait Authority: Debug {
    /// Whether it is allowed, and why.
    fn decide(&self, asked: &Asked) -> (bool, String);
}

/// What somebody wants to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Asked {
    /// Namespace and name of a service account, where it is not about who sent the request.
    pub account: Option<(String, String)>,
    /// Set for paths that are no resources; of the fields below only the verb counts then.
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

/// A question as far as it has been put.
#[derive(Clone, Debug)]
pub struct Question<'a> {
    authority: &'a dyn Authority,
    asked: Asked,
    stage: Stage,
}

#[derive(Clone, Debug)]
enum Stage {
    Begun,
    Path,
    Group,
    Resource,
    Decided { allowed: bool, reason: String },
}

impl<'a> Question<'a> {
    /// `authorizer`.
    pub fn begin(authority: &'a dyn Authority) -> Value<'a> {
        Question::put(authority, Asked::default(), Stage::Begun)
    }

    /// `authorizer.requestResource`: everything is said but the verb.
    pub fn about(authority: &'a dyn Authority, asked: Asked) -> Value<'a> {
        Question::put(authority, asked, Stage::Resource)
    }

    fn put(authority: &'a dyn Authority, asked: Asked, stage: Stage) -> Value<'a> {
        Value::Question(Rc::new(Question {
            authority,
            asked,
            stage,
        }))
    }

    pub fn type_name(&self) -> &'static str {
        match self.stage {
            Stage::Begun => "kubernetes.authorization.Authorizer",
            Stage::Path => "kubernetes.authorization.PathCheck",
            Stage::Group => "kubernetes.authorization.GroupCheck",
            Stage::Resource => "kubernetes.authorization.ResourceCheck",
            Stage::Decided { .. } => "kubernetes.authorization.Decision",
        }
    }
}

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> Answer<'a> {
    let Some((Value::Question(question), given)) = values.split_first() else {
        return unfit(call, &values);
    };
    let texts: Vec<&str> = given
        .iter()
        .map_while(|value| match value {
            Value::Text(text) => Some(&**text),
            _ => None,
        })
        .collect();
    let mut next = Question::clone(question);
    let asked = &mut next.asked;
    match (&question.stage, call.name.as_str(), texts.as_slice()) {
        (Stage::Begun, "serviceAccount", [namespace, account]) => {
            if !name::subdomain(account).is_empty() {
                return Err(Fault::error("Invalid service account name"));
            }
            if !name::label(namespace).is_empty() {
                return Err(Fault::error("Invalid service account namespace"));
            }
            asked.account = Some(((*namespace).to_owned(), (*account).to_owned()));
        }
        (Stage::Begun, "path", [path]) => {
            asked.path = Some(there(path, "path")?);
            next.stage = Stage::Path;
        }
        (Stage::Begun, "group", [group]) => {
            asked.group = (*group).to_owned();
            next.stage = Stage::Group;
        }
        (Stage::Group, "resource", [resource]) => {
            asked.resource = there(resource, "resource")?;
            next.stage = Stage::Resource;
        }
        (Stage::Resource, "subresource", [part]) => asked.subresource = (*part).to_owned(),
        (Stage::Resource, "namespace", [namespace]) => asked.namespace = (*namespace).to_owned(),
        (Stage::Resource, "name", [name]) => asked.name = (*name).to_owned(),
        (Stage::Resource, "fieldSelector", [text]) => asked.field_selector = (*text).to_owned(),
        (Stage::Resource, "labelSelector", [text]) => asked.label_selector = (*text).to_owned(),
        (Stage::Path | Stage::Resource, "check", [verb]) => {
            asked.verb = (*verb).to_owned();
            let (allowed, reason) = question.authority.decide(asked);
            next.stage = Stage::Decided { allowed, reason };
        }
        (Stage::Decided { allowed, .. }, "allowed", []) => return Ok(Value::Bool(*allowed)),
        (Stage::Decided { reason, .. }, "reason", []) => return Ok(Value::text(reason.as_str())),
        // A decision here never fails.
        (Stage::Decided { .. }, "errored", []) => return Ok(Value::Bool(false)),
        (Stage::Decided { .. }, "error", []) => return Ok(Value::text("")),
        _ => return unfit(call, &values),
    }
    Ok(Value::Question(Rc::new(next)))
}

fn there(text: &str, what: &str) -> Result<String, Fault> {
    match text.trim().is_empty() {
        true => Err(Fault::Error(format!("{what} must not be empty"))),
        false => Ok(text.to_owned()),
    }
}
