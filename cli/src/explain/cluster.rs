//! Snapshot of the scheduler's view of the cluster, read at a single revision with the user's own permissions.

use anyhow::{Result, bail};
use serde_json::{Value, json};
use trireme_client::{Client, ListOptions, ObjectList, now};
use trireme_controllers::{Change, View};
use trireme_model::kinds::{self, Kind};
use trireme_model::scheduler::{CONFIG_MAP, CONFIG_NAMESPACE};

pub struct Snapshot {
    pub view: View,
    pub revision: String,
    /// Resources that the user is not allowed to read. The explanation ignores them.
    pub unreadable: Vec<String>,
}

/// Builds a snapshot of the cluster by listing the objects of `kinds`. If the user cannot list a namespaced kind
/// cluster-wide, only the objects in `namespace` are listed.
pub async fn read(client: &Client, kinds: &[&'static Kind], namespace: &str) -> Result<Snapshot> {
    let mut snapshot = Snapshot {
        view: View::new(now()),
        revision: String::new(),
        unreadable: Vec::new(),
    };
    for kind in kinds {
        let Some(list) = list(client, kind, namespace, &mut snapshot).await? else {
            continue;
        };
        // The first list request reads at the latest revision, and all later list requests read at that same revision.
        if snapshot.revision.is_empty() {
            snapshot.revision = list.resource_version;
        }
        for object in list.items {
            snapshot.view.update(kind, Change::Upsert(object))?;
        }
    }

    if snapshot
        .unreadable
        .iter()
        .any(|resource| resource == kinds::NODE.plural())
    {
        bail!(
            "failed to explain scheduling: you are not allowed to list nodes; request that permission from an \
             administrator"
        );
    }
    read_scheduler_config(client, &mut snapshot).await?;
    Ok(snapshot)
}

/// Reads the ConfigMap with the scheduler configuration, the only ConfigMap that affects scheduling.
async fn read_scheduler_config(client: &Client, snapshot: &mut Snapshot) -> Result<()> {
    let kind = kinds::CONFIG_MAP;
    let namespace = CONFIG_NAMESPACE;
    let name = CONFIG_MAP;
    match client.get(kind, namespace, name).await {
        Err(error) if error.is_not_found() => {}
        Err(error) if error.is_forbidden() => {
            snapshot.record_unreadable(format!("ConfigMap {namespace}/{name}"));
        }
        found => drop(snapshot.view.update(kind, Change::Upsert(found?))?),
    }
    Ok(())
}

async fn list(
    client: &Client,
    kind: &Kind,
    namespace: &str,
    snapshot: &mut Snapshot,
) -> Result<Option<ObjectList>> {
    let mut options = ListOptions {
        resource_version: snapshot.revision.clone(),
        ..ListOptions::default()
    };
    let cluster_wide = client.list(kind, &options).await;
    let forbidden = match cluster_wide {
        Err(error) if error.is_forbidden() => error,
        // Skip a kind that the API server does not serve, which happens if the server runs an older release.
        Err(error) if error.is_not_found() => return Ok(None),
        list => return Ok(Some(list?)),
    };
    let name = kind.plural();
    tracing::debug!(%forbidden, "failed to list {name} in all namespaces");
    if kind.is_namespaced() {
        options.namespace = Some(namespace.to_owned());
        match client.list(kind, &options).await {
            Err(error) if error.is_forbidden() => {}
            list => {
                let others = format!("{name} outside of {namespace}");
                snapshot.record_unreadable(others);
                return Ok(Some(list?));
            }
        }
    }
    snapshot.record_unreadable(name.to_owned());
    Ok(None)
}

impl Snapshot {
    /// Records a resource that the user is not allowed to read. Duplicates are skipped, because two kinds can have the
    /// same plural name.
    fn record_unreadable(&mut self, resource: String) {
        if !self.unreadable.contains(&resource) {
            self.unreadable.push(resource);
        }
    }

    /// Returns the footer of the text output, which lists the resources that the user is not allowed to read.
    pub fn unreadable_footer(&self) -> String {
        match self.unreadable.as_slice() {
            [] => String::new(),
            unread => format!(
                "\nThese resources were ignored because you are not allowed to read them: {}\n",
                unread.join(", ")
            ),
        }
    }

    /// Builds the command's JSON output. It contains the snapshot's revision, the resources that the user is not
    /// allowed to read, and the result `found` under the key `name`.
    pub fn document(&self, name: &str, found: &impl serde::Serialize) -> Result<Value> {
        let mut document = json!({"revision": self.revision, "unread": self.unreadable});
        document[name] = serde_json::to_value(found)?;
        Ok(document)
    }
}
