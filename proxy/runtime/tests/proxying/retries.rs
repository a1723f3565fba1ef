//! Tests for retries, timeouts and upstream failures.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use trireme_proxy_core::config::{
    Authorizer, BodyBuffering, ExternalService, HttpAuthorizer, HttpFilter, RetryOn, RetryPolicy,
    RouteAction, RouteForward,
};

use super::support::{
    Client, cluster, forward, get, http, manager, ok, reserve_address, responding, route, run,
    stat, status, with_manager,
};

fn retrying(on: &str, times: u32) -> RouteForward {
    let mut action = forward("back");
    action.retry_policy = Some(Arc::new(RetryPolicy {
        retry_on: RetryOn::parse_http(on),
        num_retries: times,
        base_interval: Duration::from_millis(1),
        max_interval: Duration::from_millis(2),
        ..RetryPolicy::default()
    }));
    action
}

#[test]
fn retries_replay_body_until_success() {
    run(async {
        let failures = Cell::new(2);
        let backend = responding(move |_| {
            let left = failures.get();
            failures.set(left - 1);
            if left > 0 {
                status("503 Service Unavailable", "no")
            } else {
                ok("well")
            }
        })
        .await;
        let proxy = http(
            vec![route(
                "/",
                RouteAction::Forward(Box::new(retrying("5xx", 3))),
            )],
            vec![cluster("back", &[backend.address])],
        )
        .await;
        let mut client = Client::connect(proxy.address).await;
        let response = client
            .request("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nbody")
            .await;
        assert_eq!((response.status, &*response.body), (200, "well"));
        assert!(
            backend
                .requests
                .borrow()
                .iter()
                .all(|request| request.ends_with("body"))
        );
        assert_eq!(backend.requests.borrow().len(), 3);
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_retry"), 2);
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_retry_success"), 1);
    });
}

#[test]
fn connect_failure_is_retried_and_reported() {
    run(async {
        let closed_port = reserve_address();
        let proxy = http(
            vec![route(
                "/",
                RouteAction::Forward(Box::new(retrying("connect-failure", 1))),
            )],
            vec![cluster("back", &[closed_port])],
        )
        .await;
        let response = get(proxy.address, "/").await;
        assert_eq!(response.status, 503);
        let expected = "upstream connect error or disconnect/reset before headers. retried and the latest reset reason: \
                        remote connection failure";
        assert_eq!(response.body, expected);
        assert_eq!(stat(&proxy, "cluster.back.upstream_cx_connect_fail"), 2);
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_retry"), 1);
        assert_eq!(
            stat(&proxy, "cluster.back.upstream_rq_pending_failure_eject"),
            2
        );
    });
}

#[test]
fn timeout_returns_504() {
    run(async {
        let backend = super::support::upstream(|stream, _| async move {
            let _open_stream = stream;
            std::future::pending::<()>().await;
        })
        .await;
        let mut action = forward("back");
        action.timeout = Some(Duration::from_millis(500));
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(action)))],
            vec![cluster("back", &[backend.address])],
        )
        .await;
        let response = get(proxy.address, "/").await;
        assert_eq!(
            (response.status, &*response.body),
            (504, "upstream request timeout")
        );
        assert_eq!(stat(&proxy, "cluster.back.upstream_rq_timeout"), 1);
    });
}

#[test]
fn upstream_close_returns_503() {
    run(async {
        let backend = responding(|_| String::new()).await;
        let proxy = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![cluster("back", &[backend.address])],
        )
        .await;
        let response = get(proxy.address, "/").await;
        assert_eq!(response.status, 503);
        let expected = "upstream connect error or disconnect/reset before headers. reset reason: connection termination";
        assert_eq!(response.body, expected);
    });
}

#[test]
fn body_overflowing_buffer_during_ext_authz_is_sent_once_in_full() {
    run(async {
        let backend = responding(|_| status("503 Service Unavailable", "no")).await;
        let authz_server = responding(|_| ok("")).await;
        let mut route = route("/", RouteAction::Forward(Box::new(retrying("5xx", 3))));
        route.request_body_buffer_limit = Some(10);
        let authorizer = Arc::new(Authorizer {
            service: ExternalService {
                cluster: "guard".into(),
                timeout: Duration::from_secs(20),
                ..ExternalService::default()
            },
            http: Some(HttpAuthorizer::default()),
            body: Some(BodyBuffering {
                max_bytes: 20,
                partial: true,
                as_bytes: false,
            }),
            ..Authorizer::default()
        });
        let mut manager = manager(vec![route]);
        manager.filters.insert(
            0,
            HttpFilter::ExtAuthz {
                name: "guard".into(),
                authorizer,
            },
        );
        let proxy = with_manager(
            manager,
            vec![
                cluster("back", &[backend.address]),
                cluster("guard", &[authz_server.address]),
            ],
        )
        .await;
        let body = "0123456789".repeat(30_000);
        let request = format!(
            "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        assert_eq!(
            Client::connect(proxy.address)
                .await
                .request(&request)
                .await
                .body,
            "no"
        );
        assert!(authz_server.requests.borrow()[0].ends_with(&format!("\r\n{}", &body[..20])));
        assert_eq!(
            backend
                .requests
                .borrow()
                .iter()
                .map(|received| received.ends_with(&body))
                .collect::<Vec<_>>(),
            [true]
        );
    });
}

#[test]
fn the_retry_marker_of_an_application_is_discarded() {
    run(async {
        let backend = responding(|_| {
            status(
                "503 Service Unavailable\r\nx-trireme-unreached: true",
                "relayed",
            )
        })
        .await;
        let action = RouteAction::Forward(Box::new(forward("back")));
        let proxy = http(
            vec![route("/", action)],
            vec![cluster("back", &[backend.address])],
        )
        .await;
        let response = get(proxy.address, "/").await;
        assert_eq!(
            (response.status, response.header("x-trireme-unreached")),
            (503, None)
        );
    });
}
