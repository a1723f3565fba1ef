//! A minimal in-memory mock of the `trireme.v1` API, for running a whole agent in a test. It does no defaulting or
//! authorization.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::codegen::Service;
use tonic::{Request, Response, Status};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_proto::v1::resources_server::{Resources, ResourcesServer};
use trireme_proto::v1::*;
use trireme_rules::patch;

/// Timeout for every wait, long enough for a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);

type Key = (String, String, String);

#[derive(Default)]
struct State {
    objects: BTreeMap<Key, Value>,
    /// Every change, as event type, resource and object.
    history: Vec<(watch_event::Type, String, Value)>,
    deleted: bool,
}

/// The mock API server. Clones share their state.
#[derive(Clone)]
pub struct Api {
    state: Arc<Mutex<State>>,
    revision: watch::Sender<usize>,
}

fn status(error: trireme_model::status::Status) -> Status {
    let code = match error.code {
        404 => tonic::Code::NotFound,
        409 => tonic::Code::AlreadyExists,
        _ => tonic::Code::InvalidArgument,
    };
    let mut status = Status::new(code, error.message.clone());
    let bytes = error.to_value().to_string();
    let value = tonic::metadata::MetadataValue::from_bytes(bytes.as_bytes());
    status
        .metadata_mut()
        .insert_bin("trireme-status-bin", value);
    status
}

fn kind(resource: &Option<Resource>) -> (Kind, String) {
    let resource = resource.clone().unwrap();
    let kind = Kinds::built_in()
        .find(&resource.group, &resource.version, &resource.resource)
        .cloned()
        .unwrap();
    (kind, resource.subresource)
}

fn selected(object: &Value, namespace: &str, selector: &str) -> bool {
    if !namespace.is_empty() && meta::namespace(object) != namespace {
        return false;
    }
    match selector.split_once('=') {
        Some(("metadata.name", name)) => meta::name(object) == name,
        Some(("spec.nodeName", name)) => object["spec"]["nodeName"] == name,
        _ => true,
    }
}

impl Api {
    pub fn new() -> Api {
        Api {
            state: Arc::default(),
            revision: watch::channel(0).0,
        }
    }

    fn record(
        &self,
        state: &mut State,
        event: watch_event::Type,
        plural: &str,
        object: &mut Value,
    ) {
        let revision = state.history.len() + 1;
        meta::set_resource_version(object, &revision.to_string());
        state
            .history
            .push((event, plural.to_owned(), object.clone()));
        self.revision.send_replace(revision);
    }

    pub fn put(&self, kind: &Kind, mut object: Value) -> Value {
        let mut state = self.state.lock().unwrap();
        if meta::uid(&object).is_empty() {
            let uid = format!(
                "{:08x}-0000-4000-8000-{:012x}",
                rand::random::<u32>(),
                rand::random::<u32>()
            );
            meta::set_uid(&mut object, &uid);
        }
        let key = (
            kind.plural().to_owned(),
            meta::namespace(&object).to_owned(),
            meta::name(&object).to_owned(),
        );
        let event = if state.objects.contains_key(&key) {
            watch_event::Type::Modified
        } else {
            watch_event::Type::Added
        };
        self.record(&mut state, event, kind.plural(), &mut object);
        state.objects.insert(key, object.clone());
        object
    }

    /// Atomically updates an object. Returns the result, or `None` if the object does not exist.
    pub fn change<E>(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        update: impl FnOnce(&Value) -> Result<Value, E>,
    ) -> Option<Result<Value, E>> {
        let mut state = self.state.lock().unwrap();
        let key = (
            kind.plural().to_owned(),
            namespace.to_owned(),
            name.to_owned(),
        );
        let old = state.objects.get(&key)?.clone();
        let mut updated = match update(&old) {
            Ok(updated) => updated,
            failed => return Some(failed),
        };
        if updated != old {
            let event = watch_event::Type::Modified;
            self.record(&mut state, event, kind.plural(), &mut updated);
            state.objects.insert(key, updated.clone());
        }
        Some(Ok(updated))
    }

