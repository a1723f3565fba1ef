//! Asks one webhook about one write.

use std::sync::Mutex;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_model::admission::{Conditions, Constraints, Data, Match, fails};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{meta, patch};

use super::admission_request::{Subject, called, wanted};
use super::cel_authorizer::Permissions;
use super::exemptions;
use crate::admission::review::{Remarks, Review};
use crate::egress::webhook;

const REVIEW: &str = "AdmissionReview";
/// Where a configuration does not say how long to wait: only one that was restored from elsewhere.
const DEFAULT_SECONDS: u64 = 10;

/// An entry of a webhook configuration.
pub(super) struct Webhook {
    pub name: String,
    pub constraints: Constraints,
    /// Whether it wants to see what others have changed after it.
    pub again: bool,
    conditions: Conditions,
    client: Value,
    fails: bool,
    /// Whether it does nothing when it is asked for a dry run.
    dry: bool,
    limit: Duration,
    /// Of the AdmissionReview that it reads.
    version: &'static str,
    health: Mutex<Health>,
}

/// How it has answered last.
#[derive(Default)]
struct Health {
    fails: bool,
    /// When it was last waited for in vain.
    hung: Option<Instant>,
}

/// What a webhook has said.
pub(super) struct Answer {
    pub remarks: Remarks,
    /// What it makes of the object as it was shown, if anything, or why it refuses.
    pub verdict: Result<Option<Value>, Status>,
}

impl Webhook {
    pub fn read(webhook: &Value) -> Webhook {
        let text = |field: &str| webhook[field].as_str().unwrap_or_default();
        let versions = webhook["admissionReviewVersions"].as_array();
        let known = versions
            .into_iter()
            .flatten()
            .find_map(|version| match version.as_str() {
                Some("v1") => Some("v1"),
                Some("v1beta1") => Some("v1beta1"),
                _ => None,
            });
        let seconds = webhook["timeoutSeconds"].as_u64();
        Webhook {
            name: text("name").to_owned(),
            constraints: Constraints::of_webhook(webhook),
            again: text("reinvocationPolicy") == "IfNeeded",
            conditions: Conditions::of_webhook(&webhook["matchConditions"]),
            client: webhook["clientConfig"].clone(),
            fails: fails(webhook),
            dry: ["None", "NoneOnDryRun"].contains(&text("sideEffects")),
            limit: Duration::from_secs(seconds.unwrap_or(DEFAULT_SECONDS)),
            version: known.unwrap_or("v1"),
            health: Mutex::default(),
        }
    }

    /// Asks about a write, if it is one that the webhook is for. `changes` says whether it may change the object; what it
    /// makes of it is in the form of the subject, which comes with the answer.
    pub async fn ask(
        &self,
        review: &Review<'_>,
        kinds: &[Kind],
        namespace: Option<&Value>,
        changes: bool,
    ) -> Result<Option<(Subject, Answer)>, Status> {
        let target = &review.write.target.kind;
        let forbidden = |why: String| Status::forbidden(target, called(review), &why);
        let seen = wanted(&self.constraints, review, kinds, namespace).map_err(Status::internal)?;
        let Some(kind) = seen else {
            return Ok(None);
        };
        let subject = Subject::of(review, kind).await?;
        match self.conditions(review, &subject) {
            Match::Yes => {}
            Match::Fault(why) if self.fails && !exemptions::is_report(review) => {
                return Err(forbidden(why));
            }
            Match::No | Match::Fault(_) => return Ok(None),
        }
        if review.dry_run() && !self.dry {
            let why = format!("admission webhook {:?} does not support dry run", self.name);
            return Err(Status::bad_request(why));
        }
        let answer = match self.call(review, &subject, changes).await {
            Ok(answer) => answer,
            Err(why) => return self.unanswered(review, why).map(|()| None),
        };
        let answer = self.read_answer(answer, &subject);
        Ok(Some((subject, answer)))
    }

    fn conditions(&self, review: &Review<'_>, subject: &Subject) -> Match {
        if self.conditions.is_empty() {
            return Match::Yes;
        }
        self.conditions.ask(&Data {
            object: &subject.object,
            old_object: &subject.old_object,
            request: &subject.request,
            params: &Value::Null,
            namespace: &Value::Null,
            authority: &Permissions {
                authorizer: &review.context().authorizer,
                identity: review.identity(),
            },
        })
    }

    /// The `response` of the webhook. The error says why there is none that counts.
    async fn call(
        &self,
        review: &Review<'_>,
        subject: &Subject,
        changes: bool,
    ) -> Result<Value, String> {
        if review.identity().is_own() && self.hangs() {
            return Err("it has not answered a moment ago".to_owned());
        }
        let uid = crate::request::uid::draw();
        let mut request = subject.request.clone();
        request["uid"] = uid.as_str().into();
        request["object"] = subject.object.clone();
        request["oldObject"] = subject.old_object.clone();
        let question = json!({
            "apiVersion": format!("admission.k8s.io/{}", self.version),
            "kind": REVIEW,
            "request": request,
        });
        let limit = exemptions::patience(review, self.limit);
        let context = review.context();
        let began = Instant::now();
        let answer = webhook::ask_within(&context.egress, &self.client, &question, limit).await;
        let read = answer
            .map_err(|error| format!("failed to call webhook: {error}"))
            .and_then(|answer| {
                response(answer, self.version, &uid, changes)
                    .map_err(|error| format!("received invalid webhook response: {error}"))
            });
        let took = began.elapsed();
        context
            .metrics
            .record_webhook(&self.name, read.is_ok(), took);
        self.heard(read.as_ref().err(), took);
        read
    }

