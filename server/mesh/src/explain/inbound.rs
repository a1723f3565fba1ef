//! What a request meets at the other end: whether anybody is there, whether the two agree on TLS, and whether it may.

use std::collections::BTreeMap;

use trireme_model::istio::ClientTlsMode;
use trireme_proxy_core::exchange::PeerCertificate;
use trireme_proxy_core::route::Place;

use super::access::{Visit, address, former_policy};
use super::{Explanation, Request, object_name};
use crate::authentication::origins::Seat;
use crate::cluster;
use crate::endpoint::{Endpoint, endpoints};
use crate::mesh::Mesh;
use crate::mutual::{self, Mode};
use crate::view::{Pod, selects};
use crate::workload::Workload;

/// Sorts of pods behind one service that are looked at, each at the cost of its listeners; there are seldom more than three.
const SORTS_MAX: usize = 16;

/// Whether a client shows its certificate, and the object that says so.
#[derive(Clone, Copy)]
pub enum Showing<'a> {
    WhereTaken,
    Always(&'a str),
    /// Without an object, it has no proxy.
    Nothing(Option<&'a str>),
}

/// The request as a route sends it on.
pub fn rewritten(request: &Request, place: &Place) -> Request {
    let mut onward = request.clone();
    onward.head.https = false;
    place.rewrite(&mut onward.head);
    onward
}

/// The refusal at the endpoints of a cluster, if there is one; where it has none, the cause is told.
pub fn by_cluster(
    mesh: &Mesh,
    client: &Workload,
    request: &Request,
    name: &str,
    told: &mut Explanation,
) -> Option<String> {
    let (number, subset_name, host) = cluster::parse_name(name)?;
    let scope = mesh.scope(client);
    let Some((service, port)) = scope
        .service(host)
        .and_then(|it| Some((it, it.port(number)?)))
    else {
        told.add(
            "cause",
            format!("the workload sees no service {host} with the port {number}"),
            None,
        );
        return None;
    };
    let rule = scope.rule(host);
    let object = rule.map(|it| object_name(&it.reference));
    let subset = rule.and_then(|it| it.subset(subset_name));
    let mut found = endpoints(mesh.view(), service, port);
    if subset.is_none() && !subset_name.is_empty() {
        told.add(
            "cause",
            format!("no DestinationRule for {host} has a subset {subset_name}"),
            object.as_deref(),
        );
        return None;
    }
    if found.is_empty() && service.resolution == crate::service::Resolution::Endpoints {
        let own = cluster::service_reference(service)
            .unwrap_or_else(|| format!("Service {}", service.source));
        told.add(
            "cause",
            "the service has no endpoint that is ready",
            Some(&own),
        );
        return None;
    }
    found.retain(|it| subset.is_none_or(|subset| selects(&subset.labels, &it.labels)));
    if found.is_empty() && subset.is_some() {
        told.add(
            "cause",
            format!("no endpoint has the labels of the subset {subset_name}"),
            object.as_deref(),
        );
    }
    let tls = rule.and_then(|it| it.policy(number, subset).tls);
    let showing = match tls.map(|it| it.mode).zip(object.as_deref()) {
        Some((ClientTlsMode::IstioMutual, object)) => Showing::Always(object),
        Some((_, object)) => Showing::Nothing(Some(object)),
        None if mesh.view().mesh.enable_auto_mtls == Some(false) => {
            Showing::Nothing(Some("enableAutoMtls in ConfigMap istio-system/istio"))
        }
        None => Showing::WhereTaken,
    };
    at_endpoints(mesh, client, request, &found, showing, told)
}

/// The first refusal, if any pod among the endpoints gives one.
pub fn at_endpoints(
    mesh: &Mesh,
    client: &Workload,
    request: &Request,
    found: &[Endpoint],
    showing: Showing<'_>,
    told: &mut Explanation,
) -> Option<String> {
    let ports: BTreeMap<&String, u32> = found.iter().map(|it| (&it.address, it.port)).collect();
    let mut sorts = BTreeMap::new();
    for (key, pod) in mesh.view().pods.iter().filter(|(_, it)| it.live) {
        if let Some(port) = ports.get(&pod.address) {
            sorts
                .entry((&pod.labels, pod.sidecar))
                .or_insert((key, pod, *port));
        }
    }
    let verdicts = sorts.into_values().take(SORTS_MAX).map(|(key, pod, port)| {
        let server = mesh.workload_of_pod(key)?;
        let shows = match handshake(mesh, pod, port, showing) {
            Ok(shows) => shows,
            Err(refusal) => return Some(refusal),
        };
        let mut visit = Visit::new(mesh, &server, request);
        (visit.port, visit.peer) = (port, address(client));
        visit.certificate = mesh
            .identity(client)
            .filter(|_| shows)
            .map(|(_, identity)| PeerCertificate {
                forwarded: http::HeaderValue::from_static(""),
                uris: vec![identity.into()],
                dns_names: Vec::new(),
                subject: "".into(),
            });
        pod.is_behind_proxy(port).then(|| visit.at_sidecar(told))?
    });
    let verdicts: Vec<Option<String>> = verdicts.collect();
    let first = verdicts.iter().flatten().next()?;
    Some(match verdicts.contains(&None) {
        true => format!("at some endpoints, {first}"),
        false => first.clone(),
    })
}

/// Whether it is mutual TLS, or why the two do not agree.
fn handshake(mesh: &Mesh, pod: &Pod, port: u32, showing: Showing<'_>) -> Result<bool, String> {
    let view = mesh.view();
    let seat = Seat {
        namespace: &pod.namespace,
        labels: &pod.labels,
        pod: Some(pod),
        port,
    };
    let mode = pod
        .is_behind_proxy(port)
        .then(|| mutual::mode_at(view, seat));
    let by = mutual::asked(view, seat)
        .map(|(_, it)| format!("PeerAuthentication {}/{}", it.namespace(), it.name()));
    let by = by.or_else(|| former_policy(mesh, seat)).unwrap_or_default();
    match (showing, mode) {
        _ if !view.identifies() => Ok(false),
        (Showing::WhereTaken, _) => Ok(mutual::takes(view, pod, port)),
        (Showing::Always(rule), None) => Err(format!(
            "503: {rule} asks for mutual TLS, and pod {} has no sidecar there",
            pod.name
        )),
        (Showing::Always(rule), Some(Mode::Plain)) => Err(format!(
            "503: {rule} asks for mutual TLS, and {by} turns it off"
        )),
        (Showing::Always(_), _) => Ok(true),
        (Showing::Nothing(Some(rule)), Some(Mode::Strict)) => Err(format!(
            "503: {by} asks for mutual TLS, and {rule} turns it off"
        )),
        (Showing::Nothing(None), Some(Mode::Strict)) => Err(format!(
            "closed: {by} asks for mutual TLS, and the client has no sidecar"
        )),
        (Showing::Nothing(_), _) => Ok(false),
    }
}
