//! Endpoint propagation latency with many Services: from just before the write until new connections reach the new
//! endpoint.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use trireme_client::{Client, PatchType};
use trireme_model::kinds;

use super::cluster::Cluster;
use super::with_timeout;
use crate::mesh::percentile;
use crate::metrics::Metric;

const NAMESPACE: &str = "services";
/// Name of the Service whose endpoint the benchmark changes. The Service has a single endpoint, so any new connection
/// shows whether the change has been applied.
const CHANGED: &str = "changed";
/// Number of endpoints of each background Service, that is, each Service that the benchmark does not change.
const ENDPOINTS: u32 = 5;
/// Number of concurrent create requests.
const CREATE_CONCURRENCY: usize = 32;
/// Interval between probe connections. The delay in detecting a change is at most this interval plus one timer tick.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Pause between endpoint changes, so that the servers and the node are idle when each change starts.
const PAUSE: Duration = Duration::from_millis(50);
/// Upper limit for the median time until an endpoint change takes effect on the node.
const LIMIT_MS: f64 = 20.0;

/// Returns an unused IP address for an endpoint of a background Service. Background Services receive no traffic.
fn unused_address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 200, 0, 1)) + number)
}

fn service(name: &str, kind: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name},
        "spec": {"type": kind, "ports": [{"port": 80}]},
    })
}

fn slice(name: &str, addresses: &[Ipv4Addr], port: u16) -> Value {
    let endpoints = addresses.iter().map(|address| {
        json!({
            "addresses": [address],
            "conditions": {"ready": true, "serving": true, "terminating": false},
        })
    });
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "endpoints": endpoints.collect::<Vec<Value>>(),
        "ports": ports(port),
    })
}

fn ports(port: u16) -> Value {
    json!([{"port": port, "protocol": "TCP"}])
}

/// Creates a Service and its EndpointSlice.
async fn create(
    client: &Client,
    service: &Value,
    addresses: &[Ipv4Addr],
    port: u16,
) -> anyhow::Result<Value> {
    let created = client.create(kinds::SERVICE, NAMESPACE, service).await?;
    let name = created["metadata"]["name"].as_str();
    let slice = slice(name.context("Service has no name")?, addresses, port);
    let kind = kinds::ENDPOINT_SLICE;
    client.create(kind, NAMESPACE, &slice).await?;
    Ok(created)
}

/// Creates `count` background Services. They only increase the size of the cluster, and the benchmark never changes
/// them.
async fn create_background_services(client: &Client, count: u32) -> anyhow::Result<()> {
    let mut creating = JoinSet::new();
    for number in 0..count {
        while creating.len() >= CREATE_CONCURRENCY
            && let Some(done) = creating.join_next().await
        {
            done??;
        }
        let client = client.clone();
        creating.spawn(async move {
            let first = number * ENDPOINTS;
            let addresses: Vec<Ipv4Addr> = (first..first + ENDPOINTS).map(unused_address).collect();
            let service = service(&format!("s{number}"), "ClusterIP");
            create(&client, &service, &addresses, 8080).await.map(drop)
        });
    }
    while let Some(done) = creating.join_next().await {
        done??;
    }
    Ok(())
}

/// Accepts connections and writes the listener's port number to each one, so that the client can tell which endpoint it
/// reached.
async fn serve_port(listener: TcpListener, port: u16) {
    while let Ok((mut stream, _)) = listener.accept().await {
        if let Err(error) = stream.write_u16(port).await {
            eprintln!("bench: connection closed early: {error}");
        }
    }
}

/// Connects to a Service and returns the port of the endpoint that responded.
async fn probe(service: SocketAddr) -> std::io::Result<u16> {
    TcpStream::connect(service).await?.read_u16().await
}

/// Returns the host's source address for traffic to the node.
fn source_address(node: Ipv4Addr) -> anyhow::Result<Ipv4Addr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // Connecting a UDP socket sends nothing, so the port is arbitrary.
    socket.connect((node, 9))?;
    match socket.local_addr()? {
        SocketAddr::V4(local_address) => Ok(*local_address.ip()),
        SocketAddr::V6(local_address) => {
            bail!("expected an IPv4 source address for {node}, got {local_address}")
        }
    }
}

/// Changes the port in the measured Service's EndpointSlice to `port`. Returns the latency of the API write and the
/// time until a connection reached the new port. Returns an error if any connection is refused while the change
/// propagates.
async fn change(client: &Client, service: SocketAddr, port: u16) -> anyhow::Result<[Duration; 2]> {
    let change = json!({"ports": ports(port)});
    let begin = Instant::now();
    let written = async {
        let kind = kinds::ENDPOINT_SLICE;
        let patch_type = PatchType::Merge;
        client
            .patch(kind, NAMESPACE, CHANGED, "", patch_type, &change)
            .await?;
        anyhow::Ok(begin.elapsed())
    };
    let applied = async {
        while probe(service).await? != port {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(begin.elapsed())
    };
    let (written, applied) = tokio::try_join!(written, applied)?;
    Ok([written, applied])
}

/// Creates `services` Services and changes the endpoint of one of them `changes` times.
pub async fn measure(
    cluster: &Cluster,
    services: u32,
    changes: u32,
) -> anyhow::Result<Vec<Metric>> {
    let client = &cluster.client;
    let namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    client.create(kinds::NAMESPACE, "", &namespace).await?;
    with_timeout(
        "the Services to be created",
        create_background_services(client, services - 1),
    )
    .await?;

    // This process acts as the Service's endpoint. It listens on two ports, and each endpoint change switches from one
    // port to the other.
    let local_address = source_address(cluster.nodes[0].address)?;
    let mut servers = JoinSet::new();
    let mut endpoints = Vec::new();
    for _ in 0..2 {
        let listener = TcpListener::bind((local_address, 0)).await?;
        let port = listener.local_addr()?.port();
        servers.spawn(serve_port(listener, port));
        endpoints.push(port);
    }
    let created = create(
        client,
        &service(CHANGED, "NodePort"),
        &[local_address],
        endpoints[0],
    )
    .await?;
    let port = created["spec"]["ports"][0]["nodePort"].as_u64();
    let port = u16::try_from(port.context("Service has no node port")?)?;
    let address = SocketAddr::from((cluster.nodes[0].address, port));
    let first = async {
        while probe(address).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    with_timeout("the first connection", first).await?;

    let mut times: [Vec<Duration>; 2] = Default::default();
    for number in 1..=changes {
        let port = endpoints[usize::from(number % 2 == 1)];
        let changing = change(client, address, port);
        let steps = with_timeout("the endpoint change to be applied", changing).await?;
        for (list, time) in times.iter_mut().zip(steps) {
            list.push(time);
        }
        tokio::time::sleep(PAUSE).await;
    }
    for list in &mut times {
        list.sort_unstable();
    }
    let [written, applied] = times;
    let metric = |step: &str, list: &[Duration], percent| {
        let label = format!("an endpoint's change at {services} services -> {step}, p{percent}");
        Metric::time(label, percentile(list, percent))
    };
    Ok(vec![
        metric("written", &written, 50),
        metric("in force", &applied, 50).at_most(LIMIT_MS),
        metric("in force", &applied, 99),
    ])
}
