//! Diagnosis rules for requests that fail without a fault: wiring, routes, NetworkPolicies, mTLS and authorization.

use serde_json::{Value, json};
use trireme_model::istio::gateway_api::RouteSpec;
use trireme_model::istio::{
    AuthorizationPolicySpec, ClientTlsMode, MutualTlsMode, PeerAuthenticationSpec,
};
use trireme_model::meta;

use super::evidence::Evidence;
use super::services::traffic_policies;
use super::{Suspect, Suspects};
use crate::finding::{Findings, describe};
use crate::manifests::{Direction, NetworkPolicy, Route, VirtualService};
use crate::timeline::requests_to;
use crate::{Rule, SymptomKind};

const STATUS_FORBIDDEN: u16 = 403;
const STATUS_NOT_FOUND: u16 = 404;

/// Applies all rules to the suspects of one failing destination.
pub(super) fn explain(evidence: &Evidence, suspects: &Suspects, findings: &mut Findings) {
    let has_status = |status| {
        let services = suspects.services.iter();
        services
            .flat_map(|service| requests_to(&evidence.timeline.seconds, service))
            .any(|requests| requests.statuses.contains_key(&status))
    };

    for service in &suspects.services {
        findings.extend(evidence.manifests.findings.about(service));
        explain_client_tls(evidence, service, findings);
        explain_injected_faults(evidence, service, findings);
        if has_status(STATUS_FORBIDDEN) {
            explain_denial(evidence, service, "the load or one of its calls", findings);
        }
    }
    for workload in suspects.workloads.values() {
        explain_network_policies(workload, findings);
        for service in workload.called_services() {
            explain_plaintext_client(workload, &service, findings);
        }
    }

    if findings.is_empty() {
        for service in &suspects.services {
            explain_route(evidence, service, has_status(STATUS_NOT_FOUND), findings);
        }
    }
}

/// Explains why a workload cannot use a Service that it depends on.
pub(super) fn explain_dependency(client: &Suspect, service: &str, findings: &mut Findings) {
    let evidence = client.evidence;
    let id = &client.id;
    if client.has_symptom(&SymptomKind::Forbidden(service.into())) {
        explain_denial(evidence, service, id, findings);
    }
    explain_network_policies(client, findings);
    explain_plaintext_client(client, service, findings);
    explain(evidence, &Suspects::find(evidence, service), findings);
    if !findings.is_empty() {
        return;
    }

    let explanation =
        format!("The requests of {id} to its dependency {service} fail without a fault.");
    let mut sidecars = evidence
        .manifests
        .in_namespace("Sidecar", client.namespace());
    if let Some(sidecar) = sidecars.next() {
        return findings
            .add(Rule::Unreachable, sidecar, "spec.egress")
            .refers_to(service)
            .because(explanation)
            .suggest("Add the Service to the egress hosts.");
    }
    findings
        .add(Rule::Unreachable, client.object, &format!("applications.{id}.dependencies"))
        .refers_to(service)
        .because(explanation)
        .suggest("Fix that Service first. If the workload does not use it, set the dependencies in the scenario.");
}

/// Names the NetworkPolicies of a workload that have dropped a connection.
pub(super) fn explain_network_policies(workload: &Suspect, findings: &mut Findings) {
    const ALLOW_PEER: &str =
        "Allow that peer and port. A policy sees the pod's port, not the Service's.";
    let manifests = workload.evidence.manifests;
    for symptom in workload.symptoms() {
        let (direction, suggestion) = match symptom.kind {
            SymptomKind::IngressDenied(_) => (Direction::Ingress, ALLOW_PEER),
            SymptomKind::EgressDenied(_) => (Direction::Egress, ALLOW_PEER),
            SymptomKind::DnsDenied => (
                Direction::Egress,
                "On Kubernetes, allow UDP and TCP port 53 to the DNS pods in kube-system. Trireme needs no such rule; if you deploy only there, set the profile trireme explicitly.",
            ),
            _ => continue,
        };

        let field = match direction {
            Direction::Ingress => "spec.ingress",
            Direction::Egress => "spec.egress",
        };

        // A policy with rules is more likely to be wrong than one that denies everything.
        let mut policies = manifests.network_policies_of(workload, direction);
        if policies.iter().any(|policy| policy.has_rules(direction)) {
            policies.retain(|policy| policy.has_rules(direction));
        }
        let may_be_allowed = manifests.has_plugin_policies()
            || symptom.kind == SymptomKind::DnsDenied && policies.iter().any(allows_other_dns);
        for policy in policies {
            findings
                .add(Rule::NetworkPolicy, policy.object, field)
                .refers_to(&symptom.message)
                .warning_if(may_be_allowed)
                .because(format!("No rule allows {}.", symptom.message))
                .suggest(suggestion);
        }
    }
}

