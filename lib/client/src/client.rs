//! The API client: get, list, watch, create, update, patch, apply and delete of Kubernetes objects.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tonic::metadata::MetadataValue;
use trireme_atomic_file::KnownServers;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_proto::{NODE_TOPOLOGY_HEADER, OMIT_MANAGED_FIELDS_HEADER};

use crate::call::{Repeat, Servers};
use crate::error::Error;
use crate::pool::Scope;
use crate::rpc::{decode, describe, encode, resource, resources, with_timeout};
use crate::v1;
use crate::watch::{self, Watch, WatchOptions};

/// Page size of list requests, the same as in client-go.
const LIST_PAGE_SIZE: u32 = 500;

/// Maximum number of times that a list restarts because its continue token expired. After that, the error is returned.
const MAX_LIST_RESTARTS: u32 = 3;

/// A client that fails over between the servers of a cluster. Clones are cheap and share connections.
#[derive(Clone)]
pub struct Client {
    pub(crate) servers: Arc<Servers>,
    pub(crate) field_manager: Arc<str>,
    pub(crate) node_topology_only: bool,
    pub(crate) omits_managed_fields: bool,
}

#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// Namespace to list; `None` for all namespaces.
    pub namespace: Option<String>,
    pub label_selector: String,
    pub field_selector: String,
    /// Consistency of the list. An empty string requests a linearizable read. `"0"` accepts whatever state the
    /// responding server has, which may be stale.
    pub resource_version: String,
}

#[derive(Clone, Debug, Default)]
pub struct ObjectList {
    pub resource_version: String,
    pub items: Vec<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    Json,
    Merge,
    StrategicMerge,
}

#[derive(Clone, Debug, Default)]
pub struct ApplyOptions {
    /// Field manager name for this server-side apply request. If empty, the client's default field manager is used.
    pub field_manager: String,
    /// Take ownership of fields that other managers own.
    pub force: bool,
    /// Return the result without persisting it.
    pub dry_run: bool,
}

#[derive(Clone, Debug, Default)]
pub struct DeleteOptions {
    pub grace_period_seconds: Option<u64>,
    /// Propagation policy: `Background`, `Foreground`, `Orphan`, or empty for the default.
    pub propagation_policy: String,
    /// If not empty, the object is deleted only if it has this UID.
    pub uid: String,
    pub resource_version: String,
}

/// The result of a delete request.
#[derive(Clone, Debug)]
pub struct Deletion {
    /// The object as it was when it was removed. If the deletion is waiting for a grace period or for finalizers, this
    /// is the object's current state.
    pub object: Value,
    /// True if the object was removed from storage.
    pub deleted: bool,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_tuple("Client")
            .field(&self.servers())
            .finish()
    }
}

impl Client {
    /// Returns the configured addresses. For the current addresses, which include discovered members, use
    /// [`Client::known_servers`].
    pub fn servers(&self) -> &[String] {
        &self.servers.pool.configured
    }

    /// Returns the server that the next call tries first.
    pub fn preferred_server(&self) -> &str {
        self.servers.pool.preferred()
    }

    /// Returns a receiver that holds the current addresses and is notified when they change. Starts member tracking if
    /// no call has started it yet.
    pub fn known_servers(&self) -> tokio::sync::watch::Receiver<KnownServers> {
        self.servers.start_tracking();
        self.servers.pool.known.subscribe()
    }

    /// Moves later calls and all watches to another server. Call this when the current server is too slow. Pending
    /// calls continue on the current server. While the current server still reports quorum, failovers are limited to
    /// one every 30 seconds.
    pub fn fail_over(&self) {
        let pool = &self.servers.pool;
        if let Ok(connection) = pool.first(Scope::Cluster) {
            pool.suspect(&connection);
        }
    }

    /// Returns a client that shares this client's connections but uses a different field manager.
    pub fn with_field_manager(&self, field_manager: &str) -> Client {
        Client {
            field_manager: field_manager.into(),
            ..self.clone()
        }
    }

