//! The `Bind` RPC, with which a scheduler binds a batch of pods to their nodes.

use futures_util::StreamExt;
use serde_json::json;
use trireme_model::status::Status;
use trireme_proto::v1;

use super::{Call, value_message};
use crate::metrics::ResourceLabels;
use crate::registry::subresource;
use crate::registry::verb::Outcome;
use crate::request::params::WriteOptions;
use crate::request::route::Target;

/// Maximum number of pod bindings that one call processes concurrently. The limit is high enough to fill a batch of
/// Raft log entries, and low enough that the bindings use no more memory than one page of a list response.
const MAX_CONCURRENT_BINDINGS: usize = 256;

pub(super) async fn bind(
    call: &mut Call,
    request: v1::BindRequest,
) -> Result<v1::BindReply, Status> {
    call.resource = ResourceLabels::new(trireme_model::kinds::POD, "binding", true, true);
    let options = call.options(false, request.field_manager, v1::Validation::Strict.into());
    let call = &*call;
    let options = &options;
    let refusals = futures_util::stream::iter(request.bindings)
        .map(|binding| bind_one(call, options, binding))
        .buffered(MAX_CONCURRENT_BINDINGS);
    Ok(v1::BindReply {
        refusals: refusals.collect().await,
    })
}

/// Binds one pod to its node. Returns an empty object on success, or the Kubernetes Status of the error.
async fn bind_one(call: &Call, options: &WriteOptions, binding: v1::Binding) -> v1::Object {
    match assign(call, options, &binding).await {
        Ok(_) => v1::Object::default(),
        Err(status) => value_message(&status.to_value()),
    }
}

async fn assign(
    call: &Call,
    options: &WriteOptions,
    binding: &v1::Binding,
) -> Result<Outcome, Status> {
    let v1::Binding {
        namespace,
        name,
        uid,
        node,
    } = binding;
    let kinds = call.handler.registry.crds.kinds();
    let target = Target::build(&kinds, "", "v1", "pods", namespace, name, "binding")?;
    if name.is_empty() || namespace.is_empty() {
        return Err(Status::bad_request("namespace and name: Required value"));
    }

    let mut metadata = json!({"name": name, "namespace": namespace});
    if !uid.is_empty() {
        metadata["uid"] = uid.as_str().into();
    }
    let object = json!({
        "apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"kind": "Node", "name": node},
    });
    let mut entry = call.begin_audit("create", &target);
    if let Some(entry) = &mut entry {
        entry.record_request(&object);
    }

    let bound = subresource::binding::bind(&call.caller(), &target, object, options).await;
    if let Some(entry) = entry {
        entry.finish_call(&bound, |_| None);
    }
    bound
}
