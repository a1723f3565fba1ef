//! Host ownership, which determines the namespace that may route a hostname. This module defines its annotations, and
//! records when an object first listed each hostname.
//!
//! An object such as an Ingress or a VirtualService claims a hostname by listing it. Claims are ordered by store
//! revision. A claim normally has the revision at which its object was created. There are two exceptions. A host that a
//! later update added has the revision of that update. A host that another object in the same namespace had already
//! claimed has the revision of that earlier claim. Admission control records these exceptions in [`CLAIMS_ANNOTATION`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kinds::{self, INGRESS_CLASS_ANNOTATION, Kind};
use crate::meta;

/// The Namespace whose annotations hold cluster-wide settings, such as the rules for which namespace owns a hostname.
/// It is a safe place for them: it cannot be deleted, and the `edit` and `admin` roles may not change a Namespace.
pub const SETTINGS_NAMESPACE: &str = "kube-system";
/// Annotation on [`SETTINGS_NAMESPACE`] that selects whether the ownership of hostnames by namespaces is enforced
/// ([`ENFORCE`]) or violations are only reported ([`REPORT`]). A cluster that was created by an earlier release lacks
/// this annotation and only reports.
pub const MODE_ANNOTATION: &str = "mesh.trireme.io/host-ownership";
pub const ENFORCE: &str = "Enforce";
pub const REPORT: &str = "Report";
/// Annotation on [`SETTINGS_NAMESPACE`] with which an administrator assigns hosts to namespaces, as
/// `HOST=NAMESPACE,...`.
pub const OWNERS_ANNOTATION: &str = "mesh.trireme.io/host-owners";
/// Annotation with which a Service, or another object that owns hostnames, shares them with other namespaces. Its value
/// lists those namespaces, or is `*` for all.
pub const GRANT_ANNOTATION: &str = "mesh.trireme.io/share-hosts-with";
/// Annotation that records the store revision at which an object claimed each hostname, as a JSON list of [`Record`]s.
/// Only admission control writes it.
pub const CLAIMS_ANNOTATION: &str = "mesh.trireme.io/host-claims";
/// Annotation that holds the store revision at which the object was created. The annotation is never stored. The server
/// sets it only on the in-memory copy of the object from which it generates proxy configuration.
pub const CREATE_REVISION_ANNOTATION: &str = "mesh.trireme.io/create-revision";

/// Maximum number of hostname claims that one object can make. A VirtualService makes one claim for each combination of
/// host and gateway, so the object size limit alone does not keep this number small.
pub const MAX_CLAIMS: usize = 4096;

/// The kinds whose objects claim a hostname for their namespace by listing it.
pub const CLAIMING_KINDS: [&Kind; 9] = [
    kinds::INGRESS,
    kinds::VIRTUAL_SERVICE,
    kinds::GATEWAY,
    kinds::SERVICE_ENTRY,
    kinds::KUBERNETES_GATEWAY,
    kinds::HTTP_ROUTE,
    kinds::GRPC_ROUTE,
    kinds::TLS_ROUTE,
    kinds::TCP_ROUTE,
];

/// An object's claim to route a hostname on one specific gateway or listener. If the object is attached to another
/// gateway, that is a separate claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Claim {
    pub host: String,
    /// Where the hostname is claimed. For an Ingress, this is its class. For a route, it is the Gateway's
    /// `namespace/name`. For a Gateway, it is a digest that identifies the Gateway's proxies. For a ServiceEntry that
    /// is not exported, it is `.`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// `PORT/PROTOCOL` of a Gateway's server or listener.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub listener: String,
}

/// A hostname claim and the store revision at which it was made. It is recorded only if that is not the revision at
/// which the claiming object was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    #[serde(flatten)]
    pub claim: Claim,
    /// The store revision at which the hostname was claimed. `None` means that the object's latest write added the
    /// claim, so the revision is the object's `resourceVersion`. Admission cannot store that value, because it is not
    /// yet known. The object's next write fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// Parses an object's `mesh.trireme.io/host-claims` annotation into a map from each hostname claim to the store