    fn hangs(&self) -> bool {
        let hung = self.health.lock().ok().and_then(|health| health.hung);
        hung.is_some_and(|since| since.elapsed() < exemptions::SILENCE)
    }

    /// Remembers whether it answers, and tells the operator when that changes.
    fn heard(&self, error: Option<&String>, took: Duration) {
        let Ok(mut health) = self.health.lock() else {
            return;
        };
        match (health.fails, error) {
            (false, Some(error)) => {
                tracing::warn!(webhook = self.name, error, "a webhook does not answer");
            }
            (true, None) => tracing::info!(webhook = self.name, "a webhook answers again"),
            _ => {}
        }
        health.fails = error.is_some();
        health.hung = (health.fails && took >= exemptions::HANGS).then(Instant::now);
    }

    /// What comes of a write that the webhook has not judged.
    fn unanswered(&self, review: &Review<'_>, why: String) -> Result<(), Status> {
        let spared = exemptions::is_report(review) || exemptions::is_webhook(review, &self.client);
        match self.fails && !spared {
            true => Err(Status::internal(format!(
                "failed calling webhook {:?}: {why}",
                self.name
            ))),
            false => {
                tracing::debug!(webhook = self.name, why, "passed without an answer");
                Ok(())
            }
        }
    }

    /// What a response says, in the webhook's name.
    fn read_answer(&self, response: Value, subject: &Subject) -> Answer {
        let warnings = response["warnings"].as_array().into_iter().flatten();
        let notes = response["auditAnnotations"]
            .as_object()
            .into_iter()
            .flatten();
        let remarks = Remarks {
            warnings: warnings
                .filter_map(|warning| warning.as_str().map(str::to_owned))
                .collect(),
            notes: notes
                .map(|(key, note)| {
                    let note = note.as_str().unwrap_or_default().to_owned();
                    (format!("{}/{key}", self.name), note)
                })
                .collect(),
        };
        let verdict = match response["allowed"] == true {
            true => self.patched(&subject.object, &response["patch"]),
            false => Err(refusal(&self.name, &response["status"])),
        };
        Answer { remarks, verdict }
    }

    fn patched(&self, object: &Value, steps: &Value) -> Result<Option<Value>, Status> {
        if steps.is_null() || steps.as_array().is_some_and(Vec::is_empty) {
            return Ok(None);
        }
        if object.is_null() {
            return Err(Status::internal(format!(
                "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
                self.name
            )));
        }
        let patched = patch::json(object, steps).map_err(|status| {
            let details = status.details.as_ref();
            let cause = details.and_then(|it| it["causes"][0]["message"].as_str());
            Status::internal(cause.unwrap_or(&status.message))
        })?;
        Ok(Some(patched))
    }
}

/// What the client is told of a refusal, which may say almost anything.
fn refusal(name: &str, result: &Value) -> Status {
    let text = |field: &str| result[field].as_str().unwrap_or_default();
    let denied = format!("admission webhook {name:?} denied the request");
    let message = match (text("message"), text("reason")) {
        ("", "") => format!("{denied} without explanation"),
        ("", why) | (why, _) => format!("{denied}: {why}"),
    };
    let code = result["code"]
        .as_u64()
        .and_then(|code| u16::try_from(code).ok());
    let code = code.filter(|code| (400..600).contains(code)).unwrap_or(400);
    let details = result["details"].as_object().cloned().map(Value::Object);
    Status::new(code, text("reason"), message, details)
}

/// The response in an answer, where it is one to the question: `status` is what Kubernetes calls so in v1 and v1beta1, `patch`
/// the steps of it.
fn response(mut answer: Value, version: &str, uid: &str, changes: bool) -> Result<Value, String> {
    let strict = version == "v1";
    let (own, kind) = (meta::api_version(&answer), meta::kind(&answer));
    let wanted = format!("admission.k8s.io/{version}");
    // Older webhooks leave out what they answer to.
    let unsaid = !strict && own.is_empty() && kind.is_empty();
    if !unsaid && (own != wanted || kind != REVIEW) {
        return Err(format!(
            "expected webhook response of {wanted}, Kind={REVIEW}, got {own}, Kind={kind}"
        ));
    }
    let mut response = answer["response"].take();
    if !response.is_object() {
        return Err("webhook response was absent".to_owned());
    }
    let given = response["uid"].as_str().unwrap_or_default();
    if strict && given != uid {
        return Err(format!("expected response.uid={uid:?}, got {given:?}"));
    }
    let encoded = response["patch"].as_str().unwrap_or_default().to_owned();
    let patch_type = response["patchType"].as_str();
    if strict && !changes {
        if !encoded.is_empty() {
            return Err("validating webhook may not return response.patch".to_owned());
        }
        if patch_type.is_some() {
            return Err("validating webhook may not return response.patchType".to_owned());
        }
    }
    let patch_type = match (encoded.is_empty(), patch_type) {
        (false, None) if strict => {
            let why = "webhook returned response.patch but not response.patchType";
            return Err(why.to_owned());
        }
        (true, Some(_)) if strict => {
            let why = "webhook returned response.patchType but not response.patch";
            return Err(why.to_owned());
        }
        (_, given) => given.unwrap_or("JSONPatch"),
    };
    if patch_type != "JSONPatch" {
        return Err(format!(
            "webhook returned invalid response.patchType of {patch_type:?}"
        ));
    }
    let steps = match encoded.is_empty() || !changes {
        true => Value::Null,
        false => {
            let decoded = STANDARD.decode(&encoded);
            let decoded = decoded.map_err(|error| format!("response.patch: {error}"))?;
            serde_json::from_slice(&decoded).map_err(|error| format!("response.patch: {error}"))?
        }
    };
    response["patch"] = steps;
    Ok(response)
}

#[cfg(test)]
mod tests;
