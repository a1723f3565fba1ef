//! Finds the Services whose addresses appear in a workload's settings.

use std::collections::BTreeSet;

use super::contains_any;
use crate::config::{self, Setting};
use crate::finding::StaticFindings;
use crate::target::TargetError;
use crate::{Manifests, Rule, Workload};

/// A variable whose name contains one of these holds an address, even if that is a bare name.
const ADDRESS_VARIABLES: [&str; 7] = [
    "HOST", "ADDR", "URL", "URI", "SERVER", "ENDPOINT", "UPSTREAM",
];
/// A variable whose name contains one of these holds addresses to which the pod does not connect.
const PASSIVE_VARIABLES: [&str; 5] = ["CORS", "ORIGINS", "ALLOWED", "REDIRECT", "NO_PROXY"];
const SERVICE_SUFFIXES: [&str; 3] = [".svc.cluster.local.", ".svc.cluster.local", ".svc"];

/// A word of the form `[SCHEME://][USER@]HOST[:PORT][/PATH]`.
struct Address<'a> {
    scheme: Option<&'a str>,
    host: &'a str,
    port: Option<u16>,
}

impl Address<'_> {
    fn parse(word: &str) -> Address<'_> {
        let (scheme, rest) = match word.split_once("://") {
            Some((scheme, rest)) => (Some(scheme), rest),
            None => (None, word),
        };
        let authority = rest
            .split(['/', '?'])
            .next()
            .and_then(|authority| authority.rsplit('@').next())
            .unwrap_or_default();
        let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
        let port = port.parse().ok();
        Address { scheme, host, port }
    }
}

/// Returns true if a value is the URL of another host, so that its port is not one of the pod's.
pub(super) fn is_remote_url(value: &str) -> bool {
    let address = Address::parse(value);
    address.scheme.is_some()
        && address.host.starts_with(char::is_alphabetic)
        && address.host != "localhost"
        && !value.contains(char::is_whitespace)
}

/// Returns the IDs of the ConfigMaps that several workloads read. They do not show which workload uses an address.
pub(crate) fn shared_config_maps(manifests: &Manifests) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let mut shared = BTreeSet::new();
    for workload in manifests.workloads() {
        let references = config::references(&workload);
        let ids: BTreeSet<String> = references
            .iter()
            .map(|reference| manifests.id_in(workload.namespace(), reference.name))
            .collect();
        shared.extend(ids.into_iter().filter(|id| !seen.insert(id.clone())));
    }
    shared
}

/// Returns the dependencies of a workload as `SERVICE[:PORT]`, and reports the addresses that cannot work.
pub(crate) fn find(
    manifests: &Manifests,
    workload: &Workload,
    shared_config: &BTreeSet<String>,
    findings: &mut StaticFindings,
) -> Vec<String> {
    let is_shared = |name| shared_config.contains(&manifests.id_in(workload.namespace(), name));
    let is_separator =
        |character: char| character.is_whitespace() || "\"',;=()[]<>".contains(character);

    let mut dependencies = BTreeSet::new();
    for setting in &config::settings(manifests, workload) {
        if setting.config_map.is_some_and(is_shared)
            || contains_any(setting.name, &PASSIVE_VARIABLES)
        {
            continue;
        }
        let lines = setting
            .value
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        for word in lines.flat_map(|line| line.split(is_separator)) {
            dependencies.extend(resolve(manifests, workload, setting, word, findings));
        }
    }
    dependencies.into_iter().collect()
}

/// Returns the destination that one word of a setting names.
fn resolve(
    manifests: &Manifests,
    workload: &Workload,
    setting: &Setting,
    word: &str,
    findings: &mut StaticFindings,
) -> Option<String> {
    let address = Address::parse(word);
    let qualified = SERVICE_SUFFIXES
        .iter()
        .find_map(|suffix| address.host.strip_suffix(suffix));
    let host = qualified.unwrap_or(address.host);
    let is_variable = word == setting.value && contains_any(setting.name, &ADDRESS_VARIABLES);
    let is_certain = is_variable || qualified.is_some() || address.scheme.is_some();
    if !is_certain && address.port.is_none() || host.matches('.').count() > 1 {
        return None;
    }

    let service = manifests.id_of_host(host, workload.namespace());
    let Some(object) = manifests.get(&service) else {
        let is_short_name =
            is_variable && !host.contains('.') && address.port.is_some() && host != "localhost";
        if (qualified.is_some() || is_short_name)
            && host.starts_with(char::is_alphabetic)
            && !host.starts_with("kubernetes.")
        {
            findings
                .assumption(workload.object, &setting.field)
                .refers_to(&service)
                .because(format!(
                    "The Service {service} is not in the input, and is assumed to be available."
                ))
                .suggest("Check the name, or add it to the input.");
        }
        return None;
    };
    let backends = manifests.workloads_behind(&service);
    let has_no_pods = backends.iter().all(|backend| backend.replicas() == 0);
    if has_no_pods
        && is_certain
        && word == setting.value
        && workload.has_replicas()
        && let Some(backend) = backends.first()
    {
        findings
            .mistake(Rule::NoReplicas, backend.object, "spec.replicas")
            .refers_to("0")
            .unless(manifests.has_custom_resources())
            .because(format!(
                "{} uses the Service {service}, which has no pods.",
                workload.id
            ))
            .suggest("Scale the workload up.");
    }
    if has_no_pods || workload.is_behind(object) {
        return None;
    }

    let destination = address
        .port
        .map_or(service.clone(), |port| format!("{service}:{port}"));
    match manifests.target(&destination) {
        Ok(_) => Some(destination),
        // The clients of a headless Service can use any port of its pods.
        Err(TargetError::UnknownPort { port, .. }) if is_certain && !object.is_headless() => {
            let number = address.port?;
            if !object.has_port(number) {
                findings
                    .mistake(Rule::ServicePort, workload.object, &setting.field)
                    .refers_to(&destination)
                    .unless(!is_variable)
                    .because(format!(
                        "The address has port {port}, which the Service {service} does not have."
                    ))
                    .suggest("Use the Service's port, not its targetPort.");
            }
            None
        }
        Err(_) => None,
    }
}
