//! DNS service discovery for `STRICT_DNS` and `LOGICAL_DNS` clusters. The host names in a cluster's endpoints are
//! resolved periodically and replaced by their addresses. After a temporary lookup failure, the previous addresses are
//! kept. If the name does not exist, its addresses are removed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::sleep;
use trireme_proxy_core::config::{
    Address, Cluster, ClusterKind, DnsFamily, Endpoint, Endpoints, LocalityEndpoints,
};

use crate::net::Net;
use crate::shared::Shared;

/// Minimum refresh interval, applied to records with a shorter TTL. Envoy's minimum is also 1 s.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed lookup is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one lookup. Envoy's resolver also uses 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

fn filter_by_ip_family(addresses: Vec<IpAddr>, family: DnsFamily) -> Vec<IpAddr> {
    let is_v4 = |address: &IpAddr| address.is_ipv4();
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = addresses.into_iter().partition(is_v4);
    match family {
        DnsFamily::V4Only => v4,
        DnsFamily::V6Only => v6,
        DnsFamily::V4Preferred if !v4.is_empty() => v4,
        DnsFamily::V4Preferred => v6,
        // As in Envoy, `AUTO` prefers IPv6 and falls back to IPv4.
        DnsFamily::Auto if !v6.is_empty() => v6,
        DnsFamily::Auto => v4,
        DnsFamily::All => v4.into_iter().chain(v6).collect(),
    }
}

struct Resolution {
    addresses: BTreeMap<Arc<str>, Vec<IpAddr>>,
    ttl: Option<Duration>,
    failed: bool,
}

async fn resolve_all(net: &Rc<dyn Net>, cluster: &Cluster, resolution: &mut Resolution) {
    resolution.ttl = None;
    resolution.failed = false;
    let Some(endpoints) = &cluster.endpoints else {
        return;
    };
    let names = endpoints
        .localities
        .iter()
        .flat_map(|group| &group.endpoints)
        .filter_map(|endpoint| match &endpoint.address {
            Address::Name(inner) => Some(inner.0.clone()),
            _ => None,
        });

    let names: std::collections::BTreeSet<Arc<str>> = names.collect();
    resolution.addresses.retain(|name, _| names.contains(name));
    for name in names {
        match tokio::time::timeout(LOOKUP_TIMEOUT, net.resolve(&name)).await {
            Ok(Ok(resolved)) => {
                let addresses = filter_by_ip_family(resolved.addresses, cluster.dns.family);
                if let Some(ttl) = resolved.ttl {
                    resolution.ttl = Some(resolution.ttl.map_or(ttl, |least| least.min(ttl)));
                }
                resolution.addresses.insert(name, addresses);
            }
            // The DNS name does not exist. Drop its previous addresses, because they may have been reassigned to other
            // hosts.
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => {
                resolution.addresses.insert(name, Vec::new());
                resolution.failed = true;
            }
            Ok(Err(error)) => {
                tracing::debug!(cluster = %cluster.name, %name, %error, "failed to resolve the upstream cluster's host name");
                resolution.failed = true;
            }
            Err(_) => resolution.failed = true,
        }
    }
}

fn with_addresses(
    cluster: &Cluster,
    resolved: &BTreeMap<Arc<str>, Vec<IpAddr>>,
) -> Option<Endpoints> {
    let configured = cluster.endpoints.as_ref()?;
    let mut endpoints = Endpoints::clone(configured);
    endpoints.localities = configured
        .localities
        .iter()
        .map(|group| {
            let mut expanded: Vec<Endpoint> = Vec::new();
            for endpoint in &group.endpoints {
                let Address::Name(inner) = &endpoint.address else {
                    expanded.push(endpoint.clone());
                    continue;
                };
                let (name, port) = &**inner;
                let mut addresses = resolved.get(name).cloned().unwrap_or_default();
                if cluster.kind == ClusterKind::LogicalDns {
                    addresses.truncate(1);
                }
                expanded.extend(addresses.into_iter().map(|address| Endpoint {
                    address: Address::from(std::net::SocketAddr::new(address, *port)),
                    hostname: endpoint.hostname.clone().or_else(|| Some(name.clone())),
                    ..endpoint.clone()
                }));
            }
            LocalityEndpoints {
                endpoints: expanded,
                ..group.clone()
            }
        })
        .collect();
    Some(endpoints)
}

async fn refresh_loop(shared: Arc<Shared>, net: Rc<dyn Net>, cluster: Arc<Cluster>) {
    let mut resolution = Resolution {
        addresses: BTreeMap::new(),
        ttl: None,
        failed: false,
    };
    loop {
        resolve_all(&net, &cluster, &mut resolution).await;
        let complete = !resolution.failed || !resolution.addresses.is_empty();
        if complete && let Some(endpoints) = with_addresses(&cluster, &resolution.addresses) {
            shared.resolved(&cluster, endpoints);
        }
        let delay = match (resolution.failed, cluster.dns.respect_ttl, resolution.ttl) {
            (true, _, _) => RETRY_INTERVAL,
            (false, true, Some(ttl)) => ttl.max(MIN_REFRESH_INTERVAL),
            _ => cluster.dns.refresh_rate,
        };
        sleep(delay).await;
    }
}

/// Runs a resolver task for every DNS cluster, starting and stopping tasks as the configuration changes.
pub async fn run(shared: Arc<Shared>, net: Rc<dyn Net>) {
    let mut configurations = shared.subscribe();
    configurations.mark_changed();
    let mut tasks: BTreeMap<Arc<str>, (Arc<Cluster>, JoinHandle<()>)> = BTreeMap::new();
    while configurations.changed().await.is_ok() {
        configurations.borrow_and_update();
        let clusters = shared.snapshot().clusters;
        tasks.retain(|name, (cluster, task)| {
            let same = clusters
                .get(name)
                .is_some_and(|now| Arc::ptr_eq(now, cluster));
            if !same {
                task.abort();
            }
            same
        });
        for (name, cluster) in clusters.iter().filter(|(_, cluster)| cluster.uses_dns()) {
            tasks.entry(name.clone()).or_insert_with(|| {
                let task = tokio::task::spawn_local(refresh_loop(
                    shared.clone(),
                    net.clone(),
                    cluster.clone(),
                ));
                (cluster.clone(), task)
            });
        }
    }
}
