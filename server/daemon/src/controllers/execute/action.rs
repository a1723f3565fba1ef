//! Translates one action of a controller into API requests.

use futures_util::FutureExt as _;
use serde_json::{Value, json};
use trireme_api::{LocalVerb, LocalWrite};
use trireme_client::{Error, PatchType};
use trireme_controllers::Action;
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;

use super::{Executor, WrittenRevision};

/// The lifetime of a service account token that is stored in a Secret. The token must stay valid as long as the Secret
/// exists, so this is the maximum lifetime that can be requested.
const MAX_TOKEN_LIFETIME_SECONDS: u64 = 1 << 32;

pub(super) async fn perform(
    executor: &Executor,
    served: &Kinds,
    field_manager: &'static str,
    action: Action,
) -> Result<WrittenRevision, Error> {
    // Few actions need gRPC. Its futures are boxed, so that they do not enlarge the state of every action.
    let client = || executor.client.with_field_manager(field_manager);
    let write = |kind, namespace, name, subresource, verb| async move {
        let write = LocalWrite {
            kind,
            namespace,
            name,
            subresource,
            field_manager,
            verb,
        };
        executor.local.write(write).await.map_err(Error::Status)
    };

    let update = |kind, subresource, object: Value| {
        let namespace = meta::namespace(&object).to_owned();
        let name = meta::name(&object).to_owned();
        write(
            kind,
            namespace,
            name,
            subresource,
            LocalVerb::Update(object),
        )
    };
    match action {
        Action::Create {
            kind,
            namespace,
            object,
        } => {
            write(
                kind,
                namespace,
                String::new(),
                "",
                LocalVerb::Create(object),
            )
            .await
        }
        Action::Update { kind, object } => update(kind, "", object).await,
        Action::UpdateStatus { kind, object } => update(kind, "status", object).await,
        Action::Patch {
            kind,
            namespace,
            name,
            subresource,
            patch,
        } => {
            write(
                kind,
                namespace,
                name,
                subresource.as_str(),
                LocalVerb::MergePatch(patch),
            )
            .await
        }
        Action::Delete {
            kind,
            namespace,
            name,
            uid,
            resource_version,
            grace_seconds,
            propagation,
        } => {
            let verb = LocalVerb::Delete {
                uid,
                resource_version: resource_version.unwrap_or_default(),
                grace_seconds,
                propagation: propagation.as_str(),
            };
            match write(kind, namespace, name, "", verb).await {
                // Another client has already deleted the object, which is the desired result.
                Err(error) if error.is_not_found() => Ok(None),
                result => result,
            }
        }
        // A binding returns no revision to wait for. The controllers' cache already treats the pod as bound from the
        // moment that the scheduler chose its node (`View::assume`).
        Action::Bind {
            namespace,
            name,
            uid,
            node,
        } => {
            let binding = json!({
                "apiVersion": "v1",
                "kind": "Binding",
                "metadata": {"name": name, "namespace": namespace, "uid": uid},
                "target": {"kind": "Node", "name": node},
            });
            write(
                kinds::POD.clone(),
                namespace,
                name,
                "binding",
                LocalVerb::Create(binding),
            )
            .await
        }
        Action::FinalizeNamespace { name, object } => {
            // The controllers' cache may not include the newest objects yet, so ask the API server whether the
            // namespace is really empty before finalizing it.
            let mut watched = served.watchable();
            watched.retain(Kind::is_namespaced);
            let remaining = executor
                .local
                .first_nonempty_resource(&watched, Some(&name));
            if let Some(remaining) = remaining.await.map_err(Error::Status)? {
                return Err(Error::Request(format!(
                    "namespace {name} still contains {remaining}"
                )));
            }
            let stored = client()
                .update_subresource(kinds::NAMESPACE, "finalize", &object)
                .boxed()
                .await;
            match stored {
                // Removing the last finalizer deletes the namespace, so return no revision for the controllers' cache
                // to catch up to.
                Ok(_) => Ok(None),
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            }
        }
        Action::FinalizeCrd {
            objects,
            name,
            patch,
        } => {
            // The controllers' cache may not include the newest custom resources yet, so ask the API server whether any
            // remain before finalizing the CRD.
            let remaining = executor
                .local
                .first_nonempty_resource(objects.as_slice(), None);
            if let Some(remaining) = remaining.await.map_err(Error::Status)? {
                return Err(Error::Request(format!(
                    "custom resources of the CRD still exist: {remaining}"
                )));
            }
            let crd = kinds::CUSTOM_RESOURCE_DEFINITION;
            let stored = client()
                .patch(crd, "", &name, "", PatchType::Merge, &patch)
                .boxed()
                .await;
            match stored {
                // Removing the last finalizer deletes the CRD, so return no revision for the controllers' cache to
                // catch up to.
                Ok(_) => Ok(None),
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            }
        }
        Action::PopulateTokenSecret {
            namespace,
            name,
            uid,
            account,
            annotations,
            ca_pem,
        } => {
            let request = json!({
                "apiVersion": "authentication.k8s.io/v1",
                "kind": "TokenRequest",
                "spec": {
                    "expirationSeconds": MAX_TOKEN_LIFETIME_SECONDS,
                    "boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": name, "uid": uid},
                },
            });
            let response = client()
                .create_subresource(
                    kinds::SERVICE_ACCOUNT,
                    &namespace,
                    &account,
                    "token",
                    &request,
                )
                .boxed()
                .await?;
            let entries = json!({
                "token": response["status"]["token"],
                "namespace": namespace,
                "ca.crt": ca_pem,
            });
            let patch = json!({"metadata": {"uid": uid, "annotations": annotations}, "stringData": entries});
            let stored = client()
                .patch(
                    kinds::SECRET,
                    &namespace,
                    &name,
                    "",
                    PatchType::Merge,
                    &patch,
                )
                .boxed()
                .await?;
            Ok(meta::resource_version(&stored).parse().ok())
        }
        // A `SignCsr` action should never get here, because the `csr_signer` module replaces it with a status update
        // before the writes are executed.
        Action::SignCsr { request } => {
            let name = meta::name(&request);
            Err(Error::Request(format!(
                "no signer has processed CertificateSigningRequest {name}"
            )))
        }
        Action::Record => Ok(None),
    }
}
