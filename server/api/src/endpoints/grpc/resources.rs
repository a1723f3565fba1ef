//! The `trireme.v1.Resources` gRPC service: the Kubernetes API verbs over gRPC.

mod binding;
mod call;
mod collections;
pub(super) mod local;
mod objects;

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use serde_json::json;
use tonic::{Request, Response, Status as GrpcStatus};
use trireme_model::kinds::{BINDING, Kind};
use trireme_model::{Value, meta};

use trireme_model::status::Status;
use trireme_proto::v1::patch_request::Type as PatchKind;
use trireme_proto::v1::resources_server::Resources;
use trireme_proto::v1::watch_event::Type as EventKind;
use trireme_proto::{OMIT_MANAGED_FIELDS_HEADER, v1};

use self::binding::bind;
use self::call::Call;
use super::{status, unbuffered};
use crate::endpoints::Handler;
use crate::filters::audit::{Impersonator, Peer};
use crate::filters::flowcontrol::{Arrival, Permit};
use crate::metrics::ResourceLabels;
use crate::registry::verb;
use crate::registry::verb::create::CreateRequest;
use crate::registry::verb::list::VersionMatch;
use crate::registry::verb::patch::{ApplyRequest, ClientSideFields, PatchRequest, PatchType};
use crate::registry::verb::update::UpdateRequest;
use crate::registry::verb::watch::{EventType, Item, WatchRequest, Watcher};
use crate::registry::{auth_review, subresource};

use crate::request::delete_options::{DeleteOptions, propagation};
use crate::request::identity::Identity;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::document::Document;
use crate::storage::network_view;

pub(super) struct Service {
    handler: Arc<Handler>,
}

/// The `requestURI` that the audit log records for gRPC resource calls.
const PATH: &str = "/trireme.v1.Resources";

fn json_of(object: &Option<v1::Object>) -> Result<&[u8], Status> {
    let json = object.as_ref().map(|object| &object.json[..]);
    json.ok_or_else(|| Status::bad_request("object: Required value"))
}

fn message(document: &Document) -> v1::Object {
    v1::Object {
        json: Bytes::from(document.to_json()),
    }
}

fn value_message(value: &Value) -> v1::Object {
    v1::Object {
        json: Bytes::from(value.to_string()),
    }
}

/// Whether a client wants to receive `metadata.managedFields`.
#[derive(Clone, Copy)]
enum ManagedFields {
    Include,
    Omit,
}

impl ManagedFields {
    fn of<T>(request: &Request<T>) -> ManagedFields {
        match request.metadata().contains_key(OMIT_MANAGED_FIELDS_HEADER) {
            true => ManagedFields::Omit,
            false => ManagedFields::Include,
        }
    }

    fn apply_to(self, object: v1::Object) -> v1::Object {
        let shortened = match self {
            ManagedFields::Include => None,
            ManagedFields::Omit => meta::cut_managed_fields(&object.json),
        };
        shortened.map_or(object, |json| v1::Object { json: json.into() })
    }
}

impl Service {
    pub fn new(handler: Arc<Handler>) -> Service {
        Service { handler }
    }

    fn call<T>(&self, verb: &'static str, request: Request<T>) -> (Call, T) {
        let identity = request
            .extensions()
            .get::<Identity>()
            .cloned()
            .unwrap_or_else(Identity::anonymous);
        let agent = request
            .metadata()
            .get("user-agent")
            .and_then(|value| value.to_str().ok())
            .unwrap_or("")
            .to_owned();
        let call = Call {
            handler: self.handler.clone(),
            identity,
            agent,
            verb,
            resource: ResourceLabels::default(),
            started: tokio::time::Instant::now(),
            peer: request.extensions().get::<Peer>().copied(),
            impersonator: request.extensions().get::<Impersonator>().cloned(),
            audit_entry: None,
            path: PATH.into(),
            warnings: Vec::new(),
        };
        (call, request.into_inner())
    }