    pub fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Value> {
        let key = (
            kind.plural().to_owned(),
            namespace.to_owned(),
            name.to_owned(),
        );
        self.state.lock().unwrap().objects.get(&key).cloned()
    }

    pub fn list(&self, kind: &Kind) -> Vec<Value> {
        let state = self.state.lock().unwrap();
        let all = state
            .objects
            .iter()
            .filter(|((plural, _, _), _)| plural == kind.plural());
        all.map(|(_, object)| object.clone()).collect()
    }

    /// Deletes an object with a grace period, like `kubectl delete`.
    pub fn delete(&self, kind: &Kind, namespace: &str, name: &str, grace: u64) {
        let mut state = self.state.lock().unwrap();
        let key = (
            kind.plural().to_owned(),
            namespace.to_owned(),
            name.to_owned(),
        );
        let Some(mut object) = state.objects.get(&key).cloned() else {
            return;
        };
        if grace > 0 {
            let at = jiff::Timestamp::now();
            meta::set_deletion(&mut object, at, i64::try_from(grace).unwrap());
            self.record(
                &mut state,
                watch_event::Type::Modified,
                kind.plural(),
                &mut object,
            );
            state.objects.insert(key, object);
        } else {
            state.objects.remove(&key);
            self.record(
                &mut state,
                watch_event::Type::Deleted,
                kind.plural(),
                &mut object,
            );
        }
    }

    /// Waits until the object satisfies the condition.
    pub async fn wait(
        &self,
        description: &str,
        kind: &Kind,
        namespace: &str,
        name: &str,
        done: impl Fn(Option<&Value>) -> bool,
    ) -> Value {
        let mut revision = self.revision.subscribe();
        let waited = async {
            loop {
                let object = self.get(kind, namespace, name);
                if done(object.as_ref()) {
                    return object.unwrap_or_default();
                }
                revision.changed().await.unwrap();
            }
        };
        match tokio::time::timeout(TIMEOUT, waited).await {
            Ok(object) => object,
            Err(_) => {
                let now = self.get(kind, namespace, name).unwrap_or_default();
                let events: Vec<String> = self
                    .list(kinds::EVENT)
                    .iter()
                    .map(|e| format!("{} {}", e["reason"], e["message"]))
                    .collect();
                panic!(
                    "timed out waiting for: {description}; the status of {name} is {:#}\n{events:#?}",
                    now["status"]
                );
            }
        }
    }

    /// Serves the mock API over TLS until the returned future is dropped.
    pub async fn serve(self, listener: TcpListener, tls: Arc<rustls::ServerConfig>) {
        let service = ResourcesServer::new(self);
        let acceptor = tokio_rustls::TlsAcceptor::from(tls);
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let service = service.clone();
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(stream).await else {
                    return;
                };
                let handler = service_fn(move |request| service.clone().call(request));
                let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), handler)
                    .await;
            });
        }
    }
}

fn reply(object: &Value) -> Response<Object> {
    Response::new(Object {
        json: object.to_string().into_bytes().into(),
    })
}

#[tonic::async_trait]
impl Resources for Api {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<Object>, Status> {
        let request = request.into_inner();
        let (kind, _) = kind(&request.resource);
        match Api::get(self, &kind, &request.namespace, &request.name) {
            Some(object) => Ok(reply(&object)),
            None => Err(status(trireme_model::status::Status::not_found(
                &kind,
                &request.name,
            ))),
        }
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListReply>, Status> {
        let request = request.into_inner();
        let (kind, _) = kind(&request.resource);
        let (items, revision) = {
            let state = self.state.lock().unwrap();
            let all = state.objects.iter().filter(|((plural, _, _), object)| {
                plural == kind.plural()
                    && selected(object, &request.namespace, &request.field_selector)
            });
            let items = all
                .map(|(_, object)| Object {
                    json: object.to_string().into_bytes().into(),
                })
                .collect();
            (items, state.history.len())
        };
        Ok(Response::new(ListReply {
            resource_version: revision.to_string(),
            r#continue: String::new(),
            items,
        }))
    }

