//! Subresources that perform an action instead of storing an object: pod binding, pod eviction and service account
//! token requests.

pub(crate) mod binding;
pub(crate) mod eviction;
pub(crate) mod token;
mod token_audience;

use serde_json::{Value, json};
use trireme_model::status::Status;

use crate::admission::{Decisions, Feedback, Halt, Operation, Options, Review, Write};
use crate::registry::verb::attempts::Attempts;
use crate::registry::verb::{Caller, Outcome};
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::document::Document;

/// Runs the admission chain on the body of a binding, eviction or token request.
async fn admit(
    caller: &Caller<'_>,
    target: &Target,
    options: &WriteOptions,
    body: Value,
) -> Result<(Value, Feedback), Status> {
    let write = caller.write(target, Operation::Create, Options::Write(options));
    run_admission(&write, body).await
}

/// Runs admission for a CONNECT request, such as exec or proxy, with `options` as its object. Returns the warnings for
/// the client.
pub(crate) async fn connect(
    caller: &Caller<'_>,
    target: &Target,
    options: Value,
) -> Result<Vec<String>, Status> {
    let no_options = WriteOptions::default();
    let write = caller.write(target, Operation::Connect, Options::Write(&no_options));
    let (_, feedback) = run_admission(&write, options).await?;
    Ok(feedback.into_warnings(target))
}

/// Runs the admission chain on a request body. The result does not depend on a stored object, so no conflict can force
/// a retry, and each external plugin is called only once.
async fn run_admission(write: &Write<'_>, body: Value) -> Result<(Value, Feedback), Status> {
    let mut attempts = Attempts::begin(write.context).await?;
    loop {
        match attempt(write, &attempts.decisions, body.clone()) {
            Ok(passed) => return Ok(passed),
            Err(halt) => attempts.resume(write, halt).await?,
        }
    }
}

fn attempt(
    write: &Write<'_>,
    decisions: &Decisions,
    body: Value,
) -> Result<(Value, Feedback), Halt> {
    let mut review = Review::new(write, None, body);
    review.mutate(decisions)?;
    review.validate(decisions)?;
    let (body, _, feedback) = review.into_parts();
    Ok((body, feedback))
}

/// Returns the success Status that is the response to a binding or eviction request, together with any admission
/// warnings.
fn success(target: &Target, feedback: Feedback) -> Outcome {
    let status = json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201 });
    outcome(target, status, feedback)
}

fn outcome(target: &Target, value: Value, feedback: Feedback) -> Outcome {
    Outcome {
        warnings: feedback.into_warnings(target),
        ..Outcome::of(Document::Value(value))
    }
}
