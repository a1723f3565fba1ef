//! Tests of every kind of probe and lifecycle hook. The pods use the host network, where the test serves their probe
//! endpoints.

use crate::cases::shell;
use crate::fixture::{Fixture, NODE_IP, container};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::{Value, json};
use tokio::sync::watch;

cases![probes_and_hooks_handle_success_redirects_and_timeouts];

async fn handle_request(request: Request<Incoming>) -> http::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let response = Response::builder();
    let to = |location: &str| {
        Response::builder()
            .status(302)
            .header("location", location)
            .body("moved".into())
    };
    match head.uri.path() {
        "/hangs" => std::future::pending().await,
        "/near" => to("broken"),
        "/circle" => to("/circle"),
        "/far" => to("http://127.0.0.1:1/"),
        "/grpc.health.v1.Health/Check" => {
            let is_healthy = body.collect().await.unwrap().to_bytes().ends_with(b"well");
            let message = vec![0, 0, 0, 0, 2, 8, if is_healthy { 1 } else { 2 }];
            response.header("grpc-status", "0").body(message.into())
        }
        _ => response.status(500).body("".into()),
    }
}

async fn probes_and_hooks_handle_success_redirects_and_timeouts() {
    let fixture = Fixture::new().await;
    let listener = tokio::net::TcpListener::bind((NODE_IP, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (recorder, requests) = watch::channel(Vec::new());
    let serving = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let recorder = recorder.clone();
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                recorder.send_modify(|all| all.push(request.uri().to_string()));
                handle_request(request)
            });
            let server = auto::Builder::new(TokioExecutor::new());
            tokio::spawn(
                server
                    .serve_connection(TokioIo::new(stream), service)
                    .into_owned(),
            );
        }
    });

    let get = |path: &str| json!({"httpGet": {"path": path, "port": port}});
    let grpc = |service: &str| json!({"grpc": {"port": port, "service": service}});
    let probed = |name: &str, mut probe: Value| {
        let mut container = shell(name, "trap exit TERM; sleep 1000 & wait");
        probe["periodSeconds"] = 1.into();
        container["readinessProbe"] = probe;
        container["env"] = json!([{"name": "WORD", "value": "yes"}]);
        container
    };
    let mut hooked = probed("far", get("/far"));
    hooked["lifecycle"] = json!({"postStart": get("/started"), "preStop": get("/stops")});

    let mut sleeps = probed("grpc", grpc("well"));
    sleeps["lifecycle"] = json!({"postStart": {"sleep": {"seconds": 1}}});
    let named = probed(
        "exec",
        json!({"exec": {"command": ["test", "$(WORD)", "=", "yes"]}}),
    );
    fixture.pod(
        "well",
        json!({"hostNetwork": true, "containers": [hooked, sleeps, named]}),
    );

    let failures = [
        ("near", get("/near"), "statuscode: 500"),
        ("circle", get("/circle"), "stopped after 10 redirects"),
        (
            "hangs",
            get("/hangs"),
            "/hangs\": context deadline exceeded",
        ),
        ("grpc", grpc("ill"), "NOT_SERVING"),
        (
            "exec",
            json!({"exec": {"command": ["sleep", "1000"]}}),
            "command timed out",
        ),
    ];
    for (name, probe, _) in &failures {
        fixture.pod(
            name,
            json!({"hostNetwork": true, "containers": [probed("app", probe.clone())]}),
        );
    }

    for (name, _, expected) in failures {
        fixture.wait_for_event(name, "Unhealthy", expected).await;
    }
    let well = fixture.running("well").await;
    assert_eq!(container(&well, "far")["restartCount"], 0);
    fixture
        .wait_for_event(
            "well",
            "ProbeWarning",
            "Probe terminated redirects, Response body: moved",
        )
        .await;
    fixture
        .api
        .delete(trireme_model::kinds::POD, "default", "well", 30);

    let has_both = |all: &Vec<String>| {
        ["/started", "/stops"]
            .iter()
            .all(|path| all.iter().any(|requested| requested == path))
    };
    requests.clone().wait_for(has_both).await.unwrap();
    fixture.finish().await;
    serving.abort();
}
