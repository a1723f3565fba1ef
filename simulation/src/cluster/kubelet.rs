//! A node's kubelet API: its statistics, and the tunnels through which the real API server calls admission webhooks.

use std::net::Ipv4Addr;
use std::rc::Rc;

use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::task::spawn_local;
use trireme_agent::portable::Protocol;
use trireme_scenario::{OutsideClient, SymptomKind};

use super::network::Sandbox;
use super::node::Node;
use super::policies::Peer;
use super::topology::KUBELET_PORT;
use super::{stats, upstream};
use crate::scenarios::pods;
use crate::sim::TcpListener;

pub async fn serve(node: Rc<Node>) -> std::io::Result<()> {
    let listener = TcpListener::bind(KUBELET_PORT)?;
    loop {
        let (stream, _) = listener.accept().await?;
        let node = node.clone();
        spawn_local(async move {
            let stream = node.world.credentials.acceptor.accept(stream).await.ok()?;
            let service = service_fn(|request| async { Ok::<_, !>(respond(&node, request)) });
            http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades()
                .await
                .ok()
        });
    }
}

fn respond(node: &Node, request: Request<Incoming>) -> Response<String> {
    let Some(path) = request.uri().path().strip_prefix("/tunnel/") else {
        return Response::new(stats::summary(node));
    };
    let mut response = Response::default();
    *response.status_mut() = match find_listener(node, path) {
        Some((sandbox, port)) => {
            spawn_local(serve_webhook(sandbox, port, hyper::upgrade::on(request)));
            StatusCode::SWITCHING_PROTOCOLS
        }
        None => StatusCode::BAD_GATEWAY,
    };
    response
}

/// Returns the pod and the port that `NAMESPACE/POD/PORT` names, if the API server can connect to them.
fn find_listener(node: &Node, path: &str) -> Option<(Rc<Sandbox>, u16)> {
    let (name, port) = path.rsplit_once('/')?;
    let port = port.parse().ok()?;
    let sandbox = node.world.network.sandboxes().into_iter().find(|sandbox| {
        let pod = sandbox.pod();
        name.split_once('/') == Some((pods::namespace(&pod), pods::name(&pod)))
            && sandbox.is_application_listening()
    })?;

    let server = Peer::new(
        Ipv4Addr::UNSPECIFIED,
        &Value::Null,
        Some(OutsideClient::Load),
    );
    let policies = &node.world.policies;
    let denial = policies.denial(&server, &sandbox.peer, Protocol::Tcp, port);
    if denial.is_some() {
        let connection = trireme_scenario::Connection {
            client: "the API server".into(),
            server: sandbox.workload.clone(),
            port,
        };
        let message = connection.to_string();
        sandbox.report(SymptomKind::IngressDenied(connection), &message);
        return None;
    }
    Some((sandbox, port))
}

/// Allows an AdmissionReview if the pod's application handles a request for it.
async fn serve_webhook(sandbox: Rc<Sandbox>, port: u16, tunnel: OnUpgrade) -> Option<()> {
    let tunnel = TokioIo::new(tunnel.await.ok()?);
    let acceptor = &sandbox.node.world.credentials.acceptor;
    let stream = acceptor.accept(tunnel).await.ok()?;
    let service = service_fn(async |request: Request<Incoming>| {
        let review: Value =
            serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
        let status = upstream::get_locally(&sandbox, port, "")
            .await
            .unwrap_or(StatusCode::BAD_GATEWAY.as_u16());
        let response = json!({"uid": review["request"]["uid"], "allowed": true});
        let body = json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response});
        anyhow::Ok(Response::builder().status(status).body(body.to_string())?)
    });
    http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await
        .ok()
}
