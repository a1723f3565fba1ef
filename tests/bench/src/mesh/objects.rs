//! The API objects of the mesh benchmark. There are Services with ten endpoints each, and a Sidecar resource that
//! limits which Services a proxy is configured with. There is also a VirtualService whose route the benchmark changes.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use trireme_client::{Client, DeleteOptions, Error, PatchType};
use trireme_model::kinds;

use super::TIMEOUT;

/// Namespace that contains all Services of the benchmark. It also contains the workloads whose configuration a Sidecar
/// resource restricts. Each of these workloads calls five Services.
pub const NAMESPACE: &str = "shop";
/// Namespace of workloads without a Sidecar resource, which receive the full configuration.
pub const UNSCOPED_NAMESPACE: &str = "wide";
/// Number of Services that a workload calls.
pub const CALLED: usize = 5;
const ENDPOINTS: usize = 10;
/// Port on which the benchmark's upstream HTTP server listens. The server accepts connections on all local addresses.
pub const UPSTREAM_PORT: u16 = 8080;
/// Response header that identifies which version of the benchmark's route handled the request. The value is a counter
/// (generation) that increases with each route change.
pub const GENERATION: &str = "x-generation";
/// Number of concurrent create requests.
const CREATE_CONCURRENCY: usize = 32;
const ISTIO: &str = "networking.istio.io/v1";

pub struct Objects {
    client: Client,
    count: usize,
    /// Cluster IPs of the Services that the workloads call.
    called: Vec<String>,
    generation: u64,
    endpoint: u32,
}

/// Selects the EndpointSlice to change.
#[derive(Clone, Copy)]
pub enum Slice {
    /// The slice of a Service that the workloads call.
    Called,
    /// The slice of a Service that no workload calls.
    Uncalled,
}

impl Slice {
    fn service(self) -> usize {
        match self {
            Slice::Called => 1,
            Slice::Uncalled => CALLED,
        }
    }
}

fn service(number: usize) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": format!("s{number}"), "namespace": NAMESPACE},
        "spec": {"ports": [{"name": "http", "port": 80, "targetPort": UPSTREAM_PORT, "protocol": "TCP"}]},
    })
}

/// Returns an endpoint address of Service `number`, in 10.96.0.0/11. Endpoint changes alter the last octet of the first
/// endpoint.
fn address(number: usize, host: usize) -> String {
    format!("10.{}.{}.{host}", 96 + number / 250, number % 250)
}

fn slice(number: usize) -> Value {
    let endpoints: Vec<Value> = (0..ENDPOINTS)
        .map(|host| {
            json!({
                "addresses": [address(number, host + 1)],
                "conditions": {"ready": true, "serving": true, "terminating": false},
            })
        })
        .collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {
            "name": format!("s{number}-1"), "namespace": NAMESPACE,
            "labels": {"kubernetes.io/service-name": format!("s{number}")},
        },
        "endpoints": endpoints,
        "ports": [{"name": "http", "port": UPSTREAM_PORT, "protocol": "TCP"}],
    })
}

fn sidecar() -> Value {
    let hosts: Vec<String> = (0..CALLED)
        .map(|number| format!("./s{number}.{NAMESPACE}.svc.cluster.local"))
        .collect();
    json!({
        "apiVersion": ISTIO, "kind": "Sidecar",
        "metadata": {"name": "default", "namespace": NAMESPACE},
        "spec": {"egress": [{"hosts": hosts}]},
    })
}

/// Returns a VirtualService that makes the proxy answer requests to the first Service directly, with the route's
/// generation in the response. The requests do not reach the upstream, because forwarding the polls of 100 proxies
/// would use enough CPU to delay the route change.
fn virtual_service(generation: u64) -> Value {
    json!({
        "apiVersion": ISTIO, "kind": "VirtualService",
        "metadata": {"name": "s0", "namespace": NAMESPACE},
        "spec": {
            "hosts": ["s0"],
            "http": [{
                "headers": {"response": {"set": {GENERATION: generation.to_string()}}},
                "directResponse": {"status": 200, "body": {"string": "answered by the proxy"}},
            }],
        },
    })
}

/// Returns true if the request should be retried. With 100 proxies on the same cores, a server may respond slowly.
fn is_retryable(error: &Error) -> bool {
    let late = error.status().is_some_and(|status| status.code == 504);
    error.is_transient() || late || matches!(error, Error::Lost { .. })
}

