//! Calls one admission webhook and validates its response.

use std::sync::Mutex;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::Instant;
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::status::Status;
use trireme_rules::admission::{AdmissionInput, Conditions, Constraints, Match, fails_closed};
use trireme_rules::patch;

use super::admission_request::{AdmissionSubject, display_name, matching_kind};
use super::cel_authorizer::RequestAuthorizer;
use super::exemptions;
use crate::admission::review::{Feedback, Review};
use crate::auth::authorize::DeferredChecks;
use crate::egress::webhook;
use crate::request::offload;

const REVIEW: &str = "AdmissionReview";
/// The timeout for a webhook without `timeoutSeconds`. The field is normally defaulted, so it is missing only in
/// configurations that were restored from another cluster.
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// One webhook of a MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
pub(super) struct Webhook {
    pub name: String,
    pub constraints: Constraints,
    /// True if `reinvocationPolicy` is `IfNeeded`.
    pub reinvoke: bool,
    conditions: Conditions,
    client: Value,
    fail_closed: bool,
    /// True if the webhook has no side effects on a dry run.
    supports_dry_run: bool,
    timeout: Duration,
    /// The AdmissionReview version that the webhook accepts.
    version: &'static str,
    health: Mutex<Health>,
}

/// The outcome of the most recent call to a webhook.
#[derive(Default)]
struct Health {
    failing: bool,
    /// When the last call to this webhook failed after taking at least `HANG_THRESHOLD`. `None` if the last call
    /// succeeded or failed quickly.
    hung_at: Option<Instant>,
}

/// A webhook's parsed response.
pub(super) struct WebhookResponse {
    pub feedback: Feedback,
    /// `Ok(Some(_))` holds the patched object, `Ok(None)` means that the webhook allowed the request without a patch,
    /// and `Err` holds the rejection.
    pub verdict: Result<Option<Value>, Status>,
}

