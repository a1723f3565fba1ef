//! Admission warnings for Istio resources with dangling references, conflicting hosts or unsupported settings.
//!
//! Such objects are still admitted, because manifests can be applied in any order. The warning gives the client
//! immediate feedback; problems that persist are reported in the object's status conditions.

use std::collections::BTreeSet;

use trireme_model::Value;
use trireme_model::istio::proxy_config::ProxySettings;
use trireme_model::istio::{
    Destination, DestinationRule, DestinationRuleSpec, HttpRoute, Object, ServiceEntry,
    ServiceEntrySpec, VirtualService, VirtualServiceSpec, qualify_gateway,
};
use trireme_model::kinds::{
    CUSTOM_RESOURCE_DEFINITION, DESTINATION_RULE, GATEWAY, Kind, SERVICE, SERVICE_ENTRY,
    VIRTUAL_SERVICE,
};
use trireme_model::status::Status;
use trireme_model::typed::Typed;
use trireme_rules::validate;

use crate::admission::review::Review;
use crate::admission::{AdmissionContext, BuiltinPlugin};

/// The reserved gateway name that selects all sidecars.
const MESH: &str = "mesh";
/// Maximum number of objects of one kind that admission scans to find broken references in an Istio resource. Scanning
/// this many objects takes a few milliseconds. If a cluster has more objects, the client gets no warning, and problems
/// are reported only in status conditions.
const MAX_SCANNED_OBJECTS: usize = 2000;

/// The plugin that emits the validation warnings for the written object's kind. For Istio resources, the plugin also
/// warns about problems with their references, such as a host or gateway that does not exist.
pub(super) struct Warnings;

impl BuiltinPlugin for Warnings {
    fn name(&self) -> &'static str {
        "Warnings"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.writes_main_resource()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        add_object_warnings(review);
        let kind = &review.write.kind;
        if kind.is_istio() {
            for warning in warnings(review.context(), kind, &review.object) {
                review.warn(warning);
            }
        }
        Ok(())
    }
}

/// Adds the warnings that do not depend on other objects.
pub(super) fn add_object_warnings(review: &mut Review<'_>) {
    let kind = &review.write.kind;
    for warning in validate::warnings(kind, &review.object) {
        review.warn(warning);
    }
    for warning in unsupported_settings(kind, &review.object) {
        review.warn(warning);
    }
    if kind == CUSTOM_RESOURCE_DEFINITION
        && let Some(warning) = super::crd::built_in_warning(review)
    {
        review.warn(warning);
    }
}

/// Returns warnings for Istio settings that Trireme stores but does not apply. The kinds exist once Istio's CRDs are
/// installed.
fn unsupported_settings(kind: &Kind, object: &Value) -> Vec<String> {
    let pod = match (kind.group(), kind.kind()) {
        ("extensions.istio.io", name) | ("networking.istio.io", name @ "WorkloadGroup") => {
            return vec![format!(
                "Trireme's mesh does not support {name}; this object has no effect"
            )];
        }
        ("", "Pod") => object,
        ("batch", "CronJob") => &object["spec"]["jobTemplate"]["spec"]["template"],
        ("" | "apps" | "batch", _) => &object["spec"]["template"],
        _ => return Vec::new(),
    };
    ProxySettings::default().apply_annotation(&pod["metadata"])
}

/// Returns warnings for the dangling references of a new or changed object. Store errors are ignored, so that they do
/// not fail the write.
fn warnings(context: &AdmissionContext, kind: &Kind, object: &Value) -> Vec<String> {
    let lookup = Lookup { context };
    let mut found = Vec::new();
    if *kind == *VIRTUAL_SERVICE {
        if let Ok(object) = VirtualService::read(object.clone()) {
            check_virtual_service(&lookup, &object, &mut found);
        }
    } else if *kind == *DESTINATION_RULE
        && let Ok(object) = DestinationRule::read(object.clone())
    {
        check_destination_rule(&lookup, &object, &mut found);
    }
    found
}

