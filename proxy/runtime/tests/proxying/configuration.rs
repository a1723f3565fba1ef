//! Tests for configuration updates while the proxy is serving traffic.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use trireme_proxy_core::config::{RouteAction, RouteSource};

use super::support::{
    Client, chain, cluster, endpoints, forward, get, http, listener, manager, ok, proxy,
    reserve_address, responding, route, routes, run,
};
use trireme_proxy_core::config::{Cluster, ClusterKind, Filter, Snapshot, Update};

fn by_rds() -> trireme_proxy_core::config::HttpConnectionManager {
    let mut manager = manager(vec![]);
    manager.routes = RouteSource::Rds(Arc::from("rds"));
    manager
}

#[test]
fn configuration_updates_drop_no_requests() {
    run(async {
        let one = responding(|_| ok("one")).await;
        let two = responding(|_| ok("two")).await;
        let address = reserve_address();
        let snapshot = Snapshot::default()
            .with_listener(listener(
                "http",
                address,
                vec![chain(Filter::Http(Arc::new(by_rds())))],
            ))
            .with_routes(routes(
                "rds",
                vec![route("/", RouteAction::Forward(Box::new(forward("one"))))],
            ))
            .with_cluster(cluster("one", &[one.address]));
        let proxy = proxy(snapshot, address).await;
        let stop = Rc::new(Cell::new(false));
        let mut clients = Vec::new();
        for _ in 0..4 {
            let stop = stop.clone();
            clients.push(tokio::task::spawn_local(async move {
                let mut client = Client::connect(address).await;
                let mut bodies = Vec::new();
                while !stop.get() {
                    let response = client.request("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
                    assert_eq!(response.status, 200);
                    if response.header("connection") == Some("close") {
                        client = Client::connect(address).await;
                    }
                    bodies.push(response.body);
                }
                bodies
            }));
        }
        for round in 0..20 {
            let (name, at) = if round % 2 == 0 {
                ("two", two.address)
            } else {
                ("one", one.address)
            };
            let before = one.requests.borrow().len() + two.requests.borrow().len();
            proxy.shared.publish(&Update {
                clusters: vec![(Arc::from(name), Some(Arc::new(cluster(name, &[at]))))],
                routes: vec![(
                    Arc::from("rds"),
                    Some(Arc::new(routes(
                        "rds",
                        vec![route("/", RouteAction::Forward(Box::new(forward(name))))],
                    ))),
                )],
                ..Update::default()
            });
            // Occasionally change the listener too. The old listener's connections are drained with `Connection:
            // close`.
            if round % 5 == 0 {
                let mut changed = listener(
                    "http",
                    address,
                    vec![chain(Filter::Http(Arc::new(by_rds())))],
                );
                changed.buffer_limit_bytes += round;
                proxy.shared.publish(&Update {
                    listeners: vec![(Arc::from("http"), Some(Arc::new(changed)))],
                    ..Update::default()
                });
            }
            while one.requests.borrow().len() + two.requests.borrow().len() < before + 20 {
                tokio::task::yield_now().await;
            }
        }
        stop.set(true);
        let mut seen = Vec::new();
        for client in clients {
            seen.extend(client.await.expect("client"));
        }
        assert!(seen.iter().any(|body| body == "one") && seen.iter().any(|body| body == "two"));
    });
}

#[test]
fn removed_host_receives_no_more_requests() {
    run(async {
        let one = responding(|_| ok("one")).await;
        let two = responding(|_| ok("two")).await;
        let mut eds = Cluster::new("back", ClusterKind::Eds);
        eds.eds_service_name = Some(Arc::from("eds"));
        let address = reserve_address();
        let snapshot = Snapshot::default()
            .with_listener(listener(
                "http",
                address,
                vec![chain(Filter::Http(Arc::new(manager(vec![route(
                    "/",
                    RouteAction::Forward(Box::new(forward("back"))),
                )]))))],
            ))
            .with_cluster(eds)
            .with_endpoints(endpoints("eds", &[one.address, two.address]));
        let proxy = proxy(snapshot, address).await;
        for _ in 0..4 {
            get(address, "/").await;
        }
        assert_eq!(one.requests.borrow().len(), 2);
        proxy.shared.publish(&Update {
            endpoints: vec![(
                Arc::from("eds"),
                Some(Arc::new(endpoints("eds", &[two.address]))),
            )],
            ..Update::default()
        });
        tokio::task::yield_now().await;
        for _ in 0..10 {
            assert_eq!(get(address, "/").await.body, "two");
        }
        assert_eq!(one.requests.borrow().len(), 2);
    });
}

#[test]
fn removed_listener_is_closed() {
    run(async {
        let proxy = http(vec![], vec![]).await;
        assert_eq!(get(proxy.address, "/").await.status, 404);
        proxy.shared.publish(&Update {
            listeners: vec![(Arc::from("http"), None)],
            ..Update::default()
        });
        loop {
            tokio::task::yield_now().await;
            if tokio::net::TcpStream::connect(proxy.address).await.is_err() {
                return;
            }
        }
    });
}

#[test]
fn a_terminating_pod_closes_only_its_inbound_keep_alive_connections() {
    run(async {
        let backend = responding(|_| ok("well")).await;
        let [inbound, outbound] = [reserve_address(), reserve_address()];
        let serving = |name, address| {
            let manager = manager(vec![route(
                "/",
                RouteAction::Forward(Box::new(forward("back"))),
            )]);
            listener(name, address, vec![chain(Filter::Http(Arc::new(manager)))])
        };
        let mut inbound_listener = serving("inbound", inbound);
        inbound_listener.direction = trireme_proxy_core::config::TrafficDirection::Inbound;
        let snapshot = Snapshot::default()
            .with_listener(inbound_listener)
            .with_listener(serving("outbound", outbound))
            .with_cluster(cluster("back", &[backend.address]));
        let proxy = proxy(snapshot, outbound).await;
        assert_eq!(get(inbound, "/").await.header("connection"), None);

        proxy.shared.inbound_drain.cancel();
        tokio::task::yield_now().await;
        let response = get(inbound, "/").await;
        assert_eq!(
            (response.status, response.header("connection")),
            (200, Some("close"))
        );
        assert_eq!(get(outbound, "/").await.header("connection"), None);
    });
}

#[test]
fn the_last_request_of_a_draining_connection_gets_the_new_configuration() {
    run(async {
        let [old, new] = [
            responding(|_| ok("old")).await,
            responding(|_| ok("new")).await,
        ];
        let address = reserve_address();
        let to = |name| {
            let manager = manager(vec![route(
                "/",
                RouteAction::Forward(Box::new(forward(name))),
            )]);
            Snapshot::default()
                .with_listener(listener(
                    "http",
                    address,
                    vec![chain(Filter::Http(Arc::new(manager)))],
                ))
                .with_cluster(cluster("old", &[old.address]))
                .with_cluster(cluster("new", &[new.address]))
        };
        let proxy = proxy(to("old"), address).await;
        let request = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
        let mut pooled = Client::connect(address).await;
        assert_eq!(pooled.request(request).await.body, "old");

        proxy.shared.replace(to("new"));
        while get(address, "/").await.body != "new" {}
        let response = pooled.request(request).await;
        assert_eq!(
            (&*response.body, response.header("connection")),
            ("new", Some("close"))
        );
    });
}
