//! Analyzes Gateways, Sidecars, ServiceEntries, EnvoyFilters and PeerAuthentications for unmatched selectors, missing
//! references and conflicts.

use std::collections::BTreeMap;

use trireme_model::istio::{MutualTlsMode, ServerTlsMode};
use trireme_reconcile::ObjectKey;

use super::{Concern, Finding, Findings};
use crate::host;
use crate::mesh::Mesh;
use crate::protocol::{Protocol, Treatment};
use crate::transport_socket::CA_SECRET_SUFFIX;
use crate::view::selects;

pub fn findings(mesh: &Mesh) -> Vec<Finding> {
    let mut found = Vec::new();
    gateways(mesh, &mut found);
    sidecars(mesh, &mut found);
    entries(mesh, &mut found);
    for (key, object) in &mesh.view().envoy_filters {
        let mut object_findings = Findings::of("EnvoyFilter", key);
        if let Some(selector) = &object.spec.workload_selector {
            let mesh_wide = key.namespace == mesh.view().mesh.root_namespace;
            check_selector(
                mesh,
                &selector.labels,
                (!mesh_wide).then_some(&key.namespace),
                &mut object_findings,
            );
        }
        found.append(&mut object_findings.found);
    }

    for (key, object) in &mesh.view().peer_authentications {
        let mut object_findings = Findings::of("PeerAuthentication", key);
        if let Some(selector) = &object.spec.selector {
            check_selector(
                mesh,
                &selector.match_labels,
                Some(&key.namespace),
                &mut object_findings,
            );
        }

        let mut modes = object
            .spec
            .mtls
            .iter()
            .chain(object.spec.port_level_mtls.values());
        if !mesh.view().issues_identities()
            && modes.any(|settings| settings.mode == MutualTlsMode::Strict)
        {
            let message = "Workload certificates are not being issued yet, so plaintext traffic is still accepted";
            object_findings.add(
                Concern::Limited,
                "",
                "IdentitiesNotIssued",
                message.to_owned(),
            );
        }
        found.append(&mut object_findings.found);
    }
    found
}

/// Adds a problem to `found` if the workload selector `labels` matches no pod in `namespace`. Searches all namespaces
/// if `namespace` is `None`.
pub(super) fn check_selector(
    mesh: &Mesh,
    labels: &BTreeMap<String, String>,
    namespace: Option<&String>,
    found: &mut Findings<'_>,
) {
    let mut pods = mesh.view().pods.iter();
    let has_match = pods.any(|(key, pod)| {
        namespace.is_none_or(|namespace| *namespace == key.namespace)
            && selects(labels, &pod.labels)
    });
    if !has_match {
        let labels: Vec<String> = labels
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        found.add(
            Concern::Unresolved,
            "IST0127",
            "NoMatchingWorkloadsFound",
            format!("No pod has the labels {}", labels.join(",")),
        );
    }
}

fn gateways(mesh: &Mesh, found: &mut Vec<Finding>) {
    let view = mesh.view();
    let mut in_order: Vec<_> = view.gateways.iter().collect();
    in_order.sort_by_key(|(key, object)| {
        let created = object
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0);
        (created, key.name.clone(), key.namespace.clone())
    });

    // The ports that the Gateways processed so far have claimed. Each entry holds the workload selector, the port
    // number, the protocol, the hosts and the claiming Gateway.
    let mut claims: Vec<(
        &BTreeMap<String, String>,
        u32,
        Protocol,
        Vec<String>,
        &ObjectKey,
    )> = Vec::new();
    for (key, object) in in_order {
        let mut object_findings = Findings::of("Gateway", key);
        if !object.spec.selector.is_empty() {
            check_selector(mesh, &object.spec.selector, None, &mut object_findings);
        }
        for server in &object.spec.servers {
            let Some(port) = &server.port else { continue };
            let protocol = Protocol::parse(&port.protocol);
            let hosts: Vec<String> = server
                .hosts
                .iter()
                .map(|entry| {
                    entry
                        .split_once('/')
                        .map_or(entry.as_str(), |(_, host)| host)
                        .to_ascii_lowercase()
                })
                .collect();
            for (selector, number, other, claimed, by) in &claims {
                if *selector != &object.spec.selector || *number != port.number || *by == key {
                    continue;
                }
                let http = protocol.treatment() == Treatment::Http;
                let mixed = http != (other.treatment() == Treatment::Http);
                let shared: Vec<&str> = hosts
                    .iter()
                    .filter(|host| claimed.contains(host))
                    .map(String::as_str)
                    .collect();
                if mixed || (!shared.is_empty() && !http) {
                    object_findings.add(
                        Concern::Conflict,
                        "IST0145",
                        "ConflictingGateways",
                        match mixed {
                            true => format!("Port {} is already used for {other} by the older Gateway {by}, so {protocol} is not served on it", port.number),
                            false => format!("Hosts {} on port {} are already claimed by the older Gateway {by}", shared.join(", "), port.number),
                        },
                    );
                } else if !shared.is_empty() {
                    object_findings.add(
                        Concern::Conflict,
                        "IST0145",
                        "ConflictingGateways",
                        format!("Hosts {} on port {} are also declared by Gateway {by}; the VirtualServices of both Gateways are merged", shared.join(", "), port.number),
                    );
                }
            }
            claims.push((&object.spec.selector, port.number, protocol, hosts, key));
            credentials(mesh, &object.spec.selector, server, &mut object_findings);
        }
        found.append(&mut object_findings.found);
    }
}

