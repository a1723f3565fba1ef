//! Tests of three proxy behaviors: the metric labels of requests that reach no service, metric overrides, and closing
//! listeners when the proxy drains.

use std::sync::Arc;

use http::StatusCode;
use tokio::net::TcpStream;
use trireme_proxy_core::config::{
    Cluster, ClusterKind, DirectResponse, Filter, MetricChange, MetricOverride, RouteAction,
    Snapshot,
};
use trireme_proxy_core::format::Format;

use super::support::{
    chain, cluster, forward, get, http, listener, manager, ok, proxy, reserve_address, responding,
    route, run,
};

/// Returns the destination service host and name under which requests to `path` are counted.
async fn destination_service(path: &str) -> (String, String) {
    let upstream = responding(|_| ok("yes")).await;
    let mut known = cluster("known", &[upstream.address]);
    known.services = vec![("shop.default".into(), "shop".into(), "default".into())];
    let outside = Cluster::new("PassthroughCluster", ClusterKind::Static);
    let direct = DirectResponse {
        status: StatusCode::IM_A_TEAPOT,
        body: Default::default(),
        content_type: None,
    };
    let routes = vec![
        route("/direct", RouteAction::Direct(direct)),
        route("/known", RouteAction::Forward(Box::new(forward("known")))),
        route("/", RouteAction::Forward(Box::new(forward(&outside.name)))),
    ];
    let proxy = http(routes, vec![known, outside]).await;
    get(proxy.address, path).await;
    let all = proxy.shared.istio();
    let services = all.keys().filter_map(|labels| labels.service.clone());
    let one: Vec<Arc<_>> = services.collect();
    assert_eq!(one.len(), 1, "{all:?}");
    (one[0].host.clone(), one[0].name.clone())
}

#[test]
fn requests_are_labelled_with_destination_service() {
    run(async {
        let service = |host: &str, name: &str| (host.to_owned(), name.to_owned());
        assert_eq!(
            destination_service("/known").await,
            service("shop.default", "shop")
        );
        // If the request reaches no service's cluster, the request's authority is reported as the destination host.
        assert_eq!(
            destination_service("/direct").await,
            service("shop", "shop")
        );
        assert_eq!(
            destination_service("/else").await,
            service("shop", "PassthroughCluster")
        );
    });
}

#[test]
fn overrides_drop_split_and_merge_series() {
    run(async {
        let routes = vec![route(
            "/known",
            RouteAction::Forward(Box::new(forward("gone"))),
        )];
        let mut chain = chain(Filter::Http(Arc::new(manager(routes))));
        let path = Format::parse("%REQ(:path)%").expect("valid");
        let changes = [
            (None, MetricChange::Remove("response_code".into())),
            (
                None,
                MetricChange::Set("response_flags".into(), Format::text("any")),
            ),
            (
                Some("requests_total"),
                MetricChange::Set("path".into(), path),
            ),
            (Some("request_bytes"), MetricChange::Drop),
        ];
        chain.metrics = changes
            .map(|(metric, change)| MetricOverride {
                metric: metric.map(Arc::from),
                change,
            })
            .into();
        let address = reserve_address();
        let proxy = proxy(
            Snapshot::default().with_listener(listener("http", address, vec![chain])),
            address,
        )
        .await;
        for (path, status) in [("/known", 503), ("/else", 404), ("/else", 404)] {
            assert_eq!(get(address, path).await.status, status);
        }
        let mut text = String::new();
        trireme_proxy::telemetry::prometheus::istio(&proxy.shared.istio(), None, &mut text);
        let ends = |metric: &str| -> Vec<&str> {
            text.lines()
                .filter(|line| line.starts_with(metric))
                .filter_map(|line| line.rsplit(',').next())
                .collect()
        };
        assert_eq!(
            ends("istio_requests_total"),
            ["path=\"/else\"} 2", "path=\"/known\"} 1"]
        );
        assert_eq!(
            ends("istio_response_bytes_count"),
            ["connection_security_policy=\"unknown\"} 3"]
        );
        assert!(
            ends("istio_request_bytes").is_empty() && !text.contains("response_code"),
            "{text}"
        );
    });
}

#[test]
fn closed_listeners_refuse_connections() {
    run(async {
        let upstream = responding(|_| ok("yes")).await;
        let backend = cluster("back", &[upstream.address]);
        let routes = vec![route("/", RouteAction::Forward(Box::new(forward("back"))))];
        let proxy = http(routes, vec![backend]).await;
        proxy.drain.stop_accepting(true);
        assert_eq!(
            get(proxy.address, "/").await.status,
            200,
            "an outbound listener should stay open"
        );
        proxy.drain.stop_accepting(false);
        while TcpStream::connect(proxy.address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    });
}