fn check_virtual_service(lookup: &Lookup<'_>, object: &VirtualService, found: &mut Vec<String>) {
    let namespace = object.namespace();
    let mut seen = BTreeSet::new();
    for (path, destination) in destinations(object) {
        let host = lookup.qualify(&destination.host, namespace);
        if !seen.insert((host.clone(), destination.subset.clone())) {
            continue;
        }
        if !lookup.host_exists(&host) {
            found.push(format!("{path}.host: Referenced host not found: {host:?}"));
        } else if !destination.subset.is_empty() && !lookup.has_subset(&host, &destination.subset) {
            found.push(format!(
                "{path}.subset: Referenced host+subset in destinationrule not found: \"{host}+{}\"",
                destination.subset
            ));
        }
    }

    for (index, gateway) in object.spec.gateways.iter().enumerate() {
        let qualified = qualify_gateway(gateway, namespace);
        let (own, name) = qualified.split_once('/').unwrap_or_default();
        if gateway != MESH && !lookup.exists(GATEWAY, own, name) {
            found.push(format!(
                "spec.gateways[{index}]: Referenced gateway not found: \"{own}/{name}\""
            ));
        }
    }

    for (index, route) in object.spec.http.iter().enumerate() {
        let Some(delegate) = &route.delegate else {
            continue;
        };
        let own = match delegate.namespace.as_str() {
            "" => namespace,
            other => other,
        };
        if !lookup.exists(VIRTUAL_SERVICE, own, &delegate.name) {
            found.push(format!(
                "spec.http[{index}].delegate: Referenced virtual service not found: \"{own}/{}\"",
                delegate.name
            ));
        }
    }
    check_duplicate_hosts(lookup, object, found);
}

fn applies_to_mesh(object: &VirtualService) -> bool {
    object.spec.gateways.is_empty() || object.spec.gateways.iter().any(|name| name == MESH)
}

/// Warns if another VirtualService routes the same host for sidecars. Sidecars use only the older VirtualService.
fn check_duplicate_hosts(lookup: &Lookup<'_>, object: &VirtualService, found: &mut Vec<String>) {
    if !applies_to_mesh(object) {
        return;
    }
    let namespace = object.namespace();
    for (index, host) in object.spec.hosts.iter().enumerate() {
        let host = lookup.qualify(host, namespace);
        let others = lookup.mentioning::<VirtualServiceSpec>(VIRTUAL_SERVICE, &host);
        for other in others {
            let own = other.namespace();
            let name = other.name();
            let is_same_object = own == namespace && name == object.name();
            let claims = other
                .spec
                .hosts
                .iter()
                .any(|claimed| lookup.qualify(claimed, own) == host);
            if !is_same_object && applies_to_mesh(&other) && claims {
                found.push(format!(
                    "spec.hosts[{index}]: virtual service {own}/{name} defines the same host {host:?} for the \
                     mesh, and only the older one takes effect; merge them"
                ));
            }
        }
    }
}

fn check_destination_rule(lookup: &Lookup<'_>, object: &DestinationRule, found: &mut Vec<String>) {
    let host = lookup.qualify(&object.spec.host, object.namespace());
    if !lookup.host_exists(&host) {
        found.push(format!("spec.host: Referenced host not found: {host:?}"));
    }
}

/// Returns all route destinations, each with its field path.
fn destinations(object: &VirtualService) -> Vec<(String, &Destination)> {
    let mut all = Vec::new();
    for (index, route) in object.spec.http.iter().enumerate() {
        http_destinations(route, &format!("spec.http[{index}]"), &mut all);
    }
    let tls = object.spec.tls.iter().map(|route| &route.route);
    let tcp = object.spec.tcp.iter().map(|route| &route.route);
    for (field, routes) in [
        ("tls", tls.collect::<Vec<_>>()),
        ("tcp", tcp.collect::<Vec<_>>()),
    ] {
        for (outer, route) in routes.into_iter().enumerate() {
            for (inner, each) in route.iter().enumerate() {
                let path = format!("spec.{field}[{outer}].route[{inner}].destination");
                all.push((path, &each.destination));
            }
        }
    }
    all
}

