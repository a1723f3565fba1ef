//! Explains why a pod is not scheduled, using the scheduler's own code.

use trireme_api::{Api, Identity};
use trireme_client::ListOptions;
use trireme_controllers::scheduler::{self, Explanation};
use trireme_controllers::{Change, ObjectKey, View};
use trireme_model::Value;
use trireme_model::kinds::{CONFIG_MAP, Kind, POD};
use trireme_model::scheduler as scheduler_config;
use trireme_model::status::Status;

use crate::Dashboard;
use crate::servers::unavailable;

/// Explains why a pod is not scheduled. The explanation reveals nodes and other users' pods, so `user` needs permission
/// to list every kind that the scheduler reads.
pub async fn explain(
    dashboard: &Dashboard,
    api: &Api,
    user: &Identity,
    namespace: &str,
    name: &str,
) -> Result<Explanation, Status> {
    for kind in scheduler::required_kinds() {
        api.permits(user, "list", kind, "", "").await?;
    }
    let busy = |_| {
        Status::too_many_requests(
            "another scheduling explanation is in progress; try again",
            1,
        )
    };
    let permit = dashboard
        .explaining
        .clone()
        .try_acquire_owned()
        .map_err(busy)?;
    let (shared, lists) = match dashboard.view.objects().await? {
        Some(objects) => (objects, Vec::new()),
        None => (Vec::new(), list_objects(dashboard).await?),
    };
    let key = ObjectKey::new(namespace, name);
    let explained = tokio::task::spawn_blocking(move || {
        // The work continues if the user disconnects, so it keeps the permit.
        let _permit = permit;
        let mut view = View::new(trireme_client::now());
        for object in shared {
            view.upsert(object);
        }
        for (kind, objects) in lists {
            for object in objects {
                let updated = view.update(kind, Change::Upsert(object));
                updated.map_err(|error| Status::internal(error.to_string()))?;
            }
        }
        Ok::<_, Status>(scheduler::explain(&view, &key))
    });

    let explanation = explained
        .await
        .map_err(|error| Status::internal(error.to_string()))??;
    explanation.ok_or_else(|| Status::not_found(POD, name))
}

/// Lists the objects that the scheduler reads.
async fn list_objects(dashboard: &Dashboard) -> Result<Vec<(&'static Kind, Vec<Value>)>, Status> {
    let client = dashboard.servers.local_client()?;
    let mut options = ListOptions::default();
    let mut lists = Vec::new();
    for kind in scheduler::required_kinds() {
        let list = client.list(kind, &options).await.map_err(unavailable)?;
        options.resource_version = list.resource_version;
        lists.push((kind, list.items));
    }
    match client
        .get(
            CONFIG_MAP,
            scheduler_config::CONFIG_NAMESPACE,
            scheduler_config::CONFIG_MAP,
        )
        .await
    {
        Err(error) if error.is_not_found() => {}
        found => lists.push((CONFIG_MAP, vec![found.map_err(unavailable)?])),
    }
    Ok(lists)
}
