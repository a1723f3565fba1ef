//! Routes gRPC requests to services by name. tonic's own router is not used, because it would add a web framework as a
//! dependency.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower_service::Service;

type Handler = dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync;

/// A set of gRPC services, keyed by name. Cheap to clone.
#[derive(Clone, Default)]
pub struct GrpcServices(Arc<BTreeMap<&'static str, Arc<Handler>>>);

impl GrpcServices {
    /// Adds a service to the set.
    #[must_use]
    pub fn with<S>(mut self, service: S) -> GrpcServices
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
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

    /// Routes a gRPC request to the service named in its path, which has the form `/SERVICE/METHOD`.
    pub(crate) async fn dispatch(&self, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path().trim_start_matches('/');
        let name = path.split('/').next().unwrap_or_default();
        match self.0.get(name) {
            Some(handler) => handler(request).await,
            None => Status::unimplemented(format!("unknown service {name}")).into_http(),
        }
    }
}
