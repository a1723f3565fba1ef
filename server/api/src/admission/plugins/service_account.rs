//! ServiceAccount admission plugin: sets a new pod's service account, and adds its image pull secrets and token volume.

use trireme_model::kinds::{POD, SERVICE_ACCOUNT};
use trireme_model::status::Status;
use trireme_model::{Value, meta, mirror_pod};

use super::token_volume;
use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::Store;

pub(super) struct ServiceAccount;

impl BuiltinPlugin for ServiceAccount {
    fn name(&self) -> &'static str {
        "ServiceAccount"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates() && *review.kind() == *POD
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        // A mirror pod reflects a static pod that is already running, so it is not mutated.
        if mirror_pod::is_mirror(&review.object) {
            return match mirror_pod::referenced_resource(&review.object) {
                Some(resource @ ("serviceaccounts" | "secrets")) => {
                    let message = format!("a mirror pod may not reference {resource}");
                    Err(Status::forbidden(POD, review.name(), &message))
                }
                _ => Ok(()),
            };
        }
        apply_service_account(&review.context().store, &mut review.object)
    }
}

fn apply_service_account(store: &Store, pod: &mut Value) -> Result<(), Status> {
    let spec_field = |field: &str| {
        let name = pod.get("spec")?.get(field)?.as_str()?;
        (!name.is_empty()).then(|| name.to_owned())
    };
    let name = spec_field("serviceAccountName")
        .or_else(|| spec_field("serviceAccount"))
        .unwrap_or_else(|| "default".to_owned());
    let namespace = meta::namespace(pod).to_owned();
    let account = store.read_cached_partial(&SERVICE_ACCOUNT.key(&namespace, &name))?;
    if account.is_none() && name != "default" {
        let message = format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        );
        return Err(Status::forbidden(POD, meta::name(pod), &message));
    }

    // Assign the service account even if it is `default` and does not exist yet. A controller creates that account
    // shortly after the namespace is created, and pods may be created sooner.
    let Some(spec) = pod.get_mut("spec").and_then(Value::as_object_mut) else {
        return Ok(());
    };
    spec.insert("serviceAccountName".to_owned(), name.clone().into());
    spec.insert("serviceAccount".to_owned(), name.into());

    let secrets = account
        .as_ref()
        .and_then(|account| account.get("imagePullSecrets"))
        .and_then(Value::as_array);
    let pod_secrets = spec
        .get("imagePullSecrets")
        .and_then(Value::as_array)
        .is_some_and(|pod_secrets| !pod_secrets.is_empty());
    if let Some(secrets) = secrets
        && !pod_secrets
        && !secrets.is_empty()
    {
        spec.insert("imagePullSecrets".to_owned(), secrets.clone().into());
    }
    token_volume::mount(pod, account.as_ref());
    Ok(())
}