fn credentials(
    mesh: &Mesh,
    selector: &BTreeMap<String, String>,
    server: &trireme_model::istio::Server,
    found: &mut Findings<'_>,
) {
    let Some(tls) = &server.tls else { return };
    if tls.mode == ServerTlsMode::IstioMutual && mesh.view().signing_ca().is_none() {
        found.add(
            Concern::Limited,
            "",
            "IdentitiesNotIssued",
            "This Gateway server is disabled because TLS mode ISTIO_MUTUAL requires the mesh CA (Secret \
             istio-system/istio-ca-secret), which does not exist"
                .to_owned(),
        );
    }

    let view = mesh.view();
    let names = tls.credential_names.iter().chain([&tls.credential_name]);
    for name in names.filter(|name| !name.is_empty()) {
        let mut namespaces: Vec<&str> = view
            .pods
            .values()
            .filter(|pod| selects(selector, &pod.labels))
            .map(|pod| pod.key.namespace.as_str())
            .collect();
        namespaces.dedup();
        for namespace in namespaces {
            let credential = |name: &str| view.credentials.get(&ObjectKey::new(namespace, name));
            let has_certificate =
                credential(name).is_some_and(|secret| !secret.certificate.is_empty());
            if !has_certificate {
                found.missing("credentialName", &format!("{namespace}/{name}"));
                continue;
            }
            if let Some(problem) = credential(name).and_then(|secret| secret.key_problem) {
                let message = format!("The private key in Secret {namespace}/{name} {problem}");
                found.add(Concern::Unresolved, "", "UnsupportedPrivateKey", message);
            }

            let name = match tls.ca_cert_credential_name.as_str() {
                "" => name.as_str(),
                ca_name => ca_name.trim_end_matches(CA_SECRET_SUFFIX),
            };
            for name in [name.to_owned(), format!("{name}{CA_SECRET_SUFFIX}")] {
                let lists = credential(&name).and_then(|secret| secret.revocation_lists.as_deref());
                if let Some(problem) =
                    lists.and_then(trireme_rules::mesh_fields::revocation_list_problem)
                {
                    let message =
                        format!("The revocation list in Secret {namespace}/{name} {problem}");
                    found.add(Concern::Unresolved, "", "InvalidRevocationList", message);
                }
            }
            let has_ca = credential(name).is_some_and(|secret| !secret.ca_bundle.is_empty())
                || credential(&format!("{name}{CA_SECRET_SUFFIX}"))
                    .is_some_and(|secret| !secret.ca_bundle.is_empty());
            if tls.mode == ServerTlsMode::Mutual && !has_ca {
                found.missing(
                    "credentialName",
                    &format!("{namespace}/{name}{CA_SECRET_SUFFIX}"),
                );
            }
        }
    }
}

