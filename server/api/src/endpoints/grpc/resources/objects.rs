//! `trireme.v2.Objects`. Its requests are translated to those of `trireme.v1.Resources`, so both have the same
//! authorization, admission, flow control and audit.

mod encoding;
mod pod_streams;
mod transaction;
mod write;

use futures_util::stream::{self, BoxStream, StreamExt};
use tonic::{Request, Response, Status as GrpcStatus, Streaming};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_proto::v2::objects_server::Objects;
use trireme_proto::v2::operation::Request as Operation;
use trireme_proto::v2::watch_event::Type as EventType;
use trireme_proto::{v1, v2};

use super::{Call, Service, collections};
use crate::endpoints::grpc::error_details::shorten;
use crate::filters::audit::AuditResponse;
use crate::registry::verb;
use crate::registry::verb::watch::Item;
use crate::request::attributes::Attributes;
use crate::storage::store::Freshness;

const PATH: &str = "/trireme.v2.Objects";
/// kubectl's page size.
const DEFAULT_PAGE_SIZE: u32 = 500;

type Reply<T> = Result<Response<T>, GrpcStatus>;
type Replies<T> = BoxStream<'static, Result<T, GrpcStatus>>;

fn failure(status: Status) -> GrpcStatus {
    super::status(&shorten(status))
}

/// A reference in the terms of `trireme.v1`.
#[derive(Clone)]
struct Resolved {
    kind: trireme_model::kinds::Kind,
    resource: Option<v1::Resource>,
    namespace: String,
    name: String,
}

async fn resolve(call: &Call, reference: Option<v2::Reference>) -> Result<Resolved, Status> {
    let v2::Reference {
        api_version,
        kind,
        namespace,
        name,
        subresource,
    } = reference.unwrap_or_default();
    if api_version.is_empty() || kind.is_empty() {
        return Err(Status::bad_request("apiVersion and kind are required"));
    }

    let registry = &call.handler.registry;
    let find = || {
        registry
            .crds
            .kinds()
            .find_kind(&api_version, &kind)
            .cloned()
    };
    if find().is_none() {
        // Another server may just have created the CRD.
        registry.store.ensure_fresh(Freshness::Linearizable).await?;
        registry
            .crds
            .wait_for_revision(registry.store.revision())
            .await;
    }

    let unknown = || {
        Status::new(
            404,
            "NotFound",
            format!(
                "no kind {kind:?} is served in version {api_version:?}; its CRD must be established first"
            ),
            None,
        )
    };
    let kind = find().ok_or_else(unknown)?;
    let resource = v1::Resource {
        group: kind.group().into(),
        version: kind.version().into(),
        resource: kind.plural().into(),
        subresource,
    };
    Ok(Resolved {
        namespace: if kind.is_namespaced() {
            namespace
        } else {
            String::new()
        },
        kind,
        resource: Some(resource),
        name,
    })
}

/// Narrows the field selector of a list or watch to the target's name, if it has one.
fn select_name(name: &str, selector: String) -> String {
    let name = name
        .replace('\\', "\\\\")
        .replace(',', "\\,")
        .replace('=', "\\=");
    match (&*name, &*selector) {
        ("", _) => selector,
        (_, "") => format!("metadata.name={name}"),
        _ => format!("metadata.name={name},{selector}"),
    }
}

/// Ends a call with its `trireme.v1` result. Returns that result, and an empty response that has the warnings.
fn finish<T: AuditResponse>(
    call: Call,
    result: Result<T, Status>,
) -> Result<(T, Response<()>), GrpcStatus> {
    let (metadata, message, extensions) = call.finish(result.map_err(shorten))?.into_parts();
    Ok((message, Response::from_parts(metadata, (), extensions)))
}

async fn finish_object(
    call: Call,
    result: Result<v1::Object, Status>,
    as_json: bool,
) -> Reply<v2::Object> {
    let (object, response) = finish(call, result)?;
    let object = encoding::encode(object, as_json).await.map_err(failure)?;
    Ok(response.map(|()| object))
}