/// The reason that a call to an admission webhook yielded no verdict.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error("skipped because a recent call to the webhook timed out")]
    Skipped,
    #[error("failed to call webhook: {0}")]
    Request(#[from] webhook::CallError),
    #[error("received invalid webhook response: {0}")]
    Response(#[from] InvalidResponse),
}

/// The reason that an AdmissionReview is not a valid response to the request.
#[derive(Debug, thiserror::Error)]
enum InvalidResponse {
    #[error(
        "expected webhook response of {expected}, Kind={REVIEW}, got {api_version}, Kind={kind}"
    )]
    WrongType {
        expected: String,
        api_version: String,
        kind: String,
    },
    #[error("webhook response was absent")]
    Absent,
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid { expected: String, actual: String },
    #[error("validating webhook may not return response.patch")]
    ForbiddenPatch,
    #[error("validating webhook may not return response.patchType")]
    ForbiddenPatchType,
    #[error("webhook returned response.patch but not response.patchType")]
    MissingPatchType,
    #[error("webhook returned response.patchType but not response.patch")]
    MissingPatch,
    #[error("webhook returned invalid response.patchType of {0:?}")]
    UnknownPatchType(String),
    #[error("response.patch: {0}")]
    PatchEncoding(#[from] base64::DecodeError),
    #[error("response.patch: {0}")]
    PatchSyntax(#[from] serde_json::Error),
}

impl Webhook {
    pub fn read(webhook: &Value) -> Webhook {
        let text = |field: &str| webhook[field].as_str().unwrap_or_default();
        let versions = webhook["admissionReviewVersions"].as_array();
        let supported = versions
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
            constraints: Constraints::for_webhook(webhook),
            reinvoke: text("reinvocationPolicy") == "IfNeeded",
            conditions: Conditions::for_webhook(&webhook["matchConditions"]),
            client: webhook["clientConfig"].clone(),
            fail_closed: fails_closed(webhook),
            supports_dry_run: ["None", "NoneOnDryRun"].contains(&text("sideEffects")),
            timeout: Duration::from_secs(seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS)),
            version: supported.unwrap_or("v1"),
            health: Mutex::default(),
        }
    }

    /// Calls this admission webhook, or returns `None` if it does not match the request. `mutating` is true if the
    /// webhook may patch the object. Returns the webhook's response together with the [`AdmissionSubject`] that was
    /// sent. A patched object is in the API version of that subject.
    pub async fn invoke(
        &self,
        review: &Review<'_>,
        kinds: &[Kind],
        namespace: Option<&Value>,
        mutating: bool,
    ) -> Result<Option<(AdmissionSubject, WebhookResponse)>, Status> {
        let target = &review.write.target.kind;
        let forbidden = |error: String| Status::forbidden(target, display_name(review), &error);
        let matched = matching_kind(&self.constraints, review, kinds, namespace)
            .map_err(|error| Status::internal(error.to_string()))?;
        let Some(kind) = matched else {
            return Ok(None);
        };
        let subject = AdmissionSubject::of(review, kind).await?;

        // The cost of CEL depends on user input. Essential writes must not queue behind expensive requests.
        if !self.conditions.is_empty() && !exemptions::is_essential_write(review) {
            offload::leave_runtime().await;
        }
        match DeferredChecks::run(|checks| self.conditions(review, &subject, checks)).await {
            Match::Yes => {}
            Match::Error(error) if self.fail_closed && !exemptions::is_essential_write(review) => {
                return Err(forbidden(error));
            }
            Match::No | Match::Error(_) => return Ok(None),
        }

        if review.dry_run() && !self.supports_dry_run {
            let error = format!("admission webhook {:?} does not support dry run", self.name);
            return Err(Status::bad_request(error));
        }
        let reply = match self.call(review, &subject, mutating).await {
            Ok(reply) => reply,
            Err(error) => return self.handle_failure(review, &error).map(|()| None),
        };
        let reply = self.parse_response(reply, &subject);
        Ok(Some((subject, reply)))
    }

    fn conditions(
        &self,
        review: &Review<'_>,
        subject: &AdmissionSubject,
        checks: &DeferredChecks,
    ) -> Match {
        if self.conditions.is_empty() {
            return Match::Yes;
        }
        self.conditions.evaluate(&AdmissionInput {
            object: &subject.object,
            old_object: &subject.old_object,
            request: &subject.request,
            params: &Value::Null,
            namespace: &Value::Null,
            authorizer: &RequestAuthorizer {
                authorizer: &review.context().authorizer,
                checks,
                identity: review.identity(),
            },
        })
    }

    /// Sends the AdmissionReview and returns its `response`. Fails if the call fails or the response is invalid.
    async fn call(
        &self,
        review: &Review<'_>,
        subject: &AdmissionSubject,
        mutating: bool,
    ) -> Result<Value, CallError> {
        if review.identity().is_system_component() && self.recently_hung() {
            return Err(CallError::Skipped);
        }
        let uid = crate::request::uid::generate();
        let mut request = subject.request.clone();
        request["uid"] = uid.as_str().into();
        request["object"] = subject.object.clone();
        request["oldObject"] = subject.old_object.clone();

        let body = json!({
            "apiVersion": format!("admission.k8s.io/{}", self.version),
            "kind": REVIEW,
            "request": request,
        });
        let timeout = exemptions::webhook_timeout(review, self.timeout);
        let context = review.context();
        let started = Instant::now();
        let reply = webhook::call_with_timeout(&context.egress, &self.client, &body, timeout).await;
        let read = reply
            .map_err(CallError::Request)
            .and_then(|reply| Ok(response(reply, self.version, &uid, mutating)?));

        let elapsed = started.elapsed();
        context
            .metrics
            .requests
            .record_webhook(&self.name, read.is_ok(), elapsed);
        self.record_outcome(read.as_ref().err(), elapsed);
        read
    }

    fn recently_hung(&self) -> bool {
        let hung = self.health.lock().ok().and_then(|health| health.hung_at);
        hung.is_some_and(|since| since.elapsed() < exemptions::SKIP_AFTER_HANG)
    }

    /// Records the outcome of a call, and logs when the webhook starts failing or recovers.
    fn record_outcome(&self, error: Option<&CallError>, elapsed: Duration) {
        let Ok(mut health) = self.health.lock() else {
            return;
        };
        match (health.failing, error) {
            (false, Some(error)) => {
                tracing::warn!(
                    webhook = self.name,
                    error = error.to_string(),
                    "failed to call admission webhook"
                );
            }
            (true, None) => tracing::info!(webhook = self.name, "admission webhook recovered"),
            _ => {}
        }
        health.failing = error.is_some();
        health.hung_at =
            (health.failing && elapsed >= exemptions::HANG_THRESHOLD).then(Instant::now);
    }

    /// Decides whether a request is admitted after the call to this webhook failed. It is rejected if the webhook's
    /// `failurePolicy` is `Fail`, unless it is an essential write by a system component or creates one of the webhook's
    /// own pods, or the webhook belongs to an istiod that is not installed.
    fn handle_failure(&self, review: &Review<'_>, error: &CallError) -> Result<(), Status> {
        let exempt = exemptions::is_essential_write(review)
            || exemptions::creates_webhook_pod(review, &self.client)
            || exemptions::is_absent_istiod(review, &self.name, &self.client);
        match self.fail_closed && !exempt {
            true => Err(Status::internal(format!(
                "failed calling webhook {:?}: {error}",
                self.name
            ))),
            false => {
                tracing::debug!(
                    webhook = self.name,
                    error = error.to_string(),
                    "admitted the request although the webhook call failed"
                );
                Ok(())
            }
        }
    }

    /// Converts a response into a verdict, warnings and audit annotations. The results are attributed to this webhook
    /// by name.
    fn parse_response(&self, response: Value, subject: &AdmissionSubject) -> WebhookResponse {
        let warnings = response["warnings"].as_array().into_iter().flatten();
        let annotations = response["auditAnnotations"]
            .as_object()
            .into_iter()
            .flatten();
        let feedback = Feedback {
            warnings: warnings
                .filter_map(|warning| warning.as_str().map(str::to_owned))
                .collect(),
            audit_annotations: annotations
                .map(|(key, annotation)| {
                    let annotation = annotation.as_str().unwrap_or_default().to_owned();
                    (format!("{}/{key}", self.name), annotation)
                })
                .collect(),
        };
        let verdict = match response["allowed"] == true {
            true => self.patched(&subject.object, &response["patch"]),
            false => Err(rejection_status(&self.name, &response["status"])),
        };
        WebhookResponse { feedback, verdict }
    }

    fn patched(&self, object: &Value, operations: &Value) -> Result<Option<Value>, Status> {
        if operations.is_null() || operations.as_array().is_some_and(Vec::is_empty) {
            return Ok(None);
        }
        if object.is_null() {
            return Err(Status::internal(format!(
                "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
                self.name
            )));
        }
        let patched = patch::json(object, operations).map_err(|status| {
            let details = status.details.as_ref();
            let cause = details.and_then(|details| details["causes"][0]["message"].as_str());
            Status::internal(cause.unwrap_or(&status.message))
        })?;
        Ok(Some(patched))
    }
}

