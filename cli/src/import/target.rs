//! The client for the import endpoints of the Trireme cluster.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use trireme_model::kinds::Kind;
use trireme_model::meta;

use super::discovery;
use crate::rest::{Rejection, RestClient, items};

/// An object of the source next to its namesake in the target.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Inspection {
    /// The source's object as the target would store it.
    pub normalized: Value,
    pub existing: Option<Value>,
    /// One message for each field that the target does not know.
    pub dropped_fields: Vec<String>,
}

/// Each method fails if the target is unreachable, and returns a [`Rejection`] if the target rejects the object.
pub struct Target<'a> {
    client: RestClient<'a>,
}

impl<'a> Target<'a> {
    /// Verifies that the target has the import endpoints, and that the user may call them.
    pub async fn connect(client: RestClient<'a>) -> Result<Target<'a>> {
        let mut target = Target { client };
        let probe =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}});
        let reply = target.inspect(&probe, None).await?;
        ensure!(
            !reply.as_ref().is_err_and(Rejection::is_not_found),
            "the target runs an earlier release; upgrade its servers and nodes, or import with that release's binary"
        );
        reply.context("an import needs an administrator's kubeconfig for the target")?;
        Ok(target)
    }

    /// Normalizes `object` and reads its namesake. `pending_crd` is its CRD, if that has not been written yet.
    pub async fn inspect(
        &mut self,
        object: &Value,
        pending_crd: Option<&Value>,
    ) -> Result<Result<Inspection, Rejection>> {
        let request = json!({"object": object, "pendingCRD": pending_crd});
        match self.client.post("/import/inspect", &request).await? {
            Ok(reply) => Ok(Ok(serde_json::from_value(reply)?)),
            Err(rejection) => Ok(Err(rejection)),
        }
    }

    /// Returns true if the target has the object that an owner reference of `dependent` names, and is not deleting it.
    pub async fn has_owner(&mut self, dependent: &Value, reference: &Value) -> Result<bool> {
        let probe = json!({
            "apiVersion": reference["apiVersion"],
            "kind": reference["kind"],
            "metadata": {"name": reference["name"], "namespace": meta::namespace(dependent)},
        });
        let inspection = self.inspect(&probe, None).await?.ok();
        let owner = inspection.and_then(|inspection| inspection.existing);
        Ok(owner.is_some_and(|owner| {
            reference["uid"] == meta::uid(&owner) && meta::deletion_timestamp(&owner).is_none()
        }))
    }

    /// Checks that [`Target::write`] would succeed, and returns the target's warnings.
    pub async fn check(
        &mut self,
        object: &Value,
        pending_crd: Option<&Value>,
    ) -> Result<Result<Vec<String>, Rejection>> {
        let request = json!({"object": object, "pendingCRD": pending_crd, "dryRun": true});
        let reply = self.client.post("/import/write", &request).await?;
        Ok(reply.map(|reply| {
            let warnings = items(&reply["warnings"]).iter();
            warnings
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect()
        }))
    }

    /// Creates `object`, or replaces the version that its `resourceVersion` names.
    pub async fn write(&mut self, object: &Value) -> Result<Result<(), Rejection>> {
        let request = json!({"object": object});
        Ok(self.client.post("/import/write", &request).await?.map(drop))
    }

    /// Applies `edit` to the target's namesake of `object`, if there is one.
    pub async fn edit(
        &mut self,
        object: &Value,
        edit: &dyn Fn(&mut Value),
    ) -> Result<Result<(), Rejection>> {
        let mut attempt = 1;
        loop {
            let mut existing = match self.inspect(object, None).await? {
                Ok(Inspection {
                    existing: Some(existing),
                    ..
                }) => existing,
                other => return Ok(other.map(drop)),
            };
            edit(&mut existing);

            let reply = self.write(&existing).await?;
            if !should_retry(&reply, attempt).await {
                return Ok(reply);
            }
            attempt += 1;
        }
    }

    /// Returns the objects of a built-in kind for which `is_wanted` returns true.
    pub async fn list(&mut self, kind: &Kind, is_wanted: fn(&Value) -> bool) -> Result<Vec<Value>> {
        let api_version = kind.api_version();
        let path = format!(
            "{}/{}",
            discovery::version_path(&api_version),
            kind.plural()
        );
        let mut objects = Vec::new();
        let listed = discovery::list(&mut self.client, &path, &mut |mut object| {
            object["apiVersion"] = api_version.as_str().into();
            object["kind"] = kind.kind().into();
            if is_wanted(&object) {
                objects.push(object);
            }
        })
        .await?;

        listed.with_context(|| format!("failed to list the target's {}", kind.plural()))?;
        Ok(objects)
    }
}

/// Returns true, after a pause, if `reply` is a write conflict and another attempt is allowed.
pub async fn should_retry<T>(reply: &Result<T, Rejection>, attempt: u32) -> bool {
    /// A controller updates the status of a new workload in a burst, which these attempts outlast.
    const MAX_ATTEMPTS: u32 = 30;
    const BACKOFF_STEP: std::time::Duration = std::time::Duration::from_millis(20);

    let retries = reply.as_ref().is_err_and(Rejection::is_conflict) && attempt < MAX_ATTEMPTS;
    if retries {
        tokio::time::sleep(BACKOFF_STEP * attempt).await;
    }
    retries
}
