//! The audit event of one request. The event is written to the audit log at each request stage that the audit policy
//! selects, such as `ResponseComplete`.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use trireme_model::meta;
use trireme_rules::audit::{Level, Request, RequestAuditConfig, Stage, Subject};

use super::annotations::Annotations;
use super::{Audit, Auditor};
use crate::auth::authorize::DecisionSlot;
use crate::request::identity::Identity;
use crate::request::route::RequestInfo;

const DECISION: &str = "authorization.k8s.io/decision";
const REASON: &str = "authorization.k8s.io/reason";

/// The origin of a request, as recorded in its audit event: the audit ID, the user, the URI and the client.
pub(crate) struct Origin<'a> {
    pub id: &'a str,
    pub user: &'a Identity,
    /// The impersonated user, if any.
    pub impersonated: Option<&'a Identity>,
    pub uri: &'a str,
    pub agent: &'a str,
    pub sources: Vec<String>,
}

/// An audit event under construction.
pub(crate) struct Entry {
    audit: Arc<Audit>,
    config: RequestAuditConfig,
    event: Map<String, Value>,
    /// The decision of a configured authorizer chain, which is known only after the event has begun.
    decision: Option<Box<DecisionSlot>>,
    is_complete: bool,
}

fn user(identity: &Identity) -> Value {
    let mut user = json!({ "username": identity.user, "groups": identity.groups });
    if !identity.uid.is_empty() {
        user["uid"] = identity.uid.as_str().into();
    }
    if !identity.extra.is_empty() {
        user["extra"] = json!(identity.extra);
    }
    user
}

/// Builds an object from the non-empty fields, like Kubernetes' `omitempty`.
fn omit_empty(fields: &[(&str, &str)]) -> Value {
    let filled = fields.iter().filter(|(_, value)| !value.is_empty());
    let filled = filled.map(|(name, value)| ((*name).to_owned(), Value::from(*value)));
    Value::Object(filled.collect())
}

fn without_managed_fields(object: &mut Value) {
    for list in ["", "items"] {
        let objects = match list {
            "" => std::slice::from_mut(&mut *object),
            list => match object.get_mut(list).and_then(Value::as_array_mut) {
                Some(items) => items.as_mut_slice(),
                None => continue,
            },
        };
        for object in objects {
            if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                metadata.remove("managedFields");
            }
        }
    }
}

impl Entry {
    /// Starts an audit event. Returns `None` if the policy excludes the request.
    pub fn begin(auditor: &Auditor, origin: &Origin<'_>, info: &RequestInfo<'_>) -> Option<Entry> {
        let audit = auditor.audit()?;
        let verb = info.verb;
        let subject = match info.resource {
            "" => Subject::Path(info.path),
            resource => Subject::Resource {
                group: info.group,
                resource,
                subresource: info.subresource,
                namespace: info.namespace,
                name: info.name,
            },
        };

        let config = audit.policy().config_for(&Request {
            user: &origin.user.user,
            groups: &origin.user.groups,
            verb,
            subject,
        })?;
        let received = meta::micro_timestamp(Timestamp::now());
        let mut event = Map::new();
        let mut set = |field: &str, value: Value| event.insert(field.to_owned(), value);
        set("kind", "Event".into());
        set("apiVersion", "audit.k8s.io/v1".into());
        set("level", config.level.name().into());
        set("auditID", origin.id.into());
        set("requestURI", origin.uri.into());
        set("verb", verb.into());
        set("user", user(origin.user));
        if let Some(impersonated) = origin.impersonated {
            set("impersonatedUser", user(impersonated));
        }
        if !origin.sources.is_empty() {
            set("sourceIPs", origin.sources.clone().into());
        }
        if !origin.agent.is_empty() {
            set("userAgent", origin.agent.into());
        }

        if !info.resource.is_empty() {
            let object = omit_empty(&[
                ("resource", info.resource),
                ("namespace", info.namespace),
                ("name", info.name),
                ("apiGroup", info.group),
                ("apiVersion", info.version),
                ("subresource", info.subresource),
            ]);
            set("objectRef", object);
        }

        set("requestReceivedTimestamp", received.clone().into());
        let mut entry = Entry {
            audit: audit.clone(),
            config,
            event,
            decision: DecisionSlot::of(&info.attributes()),
            is_complete: false,
        };
        entry.write(Stage::RequestReceived, received);
        entry.authorize(auditor, origin, info);
        Some(entry)
    }

