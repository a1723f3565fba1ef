//! Routes gRPC requests to services by name. tonic's own router is not used, because it would add a web framework as a
//! dependency.

use std::collections::BTreeMap;
use std::future::{poll_fn, ready};
use std::sync::{Arc, LazyLock, Mutex};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower_service::Service;

use super::message_stream::MessageStream;
use crate::request::respond;

type Handler = dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync;

/// A response extension that replaces the body that tonic has encoded.
#[derive(Clone)]
pub(super) struct StreamedReply(Arc<Mutex<Option<Body>>>);

impl StreamedReply {
    /// Streams the encoded message of a unary reply, and then the OK status. tonic itself can only send a message that is
    /// completely in memory.
    pub fn new(message: respond::Body) -> StreamedReply {
        let mut ok = HeaderMap::new();
        ok.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        StreamedReply::of(Body::new(message.with_trailers(ready(Some(Ok(ok))))))
    }

    fn of(body: Body) -> StreamedReply {
        StreamedReply(Arc::new(Mutex::new(Some(body))))
    }

    /// Replaces the body of `response` if it has this extension.
    fn apply(mut response: Response<Body>) -> Response<Body> {
        let reply = response.extensions_mut().remove::<StreamedReply>();
        if let Some(body) = reply.and_then(|reply| reply.0.lock().ok()?.take()) {
            *response.body_mut() = body;
        }
        response
    }
}

/// The messages of a streaming response.
type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// Makes a streaming response of one of the [`GrpcServices`] hold no buffer while it is idle.
pub fn unbuffered<M: Message + 'static>(
    mut response: tonic::Response<Messages<M>>,
) -> tonic::Response<Messages<M>> {
    let messages = std::mem::replace(response.get_mut(), Box::pin(stream::empty()));
    let body = Body::new(MessageStream::new(messages));
    response.extensions_mut().insert(StreamedReply::of(body));
    response
}

/// A set of gRPC services, keyed by name. Cheap to clone.
#[derive(Clone, Default)]
pub struct GrpcServices(Arc<BTreeMap<&'static str, Arc<Handler>>>);

impl GrpcServices {
    /// Adds a service to the set.
    #[must_use]
    pub fn with<S>(mut self, service: S) -> GrpcServices
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = !>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send,
    {
        let handler = move |request| -> BoxFuture<'static, Response<Body>> {
            let mut service = service.clone();
            Box::pin(async move {
                let Ok(()) = poll_fn(|context| service.poll_ready(context)).await;
                let Ok(response) = service.call(request).await;
                response
            })
        };
        Arc::make_mut(&mut self.0).insert(S::NAME, Arc::new(handler));
        self
    }

    /// Adds a service that takes memory and is rarely used. It is built at its first call.
    pub(super) fn with_lazy<S, E: ToString>(
        mut self,
        build: impl FnOnce() -> Result<S, E> + Send + 'static,
    ) -> GrpcServices
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = !>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send,
    {
        let built = LazyLock::new(|| {
            build()
                .map(|service| GrpcServices::default().with(service))
                .map_err(|error| error.to_string())
        });
        let handler = move |request| match &*built {
            Ok(only) => only.0[S::NAME](request),
            Err(error) => Box::pin(ready(Status::internal(error).into_http())),
        };
        Arc::make_mut(&mut self.0).insert(S::NAME, Arc::new(handler));
        self
    }

    /// Routes a gRPC request to the service named in its path, which has the form `/SERVICE/METHOD`.
    pub(crate) async fn dispatch(&self, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path().trim_start_matches('/');
        let name = path.split('/').next().unwrap_or_default();
        match self.0.get(name) {
            Some(handler) => StreamedReply::apply(handler(request).await),
            None => Status::unimplemented(format!("unknown service {name}")).into_http(),
        }
    }
}