/// Returns true if a policy allows egress to NodeLocal DNSCache, or to a namespace such as `openshift-dns`.
fn allows_other_dns(policy: &NetworkPolicy) -> bool {
    let rules = policy.spec.egress.iter().flatten();
    rules.flat_map(|rule| rule.to.iter().flatten()).any(|peer| {
        let is_link_local = peer.ip_block.as_ref().is_some_and(|block| {
            block.cidr.starts_with("169.254.") && !block.cidr.starts_with("169.254.169.")
        });
        is_link_local || json!(peer.namespace_selector).to_string().contains("-dns")
    })
}

/// Returns the PeerAuthentication that decides a workload's mTLS mode, and that mode.
fn server_tls_mode<'a>(server: &Suspect<'a>) -> Option<(&'a Value, MutualTlsMode)> {
    let manifests = server.evidence.manifests;
    manifests
        .mesh_policies_of::<PeerAuthenticationSpec>(server)
        .into_iter()
        .filter_map(|policy| Some((policy.object, policy.spec.mtls.as_ref()?.mode)))
        .find(|(_, mode)| *mode != MutualTlsMode::Unset)
}

fn explain_client_tls(evidence: &Evidence, service: &str, findings: &mut Findings) {
    let policies = traffic_policies(evidence.manifests, service);
    let mut modes = policies
        .iter()
        .filter_map(|policy| Some((policy, policy.tls?.mode)));
    let Some((policy, client_mode)) = modes.next() else {
        return;
    };
    for server in evidence.workloads_behind(service) {
        let server_mode = server_tls_mode(&server).map(|(_, mode)| mode);
        let is_meshed = evidence.manifests.is_meshed(&server);
        let conflict = match (client_mode, server_mode) {
            (ClientTlsMode::IstioMutual, _) if !is_meshed => "is not in the mesh",
            (ClientTlsMode::IstioMutual, Some(MutualTlsMode::Disable)) => {
                "has a PeerAuthentication that disables mTLS"
            }
            (ClientTlsMode::IstioMutual, _) => continue,
            (_, Some(MutualTlsMode::Strict)) => "has a PeerAuthentication that requires mTLS",
            (ClientTlsMode::Disable, _) => continue,
            _ => "is modelled as a server of plain HTTP",
        };
        let field = format!("{}.tls.mode", policy.path);
        findings
            .add(Rule::MeshPolicy, policy.rule, &field)
            .because(format!(
                "Clients use the TLS mode {}, but {} {conflict}.",
                ClientTlsMode::NAMES[client_mode as usize],
                server.id
            ))
            .suggest("Remove the tls settings, so that clients follow the server's mode.");
    }
}

fn explain_plaintext_client(client: &Suspect, service: &str, findings: &mut Findings) {
    let manifests = client.evidence.manifests;
    for server in client.evidence.workloads_behind(service) {
        if let Some((policy, MutualTlsMode::Strict)) = server_tls_mode(&server)
            && manifests.is_meshed(&server)
            && !manifests.is_meshed(client)
        {
            findings
                .add(Rule::MeshPolicy, policy, "spec.mtls.mode")
                .refers_to(&client.id)
                .because(format!(
                    "{} requires mTLS, but its client {} is not in the mesh.",
                    server.id, client.id
                ))
                .suggest("Give the client a sidecar.");
        }
    }
}

