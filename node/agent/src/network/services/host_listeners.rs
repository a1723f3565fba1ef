//! Lets a listener on the host, such as an ingress controller with `hostNetwork`, keep its port when a LoadBalancer
//! Service is exposed on the same port of the node's address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use trireme_network::listeners::listening_ports;
use trireme_network::{Address, Protocol, ServiceRule};

/// The kernel does not announce new listeners, so they are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct HostListeners {
    node_ips: Vec<IpAddr>,
    listening: BTreeSet<(IpAddr, u16)>,
    next_poll: Instant,
}

impl HostListeners {
    pub fn new(node_ips: Vec<IpAddr>) -> HostListeners {
        let listening = list(&node_ips).inspect_err(|error| tracing::warn!(%error, "failed to list the host's listeners; LoadBalancer Services can hide them"));
        HostListeners {
            listening: listening.unwrap_or_default(),
            node_ips,
            next_poll: Instant::now(),
        }
    }

    /// Waits until a listener opens or closes. The future can be dropped at any time.
    pub async fn changed(&mut self) {
        loop {
            tokio::time::sleep_until(self.next_poll).await;
            self.next_poll = Instant::now() + POLL_INTERVAL;
            if let Ok(now) = list(&self.node_ips)
                && now != self.listening
            {
                self.listening = now;
                return;
            }
        }
    }

    /// Removes the node's address from the rules whose port is in use on the host.
    pub fn give_way<A: Address>(&self, rules: &mut [Arc<ServiceRule<A>>]) {
        for node_ip in &self.node_ips {
            let Some(address) = A::from_ip(*node_ip) else {
                continue;
            };
            for rule in &mut *rules {
                if rule.protocol == Protocol::Tcp
                    && rule.restricted_ips.contains(&address)
                    && self.listening.contains(&(*node_ip, rule.port))
                {
                    // The address stays in `restricted_ips`, so that no other Service can claim the port with `externalIPs`.
                    Arc::make_mut(rule).external_ips.retain(|ip| *ip != address);
                }
            }
        }
    }
}

fn list(addresses: &[IpAddr]) -> std::io::Result<BTreeSet<(IpAddr, u16)>> {
    let mut all = BTreeSet::new();
    for address in addresses {
        all.extend(
            listening_ports(*address)?
                .into_iter()
                .map(|port| (*address, port)),
        );
    }
    Ok(all)
}
