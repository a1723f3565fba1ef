//! The endpoints of `trireme import`: `POST /import/inspect` and `POST /import/write`.
//!
//! Both take a JSON body with `object`, and optionally `pendingCRD` and `dryRun`. They have their own paths, because a
//! server of an earlier release would ignore a new parameter of the create verb.

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use serde_json::json;
use trireme_model::meta;
use trireme_model::status::Status;

use crate::registry::verb::Caller;
use crate::registry::verb::import::{self, ImportRequest};
use crate::request::respond::{self, Body, Encoding};
use crate::request::route::ImportStep;
use crate::request::{body, offload};

pub(super) async fn serve(
    caller: &Caller<'_>,
    step: ImportStep,
    request: &Request<Bytes>,
) -> Result<Response<Body>, Status> {
    import::authorize(caller).await?;
    if request.method() != Method::POST {
        return Err(Status::method_not_allowed_here());
    }
    // The kind, and with it the cost of validation, is not known before the body is decoded.
    offload::leave_runtime().await;

    let mut body = body::decode_json(request.body())?.object;
    let fields = meta::map_mut(&mut body);
    let request = ImportRequest {
        object: fields.remove("object").unwrap_or_default(),
        pending_crd: fields.remove("pendingCRD").filter(|crd| !crd.is_null()),
        dry_run: fields.get("dryRun").is_some_and(|flag| *flag != false),
    };

    let reply = match step {
        ImportStep::Inspect => {
            let inspection = import::inspect(caller, request).await?;
            json!({
                "normalized": inspection.normalized,
                "existing": inspection.existing,
                "droppedFields": inspection.dropped_fields,
            })
        }
        ImportStep::Write => json!({"warnings": import::write(caller, request).await?}),
    };
    Ok(respond::value(Encoding::Json, StatusCode::OK, &reply))
}