    type WatchStream = Pin<Box<dyn tokio_stream::Stream<Item = Result<WatchEvent, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let (kind, _) = kind(&request.resource);
        let (sender, receiver) = tokio::sync::mpsc::channel(64);
        let api = self.clone();
        let mut seen: usize = request.resource_version.parse().unwrap_or(0);
        tokio::spawn(async move {
            let mut revision = api.revision.subscribe();
            loop {
                let fresh: Vec<_> = api.state.lock().unwrap().history[seen..].to_vec();
                seen += fresh.len();
                for (event, plural, object) in fresh {
                    if plural != kind.plural()
                        || !selected(&object, &request.namespace, &request.field_selector)
                    {
                        continue;
                    }
                    let event = WatchEvent {
                        r#type: event.into(),
                        object: Some(Object {
                            json: object.to_string().into_bytes().into(),
                        }),
                    };
                    if sender.send(Ok(event)).await.is_err() {
                        return;
                    }
                }
                tokio::select! {
                    changed = revision.changed() => if changed.is_err() { return },
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(receiver),
        )))
    }

    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<Object>, Status> {
        let request = request.into_inner();
        let (kind, subresource) = kind(&request.resource);
        let mut object: Value = serde_json::from_slice(&request.object.unwrap().json).unwrap();
        if subresource == "token" {
            object["status"] = json!({"token": format!("token-of-{}", request.name),
                                      "expirationTimestamp": "2099-01-01T00:00:00Z"});
            return Ok(reply(&object));
        }
        Ok(reply(&self.put(&kind, object)))
    }

    async fn update(&self, _: Request<UpdateRequest>) -> Result<Response<Object>, Status> {
        Err(Status::unimplemented("update"))
    }

    async fn patch(&self, request: Request<PatchRequest>) -> Result<Response<Object>, Status> {
        let request = request.into_inner();
        let (kind, _) = kind(&request.resource);
        let change: Value = serde_json::from_slice(&request.patch).unwrap();
        let namespace = &request.namespace;
        let name = &request.name;
        let patched = self.change(&kind, namespace, name, |object| match request.r#type() {
            patch_request::Type::Merge => patch::merge(object, &change),
            _ => patch::strategic(&kind, object, &change),
        });
        let missing = || Err(trireme_model::status::Status::not_found(&kind, name));
        let updated = patched.unwrap_or_else(missing);
        Ok(reply(&updated.map_err(status)?))
    }

    async fn apply(&self, _: Request<ApplyRequest>) -> Result<Response<Object>, Status> {
        Err(Status::unimplemented("apply"))
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<DeleteReply>, Status> {
        let request = request.into_inner();
        let (kind, _) = kind(&request.resource);
        let grace = request.grace_period_seconds.unwrap_or(30);
        Api::delete(self, &kind, &request.namespace, &request.name, grace);
        self.state.lock().unwrap().deleted = true;
        Ok(Response::new(DeleteReply {
            object: Some(Object {
                json: "{}".to_owned().into_bytes().into(),
            }),
            deleted: grace == 0,
        }))
    }

    async fn table(&self, _: Request<TableRequest>) -> Result<Response<Object>, Status> {
        Err(Status::unimplemented("table"))
    }

    async fn delete_collection(
        &self,
        _: Request<DeleteCollectionRequest>,
    ) -> Result<Response<ListReply>, Status> {
        Err(Status::unimplemented("delete collection"))
    }

    async fn bind(&self, _: Request<BindRequest>) -> Result<Response<BindReply>, Status> {
        Err(Status::unimplemented("bind"))
    }
}