/// Builds the error for the client from a webhook's `status`, which may contain arbitrary values.
fn rejection_status(name: &str, result: &Value) -> Status {
    let text = |field: &str| result[field].as_str().unwrap_or_default();
    let denied = format!("admission webhook {name:?} denied the request");
    let message = match (text("message"), text("reason")) {
        ("", "") => format!("{denied} without explanation"),
        ("", error) | (error, _) => format!("{denied}: {error}"),
    };
    let code = result["code"]
        .as_u64()
        .and_then(|code| u16::try_from(code).ok());
    let code = code.filter(|code| (400..600).contains(code)).unwrap_or(400);
    let details = result["details"].as_object().cloned().map(Value::Object);
    Status::new(code, text("reason"), message, details)
}

/// Validates the AdmissionReview that a webhook returned against the `version` (v1 or v1beta1) and `uid` that were
/// sent. Returns its `response` field, with `patch` decoded into JSON Patch operations.
fn response(
    mut reply: Value,
    version: &str,
    uid: &str,
    mutating: bool,
) -> Result<Value, InvalidResponse> {
    let strict = version == "v1";
    let api_version = meta::api_version(&reply);
    let kind = meta::kind(&reply);
    let expected = format!("admission.k8s.io/{version}");

    // v1beta1 webhooks may omit `apiVersion` and `kind`.
    let untyped = !strict && api_version.is_empty() && kind.is_empty();
    if !untyped && (api_version != expected || kind != REVIEW) {
        return Err(InvalidResponse::WrongType {
            expected,
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
        });
    }

    let mut response = reply["response"].take();
    if !response.is_object() {
        return Err(InvalidResponse::Absent);
    }
    let actual = response["uid"].as_str().unwrap_or_default();
    if strict && actual != uid {
        return Err(InvalidResponse::WrongUid {
            expected: uid.to_owned(),
            actual: actual.to_owned(),
        });
    }

    let encoded = response["patch"].as_str().unwrap_or_default().to_owned();
    let patch_type = response["patchType"].as_str();
    if strict && !mutating {
        if !encoded.is_empty() {
            return Err(InvalidResponse::ForbiddenPatch);
        }
        if patch_type.is_some() {
            return Err(InvalidResponse::ForbiddenPatchType);
        }
    }

    let patch_type = match (encoded.is_empty(), patch_type) {
        (false, None) if strict => return Err(InvalidResponse::MissingPatchType),
        (true, Some(_)) if strict => return Err(InvalidResponse::MissingPatch),
        (_, actual) => actual.unwrap_or("JSONPatch"),
    };
    if patch_type != "JSONPatch" {
        return Err(InvalidResponse::UnknownPatchType(patch_type.to_owned()));
    }

    let operations = match encoded.is_empty() || !mutating {
        true => Value::Null,
        false => serde_json::from_slice(&STANDARD.decode(&encoded)?)?,
    };
    response["patch"] = operations;
    Ok(response)
}

#[cfg(test)]
mod tests;
