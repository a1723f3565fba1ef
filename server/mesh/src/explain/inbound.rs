//! Explains the server side of a request: whether endpoints exist, whether client and server agree on mTLS, and whether
//! the request is authorized.

use std::collections::BTreeMap;

use trireme_model::istio::ClientTlsMode;
use trireme_proxy_core::exchange::PeerCertificate;
use trireme_proxy_core::route::MatchedRoute;

use super::access::{AccessCheck, address, legacy_policy};
use super::{Explanation, Request, object_name};
use crate::endpoint::{Endpoint, endpoints};
use crate::mesh::Mesh;
use crate::mtls::{self, Mode};
use crate::view::{Pod, selects};
use crate::workload::Workload;
use crate::workload_port::WorkloadPort;
use crate::{cluster, cluster_name};

/// Maximum number of pod groups that `trireme explain route` checks per service. Pods are in the same group if they
/// have the same labels, and either all have a sidecar or none has. Checking a group requires generating its Envoy
/// listeners. A service rarely has more than three groups.
const MAX_POD_GROUPS: usize = 16;

/// Whether the client originates mTLS. The string in a variant names the object that configures the setting.
#[derive(Clone, Copy)]
pub enum ClientMtls<'a> {
    Auto,
    Always(&'a str),
    /// The client does not use mTLS. `None` means that it has no proxy.
    Disabled(Option<&'a str>),
}

/// Returns a copy of the request as the upstream server receives it, after the rewrites of the matched route have been
/// applied.
pub fn rewritten(request: &Request, matched: &MatchedRoute) -> Request {
    let mut upstream_request = request.clone();
    upstream_request.head.https = false;
    matched.rewrite(&mut upstream_request.head);
    upstream_request
}

/// Simulates the mTLS and authorization checks for a request at the endpoints of the Envoy cluster `name`. Returns the
/// reason if the request is denied. If the cluster has no endpoints, the cause is added to `explanation`.
pub fn at_cluster(
    mesh: &Mesh,
    client: &Workload,
    request: &Request,
    name: &str,
    explanation: &mut Explanation,
) -> Option<String> {
    let (number, subset_name, host) = cluster_name::parse_outbound(name)?;
    let scope = mesh.scope(client);
    let Some((service, port)) = scope
        .service(host)
        .and_then(|service| Some((service, service.port(number)?)))
    else {
        explanation.add(
            "cause",
            format!("no service {host} with port {number} is visible to the workload"),
            None,
        );
        return None;
    };

    let rule = scope.rule(host);
    let object = rule.map(|rule| object_name(&rule.reference));
    let subset = rule.and_then(|rule| rule.subset(subset_name));
    let mut found = endpoints(mesh.view(), service, port);
    if subset.is_none() && !subset_name.is_empty() {
        explanation.add(
            "cause",
            format!("no DestinationRule for {host} defines subset {subset_name}"),
            object.as_deref(),
        );
        return None;
    }

    if found.is_empty() && service.resolution == crate::service::Resolution::Endpoints {
        let service_name = cluster::service_reference(service)
            .unwrap_or_else(|| format!("Service {}", service.source));
        explanation.add(
            "cause",
            "the service has no ready endpoints",
            Some(&service_name),
        );
        return None;
    }

    found.retain(|endpoint| subset.is_none_or(|subset| selects(&subset.labels, &endpoint.labels)));
    if found.is_empty() && subset.is_some() {
        explanation.add(
            "cause",
            format!("no endpoint matches the labels of subset {subset_name}"),
            object.as_deref(),
        );
    }

    let tls = rule.and_then(|rule| rule.policy(number, subset).tls);
    let client_mtls = match tls.map(|tls| tls.mode).zip(object.as_deref()) {
        Some((ClientTlsMode::IstioMutual, object)) => ClientMtls::Always(object),
        Some((_, object)) => ClientMtls::Disabled(Some(object)),
        None if mesh.view().mesh.enable_auto_mtls == Some(false) => {
            ClientMtls::Disabled(Some("enableAutoMtls in ConfigMap istio-system/istio"))
        }
        None => ClientMtls::Auto,
    };
    at_endpoints(mesh, client, request, &found, client_mtls, explanation)
}

/// Simulates the mTLS and authorization checks for a request at the pods behind the endpoints in `found`. If any pod
/// denies the request, returns the reason for the first denial.
pub fn at_endpoints(
    mesh: &Mesh,
    client: &Workload,
    request: &Request,
    found: &[Endpoint],
    client_mtls: ClientMtls<'_>,
    explanation: &mut Explanation,
) -> Option<String> {
    let ports: BTreeMap<&String, u32> = found
        .iter()
        .map(|endpoint| (&endpoint.address, endpoint.port))
        .collect();
    let mut groups = BTreeMap::new();
    for (key, pod) in mesh.view().pods.iter().filter(|(_, pod)| pod.live) {
        if let Some(port) = ports.get(&pod.address) {
            groups
                .entry((&pod.labels, pod.sidecar))
                .or_insert((key, pod, *port));
        }
    }

    let verdicts = groups
        .into_values()
        .take(MAX_POD_GROUPS)
        .map(|(key, pod, port)| {
            let server = mesh.workload_of_pod(key)?;
            let uses_mtls = match handshake(mesh, pod, port, client_mtls) {
                Ok(uses_mtls) => uses_mtls,
                Err(denial) => return Some(denial.to_string()),
            };
            let mut check = AccessCheck::new(mesh, &server, request);
            (check.port, check.peer) = (port, address(client));
            check.certificate = mesh
                .identity(client)
                .filter(|_| uses_mtls)
                .map(|(_, identity)| PeerCertificate::with_identity(&identity));
            pod.is_behind_proxy(port)
                .then(|| check.at_sidecar(explanation))?
        });

    let verdicts: Vec<Option<String>> = verdicts.collect();
    let first = verdicts.iter().flatten().next()?;
    Some(match verdicts.contains(&None) {
        true => format!("at some endpoints, {first}"),
        false => first.clone(),
    })
}

/// A conflict between the mTLS settings of a client and a server. `rule` names the object that configures the client,
/// and `policy` the object that configures the server.
#[derive(Debug, thiserror::Error)]
enum MtlsConflict {
    #[error("503: {rule} requires mTLS, but pod {pod} has no sidecar on that port")]
    ServerWithoutSidecar { rule: String, pod: String },
    #[error("503: {rule} requires mTLS, but {policy} disables it")]
    DisabledByServer { rule: String, policy: String },
    #[error("503: {policy} requires mTLS, but {rule} disables it")]
    DisabledByClient { policy: String, rule: String },
    #[error("connection closed: {policy} requires mTLS, but the client has no sidecar")]
    ClientWithoutSidecar { policy: String },
}

/// Returns whether the connection uses mTLS, or an error if the client and server settings conflict.
fn handshake(
    mesh: &Mesh,
    pod: &Pod,
    port: u32,
    client_mtls: ClientMtls<'_>,
) -> Result<bool, MtlsConflict> {
    let view = mesh.view();
    let workload_port = WorkloadPort {
        namespace: &pod.key.namespace,
        labels: &pod.labels,
        pod: Some(pod),
        port,
    };
    let mode = pod
        .is_behind_proxy(port)
        .then(|| mtls::mode_at(view, workload_port));
    let policy = mtls::peer_authentication(view, workload_port).map(|(_, policy)| {
        format!(
            "PeerAuthentication {}/{}",
            policy.namespace(),
            policy.name()
        )
    });
    let policy = policy
        .or_else(|| legacy_policy(mesh, workload_port))
        .unwrap_or_default();
    match (client_mtls, mode) {
        _ if !view.issues_identities() => Ok(false),
        (ClientMtls::Auto, _) => Ok(mtls::accepts_mtls(view, pod, port)),
        (ClientMtls::Always(rule), None) => Err(MtlsConflict::ServerWithoutSidecar {
            rule: rule.to_owned(),
            pod: pod.key.name.clone(),
        }),
        (ClientMtls::Always(rule), Some(Mode::Plain)) => Err(MtlsConflict::DisabledByServer {
            rule: rule.to_owned(),
            policy,
        }),
        (ClientMtls::Always(_), _) => Ok(true),
        (ClientMtls::Disabled(Some(rule)), Some(Mode::Strict)) => {
            Err(MtlsConflict::DisabledByClient {
                policy,
                rule: rule.to_owned(),
            })
        }
        (ClientMtls::Disabled(None), Some(Mode::Strict)) => {
            Err(MtlsConflict::ClientWithoutSidecar { policy })
        }
        (ClientMtls::Disabled(_), _) => Ok(false),
    }
}