fn http_destinations<'a>(
    route: &'a HttpRoute,
    path: &str,
    all: &mut Vec<(String, &'a Destination)>,
) {
    for (index, each) in route.route.iter().enumerate() {
        let path = format!("{path}.route[{index}].destination");
        all.push((path, &each.destination));
    }
    if let Some(mirror) = &route.mirror {
        all.push((format!("{path}.mirror"), mirror));
    }
    for (index, mirror) in route.mirrors.iter().enumerate() {
        let path = format!("{path}.mirrors[{index}].destination");
        all.push((path, &mirror.destination));
    }
}

/// Resolves references against this server's local replica.
struct Lookup<'a> {
    context: &'a AdmissionContext,
}

impl Lookup<'_> {
    /// Returns the fully qualified host name. Short names refer to Services in the object's namespace.
    fn qualify(&self, host: &str, namespace: &str) -> String {
        if host.contains('.') || host.starts_with('*') {
            return host.trim_end_matches('.').to_owned();
        }
        format!("{host}.{namespace}.svc.{}", self.context.cluster_domain)
    }

    fn exists(&self, kind: &Kind, namespace: &str, name: &str) -> bool {
        // If the read fails, assume that the object exists, so that no false warning is returned.
        !matches!(
            self.context.store.read(&kind.key(namespace, name)),
            Ok(None)
        )
    }

    /// Returns true if a Service or ServiceEntry defines the host. Wildcard hosts are not checked.
    fn host_exists(&self, host: &str) -> bool {
        if host.starts_with('*') {
            return true;
        }
        let suffix = format!(".svc.{}", self.context.cluster_domain);
        if let Some((name, namespace)) = host
            .strip_suffix(&suffix)
            .and_then(|rest| rest.split_once('.'))
            && self.exists(SERVICE, namespace, name)
        {
            return true;
        }
        let Some(all) = self.scan::<ServiceEntrySpec>(SERVICE_ENTRY, "") else {
            return true;
        };
        all.iter().any(|entry: &ServiceEntry| {
            entry
                .spec
                .hosts
                .iter()
                .any(|other| match other.strip_prefix('*') {
                    Some(suffix) => host.ends_with(suffix),
                    None => other == host,
                })
        })
    }

    fn has_subset(&self, host: &str, subset: &str) -> bool {
        let Some(all) = self.scan::<DestinationRuleSpec>(DESTINATION_RULE, subset) else {
            return true;
        };
        all.iter().any(|rule| {
            let other = self.qualify(&rule.spec.host, rule.namespace());
            let covers = match other.strip_prefix('*') {
                Some(suffix) => host.ends_with(suffix),
                None => other == host,
            };
            let has_name = rule.spec.subsets.iter().any(|each| each.name == subset);
            covers && has_name
        })
    }

    /// Returns the objects of `kind` that may refer to `host`: those whose JSON contains the first DNS label of `host`.
    /// The label is used because an object may refer to the host by its short name.
    fn mentioning<S: Default>(&self, kind: &Kind, host: &str) -> Vec<Object<S>>
    where
        Object<S>: Typed,
    {
        let label = host.trim_start_matches("*.").split('.').next();
        self.scan(kind, label.unwrap_or(host)).unwrap_or_default()
    }

    /// Returns the objects of a kind whose JSON contains `needle`. Searching the raw JSON first avoids parsing the
    /// objects that do not contain `needle`. Returns `None` if there are too many objects or the read fails.
    fn scan<S: Default>(&self, kind: &Kind, needle: &str) -> Option<Vec<Object<S>>>
    where
        Object<S>: Typed,
    {
        let (kvs, _) = self.context.store.read_prefix(&kind.prefix(None)).ok()?;
        if kvs.len() > MAX_SCANNED_OBJECTS {
            return None;
        }
        let objects = kvs.iter().filter_map(|kv| {
            let text = std::str::from_utf8(&kv.value).ok()?;
            if !text.contains(needle) {
                return None;
            }
            Typed::read(serde_json::from_str(text).ok()?).ok()
        });
        Some(objects.collect())
    }
}