    /// If the authorizer allows the request without a webhook, records its decision and reason as audit annotations. A
    /// denial is not recorded here, but is derived later from the response code. That way, the audit event also
    /// reflects denials by later checks, such as the checks on requests from nodes.
    fn authorize(&mut self, auditor: &Auditor, origin: &Origin<'_>, info: &RequestInfo<'_>) {
        let identity = origin.impersonated.unwrap_or(origin.user);
        let decision = auditor
            .authorizer
            .try_decide(identity, &info.attributes(), &|_| None);
        if let Ok(decision) = decision
            && decision.allowed
        {
            let allowed = json!({ DECISION: "allow", REASON: decision.reason });
            self.event.insert("annotations".to_owned(), allowed);
        }
    }

    /// Records the decision of a configured authorizer chain, if it has made one.
    fn record_chain_decision(&mut self) {
        let Some(decision) = self.decision.as_ref().and_then(|slot| slot.get()) else {
            return;
        };
        let annotations = meta::map_mut(self.event.entry("annotations").or_insert(json!({})));
        if decision.error.is_some() {
            annotations.remove(DECISION);
            annotations.insert(REASON.to_owned(), "internal error".into());
        } else {
            let verdict = if decision.allowed { "allow" } else { "forbid" };
            annotations.insert(DECISION.to_owned(), verdict.into());
            annotations.insert(REASON.to_owned(), decision.reason.into());
        }
    }

    /// Records the verb that allowed constrained impersonation.
    pub fn record_impersonation_constraint(&mut self, constraint: &str) {
        let metadata = json!({ "impersonationConstraint": constraint });
        self.event
            .insert("authenticationMetadata".to_owned(), metadata);
    }

    /// Adds the audit annotations that admission produced. If no authorization decision is recorded yet, records
    /// `allow`, because only authorized requests reach admission.
    pub fn annotate(&mut self, annotations: Annotations) {
        for (name, value) in annotations {
            let all = self
                .event
                .entry("annotations")
                .or_insert_with(|| json!({ DECISION: "allow", REASON: "" }));
            meta::map_mut(all)
                .entry(name)
                .or_insert(Value::String(value));
        }
    }

    /// Marks the event as truncated if the policy records response bodies. A streamed list is too large to record.
    pub fn omit_streamed_list(&mut self) {
        if self.records_response() {
            let truncated = ("audit.k8s.io/truncated".to_owned(), "true".to_owned());
            self.annotate(Annotations::from([truncated]));
        }
    }

    /// Records the request body, and fills in the event's `objectRef` from the object in the body.
    pub fn record_request(&mut self, object: &Value) {
        if let Some(Value::Object(object_ref)) = self.event.get_mut("objectRef") {
            let found = [
                ("namespace", meta::namespace(object)),
                ("name", meta::name(object)),
                ("uid", meta::uid(object)),
                ("resourceVersion", meta::resource_version(object)),
            ];
            for (field, value) in found {
                if !value.is_empty() && !object_ref.contains_key(field) {
                    object_ref.insert(field.to_owned(), value.into());
                }
            }
        }
        if self.config.level >= Level::Request {
            self.record_object("requestObject", object.clone());
        }
    }

    fn record_object(&mut self, field: &str, mut object: Value) {
        if self.config.omit_managed_fields {
            without_managed_fields(&mut object);
        }
        self.event.insert(field.to_owned(), object);
    }