fn explain_denial(evidence: &Evidence, service: &str, client: &str, findings: &mut Findings) {
    let manifests = evidence.manifests;
    for server in manifests.workloads_behind(service) {
        let id = &server.id;
        for policy in manifests.mesh_policies_of::<AuthorizationPolicySpec>(&server) {
            findings
                .add(Rule::MeshPolicy, policy.object, "spec.rules")
                .refers_to(client)
                .because(format!("This policy selects the pods of {id}, and the requests of {client} were denied."))
                .suggest("Allow the caller, its path and the pod's port, or set the load's serviceAccount to one that is allowed.");
        }
    }
}

fn explain_injected_faults(evidence: &Evidence, service: &str, findings: &mut Findings) {
    let manifests = evidence.manifests;
    let applies = |route: &VirtualService| {
        manifests.routes_mesh_traffic(Route::Istio(*route), service)
            || route.object == evidence.destination(service)
    };
    for route in manifests.all().filter(applies) {
        for (index, rule) in route.spec.http.iter().enumerate() {
            if rule.fault.is_some() {
                let field = format!("spec.http[{index}].fault");
                findings
                    .add(Rule::Route, route.object, &field)
                    .because("The route injects faults into requests.")
                    .suggest("Remove it after the test.");
            }
        }
    }
}

fn explain_route(evidence: &Evidence, service: &str, was_not_found: bool, findings: &mut Findings) {
    let route = evidence.destination(service);
    for symptom in evidence.symptoms_of(service) {
        if let SymptomKind::RouteRejected(reason) = &symptom.kind {
            let (field, suggestion) = match reason.as_str() {
                "RefNotPermitted" => (
                    "spec.rules[*].backendRefs",
                    "Allow the route's namespace in a ReferenceGrant in the Service's namespace.",
                ),
                "NoMatchingListenerHostname" => (
                    "spec.hostnames",
                    "Use a host name that the listener accepts.",
                ),
                "NotAllowedByListeners" => (
                    "spec.parentRefs",
                    "Allow the route's namespace in the listener's allowedRoutes.",
                ),
                "NoMatchingParent" => ("spec.parentRefs", "Correct the sectionName and the port."),
                _ => ("spec.rules", "Correct what the message names."),
            };
            let (object, field) = permission_for(evidence, route, reason).unwrap_or((route, field));
            let name = describe(route);
            let message = &symptom.message;
            findings
                .add(Rule::Route, object, field)
                .because(format!("{name} has the status {reason}: {message}"))
                .suggest(suggestion);
        }
    }
    if !was_not_found || !findings.is_empty() {
        return;
    }

    let explanation = format!("No route matches the requests to {service}, so they get a 404.");
    if meta::kind(route) == "VirtualService" {
        findings
            .add(Rule::Route, route, "spec.hosts")
            .because(&explanation)
            .suggest("Use the full host name that clients send. A server of the Gateway must list it for this namespace.");
    }
    for route in evidence.manifests.virtual_services_of(service) {
        findings
            .add(Rule::Route, route.object, "spec.http")
            .because(&explanation)
            .suggest("Add a last route without a match.");
    }
}

/// Returns the object and the field that would have to permit an HTTPRoute that was rejected for this reason.
fn permission_for<'a>(
    evidence: &Evidence<'a>,
    route: &'a Value,
    reason: &str,
) -> Option<(&'a Value, &'static str)> {
    let manifests = evidence.manifests;
    let route = manifests.get::<RouteSpec>(&manifests.id(route))?;
    match reason {
        "RefNotPermitted" => {
            let backends = route.spec.rules.iter().flat_map(|rule| &rule.backend_refs);
            let mut grants = backends.flat_map(|backend| {
                manifests.in_namespace("ReferenceGrant", &backend.to.namespace)
            });
            Some((grants.next()?, "spec.from"))
        }
        "NotAllowedByListeners" => {
            let parent = route.spec.parent_refs.first()?;
            let id = manifests.id_in(parent.namespace_or(route.namespace()), &parent.name);
            let gateway = manifests.object("Gateway", &id)?;
            Some((gateway, "spec.listeners[*].allowedRoutes"))
        }
        _ => None,
    }
}