/// revision at which it was made.
pub fn recorded_claims(annotation: Option<&str>, resource_version: &str) -> BTreeMap<Claim, u64> {
    let records: Vec<Record> = annotation
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let last_write = resource_version.parse().unwrap_or(u64::MAX);
    let records = records.into_iter();
    records
        .map(|record| (record.claim, record.revision.unwrap_or(last_write)))
        .collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> + Clone {
    list.as_array().into_iter().flatten()
}

fn strings(list: &Value) -> impl Iterator<Item = &str> + Clone {
    items(list).filter_map(Value::as_str)
}

fn host_or_wildcard(host: &Value) -> &str {
    host.as_str().filter(|name| !name.is_empty()).unwrap_or("*")
}

/// Returns the class of an Ingress, from `spec.ingressClassName` or the legacy annotation.
pub fn ingress_class(ingress: &Value) -> Option<&str> {
    let class = ingress["spec"]["ingressClassName"].as_str();
    class.or_else(|| meta::annotation(ingress, INGRESS_CLASS_ANNOTATION))
}

/// Returns the hostnames that an object such as an Ingress or a VirtualService claims, each with its gateway or
/// listener. `object` must be in its stored form. Returns `None` if there are more than [`MAX_CLAIMS`] claims.
pub fn claims(kind: &Kind, object: &Value) -> Option<BTreeSet<Claim>> {
    let spec = &object["spec"];
    let namespace = meta::namespace(object);
    let mut all = BTreeSet::new();
    let mut count = 0;
    let mut add = |host: &str, target: &str, listener: &str| {
        count += 1;
        all.insert(Claim {
            host: host.to_ascii_lowercase(),
            target: target.to_owned(),
            listener: listener.to_owned(),
        });
        (count <= MAX_CLAIMS).then_some(())
    };

    // Every hostname claim of a Gateway identifies the Gateway's proxies. To keep the claims small, store an FNV-1a
    // digest of the proxy selector instead of the selector itself.
    let digest = |value: String| {
        let hash = value.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        format!("{hash:016x}")
    };
    let listener = |port: &Value, protocol: &Value| {
        format!("{port}/{}", protocol.as_str().unwrap_or_default())
    };
    if kind == kinds::INGRESS {
        let class = ingress_class(object).unwrap_or_default();
        let rules = items(&spec["rules"]).map(|rule| host_or_wildcard(&rule["host"]));
        let tls = items(&spec["tls"]).flat_map(|tls| strings(&tls["hosts"]));
        let default = spec["defaultBackend"].is_object().then_some("*");
        for host in rules.chain(default) {
            add(host, class, "")?;
        }
        for host in tls {
            // A wildcard host in an Ingress rule reserves its subdomains, but a wildcard host in the `tls` section does
            // not. The claim for a wildcard TLS host is therefore limited to the TLS listener.
            add(
                host,
                class,
                if host.starts_with('*') { "443/TLS" } else { "" },
            )?;
        }
    } else if kind == kinds::VIRTUAL_SERVICE {
        let matches = items(&spec["tls"]).flat_map(|route| items(&route["match"]));
        let server_names = matches.flat_map(|rule| strings(&rule["sniHosts"]));
        let hosts: Vec<&str> = strings(&spec["hosts"]).chain(server_names).collect();
        for gateway in strings(&spec["gateways"]).filter(|gateway| *gateway != "mesh") {
            let gateway = super::qualify_gateway(gateway, namespace);
            for host in &hosts {
                add(host, &gateway, "")?;
            }
        }
    } else if kind == kinds::GATEWAY {
        let selector = spec["selector"].as_object().into_iter().flatten();
        let selector: BTreeMap<_, _> = selector
            .map(|(name, value)| (name, value.as_str()))
            .collect();
        let selector = digest(format!("{selector:?}"));
        for server in items(&spec["servers"]) {
            let port = listener(&server["port"]["number"], &server["port"]["protocol"]);
            for host in strings(&server["hosts"]) {
                add(
                    host.split_once('/').map_or(host, |(_, name)| name),
                    &selector,
                    &port,
                )?;
            }
        }
    } else if kind == kinds::SERVICE_ENTRY {
        let mut export_to = strings(&spec["exportTo"]).peekable();
        let is_private = export_to.peek().is_some()
            && export_to.all(|target| [".", "~", namespace].contains(&target));
        for host in strings(&spec["hosts"]).chain(strings(&spec["addresses"])) {
            add(host, if is_private { "." } else { "" }, "")?;
        }
    } else if kind.storage() == kinds::KUBERNETES_GATEWAY.storage() {
        let services = items(&spec["addresses"]).filter(|address| address["type"] == "Hostname");
        let services: Vec<_> = services.map(|address| address["value"].as_str()).collect();
        let proxies = digest(format!("{} {services:?}", spec["gatewayClassName"]));
        for it in items(&spec["listeners"]) {
            let port = listener(&it["port"], &it["protocol"]);
            add(host_or_wildcard(&it["hostname"]), &proxies, &port)?;
        }
    } else {
        let mut hosts: Vec<&str> = strings(&spec["hostnames"]).collect();
        if hosts.is_empty() {
            hosts.push("*");
        }
        for parent in items(&spec["parentRefs"]).filter(|parent| parent["kind"] != "Service") {
            let parent_namespace = parent["namespace"].as_str().filter(|name| !name.is_empty());
            let name = parent["name"].as_str().unwrap_or_default();
            let gateway = format!("{}/{name}", parent_namespace.unwrap_or(namespace));
            for host in &hosts {
                add(host, &gateway, "")?;
            }
        }
    }
    Some(all)
}

/// An entry of [`OWNERS_ANNOTATION`] that cannot be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid host owner entry {0:?}: expected HOST=NAMESPACE, such as shop.example.com=shop or *.example.com=web"
)]
pub struct InvalidOwner(String);

/// Parses the value of [`OWNERS_ANNOTATION`] into a map from each host to the namespaces that it is assigned to.
pub fn owners(annotation: &str) -> Result<BTreeMap<String, BTreeSet<String>>, InvalidOwner> {
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || character == '-')
    };
    let is_host = |host: &str| {
        host.strip_prefix("*.")
            .unwrap_or(host)
            .split('.')
            .all(is_label)
    };
    let mut owners: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for entry in list(annotation) {
        let pair = entry.split_once('=');
        let (host, namespace) = pair
            .filter(|(host, namespace)| {
                (*host == "*" || is_host(host)) && (*namespace == "*" || is_label(namespace))
            })
            .ok_or_else(|| InvalidOwner(entry.to_owned()))?;
        let namespaces = owners.entry(host.to_ascii_lowercase()).or_default();
        namespaces.insert(namespace.to_owned());
    }
    Ok(owners)
}

/// Splits an annotation value into items at commas and white space.
pub fn list(annotation: &str) -> impl Iterator<Item = &str> {
    let items = annotation.split(|character: char| character == ',' || character.is_whitespace());
    items.filter(|item| !item.is_empty())
}