    pub fn records_response(&self) -> bool {
        self.config.level == Level::RequestResponse
    }

    /// Writes the `ResponseStarted` stage of a long-running request.
    pub fn started(&mut self, code: u16) {
        self.record_response(code, None);
        self.write(
            Stage::ResponseStarted,
            meta::micro_timestamp(Timestamp::now()),
        );
    }

    /// Writes the `ResponseComplete` stage. `response` is the decoded body, if it was read.
    pub fn complete(mut self, code: u16, response: Option<Value>) {
        self.record_response(code, response);
        self.write_final_stage(Stage::ResponseComplete);
    }

    fn write_final_stage(&mut self, stage: Stage) {
        self.is_complete = true;
        self.write(stage, meta::micro_timestamp(Timestamp::now()));
    }

    fn record_response(&mut self, code: u16, response: Option<Value>) {
        let mut status = json!({ "metadata": {}, "code": code });
        if let Some(response) = &response
            && response["kind"] == "Status"
        {
            for field in ["status", "message", "reason", "details"] {
                if let Some(value) = response.get(field) {
                    status[field] = value.clone();
                }
            }
        }
        self.event.insert("responseStatus".to_owned(), status);
        if let Some(response) = response.filter(|_| self.records_response()) {
            self.record_object("responseObject", response);
        }
        self.record_chain_decision();
        if !self.event.contains_key("annotations") && code != 401 {
            let decision = if code == 403 { "forbid" } else { "allow" };
            let decided = json!({ DECISION: decision, REASON: "" });
            self.event.insert("annotations".to_owned(), decided);
        }
    }

    fn write(&mut self, stage: Stage, at: String) {
        if !self.config.logs_stage(stage) {
            return;
        }
        self.event.insert("stage".to_owned(), stage.name().into());
        self.event.insert("stageTimestamp".to_owned(), at.into());
        // Serializing a JSON map cannot fail.
        if let Ok(mut line) = serde_json::to_vec(&self.event) {
            line.push(b'\n');
            self.audit.write(line);
        }
    }
}

/// Writes the final audit event of a request whose client disconnected before the response was sent. Such a request may
/// still have taken effect. The status messages match those of Kubernetes.
impl Drop for Entry {
    fn drop(&mut self) {
        if self.is_complete {
            return;
        }
        let (code, status, message, stage) = match std::thread::panicking() {
            true => (500, "Failure", "APIServer panic'd", Stage::Panic),
            false => (
                200,
                "Success",
                "Connection closed early",
                Stage::ResponseComplete,
            ),
        };
        let status = json!({ "kind": "Status", "status": status, "message": message });
        self.record_response(code, Some(status));
        self.write_final_stage(stage);
    }
}

/// A guard held by a streaming response. Completes the audit event when dropped.
pub(crate) struct CompletionGuard {
    entry: Option<Entry>,
    code: u16,
}

impl CompletionGuard {
    pub fn new(entry: Entry, code: u16) -> CompletionGuard {
        CompletionGuard {
            entry: Some(entry),
            code,
        }
    }

    /// Returns its argument unchanged. Calling this method in a `move` closure makes the closure own the guard, so that
    /// the guard lives as long as the closure.
    pub fn pass<T>(&self, part: T) -> T {
        part
    }
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            entry.complete(self.code, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managed_fields_are_left_out_of_objects_and_lists() {
        let one = json!({"metadata": {"name": "a", "managedFields": []}});
        let mut list =
            json!({"metadata": {"managedFields": []}, "items": [one, {"metadata": 1}, 2]});
        without_managed_fields(&mut list);
        let expected =
            json!({"metadata": {}, "items": [{"metadata": {"name": "a"}}, {"metadata": 1}, 2]});
        assert_eq!(list, expected);
    }

    #[test]
    fn empty_fields_are_omitted() {
        assert_eq!(omit_empty(&[("a", "1"), ("b", "")]), json!({"a": "1"}));
    }
}
