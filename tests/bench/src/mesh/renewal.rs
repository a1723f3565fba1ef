//! Measures the server CPU cost of renewing every workload's certificate.
//!
//! Each workload has its own service account, token and instance of the proxy's xDS client. The clients run in this
//! process and serve no traffic. The benchmark does not force renewals. As in a pod, a client waits until half of its
//! certificate's lifetime has passed, then generates a key and requests a new certificate on its xDS stream. All server
//! CPU time until the last renewal is counted, including idle usage.

use std::net::Ipv4Addr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::ensure;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use tokio::task::LocalSet;
use trireme_client::PatchType;
use trireme_model::kinds;
use trireme_proxy::identity::{Identity, WORKLOAD_SECRET};
use trireme_proxy::net::System;
use trireme_proxy::telemetry::istio::Peer;
use trireme_proxy::{Shared, xds};
use trireme_proxy_xds::node::{NodeMetadata, node};
use trireme_proxy_xds::{NodeId, NodeType};

use super::{TIMEOUT, objects, pods};
use crate::control_plane::ControlPlane;
use crate::process;

/// Limit on the total server CPU time for `REFERENCE_WORKLOADS` renewals.
pub const LIMIT: Duration = Duration::from_secs(10);
const REFERENCE_WORKLOADS: u32 = 1000;
/// Certificate lifetime. Renewals start after half of the lifetime, which leaves enough time for 1,000 workloads to
/// connect one after the other.
const CERTIFICATE_TTL: Duration = Duration::from_secs(40);
/// Number of unscoped workloads, which are workloads without a Sidecar resource. A much higher number would use too
/// much memory, because each such workload keeps the configuration of all Services in this process. With a much lower
/// number, the servers' idle CPU usage would distort the cost per workload.
const UNSCOPED_WORKLOADS: u16 = 250;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Report {
    pub services: usize,
    /// Certificate renewal costs for workloads whose configuration a Sidecar resource restricts to five Services.
    pub scoped: Renewals,
    /// Certificate renewal costs for workloads without a Sidecar resource, which receive the full configuration.
    pub unscoped: Renewals,
}

/// The CPU time that the servers and the xDS clients spent on certificate renewals, scaled to [`REFERENCE_WORKLOADS`]
/// workloads.
pub struct Renewals {
    pub workloads: u16,
    pub servers: Duration,
    pub clients: Duration,
}

impl Renewals {
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.servers <= LIMIT,
            "{REFERENCE_WORKLOADS} renewals took {:.2?} of server CPU, above the limit of {LIMIT:?}",
            self.servers
        );
        Ok(())
    }
}

pub async fn measure(
    plane: &ControlPlane,
    directory: &Path,
    services: usize,
    workloads: u16,
) -> anyhow::Result<Report> {
    // Each workload needs a connection, so raise the open file limit.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
    let ttl = format!("{}s", CERTIFICATE_TTL.as_secs());
    let options = json!({"defaultConfig": {"proxyMetadata": {"SECRET_TTL": ttl}}});
    let patch = json!({"data": {"mesh": options.to_string()}});
    let client = &plane.client;
    let kind = kinds::CONFIG_MAP;
    client
        .patch(kind, "istio-system", "istio", "", PatchType::Merge, &patch)
        .await?;
    // Dropping the `LocalSet` stops the clients.
    let measure_in = async |namespace, count| {
        LocalSet::new()
            .run_until(renewals(plane, directory, namespace, count))
            .await
    };
    Ok(Report {
        services,
        scoped: measure_in(objects::NAMESPACE, workloads).await?,
        unscoped: measure_in(objects::UNSCOPED_NAMESPACE, UNSCOPED_WORKLOADS).await?,
    })
}

