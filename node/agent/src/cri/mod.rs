//! A Container Runtime Interface (CRI) socket for inspection, as `crictl` and Falco use it.
//!
//! It answers from the agent's own state, so it needs no API server. Calls that would change pods, containers or images
//! are rejected.

mod containers;
mod events;
mod exec;
mod images;
mod inventory;
mod sandboxes;
mod stats;
mod wire;

use crate::pod::PodManager;
use bytes::Bytes;
use futures_util::FutureExt;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use trireme_http_codec::Response;
use trireme_proto_cri as cri;
use wire::{decode, reply};

/// Serves the socket until `shutdown`.
pub(crate) async fn serve(manager: Arc<PodManager>, shutdown: CancellationToken) {
    let service = Arc::new(Service {
        manager: manager.clone(),
        streams: exec::Streams::new(shutdown.clone()),
    });
    let handled = service.clone();
    let handler = move |request: http::Request<Bytes>| {
        let service = handled.clone();
        async move { service.call(request.uri().path(), request.body()).await }.boxed_local()
    };
    manager.cri_socket.serve(Arc::new(handler), shutdown).await;
    service.streams.close().await;
}

struct Service {
    manager: Arc<PodManager>,
    streams: exec::Streams,
}

impl Service {
    async fn call(&self, path: &str, body: &[u8]) -> Result<Response, Status> {
        let manager = &self.manager;
        let method = ["/runtime.v1.RuntimeService/", "/runtime.v1.ImageService/"]
            .iter()
            .find_map(|service| path.strip_prefix(service));
        match method.unwrap_or(path) {
            "Version" => reply(version(manager)),
            "Status" => reply(status(manager)),
            "ListPodSandbox" => reply(sandboxes::list(manager, decode(body)?)),
            "PodSandboxStatus" => reply(sandboxes::inspect(manager, decode(body)?)?),
            "ListContainers" => reply(containers::list(manager, decode(body)?)),
            "ContainerStatus" => reply(containers::inspect(manager, decode(body)?)?),
            "GetContainerEvents" => Ok(wire::stream(events::watch(manager.clone()))),
            "ListContainerStats" => reply(stats::list_containers(manager, decode(body)?)),
            "ContainerStats" => reply(stats::get_container(manager, decode(body)?)?),
            "ListPodSandboxStats" => reply(stats::list_sandboxes(manager, decode(body)?)),
            "PodSandboxStats" => reply(stats::get_sandbox(manager, decode(body)?)?),
            "ExecSync" => reply(exec::run(manager, decode(body)?).await?),
            "Exec" => reply(self.streams.prepare(manager, decode(body)?).await?),
            "ListImages" => reply(images::list(manager, decode(body)?)?),
            "ImageStatus" => reply(images::inspect(manager, decode(body)?)?),
            "ImageFsInfo" => reply(images::usage(manager)?),
            other => Err(Status::unimplemented(format!(
                "{other} is not supported: Trireme's CRI socket only inspects pods, containers and images"
            ))),
        }
    }
}

fn version(manager: &PodManager) -> cri::VersionResponse {
    cri::VersionResponse {
        // The version of the kubelet's runtime API, which has never changed.
        version: "0.1.0".into(),
        runtime_name: "trireme".into(),
        runtime_version: manager.context.config.version.clone(),
        runtime_api_version: "v1".into(),
    }
}

fn status(manager: &PodManager) -> cri::StatusResponse {
    let ready = |name: &str| cri::RuntimeCondition {
        r#type: name.into(),
        status: true,
        ..Default::default()
    };
    let mut network = ready("NetworkReady");
    if let Some(problem) = manager.network.network_problem() {
        network.status = false;
        network.reason = "NetworkPluginNotReady".into();
        network.message = problem;
    }

    let handlers = manager.context.config.runtime_handlers.all();
    cri::StatusResponse {
        status: Some(cri::RuntimeStatus {
            conditions: vec![ready("RuntimeReady"), network],
        }),
        runtime_handlers: handlers
            .into_keys()
            .map(|name| cri::RuntimeHandler { name })
            .collect(),
    }
}