async fn event(
    watch: &super::OpenWatch,
    item: Item,
    as_json: bool,
) -> Result<v2::WatchEvent, Status> {
    match item {
        Item::Error(status) => Err(status),
        Item::Bookmark {
            revision,
            initial_events_end,
        } => {
            let kind = if initial_events_end {
                EventType::InitialEventsEnd
            } else {
                EventType::Bookmark
            };
            Ok(v2::WatchEvent {
                r#type: kind.into(),
                object: None,
                resource_version: revision.to_string(),
            })
        }
        _ => {
            let event = super::event(watch, &item, super::ManagedFields::Include)?;
            let object: Value = encoding::parse(&event.object.unwrap_or_default()).await?;
            let resource_version = if matches!(item, Item::Initial(_)) {
                ""
            } else {
                meta::resource_version(&object)
            }
            .into();
            Ok(v2::WatchEvent {
                r#type: event.r#type,
                resource_version,
                object: Some(encoding::encode_value(&object, as_json)?),
            })
        }
    }
}

impl Service {
    fn begin<T>(&self, verb: &'static str, request: Request<T>) -> (Call, T) {
        let (call, request) = self.call(verb, request);
        (
            Call {
                path: PATH.into(),
                ..call
            },
            request,
        )
    }

    async fn write(&self, request: Request<Operation>) -> Reply<v2::Object> {
        let (mut call, mut operation) = self.begin(write::verb(request.get_ref()), request);
        let options = write::take_options(&mut operation).unwrap_or_default();
        let write = write::Write::new(&call, operation).await.map_err(failure)?;
        let arrival = call.enqueue(&write.target.resource, &write.target.namespace);
        let result = self
            .run_with_limits(arrival, write.run(&mut call, &options))
            .await;
        finish_object(call, result, options.json).await
    }
}

#[tonic::async_trait]
impl Objects for Service {
    async fn discover(&self, request: Request<v2::DiscoverRequest>) -> Reply<v2::DiscoverReply> {
        let (call, _) = self.begin("get", request);
        let registry = &self.handler.registry;
        let _permit = call.enqueue(&None, "").permit().await.map_err(failure)?;
        registry
            .authorizer
            .check(
                &call.identity,
                &Attributes {
                    verb: "get",
                    path: Some("/apis"),
                    ..Default::default()
                },
            )
            .await
            .map_err(failure)?;

        let served = registry.crds.kinds();
        let kinds = served.all().iter().map(|kind| v2::Kind {
            api_version: kind.api_version(),
            kind: kind.kind().into(),
            resource: kind.plural().into(),
            namespaced: kind.is_namespaced(),
            preferred: served
                .find(kind.group(), "", kind.plural())
                .is_some_and(|preferred| preferred.version() == kind.version()),
            verbs: kind.verbs().iter().map(ToString::to_string).collect(),
            subresources: kind
                .subresources()
                .iter()
                .map(|subresource| subresource.name.into())
                .collect(),
            short_names: kind.short_names().into_iter().map(String::from).collect(),
            type_url: encoding::type_url(&kind.api_version(), kind.kind()).unwrap_or_default(),
        });
        call.into_response(Ok(v2::DiscoverReply {
            kinds: kinds.collect(),
        }))
    }

    async fn get(&self, request: Request<v2::GetRequest>) -> Reply<v2::Object> {
        let (mut call, request) = self.begin("get", request);
        let target = resolve(&call, request.target).await.map_err(failure)?;
        let arrival = call.enqueue(&target.resource, &target.namespace);
        let found = async {
            let target = call
                .object(&target.resource, &target.namespace, &target.name)
                .await?;
            Ok(super::message(
                &verb::get::get(&call.caller(), &target, &request.resource_version).await?,
            ))
        };
        let result = self.run_with_limits(arrival, found).await;
        finish_object(call, result, request.json).await
    }

