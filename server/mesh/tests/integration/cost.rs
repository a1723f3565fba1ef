//! Tests that the cost of endpoint and route changes does not grow with the number of services or proxies.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use trireme_mesh::{Kind, Mesh, Subscription, Types, Workload};

use crate::support::{apply, slice, workload};

const ENDPOINTS: usize = 10;
/// Number of object changes that each test times. The tests compare the median duration, so that a busy machine does
/// not make them fail.
const ROUNDS: usize = 201;
/// How many times slower an endpoint change may be in the test's large mesh than in its small mesh. Some slowdown is
/// expected, because a larger mesh has deeper index trees and more CPU cache misses. An implementation that scanned all
/// services would be 50 times slower in the large mesh.
const MAX_SLOWDOWN: f64 = 4.0;

fn service(index: usize) -> Value {
    json!({
        "kind": "Service", "metadata": {"name": format!("s{index}"), "namespace": "default"},
        "spec": {"clusterIP": format!("10.96.{}.{}", index / 250, index % 250 + 1), "selector": {"app": format!("s{index}")}, "ports": [{"name": "http", "port": 80}]},
    })
}

fn pods(index: usize, changed: usize) -> Vec<Value> {
    (0..ENDPOINTS)
        .map(|it| {
            let number = index * ENDPOINTS + it + if it == 0 { changed % 2 * 60_000 } else { 0 };
            json!({
                "metadata": {"name": format!("p{number}"), "namespace": "default", "labels": {"app": format!("s{index}")}},
                "spec": {"nodeName": "n"}, "status": {"podIP": format!("10.{}.{}.{}", 42 + number / 65_536, number / 256 % 256, number % 256)},
            })
        })
        .collect()
}

fn build_mesh(services: usize) -> (Mesh, Vec<Workload>) {
    let mut mesh = Mesh::new();
    for index in 0..services {
        let service = service(index);
        apply(&mut mesh, &service);
        apply(
            &mut mesh,
            &slice(&service, &pods(index, 0)).expect("EndpointSlice should build"),
        );
    }
    let workloads: Vec<Workload> = (0..100)
        .map(|index| workload(&format!("sidecar default app=c{index}")))
        .collect();
    // Warm the caches for every workload.
    for client in &workloads {
        mesh.generate(
            client,
            Kind::Endpoint,
            &Subscription::Names(["outbound|80||s7.default.svc.cluster.local".to_owned()].into()),
        );
    }
    (mesh, workloads)
}

fn time_endpoint_change(mesh: &mut Mesh, workloads: &[Workload], round: usize) -> Duration {
    let change = slice(&service(7), &pods(7, round)).expect("EndpointSlice should build");
    let scope_version = mesh.scope(&workloads[0]).version;
    let start = Instant::now();
    let invalidation = apply(mesh, &change);
    for client in workloads {
        let affected = mesh.affected(&invalidation, client, scope_version);
        assert!(affected.types.is_empty());
        assert_eq!(affected.endpoints.len(), 1);
        assert_eq!(
            mesh.generate(
                client,
                Kind::Endpoint,
                &Subscription::Names(affected.endpoints)
            )
            .len(),
            1
        );
    }
    start.elapsed()
}

#[test]
fn endpoint_change_cost_is_independent_of_service_count() {
    let (mut few, workloads) = build_mesh(100);
    let (mut many, others) = build_mesh(5_000);
    let mut small = Vec::new();
    let mut large = Vec::new();
    for round in 1..=ROUNDS {
        small.push(time_endpoint_change(&mut few, &workloads, round));
        large.push(time_endpoint_change(&mut many, &others, round));
    }
    small.sort();
    large.sort();
    let small = small[ROUNDS / 2];
    let large = large[ROUNDS / 2];
    let ratio = large.as_secs_f64() / small.as_secs_f64();
    println!(
        "endpoint change for 100 proxies: {small:?} with 100 services, {large:?} with 5,000 (ratio {ratio:.2})"
    );
    assert!(
        ratio < MAX_SLOWDOWN,
        "cost grew from {small:?} to {large:?}"
    );
}

/// Measures the time to generate routes for all workloads after a VirtualService change.
fn time_route_change(mesh: &mut Mesh, workloads: &[Workload], round: usize) -> Duration {
    let change = json!({
        "kind": "VirtualService", "metadata": {"name": "v", "namespace": "default"},
        "spec": {"hosts": ["s7"], "http": [{"route": [{"destination": {"host": format!("s{round}")}}]}]},
    });
    let scope_version = mesh.scope(&workloads[0]).version;
    let start = Instant::now();
    let invalidation = apply(mesh, &change);
    for client in workloads {
        let affected = mesh.affected(&invalidation, client, scope_version);
        assert!(affected.types.contains(Types::ROUTES));
        assert!(
            !affected.types.intersects(
                Types::CLUSTERS
                    .union(Types::LISTENERS)
                    .union(Types::ENDPOINTS)
            ),
            "only routes should be invalidated"
        );
        assert_eq!(
            mesh.generate(
                client,
                Kind::Route,
                &Subscription::Names(["80".to_owned()].into())
            )
            .len(),
            1
        );
    }
    start.elapsed()
}

#[test]
fn route_change_is_generated_once_per_scope() {
    const FEWER_ROUNDS: usize = 15;
    let (mut mesh, workloads) = build_mesh(1_000);
    let mut one = Vec::new();
    let mut hundred = Vec::new();
    for round in 1..=FEWER_ROUNDS {
        one.push(time_route_change(&mut mesh, &workloads[..1], 2 * round));
        hundred.push(time_route_change(&mut mesh, &workloads, 2 * round + 1));
    }
    one.sort();
    hundred.sort();
    let one = one[FEWER_ROUNDS / 2];
    let hundred = hundred[FEWER_ROUNDS / 2];
    let ratio = hundred.as_secs_f64() / one.as_secs_f64();
    println!(
        "route change with 1,000 services: {one:?} for one proxy, {hundred:?} for 100 (ratio {ratio:.2})"
    );
    assert!(ratio < 5.0, "cost grew from {one:?} to {hundred:?}");
}