    /// Waits until API Priority and Fairness admits the call, and then runs `work` with the same timeout as a REST
    /// request.
    async fn run_with_limits<T>(
        &self,
        arrival: Arrival,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let (output, _permit) = self.run_keeping_seats(arrival, work).await?;
        Ok(output)
    }

    /// Like [`Service::run_with_limits`], but also returns the call's seats, which a streamed reply keeps until it ends.
    async fn run_keeping_seats<T>(
        &self,
        arrival: Arrival,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<(T, Permit), Status> {
        let permit = arrival.permit().await?;
        let limit = self.handler.limits.request_timeout;
        let authorizer = &self.handler.registry.authorizer;
        let result = tokio::time::timeout(limit, authorizer.request_scope(work))
            .await
            .unwrap_or_else(|_| {
                Err(Status::timeout(
                    format!(
                        "request did not complete within the allotted {} s",
                        limit.as_secs()
                    ),
                    0,
                ))
            });
        Ok((result?, permit))
    }

    async fn open_watch(
        &self,
        call: &mut Call,
        request: v1::WatchRequest,
        topology_only: bool,
    ) -> Result<OpenWatch, Status> {
        let arrival = match request.resource_version.as_str() {
            "" => call.enqueue_list(&request.resource, &request.namespace, 0),
            _ => call.enqueue(&request.resource, &request.namespace),
        };
        self.run_with_limits(arrival, watch(call, request, topology_only))
            .await
    }
}

async fn create(call: &mut Call, request: v1::CreateRequest) -> Result<v1::Object, Status> {
    let target = call
        .target(&request.resource, &request.namespace, &request.name)
        .await?;
    // When authorizing a create, omit the object's name unless the request is for a subresource. This matches REST,
    // where the path of a create request contains a name only for a subresource.
    let mut collection = target.clone();
    if target.subresource_name().is_empty() && !target.kind.is_virtual() {
        collection.name.clear();
    }

    let decoded = call
        .decode("create", &collection, json_of(&request.object)?)
        .await?;
    let caller = call.caller();
    let binds = target.kind == *BINDING;
    if target.kind.is_virtual() && !binds {
        return Ok(value_message(
            &auth_review::evaluate(&caller, &target, decoded.object).await?,
        ));
    }

    let options = call.options(request.dry_run, request.field_manager, request.validation);
    let outcome = match target.subresource_name() {
        "" if binds => {
            subresource::binding::post(&caller, &target, decoded.object, &options).await?
        }
        "" => {
            let target = Target {
                name: String::new(),
                ..target
            };
            let request = CreateRequest {
                target,
                object: decoded.object,
                duplicates: decoded.duplicates,
                options,
            };
            verb::create::create(&caller, request).await?
        }
        _ if target.name.is_empty() => return Err(Status::bad_request("name: Required value")),
        "binding" => subresource::binding::bind(&caller, &target, decoded.object, &options).await?,
        "eviction" => {
            subresource::eviction::evict(&caller, &target, decoded.object, &options).await?
        }
        "token" => subresource::token::request(&caller, &target, decoded.object, &options).await?,
        _ => return Err(Status::method_not_allowed_here()),
    };
    Ok(call.record_outcome(outcome))
}

async fn update(call: &mut Call, request: v1::UpdateRequest) -> Result<v1::Object, Status> {
    let target = call
        .object(&request.resource, &request.namespace, &request.name)
        .await?;
    let decoded = call
        .decode("update", &target, json_of(&request.object)?)
        .await?;
    let options = call.options(request.dry_run, request.field_manager, request.validation);
    let request = UpdateRequest {
        target,
        object: decoded.object,
        duplicates: decoded.duplicates,
        options,
    };
    let outcome = verb::update::update(&call.caller(), request).await?;
    Ok(call.record_outcome(outcome))
}

async fn patch(call: &mut Call, request: v1::PatchRequest) -> Result<v1::Object, Status> {
    let target = call
        .object(&request.resource, &request.namespace, &request.name)
        .await?;
    let patch_type = match PatchKind::try_from(request.r#type) {
        Ok(PatchKind::Json) => PatchType::Json,
        Ok(PatchKind::Merge) => PatchType::Merge,
        Ok(PatchKind::StrategicMerge) => PatchType::Strategic,
        Ok(PatchKind::Unspecified) | Err(_) => {
            return Err(Status::bad_request("type: Required value"));
        }
    };
    let decoded = call.decode("patch", &target, &request.patch).await?;
    let options = call.options(request.dry_run, request.field_manager, request.validation);
    let request = PatchRequest {
        target,
        patch_type,
        patch: decoded.object,
        duplicates: decoded.duplicates,
        options,
    };
    let outcome = verb::patch::patch(&call.caller(), request).await?;
    Ok(call.record_outcome(outcome))
}

async fn apply(
    call: &mut Call,
    request: v1::ApplyRequest,
    client_side_fields: ClientSideFields,
) -> Result<v1::Object, Status> {
    let target = call
        .object(&request.resource, &request.namespace, &request.name)
        .await?;
    if request.field_manager.is_empty() {
        return Err(Status::bad_request(
            "field_manager: Required value: is required for apply",
        ));
    }
    let decoded = call
        .decode("patch", &target, json_of(&request.object)?)
        .await?;
    let options = WriteOptions {
        force: request.force,
        ..call.options(request.dry_run, request.field_manager, request.validation)
    };
    let request = ApplyRequest {
        target,
        object: decoded.object,
        duplicates: decoded.duplicates,
        options,
        client_side_fields,
    };
    let outcome = verb::patch::server_side(&call.caller(), request).await?;
    Ok(call.record_outcome(outcome))
}

fn delete_options(
    grace_seconds: Option<u64>,
    policy: &str,
    dry_run: bool,
) -> Result<DeleteOptions, Status> {
    let propagation = match policy {
        "" => None,
        policy => Some(propagation(policy)?),
    };
    Ok(DeleteOptions {
        grace_seconds: grace_seconds.map(|seconds| i64::try_from(seconds).unwrap_or(i64::MAX)),
        propagation,
        dry_run,
        ..DeleteOptions::default()
    })
}

async fn delete(call: &mut Call, request: v1::DeleteRequest) -> Result<v1::DeleteReply, Status> {
    let target = call
        .object(&request.resource, &request.namespace, &request.name)
        .await?;
    let policy = &request.propagation_policy;
    let options = DeleteOptions {
        uid: request.uid,
        resource_version: request.resource_version,
        ..delete_options(request.grace_period_seconds, policy, request.dry_run)?
    };
    let outcome = verb::delete::delete(&call.caller(), &target, &options).await?;
    Ok(v1::DeleteReply {
        deleted: outcome.deleted,
        object: Some(call.record_outcome(outcome)),
    })
}

/// The warning for a node's list or watch that Kubernetes would reject (AuthorizeNodeWithSelectors).
const NETWORK_VIEW_WARNING: &str =
    "only network fields are returned, because the request is not limited to this node";

struct OpenWatch {
    watcher: Watcher,
    is_network_view: bool,
}

async fn watch(
    call: &mut Call,
    request: v1::WatchRequest,
    topology_only: bool,
) -> Result<OpenWatch, Status> {
    let labels = &request.label_selector;
    let fields = &request.field_selector;
    let (target, mut selection) = call
        .target_with_selection(&request.resource, &request.namespace, labels, fields)
        .await?;
    selection.reduce_for_node(&call.identity, &target.kind);
    let is_network_view = selection.is_network_view;
    if is_network_view {
        call.warnings.push(NETWORK_VIEW_WARNING.to_owned());
    }
    // Without a resource version, the watch sends the current objects followed by a bookmark.
    let initial = request.resource_version.is_empty();
    let request = WatchRequest {
        target,
        selection,
        resource_version: request.resource_version,
        version_match: if initial {
            VersionMatch::NotOlderThan
        } else {
            VersionMatch::Unset
        },
        send_initial_events: initial.then_some(true),
        bookmarks: request.bookmarks,
        timeout: None,
        topology_only,
    };
    let watcher = verb::watch::watch(&call.caller(), request).await?;
    Ok(OpenWatch {
        watcher,
        is_network_view,
    })
}

fn network_view_message(kind: &Kind, document: &Document) -> Result<v1::Object, Status> {
    let object = document.clone().into_value()?;
    Ok(value_message(&network_view::of(kind, &object)))
}

fn event(
    watch: &OpenWatch,
    item: &Item,
    managed_fields: ManagedFields,
) -> Result<v1::WatchEvent, Status> {
    let kind = &watch.watcher.kind;
    let (event_type, object) = match item {
        Item::Initial(document) if watch.is_network_view => {
            (EventKind::Added, network_view_message(kind, document)?)
        }
        Item::Initial(document) => (EventKind::Added, message(document)),
        Item::Event { event_type, shared } => {
            let kind = match event_type {
                EventType::Added => EventKind::Added,
                EventType::Modified => EventKind::Modified,
                EventType::Deleted => EventKind::Deleted,
            };
            // All watchers share the same encoded bytes.
            let json = match watch.is_network_view {
                true => shared.network_view(*event_type)?,
                false => shared.object(*event_type)?,
            };
            (kind, v1::Object { json })
        }
        Item::Bookmark {
            revision,
            initial_events_end,
        } => {
            let mut metadata = json!({ "resourceVersion": revision.to_string() });
            if *initial_events_end {
                metadata["annotations"] = json!({ "k8s.io/initial-events-end": "true" });
            }
            let object = json!({ "kind": kind.kind(), "apiVersion": kind.api_version(), "metadata": metadata });
            (EventKind::Bookmark, value_message(&object))
        }
        Item::Error(status) => (EventKind::Error, value_message(&status.to_value())),
    };
    Ok(v1::WatchEvent {
        r#type: event_type.into(),
        object: Some(managed_fields.apply_to(object)),
    })
}

#[tonic::async_trait]
impl Resources for Service {
    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::Object>, GrpcStatus> {
        let (mut call, request) = self.call("get", request);
        let arrival = call.enqueue(&request.resource, &request.namespace);
        let found = async {
            let target = call
                .object(&request.resource, &request.namespace, &request.name)
                .await?;
            let document =
                verb::get::get(&call.caller(), &target, &request.resource_version).await?;
            Ok(message(&document))
        };
        let result = self.run_with_limits(arrival, found).await;
        call.finish(result)
    }

