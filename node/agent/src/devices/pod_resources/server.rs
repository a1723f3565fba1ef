//! Serves the pod-resources API on its Unix socket.

use crate::devices::DeviceManager;
use crate::grpc_socket::convert_response;
use bytes::Bytes;
use futures_util::FutureExt;
use http::{Request, Uri};
use http_body_util::Full;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service;
use trireme_proto::pod_resources::pod_resources_lister_server::PodResourcesListerServer;

/// Serves the pod-resources API until `shutdown`.
pub(crate) async fn serve(manager: Arc<DeviceManager>, shutdown: CancellationToken) {
    let service = PodResourcesListerServer::from_arc(manager.clone());
    let handler = move |mut request: Request<Bytes>| {
        // Older releases of dcgm-exporter use `v1alpha1`, whose only method has a subset of the fields.
        if request.uri() == "/v1alpha1.PodResourcesLister/List" {
            *request.uri_mut() = Uri::from_static("/v1.PodResourcesLister/List");
        }
        let call = service.clone().call(request.map(Full::new));
        call.map(|Ok(response)| Ok(convert_response(response)))
            .boxed_local()
    };
    manager
        .pod_resources
        .serve(Arc::new(handler), shutdown)
        .await;
}