impl Objects {
    pub fn new(client: Client) -> Objects {
        Objects {
            client,
            count: 0,
            called: Vec::new(),
            generation: 0,
            endpoint: 0,
        }
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the cluster IPs of the Services that the workloads call. The first Service is the one whose route the
    /// benchmark changes.
    pub fn called(&self) -> &[String] {
        &self.called
    }

    pub async fn prepare(&self) -> anyhow::Result<()> {
        for name in [NAMESPACE, UNSCOPED_NAMESPACE] {
            let object =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            self.client.create(kinds::NAMESPACE, "", &object).await?;
        }
        self.create_sidecar().await?;
        self.client
            .create(kinds::VIRTUAL_SERVICE, NAMESPACE, &virtual_service(0))
            .await?;
        Ok(())
    }

    /// Creates Services until there are `count`.
    pub async fn grow(&mut self, count: usize) -> anyhow::Result<()> {
        let services = kinds::SERVICE;
        let slices = kinds::ENDPOINT_SLICE;
        let mut creating = JoinSet::new();
        for number in self.count..count {
            while creating.len() >= CREATE_CONCURRENCY
                && let Some(done) = creating.join_next().await
            {
                self.record_cluster_ip(done??)?;
            }
            let client = self.client.clone();
            creating.spawn(async move {
                let created = client.create(services, NAMESPACE, &service(number)).await?;
                client.create(slices, NAMESPACE, &slice(number)).await?;
                anyhow::Ok((number, created))
            });
        }
        while let Some(done) = creating.join_next().await {
            self.record_cluster_ip(done??)?;
        }
        self.count = self.count.max(count);
        Ok(())
    }

    fn record_cluster_ip(&mut self, (number, service): (usize, Value)) -> anyhow::Result<()> {
        if number < CALLED {
            let address = service["spec"]["clusterIP"].as_str();
            let address = address.context("Service has no cluster IP")?.to_owned();
            self.called
                .resize(self.called.len().max(number + 1), String::new());
            self.called[number] = address;
        }
        Ok(())
    }

    /// Creates the Sidecar resource, which limits each workload's configuration to the Services that the workload
    /// calls.
    pub async fn create_sidecar(&self) -> anyhow::Result<()> {
        let kind = kinds::SIDECAR;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.client.create(kind, NAMESPACE, &sidecar()).await {
                Err(error) if is_retryable(&error) && Instant::now() < deadline => {}
                Err(error) if error.is_already_exists() => return Ok(()),
                done => return done.map(drop).map_err(Into::into),
            }
        }
    }

    /// Deletes the Sidecar resource, so that the workloads receive the full configuration.
    pub async fn remove_sidecar(&self) -> anyhow::Result<()> {
        let kind = kinds::SIDECAR;
        let options = DeleteOptions::default();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let deleting = self.client.delete(kind, NAMESPACE, "default", &options);
            match deleting.await {
                Err(error) if is_retryable(&error) && Instant::now() < deadline => {}
                Err(error) if error.is_not_found() => return Ok(()),
                done => return done.map(drop).map_err(Into::into),
            }
        }
    }

    /// Increments and returns the counter that identifies each version of the benchmark's route.
    pub fn next_generation(&mut self) -> u64 {
        self.generation += 1;
        self.generation
    }

    /// Patches the benchmark's VirtualService so that its responses carry `generation`. The patch is idempotent, so it
    /// is retried if the API response is lost.
    pub async fn change_route(&self, generation: u64) -> anyhow::Result<()> {
        let patch = json!({"spec": virtual_service(generation)["spec"]});
        let kind = kinds::VIRTUAL_SERVICE;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let patching = self
                .client
                .patch(kind, NAMESPACE, "s0", "", PatchType::Merge, &patch);
            match patching.await {
                Err(error) if is_retryable(&error) && Instant::now() < deadline => {
                    eprintln!("bench: {error}; retrying the write");
                }
                done => return done.map(drop).map_err(Into::into),
            }
        }
    }

    /// Changes the address of one endpoint in a slice.
    pub async fn change_endpoint(&mut self, target: Slice) -> anyhow::Result<()> {
        self.endpoint += 1;
        let number = target.service();
        // Each change uses a new address that no other endpoint has.
        let host = 20 + usize::try_from(self.endpoint % 200)?;
        let patch = json!([{
            "op": "replace", "path": "/endpoints/0/addresses/0", "value": address(number, host),
        }]);
        let slice = format!("s{number}-1");
        let response = self
            .client
            .patch(
                kinds::ENDPOINT_SLICE,
                NAMESPACE,
                &slice,
                "",
                PatchType::Json,
                &patch,
            )
            .await?;
        ensure!(
            response["endpoints"][0]["addresses"][0] == address(number, host),
            "the endpoint did not change"
        );
        Ok(())
    }
}