    /// Returns a client whose watches of all Nodes may skip the writes that change none of a Node's labels, addresses,
    /// agent port, WireGuard key, pod CIDRs, deletion timestamp, and status of the conditions `Ready` and `NetworkUnavailable`.
    pub fn with_node_topology_only(&self) -> Client {
        Client {
            node_topology_only: true,
            ..self.clone()
        }
    }

    /// Returns a client whose watch events and patched objects may lack `metadata.managedFields`, which is half of a
    /// typical pod.
    pub fn without_managed_fields(&self) -> Client {
        Client {
            omits_managed_fields: true,
            ..self.clone()
        }
    }

    /// Adds the metadata that tells the server what it may omit from the response.
    pub(crate) fn allow_omissions<T>(&self, mut request: tonic::Request<T>) -> tonic::Request<T> {
        for (key, is_allowed) in [
            (NODE_TOPOLOGY_HEADER, self.node_topology_only),
            (OMIT_MANAGED_FIELDS_HEADER, self.omits_managed_fields),
        ] {
            if is_allowed {
                let value = MetadataValue::from_static("true");
                request.metadata_mut().insert(key, value);
            }
        }
        request
    }

    /// Gets an object with a linearizable read.
    pub fn get<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        self.get_at(kind, namespace, name, "")
    }

    /// Gets an object at `resource_version` or newer. With `"0"`, returns whatever state the responding server has.
    pub fn get_at<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: &'a str,
        name: &'a str,
        resource_version: &'a str,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(async move {
            let operation = describe("get", kind, namespace, name);
            let message = v1::GetRequest {
                resource: resource(kind, ""),
                namespace: namespace.to_string(),
                name: name.to_string(),
                resource_version: resource_version.to_string(),
            };
            let object = self
                .servers
                .call(&operation, Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { resources(channel).get(request).await }
                })
                .await?;
            decode(Some(object), &operation)
        })
    }

    /// Lists all matching objects, fetching them in pages.
    pub fn list<'a>(
        &'a self,
        kind: &'a Kind,
        options: &'a ListOptions,
    ) -> BoxFuture<'a, Result<ObjectList, Error>> {
        Box::pin(async move {
            let mut restarts = 0;
            loop {
                let mut list = ObjectList::default();
                let mut page = String::new();
                let listed = loop {
                    let reply = match self.list_page(kind, options, &page).await {
                        Ok(reply) => reply,
                        Err(error) => break Err(error),
                    };
                    list.resource_version = reply.resource_version;
                    for object in reply.items {
                        list.items.push(decode(Some(object), "list")?);
                    }
                    page = reply.r#continue;
                    if page.is_empty() {
                        break Ok(());
                    }
                };
                match listed {
                    Ok(()) => return Ok(list),
                    // The continue token expired (410 Gone), because the list's revision was compacted between two
                    // pages. Restart the list from the first page.
                    Err(error)
                        if error.is_gone() && !page.is_empty() && restarts < MAX_LIST_RESTARTS =>
                    {
                        restarts += 1;
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    async fn list_page(
        &self,
        kind: &Kind,
        options: &ListOptions,
        page: &str,
    ) -> Result<v1::ListReply, Error> {
        let namespace = options.namespace.clone().unwrap_or_default();
        let operation = describe("list", kind, &namespace, "");
        let message = v1::ListRequest {
            resource: resource(kind, ""),
            namespace,
            label_selector: options.label_selector.clone(),
            field_selector: options.field_selector.clone(),
            limit: LIST_PAGE_SIZE,
            r#continue: page.to_string(),
            // Send the resource version only for the first page. Later pages are read at the revision in the continue
            // token.
            resource_version: if page.is_empty() {
                options.resource_version.clone()
            } else {
                String::new()
            },
            resource_version_match: String::new(),
        };
        self.servers
            .call(&operation, Repeat::Safe, |channel, timeout| {
                let request = with_timeout(message.clone(), timeout);
                async move { resources(channel).list(request).await }
            })
            .await
    }

    /// Lists objects as a `meta.k8s.io/v1` Table, which is what `kubectl get` prints.
    pub fn table<'a>(
        &'a self,
        kind: &'a Kind,
        options: &'a ListOptions,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(async move {
            let namespace = options.namespace.clone().unwrap_or_default();
            let operation = describe("list", kind, &namespace, "");
            let message = v1::TableRequest {
                resource: resource(kind, ""),
                namespace,
                label_selector: options.label_selector.clone(),
                field_selector: options.field_selector.clone(),
                resource_version: options.resource_version.clone(),
                ..v1::TableRequest::default()
            };
            let table = self
                .servers
                .call(&operation, Repeat::Safe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { resources(channel).table(request).await }
                })
                .await?;
            decode(Some(table), &operation)
        })
    }

    /// Creates an object and returns it as stored.
    pub fn create<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: &'a str,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(self.create_in(kind, namespace, "", "", object))
    }

    /// Creates a subresource of an object: `binding`, `eviction`, `token`.
    pub fn create_subresource<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: &'a str,
        name: &'a str,
        subresource: &'a str,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(self.create_in(kind, namespace, name, subresource, object))
    }

    async fn create_in(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        subresource: &str,
        object: &Value,
    ) -> Result<Value, Error> {
        let display_name = if name.is_empty() {
            meta::name(object)
        } else {
            name
        };
        let operation = describe("create", kind, namespace, display_name);
        let message = v1::CreateRequest {
            resource: resource(kind, subresource),
            namespace: namespace.to_string(),
            name: name.to_string(),
            object: encode(object),
            dry_run: false,
            field_manager: self.field_manager.to_string(),
            validation: v1::Validation::Strict.into(),
        };

        let object = self
            .servers
            .call(&operation, Repeat::Unsafe, |channel, timeout| {
                let request = with_timeout(message.clone(), timeout);
                async move { resources(channel).create(request).await }
            })
            .await?;
        decode(Some(object), &operation)
    }

    /// Replaces an object; its `metadata.resourceVersion` and `uid` are preconditions.
    pub fn update<'a>(
        &'a self,
        kind: &'a Kind,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(self.update_in(kind, "", object))
    }

    /// Replaces an object's status.
    pub fn update_status<'a>(
        &'a self,
        kind: &'a Kind,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(self.update_in(kind, "status", object))
    }

    /// Replaces a subresource, such as `finalize` of a namespace.
    pub fn update_subresource<'a>(
        &'a self,
        kind: &'a Kind,
        subresource: &'a str,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(self.update_in(kind, subresource, object))
    }

    async fn update_in(
        &self,
        kind: &Kind,
        subresource: &str,
        object: &Value,
    ) -> Result<Value, Error> {
        let namespace = meta::namespace(object);
        let name = meta::name(object);
        let operation = describe("update", kind, namespace, name);
        let message = v1::UpdateRequest {
            resource: resource(kind, subresource),
            namespace: namespace.to_string(),
            name: name.to_string(),
            object: encode(object),
            dry_run: false,
            field_manager: self.field_manager.to_string(),
            validation: v1::Validation::Strict.into(),
        };
        let object = self
            .servers
            .call(&operation, Repeat::Unsafe, |channel, timeout| {
                let request = with_timeout(message.clone(), timeout);
                async move { resources(channel).update(request).await }
            })
            .await?;
        decode(Some(object), &operation)
    }

    /// Patches an object, or its subresource if `subresource` is not empty.
    pub fn patch<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: &'a str,
        name: &'a str,
        subresource: &'a str,
        patch_type: PatchType,
        patch: &'a Value,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(async move {
            let operation = describe("patch", kind, namespace, name);
            let patch_type = match patch_type {
                PatchType::Json => v1::patch_request::Type::Json,
                PatchType::Merge => v1::patch_request::Type::Merge,
                PatchType::StrategicMerge => v1::patch_request::Type::StrategicMerge,
            };
            let message = v1::PatchRequest {
                resource: resource(kind, subresource),
                namespace: namespace.to_string(),
                name: name.to_string(),
                r#type: patch_type.into(),
                patch: Bytes::from(patch.to_string()),
                dry_run: false,
                field_manager: self.field_manager.to_string(),
                validation: v1::Validation::Strict.into(),
            };
            let object = self
                .servers
                .call(&operation, Repeat::Unsafe, |channel, timeout| {
                    let request = self.allow_omissions(with_timeout(message.clone(), timeout));
                    async move { resources(channel).patch(request).await }
                })
                .await?;
            decode(Some(object), &operation)
        })
    }

    /// Applies an object with server-side apply. This is idempotent, so the request is retried if its response is lost.
    pub fn apply<'a>(
        &'a self,
        kind: &'a Kind,
        object: &'a Value,
        options: &'a ApplyOptions,
    ) -> BoxFuture<'a, Result<Value, Error>> {
        Box::pin(async move {
            let namespace = meta::namespace(object);
            let name = meta::name(object);
            let operation = describe("apply", kind, namespace, name);
            let field_manager = if options.field_manager.is_empty() {
                self.field_manager.to_string()
            } else {
                options.field_manager.clone()
            };
            // A request with a `resourceVersion` is not safe to repeat. If the first attempt succeeded, it changed the
            // object's `resourceVersion`, so a retry would fail with a conflict.
            let repeat = if meta::resource_version(object).is_empty() {
                Repeat::Safe
            } else {
                Repeat::Unsafe
            };
            let message = v1::ApplyRequest {
                resource: resource(kind, ""),
                namespace: namespace.to_string(),
                name: name.to_string(),
                object: encode(object),
                field_manager,
                force: options.force,
                dry_run: options.dry_run,
                validation: v1::Validation::Strict.into(),
            };
            let object = self
                .servers
                .call(&operation, repeat, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { resources(channel).apply(request).await }
                })
                .await?;
            decode(Some(object), &operation)
        })
    }

    /// Deletes an object.
    pub fn delete<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: &'a str,
        name: &'a str,
        options: &'a DeleteOptions,
    ) -> BoxFuture<'a, Result<Deletion, Error>> {
        Box::pin(async move {
            let operation = describe("delete", kind, namespace, name);
            let message = v1::DeleteRequest {
                resource: resource(kind, ""),
                namespace: namespace.to_string(),
                name: name.to_string(),
                grace_period_seconds: options.grace_period_seconds,
                propagation_policy: options.propagation_policy.clone(),
                uid: options.uid.clone(),
                resource_version: options.resource_version.clone(),
                dry_run: false,
            };
            let reply = self
                .servers
                .call(&operation, Repeat::Unsafe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { resources(channel).delete(request).await }
                })
                .await?;
            Ok(Deletion {
                object: decode(reply.object, &operation)?,
                deleted: reply.deleted,
            })
        })
    }

    /// Binds a pod to a node, provided that the pod has this UID (an empty UID matches any).
    pub fn bind<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        uid: &'a str,
        node: &'a str,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let mut metadata = json!({"name": name, "namespace": namespace});
            if !uid.is_empty() {
                metadata["uid"] = uid.into();
            }
            let binding = json!({
                "apiVersion": "v1",
                "kind": "Binding",
                "metadata": metadata,
                "target": {"apiVersion": "v1", "kind": "Node", "name": node},
            });
            self.create_in(kinds::POD, namespace, name, "binding", &binding)
                .await
                .map(|_| ())
        })
    }

    /// Watches a kind. The stream ends when its server fails or the client moves to another server. For a watch that
    /// resumes automatically, use an [`Informer`](crate::Informer).
    pub fn watch<'a>(
        &'a self,
        kind: &'a Kind,
        options: &'a WatchOptions,
    ) -> BoxFuture<'a, Result<Watch, Error>> {
        Box::pin(watch::open(self, kind, options))
    }
}