    async fn list(&self, request: Request<v2::ListRequest>) -> Reply<v2::ListReply> {
        let (mut call, request) = self.begin("list", request);
        let Resolved {
            resource,
            namespace,
            name,
            ..
        } = resolve(&call, request.target).await.map_err(failure)?;
        let limit = if request.page_size == 0 {
            DEFAULT_PAGE_SIZE
        } else {
            request.page_size
        };

        let arrival = call.enqueue_list(&resource, &namespace, limit.into());
        // A page token already has its version.
        let resource_version = if request.page_token.is_empty() {
            request.resource_version
        } else {
            String::new()
        };
        let page = v1::ListRequest {
            resource,
            namespace,
            limit,
            label_selector: request.label_selector,
            field_selector: select_name(&name, request.field_selector),
            r#continue: request.page_token,
            resource_version,
            ..Default::default()
        };

        let mut items = Vec::new();
        let listed = async {
            let collections::Reply::Message(page) = collections::list(&mut call, page).await?
            else {
                return Err(Status::internal(
                    "a page of the list exceeds its size limit",
                ));
            };
            crate::request::offload::if_large(page.items.iter().map(|item| item.json.len()).sum())
                .await;
            for item in &page.items {
                items.push(encoding::encode(item.clone(), request.json).await?);
            }
            Ok(page)
        };

        let result = self.run_with_limits(arrival, listed).await;
        let (page, response) = finish(call, result)?;
        Ok(response.map(|()| v2::ListReply {
            resource_version: page.resource_version,
            next_page_token: page.r#continue,
            items,
        }))
    }

    type WatchStream = Replies<v2::WatchEvent>;

    async fn watch(&self, request: Request<v2::WatchRequest>) -> Reply<Self::WatchStream> {
        let (
            mut call,
            v2::WatchRequest {
                target,
                label_selector,
                field_selector,
                resource_version,
                json,
            },
        ) = self.begin("watch", request);
        let Resolved {
            resource,
            namespace,
            name,
            ..
        } = resolve(&call, target).await.map_err(failure)?;

        let request = v1::WatchRequest {
            resource,
            namespace,
            label_selector,
            field_selector: select_name(&name, field_selector),
            resource_version,
            bookmarks: true,
        };
        let result = self.open_watch(&mut call, request, false).await;
        let audit_guard = call.begin_stream(&result);
        call.into_response(result.map_err(shorten).map(|watch| {
            let batches = stream::unfold(
                (watch, audit_guard),
                move |(mut watch, audit_guard)| async move {
                    let mut events = Vec::new();
                    for item in watch.watcher.next().await? {
                        events.push(event(&watch, item, json).await.map_err(failure));
                    }
                    Some((stream::iter(events), (watch, audit_guard)))
                },
            );
            self.handler
                .registry
                .store
                .offloader()
                .stream(batches.boxed())
                .flatten()
                .boxed()
        }))
    }

    async fn create(&self, request: Request<v2::WriteRequest>) -> Reply<v2::Object> {
        self.write(request.map(Operation::Create)).await
    }

    async fn update(&self, request: Request<v2::WriteRequest>) -> Reply<v2::Object> {
        self.write(request.map(Operation::Update)).await
    }

    async fn apply(&self, request: Request<v2::WriteRequest>) -> Reply<v2::Object> {
        self.write(request.map(Operation::Apply)).await
    }

    async fn patch(&self, request: Request<v2::PatchRequest>) -> Reply<v2::Object> {
        self.write(request.map(Operation::Patch)).await
    }

    async fn delete(&self, request: Request<v2::DeleteRequest>) -> Reply<v2::Object> {
        self.write(request.map(Operation::Delete)).await
    }

    async fn transact(&self, request: Request<v2::TransactRequest>) -> Reply<v2::TransactReply> {
        let (mut call, request) = self.begin("update", request);
        let result = transaction::run(self, &mut call, request).await;
        call.into_response(result.map_err(shorten))
    }

    type LogsStream = Replies<v2::LogChunk>;

    async fn logs(&self, request: Request<v2::LogsRequest>) -> Reply<Self::LogsStream> {
        let (mut call, request) = self.begin("get", request);
        let result = self
            .run_with_limits(
                call.enqueue(&None, &request.namespace),
                pod_streams::logs(&mut call, request),
            )
            .await;
        pod_streams::respond(call, result)
    }

    type ExecStream = Replies<v2::ExecReply>;

    async fn exec(&self, request: Request<Streaming<v2::ExecRequest>>) -> Reply<Self::ExecStream> {
        let (mut call, mut requests) = self.begin("create", request);
        let Some(v2::exec_request::Input::Start(start)) =
            requests.message().await?.and_then(|request| request.input)
        else {
            return Err(failure(Status::bad_request(
                "the first request must be start",
            )));
        };
        let result = self
            .run_with_limits(
                call.enqueue(&None, &start.namespace),
                pod_streams::exec(&mut call, start, requests),
            )
            .await;
        pod_streams::respond(call, result)
    }
}
