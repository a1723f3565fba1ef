//! NetworkChaos, HTTPChaos and DNSChaos. Each fault has its own thread in the pod's network namespace, so that a pod's
//! traffic cannot delay the agent.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use trireme_chaos::http::HttpFault;
use trireme_chaos::{DnsAction, DnsFault, INJECTED, NetworkFault};
use trireme_network::dns::{self, FaultProxy, FaultResponse};
use trireme_network::fault::{FaultRules, HttpRedirect, Peer};

use super::error::InjectionError;
use super::{Injection, http_proxy};
use crate::mesh::intercept;
use crate::pod::hosts;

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

async fn resolve(injection: &Injection, peers: &[String]) -> Result<Vec<Peer>, InjectionError> {
    let mut resolved = Vec::new();
    for peer in peers {
        let (host, prefix, port) = trireme_chaos::split_peer(peer)
            .ok_or_else(|| InjectionError::InvalidPeer(peer.clone()))?;
        let addresses = match injection.manager.network.service_addresses(host) {
            Some(addresses) => addresses,
            None => look_up(host).await?,
        };
        resolved.extend(addresses.into_iter().map(|address| Peer {
            address,
            prefix,
            port,
        }));
    }
    Ok(resolved)
}

async fn look_up(host: &str) -> Result<Vec<IpAddr>, InjectionError> {
    let found = tokio::net::lookup_host((host, 0)).await;
    let found = found.map_err(|cause| InjectionError::Resolve {
        host: host.to_owned(),
        cause,
    })?;
    Ok(found.map(|address| address.ip()).collect())
}

pub(super) async fn impair(
    injection: Arc<Injection>,
    fault: NetworkFault,
) -> Result<(), InjectionError> {
    let egress = resolve(&injection, &fault.egress).await?;
    let ingress = resolve(&injection, &fault.ingress).await?;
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

/// Fails until the pod's network is set up.
fn require_pod_ip(injection: &Injection) -> Result<(), InjectionError> {
    match injection.handle.snapshot.borrow().status.pod_ip {
        Some(_) => Ok(()),
        None => Err(InjectionError::NoPodIp),
    }
}

/// Keeps a redirection in force until the fault is stopped, and then stops its proxy. The caller keeps the rules until
/// the proxy has drained, because its responses need their address translation.
async fn hold_redirection(
    injection: &Injection,
    rules: &FaultRules,
    stop_proxy: &CancellationToken,
) -> Result<(), InjectionError> {
    let result = hold(injection, rules).await;
    stop_proxy.cancel();
    result
}

pub(super) async fn intercept_http(
    injection: Arc<Injection>,
    fault: Arc<HttpFault>,
) -> Result<(), InjectionError> {
    require_pod_ip(&injection)?;
    let has_sidecar = intercept::is_intercepted(&injection.pod());
    in_pod_network(injection, async move |injection| {
        let listener =
            TcpListener::bind(&[SocketAddr::from(([0_u16; 8], 0)), ([0; 4], 0).into()][..]).await?;
        let redirect = HttpRedirect {
            port: fault.port,
            proxy_port: listener.local_addr()?.port(),
            outbound: fault.outbound,
        };
        let rules = FaultRules::redirect_http(&injection.id, &redirect, has_sidecar);

        let stop = CancellationToken::new();
        let serving = http_proxy::serve(listener, fault, stop.clone());
        let (result, ()) = tokio::join!(hold_redirection(injection, &rules, &stop), serving);
        result
    })
    .await
}

pub(super) async fn intercept_dns(
    injection: Arc<Injection>,
    fault: DnsFault,
) -> Result<(), InjectionError> {
    require_pod_ip(&injection)?;
    let pod = injection.pod();
    let has_sidecar = intercept::is_intercepted(&pod);
    let resolv_conf = hosts::resolv_conf(&injection.manager.context.config, &pod);
    let nameservers = dns::nameservers(&resolv_conf);
    if nameservers.is_empty() {
        return Err(InjectionError::NoNameserver);
    }

    let response = match fault.action {
        DnsAction::Error => FaultResponse::ServerFailure,
        DnsAction::Random => FaultResponse::RandomAddress,
    };
    let selector = move |name: &str| fault.matches(name).then_some(response);

    in_pod_network(injection, async move |injection| {
        let stop = CancellationToken::new();
        let mut redirects = Vec::new();
        let mut serving = Vec::new();
        for nameserver in nameservers {
            let proxy = FaultProxy::bind(nameserver, &selector).await?;
            redirects.push(proxy.redirect()?);
            serving.push(proxy.serve(stop.clone()));
        }

        let rules = FaultRules::redirect_dns(&injection.id, &redirects, has_sidecar);
        let (result, _) = tokio::join!(
            hold_redirection(injection, &rules, &stop),
            join_all(serving)
        );
        result
    })
    .await
}