fn sidecars(mesh: &Mesh, found: &mut Vec<Finding>) {
    let view = mesh.view();
    let mut without_selector: BTreeMap<&str, Vec<&ObjectKey>> = BTreeMap::new();
    for (key, object) in &view.sidecars {
        let mut object_findings = Findings::of("Sidecar", key);
        match &object.spec.workload_selector {
            None => without_selector
                .entry(&key.namespace)
                .or_default()
                .push(key),
            Some(selector) => {
                check_selector(
                    mesh,
                    &selector.labels,
                    Some(&key.namespace),
                    &mut object_findings,
                );
                let others = view
                    .sidecars
                    .iter()
                    .filter(|(other, _)| other.namespace == key.namespace && *other != key);
                for (other, other_sidecar) in others {
                    let Some(other_selector) = &other_sidecar.spec.workload_selector else {
                        continue;
                    };
                    let both = view.pods.values().find(|pod| {
                        pod.key.namespace == key.namespace
                            && selects(&selector.labels, &pod.labels)
                            && selects(&other_selector.labels, &pod.labels)
                    });
                    if let Some(pod) = both {
                        object_findings.add(
                            Concern::Conflict,
                            "IST0110",
                            "ConflictingSidecarWorkloadSelectors",
                            format!(
                                "Sidecar {other} also selects pod {}; the older Sidecar takes precedence",
                                pod.key.name
                            ),
                        );
                    }
                }
            }
        }

        for listener in &object.spec.egress {
            for text in &listener.hosts {
                let Some((host_namespace, name)) = text.split_once('/') else {
                    continue;
                };
                let host_namespace = if host_namespace == "." {
                    key.namespace.as_str()
                } else {
                    host_namespace
                };
                let pattern = name.to_ascii_lowercase();
                if host_namespace == "*" || host_namespace == "~" || pattern == "*" {
                    continue;
                }
                let mut services = view.registry.all();
                let exists = services.any(|(host, all)| {
                    host::covers(&pattern, host)
                        && all
                            .iter()
                            .any(|service| service.namespace == host_namespace)
                });
                if !exists {
                    object_findings.missing("host in Sidecar", text);
                }
            }
        }
        found.append(&mut object_findings.found);
    }

    for (namespace, keys) in without_selector
        .into_iter()
        .filter(|(_, keys)| keys.len() > 1)
    {
        let names: Vec<String> = keys.iter().map(|key| key.name.clone()).collect();
        for key in keys {
            let mut object_findings = Findings::of("Sidecar", key);
            object_findings.add(
                Concern::Conflict,
                "IST0111",
                "MultipleSidecarsWithoutWorkloadSelectors",
                format!(
                    "Sidecars {} in namespace {namespace} have no workload selector; the oldest takes precedence",
                    names.join(", ")
                ),
            );
            found.append(&mut object_findings.found);
        }
    }
}

fn entries(mesh: &Mesh, found: &mut Vec<Finding>) {
    let view = mesh.view();
    for (key, object) in &view.service_entries {
        let mut object_findings = Findings::of("ServiceEntry", key);
        if let Some(selector) = &object.spec.workload_selector {
            let has_workload_entries = view.workload_entries.iter().any(|(other, entry)| {
                other.namespace == key.namespace && selects(&selector.labels, &entry.spec.labels)
            });
            if !has_workload_entries {
                check_selector(
                    mesh,
                    &selector.labels,
                    Some(&key.namespace),
                    &mut object_findings,
                );
            }
        }

        for host in &object.spec.hosts {
            let host = host.to_ascii_lowercase();
            for other in view.registry.for_host(&host) {
                if other.source == *key && other.origin == crate::service::Origin::ServiceEntry {
                    continue;
                }
                let clash = object.spec.ports.iter().find_map(|port| {
                    let other_port = other.port(port.number)?;
                    let declared = Protocol::parse(&port.protocol);
                    (other_port.protocol != declared).then_some((
                        port.number,
                        declared,
                        other_port.protocol,
                    ))
                });
                if let Some((number, protocol, other_value)) = clash {
                    object_findings.add(
                        Concern::Conflict,
                        "IST0177",
                        "ConflictingServiceEntryProtocol",
                        format!(
                            "Host {host} port {number} has protocol {protocol} in this ServiceEntry but {other_value} in {}",
                            other.source
                        ),
                    );
                }
            }
        }
        found.append(&mut object_findings.found);
    }
}