async fn renewals(
    plane: &ControlPlane,
    directory: &Path,
    namespace: &str,
    count: u16,
) -> anyhow::Result<Renewals> {
    let mut all = Vec::new();
    for number in 0..count {
        all.push(Workload::create(plane, directory, namespace, number).await?);
    }
    let idle_nanos = plane.settle().await?;

    // Start the workloads' xDS clients at even intervals over one certificate renewal period, to resemble pods that
    // started at different times.
    let mut ticks = tokio::time::interval(CERTIFICATE_TTL / 2 / u32::from(count));
    for workload in &all {
        ticks.tick().await;
        let shared = workload.shared.clone();
        let options = workload.options.clone();
        tokio::task::spawn_local(xds::run(shared, Rc::new(System), options));
    }

    wait_for_new_keys(&all, vec![None; all.len()]).await?;
    eprintln!("bench: {count} workloads in {namespace} received certificates");
    let begin = Instant::now();
    let before = (plane.cpu_nanos()?, process::own_cpu_nanos()?);
    wait_for_new_keys(&all, all.iter().map(Workload::key).collect()).await?;

    let scale = |time: Duration| time * REFERENCE_WORKLOADS / u32::from(count);
    let spent = Duration::from_nanos(plane.cpu_nanos()? - before.0);
    // The servers' idle CPU usage does not depend on the number of workloads, so scale only the remaining CPU time.
    let idle_cpu = begin.elapsed().mul_f64(idle_nanos / 1e9).min(spent);
    let found = Renewals {
        workloads: count,
        servers: idle_cpu + scale(spent - idle_cpu),
        clients: scale(Duration::from_nanos(process::own_cpu_nanos()? - before.1)),
    };
    for workload in &all {
        let certificate =
            Identity::current(&workload.shared).map(|it| (it.name, it.remaining_lifetime));
        let is_expected = |(name, left): &(String, Duration)| {
            *name == workload.identity && !left.is_zero() && *left <= CERTIFICATE_TTL
        };
        ensure!(
            certificate.as_ref().is_some_and(is_expected),
            "{} has an unexpected certificate: {certificate:?}",
            workload.identity
        );
    }
    Ok(found)
}

/// Waits until every workload has a certificate whose key differs from the workload's key in `previous`.
async fn wait_for_new_keys(
    all: &[Workload],
    previous: Vec<Option<Arc<[u8]>>>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + CERTIFICATE_TTL + TIMEOUT;
    let mut waiting: Vec<_> = all.iter().zip(previous).collect();
    loop {
        waiting
            .retain(|(workload, previous)| workload.key().is_none_or(|now| Some(now) == *previous));
        let Some((first, _)) = waiting.first() else {
            return Ok(());
        };
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for {} workloads to renew their certificates, including {}",
            waiting.len(),
            first.identity
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct Workload {
    identity: String,
    shared: Arc<Shared>,
    options: xds::Options,
}

impl Workload {
    async fn create(
        plane: &ControlPlane,
        directory: &Path,
        namespace: &str,
        number: u16,
    ) -> anyhow::Result<Workload> {
        let name = format!("{namespace}-{number}");
        let account =
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}});
        let kind = kinds::SERVICE_ACCOUNT;
        plane.client.create(kind, namespace, &account).await?;

        let [token, authorities] =
            ["token", "pem"].map(|it| directory.join(format!("{name}.{it}")));
        std::fs::write(&token, pods::token(plane, namespace, &name).await?)?;
        std::fs::write(&authorities, &plane.ca_pem)?;
        let [high, low] = (number + 1).to_be_bytes();
        let id = NodeId {
            node_type: NodeType::Sidecar,
            address: Ipv4Addr::new(10, 42, high, low).into(),
            pod: name.clone(),
            namespace: namespace.to_owned(),
            domain: format!("{namespace}.svc.cluster.local"),
        };

        let metadata = NodeMetadata {
            name: name.clone(),
            namespace: namespace.to_owned(),
            labels: [("app".to_owned(), name.clone())].into(),
            service_account: name.clone(),
            workload_name: name.clone(),
            ..NodeMetadata::default()
        };
        let mut servers = plane.addresses.clone();
        servers.rotate_left(usize::from(number) % plane.addresses.len());

        let now = u64::try_from(UNIX_EPOCH.elapsed()?.as_nanos())?;
        Ok(Workload {
            identity: format!("spiffe://cluster.local/ns/{namespace}/sa/{name}"),
            shared: Shared::new(Peer::default(), number.into(), now),
            options: xds::Options {
                servers,
                ca_file: Some(authorities),
                server_name: None,
                token: Some(token),
                node: node(&id, &metadata, &name, None),
            },
        })
    }

    /// Returns the private key of the workload's current certificate.
    fn key(&self) -> Option<Arc<[u8]>> {
        Some(
            self.shared
                .secrets()
                .1
                .get(WORKLOAD_SECRET)?
                .private_key
                .clone(),
        )
    }
}
