//! Removes what a built-in component created before it was disabled. A replacement often uses the same names, so an
//! object is only touched if its `managedFields` show that it is Trireme's.

use serde_json::{Value, json};
use trireme_model::kinds::{Kinds, SERVICE};
use trireme_model::status::Status;
use trireme_model::{meta, metallb};

use crate::registry::verb::Caller;
use crate::registry::verb::delete::delete;
use crate::registry::verb::update::{UpdateRequest, update};
use crate::request::delete_options::DeleteOptions;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::store::Stored;

fn has_manager(object: &Value, manager: &str) -> bool {
    let mut entries = object["metadata"]["managedFields"]
        .as_array()
        .into_iter()
        .flatten();
    entries.any(|entry| entry["manager"] == manager)
}

/// Deletes bootstrap objects, and returns true on success. Failures are only logged, because a webhook can cause them
/// and the controllers must start anyway. The next leader tries again.
pub(super) async fn remove(caller: &Caller<'_>, objects: &[Value]) -> bool {
    let mut succeeded = true;
    for object in objects {
        if let Err(error) = remove_one(caller, object).await {
            tracing::warn!(%error, name = meta::name(object), "failed to delete an object of a disabled component");
            succeeded = false;
        }
    }
    succeeded
}

async fn remove_one(caller: &Caller<'_>, object: &Value) -> Result<(), Status> {
    let kinds = Kinds::built_in();
    let kind = kinds
        .find_kind(meta::api_version(object), meta::kind(object))
        .ok_or_else(Status::path_not_found)?;
    let target = Target::object(kind, meta::namespace(object), meta::name(object));
    if let Some(stored) = caller.registry.store.read_value(&target.key())?
        && has_manager(&stored, "trireme")
        && meta::label(&stored, "app.kubernetes.io/managed-by").is_none()
    {
        let options = DeleteOptions {
            uid: meta::uid(&stored).to_owned(),
            ..DeleteOptions::default()
        };
        delete(caller, &target, &options).await?;
        tracing::info!(
            kind = kind.kind(),
            name = target.name,
            "deleted an object of a disabled component"
        );
    }
    Ok(())
}

/// Clears the status that the load balancer controller wrote, so that nodes stop serving and announcing its addresses.
pub(super) async fn withdraw_addresses(caller: &Caller<'_>) -> Result<(), Status> {
    let mut result = Ok(());
    for kv in &caller.registry.store.read_prefix(&SERVICE.prefix(None))?.0 {
        let mut object = Stored::new(kv).value()?;
        if !owns_addresses(&object) {
            continue;
        }
        let mut conditions = object["status"]["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        conditions.retain(|condition| {
            condition["type"] != metallb::ADDRESS_FROM_POOL
                && condition["type"] != metallb::PORTS_ERROR
        });
        object["status"] = json!({"loadBalancer": {}});
        if !conditions.is_empty() {
            object["status"]["conditions"] = conditions.into();
        }

        let request = UpdateRequest {
            target: Target {
                subresource: SERVICE.subresource("status"),
                ..Target::object(SERVICE, meta::namespace(&object), meta::name(&object))
            },
            object,
            duplicates: Vec::new(),
            options: WriteOptions {
                field_manager: "trireme".to_owned(),
                ..WriteOptions::default()
            },
        };
        result = result.and(update(caller, request).await.map(drop));
    }
    result
}

/// Returns true if the load balancer controller wrote a Service's status, and no other controller has set addresses since.
fn owns_addresses(service: &Value) -> bool {
    let entries = service["metadata"]["managedFields"]
        .as_array()
        .into_iter()
        .flatten();
    let mut owners = entries
        .filter(|entry| entry["fieldsV1"]["f:status"]["f:loadBalancer"]["f:ingress"].is_object());
    has_manager(service, metallb::CONTROLLER)
        && owners.all(|entry| entry["manager"] == metallb::CONTROLLER)
}
