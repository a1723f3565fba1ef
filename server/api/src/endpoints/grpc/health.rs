//! gRPC health service: reports SERVING when this server is ready, like `/readyz`.

use std::pin::Pin;
use std::time::Duration;

use futures_util::Stream;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::storage::store::Store;

/// How often a `Watch` stream of the gRPC health service checks the server's readiness.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const SERVICES: [&str; 3] = ["", "trireme.v1.Resources", "trireme.v1.Cluster"];

pub(super) struct Service {
    store: Store,
}

pub(super) fn server(store: Store) -> HealthServer<Service> {
    HealthServer::new(Service { store })
}

async fn serving(store: &Store) -> ServingStatus {
    match store.health().await.is_ready() {
        true => ServingStatus::Serving,
        false => ServingStatus::NotServing,
    }
}

#[tonic::async_trait]
impl Health for Service {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        if !SERVICES.contains(&service.as_str()) {
            return Err(Status::not_found(format!("unknown service {service:?}")));
        }
        let status = serving(&self.store).await.into();
        Ok(Response::new(HealthCheckResponse { status }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let known = SERVICES.contains(&service.as_str());
        let start = (self.store.clone(), None::<ServingStatus>);
        let stream = futures_util::stream::unfold(start, move |(store, last_sent)| async move {
            loop {
                let status = if known {
                    serving(&store).await
                } else {
                    ServingStatus::ServiceUnknown
                };
                if last_sent != Some(status) {
                    let response = HealthCheckResponse {
                        status: status.into(),
                    };
                    return Some((Ok(response), (store, Some(status))));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(Box::pin(stream)))
    }
}
