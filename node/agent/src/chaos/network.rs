//! NetworkChaos and HTTPChaos. Each fault has its own thread in the pod's network namespace, so that a pod's traffic
//! cannot delay the agent.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use trireme_chaos::http::HttpFault;
use trireme_chaos::{INJECTED, NetworkFault};
use trireme_network::fault::{FaultRules, Peer};

use super::error::InjectionError;
use super::{Injection, http_proxy};

/// How long packet rules outlive an agent that was killed or hangs.
const LEASE: Duration = Duration::from_secs(15);
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

async fn in_pod_network(
    injection: Arc<Injection>,
    work: impl AsyncFnOnce(&Injection) -> Result<(), InjectionError> + Send + 'static,
) -> Result<(), InjectionError> {
    let pod = injection.pod();
    if pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true) {
        return Err(InjectionError::HostNetwork);
    }
    let path = injection
        .manager
        .network
        .pod_network
        .path(pod.metadata.uid.as_deref().unwrap_or_default());
    let run = move || -> Result<(), InjectionError> {
        nix::sched::setns(
            trireme_network::namespace::open(&path)?,
            nix::sched::CloneFlags::CLONE_NEWNET,
        )?;
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(work(&injection))
    };

    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("fault".into());
    thread.spawn(move || sender.send(run()))?;
    receiver.await?
}

/// Keeps the rules in force until the fault is stopped.
async fn hold(injection: &Injection, rules: &FaultRules) -> Result<(), InjectionError> {
    loop {
        rules.renew(injection.remaining().min(LEASE))?;
        injection.set_result(INJECTED);
        if !injection.sleep(RENEW_INTERVAL).await {
            return Ok(rules.renew(Duration::ZERO)?);
        }
    }
}

async fn resolve(peers: &[String]) -> Result<Vec<Peer>, InjectionError> {
    let mut resolved = Vec::new();
    for peer in peers {
        let (host, prefix, port) = trireme_chaos::split_peer(peer)
            .ok_or_else(|| InjectionError::InvalidPeer(peer.clone()))?;
        let found =
            tokio::net::lookup_host((host, 0))
                .await
                .map_err(|cause| InjectionError::Resolve {
                    host: host.to_owned(),
                    cause,
                })?;
        resolved.extend(found.map(|socket_address| Peer {
            address: socket_address.ip(),
            prefix,
            port,
        }));
    }
    Ok(resolved)
}

pub(super) async fn impair(
    injection: Arc<Injection>,
    fault: NetworkFault,
) -> Result<(), InjectionError> {
    let egress = resolve(&fault.egress).await?;
    let ingress = resolve(&fault.ingress).await?;
    in_pod_network(injection, async move |injection| {
        let rules = match &fault.qdisc {
            None => FaultRules::partition(&injection.id, &egress, &ingress),
            Some(qdisc) => FaultRules::shape(&injection.id, &egress, qdisc).map_err(|cause| {
                let kind = qdisc.split(' ').next().unwrap_or_default();
                InjectionError::TrafficControl {
                    qdisc: kind.to_owned(),
                    cause,
                }
            })?,
        };
        hold(injection, &rules).await
    })
    .await
}

pub(super) async fn intercept(
    injection: Arc<Injection>,
    fault: Arc<HttpFault>,
) -> Result<(), InjectionError> {
    let address = injection.handle.snapshot.borrow().status.pod_ip.clone();
    let address: IpAddr = address
        .and_then(|ip| ip.parse().ok())
        .ok_or(InjectionError::NoPodIp)?;
    in_pod_network(injection, async move |injection| {
        let listener =
            TcpListener::bind(&[SocketAddr::from(([0_u16; 8], 0)), ([0; 4], 0).into()][..]).await?;
        let rules = FaultRules::redirect(&injection.id, fault.port, listener.local_addr()?.port());
        // The proxy stops after the redirection has. The table stays until then, because open connections need its NAT.
        let stop = CancellationToken::new();
        let holding = async {
            let _stop_proxy = stop.clone().drop_guard();
            hold(injection, &rules).await
        };
        tokio::join!(
            holding,
            http_proxy::serve(listener, address, fault, stop.clone())
        )
        .0
    })
    .await
}
