//! Maintains the host firewall rules that allow pod traffic.

use crate::network::NodeNetwork;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trireme_model::pod_network::DEGRADED;
use trireme_network::{NetworkError, firewall};

/// Interval for reapplying the firewall rules, which can be lost because Docker and firewalld rewrite the host's rules
/// when they start.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn run(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    let ipv4 = network.context.config.ipv4_cidrs();
    let dns = network.context.config.cluster_dns;
    let mut ipv6_cidrs = network.ipv6.subscribe();
    let mut failed = false;
    loop {
        let ipv6 = *ipv6_cidrs.borrow_and_update();
        let additional = network.additional_cluster_cidrs();
        let result = tokio::task::spawn_blocking(move || {
            let mut updated = Vec::new();
            for pods in ipv4.map(|(pods, _)| pods).into_iter().chain(additional) {
                updated.extend(firewall::admit(pods, dns)?);
            }
            if let Some(ipv6) = ipv6 {
                updated.extend(firewall::admit_ipv6(ipv6.cluster, dns)?);
            }
            Ok::<_, NetworkError>(updated)
        })
        .await;
        if let Ok(result) = &result {
            network.set_finding(
                "HostFirewall",
                result
                    .as_ref()
                    .err()
                    .map(|error| (DEGRADED, error.to_string())),
            );
        }

        match result {
            Ok(Ok(updated)) => {
                failed = false;
                for chain in updated {
                    tracing::info!(
                        chain,
                        "added rules that accept pod traffic to a host firewall chain whose default policy is drop"
                    );
                }
            }
            // Log only the first of consecutive failures.
            Ok(Err(error)) if !failed => {
                failed = true;
                tracing::error!(%error, "failed to update the host firewall; it may block pod traffic");
            }
            _ => {}
        }

        tokio::select! {
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
            // `changed` cannot fail, because `network` owns the sender.
            _ = ipv6_cidrs.changed() => {}
            () = shutdown.cancelled() => return,
        }
    }
}