    async fn list(
        &self,
        request: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListReply>, GrpcStatus> {
        let (mut call, request) = self.call("list", request);
        let limit = u64::from(request.limit);
        let arrival = call.enqueue_list(&request.resource, &request.namespace, limit);
        let listed = collections::list(&mut call, request);
        let result = self.run_keeping_seats(arrival, listed).await;
        collections::finish(call, result)
    }

    async fn table(
        &self,
        request: Request<v1::TableRequest>,
    ) -> Result<Response<v1::Object>, GrpcStatus> {
        let is_one = !request.get_ref().name.is_empty();
        let verb = if is_one { "get" } else { "list" };
        let (mut call, request) = self.call(verb, request);
        let limit = u64::from(if is_one { 1 } else { request.limit });
        let arrival = call.enqueue_list(&request.resource, &request.namespace, limit);
        let rendered = collections::table(&mut call, request);
        let result = self.run_keeping_seats(arrival, rendered).await;
        collections::finish(call, result)
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchEvent, GrpcStatus>> + Send>>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, GrpcStatus> {
        let topology_only = request
            .metadata()
            .contains_key(trireme_proto::NODE_TOPOLOGY_HEADER);
        let managed_fields = ManagedFields::of(&request);
        let (mut call, request) = self.call("watch", request);
        // A watch holds its API Priority and Fairness seats only during initialization.
        let result = self.open_watch(&mut call, request, topology_only).await;
        let audit_guard = call.begin_stream(&result);
        let result = result.map(|watch| -> Self::WatchStream {
            // Boxed, because the future would otherwise have room for several copies.
            let state = Box::new((watch, audit_guard));
            let batches = futures_util::stream::unfold(state, move |mut state| async move {
                let (watch, _audit_guard) = &mut *state;
                let items = watch.watcher.next().await?;
                let events: Vec<Result<v1::WatchEvent, GrpcStatus>> = items
                    .iter()
                    .map(|item| event(watch, item, managed_fields).map_err(|error| status(&error)))
                    .collect();
                Some((futures_util::stream::iter(events), state))
            });
            let offloader = self.handler.registry.store.offloader();
            Box::pin(offloader.stream(batches.boxed()).flatten())
        });
        call.into_response(result).map(unbuffered)
    }

    async fn create(
        &self,
        request: Request<v1::CreateRequest>,
    ) -> Result<Response<v1::Object>, GrpcStatus> {
        let (mut call, request) = self.call("create", request);
        let arrival = call.enqueue(&request.resource, &request.namespace);
        let result = self
            .run_with_limits(arrival, create(&mut call, request))
            .await;
        call.finish(result)
    }

    async fn update(
        &self,
        request: Request<v1::UpdateRequest>,
    ) -> Result<Response<v1::Object>, GrpcStatus> {
        let (mut call, request) = self.call("update", request);
        let arrival = call.enqueue(&request.resource, &request.namespace);
        let result = self
            .run_with_limits(arrival, update(&mut call, request))
            .await;
        call.finish(result)
    }

    async fn patch(
        &self,
        request: Request<v1::PatchRequest>,
    ) -> Result<Response<v1::Object>, GrpcStatus> {
        let managed_fields = ManagedFields::of(&request);
        let (mut call, request) = self.call("patch", request);
        let arrival = call.enqueue(&request.resource, &request.namespace);
        let result = self
            .run_with_limits(arrival, patch(&mut call, request))
            .await;
        Ok(call
            .finish(result)?
            .map(|object| managed_fields.apply_to(object)))
    }

    async fn apply(
        &self,
        request: Request<v1::ApplyRequest>,
    ) -> Result<Response<v1::Object>, GrpcStatus> {
        let (mut call, request) = self.call("apply", request);
        let arrival = call.enqueue(&request.resource, &request.namespace);
        let result = self
            .run_with_limits(arrival, apply(&mut call, request, ClientSideFields::Keep))
            .await;
        call.finish(result)
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteReply>, GrpcStatus> {
        let (mut call, request) = self.call("delete", request);
        let arrival = call.enqueue(&request.resource, &request.namespace);
        let result = self
            .run_with_limits(arrival, delete(&mut call, request))
            .await;
        call.finish(result)
    }

    async fn delete_collection(
        &self,
        request: Request<v1::DeleteCollectionRequest>,
    ) -> Result<Response<v1::ListReply>, GrpcStatus> {
        let (mut call, request) = self.call("deletecollection", request);
        let arrival = call.enqueue_list(&request.resource, &request.namespace, 0);
        let deleted = collections::delete(&mut call, request);
        let result = self.run_keeping_seats(arrival, deleted).await;
        collections::finish(call, result)
    }

    async fn bind(
        &self,
        request: Request<v1::BindRequest>,
    ) -> Result<Response<v1::BindReply>, GrpcStatus> {
        let (mut call, request) = self.call("create", request);
        let pods = v1::Resource {
            version: "v1".to_owned(),
            resource: "pods".to_owned(),
            subresource: "binding".to_owned(),
            ..v1::Resource::default()
        };
        let first = request.bindings.first();
        let namespace = first.map_or("", |binding| binding.namespace.as_str());
        let arrival = call.enqueue(&Some(pods), namespace);
        let result = self
            .run_with_limits(arrival, bind(&mut call, request))
            .await;
        call.into_response(result)
    }
}
