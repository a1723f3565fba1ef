//! Adapts an object from a file or a live cluster, so that it can run in the simulated cluster.

use serde_json::{Value, json};
use trireme_model::json::items;
use trireme_model::meta;

use super::source::{ISTIO_GATEWAY, kind_key};
use super::workload::{pod_field, pod_spec_pointer};
use crate::finding::StaticFindings;
use crate::json::{items_mut, remove, text};

/// The metadata that users write. The API server sets the rest.
const USER_METADATA: [&str; 5] = ["name", "generateName", "namespace", "labels", "annotations"];

/// Removes the fields that a server has set, so that an exported object can be created in another cluster.
pub(super) fn remove_server_fields(object: &mut Value) {
    meta::metadata_mut(object).retain(|key, _| USER_METADATA.contains(&key.as_str()));
    let status = meta::map_mut(object).remove("status").unwrap_or_default();

    let kind = meta::kind(object).to_owned();
    let assigned_spec_fields: &[&str] = match kind.as_str() {
        "Node" => {
            object["status"] =
                json!({"capacity": status["capacity"], "allocatable": status["allocatable"]});
            &["podCIDR", "podCIDRs"]
        }
        "Service" if object["spec"]["clusterIP"] == "None" => &["ipFamilies", "ipFamilyPolicy"],
        "Service" => &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"],
        "PersistentVolumeClaim" => {
            meta::metadata_mut(object).remove("annotations");
            &[]
        }
        "PersistentVolume" => {
            if let Some(claim) = object.pointer_mut("/spec/claimRef") {
                remove(claim, "uid");
                remove(claim, "resourceVersion");
            }
            &[]
        }
        "Pod" => &["ephemeralContainers"],
        _ => return,
    };
    meta::map_mut(&mut object["spec"])
        .retain(|key, _| !assigned_spec_fields.contains(&key.as_str()));
}

/// Leaves only the keys of a Secret, all of them in its `data`.
pub(super) fn remove_secret_values(secret: &mut Value) {
    let mut strings = remove(secret, "stringData");
    let data = meta::map_mut(&mut secret["data"]);
    data.append(meta::map_mut(&mut strings));
    data.values_mut().for_each(|value| *value = "".into());
}

/// Removes an object's dependencies on what does not run in the simulation. Returns false if nothing remains to simulate.
pub(super) fn remove_external_dependencies(
    object: &mut Value,
    findings: &mut StaticFindings,
) -> bool {
    match kind_key(object) {
        "Ingress" => adapt_ingress(object, findings),
        "Gateway" => {
            let listeners = object["spec"]["listeners"].take();
            object["spec"] = json!({"gatewayClassName": "trireme", "listeners": listeners});
            return use_plain_http(object, "listeners", "/protocol", findings);
        }
        ISTIO_GATEWAY => {
            let selector = json!({"istio": "ingressgateway"});
            if object["spec"]["selector"] != selector {
                findings
                    .assumption(object, "spec.selector")
                    .because("The selector is assumed to match the pods of a gateway.")
                    .suggest("Compare it with their labels.");
            }
            object["spec"]["selector"] = selector;
            return use_plain_http(object, "servers", "/port/protocol", findings);
        }
        "NetworkPolicy" if object["spec"]["podSelector"].is_null() => {
            object["spec"]["podSelector"] = json!({})
        }
        _ => adapt_pod_spec(object, findings),
    }
    true
}

fn adapt_pod_spec(object: &mut Value, findings: &mut StaticFindings) {
    for (field, explanation) in [
        ("readinessGates", "Readiness gates always pass."),
        ("schedulingGates", "Scheduling gates are removed at once."),
    ] {
        let removed = object
            .pointer_mut(pod_spec_pointer(object))
            .map(|spec| remove(spec, field));
        if removed.is_some_and(|gates| !items(&gates).is_empty()) {
            findings
                .assumption(object, &pod_field(object, field))
                .because(explanation)
                .suggest("Check that their controller runs.");
        }
    }
    remove_external_affinity(object, findings);
}

/// Removes the required affinities to the pods of other namespaces, which are rarely part of the input.
fn remove_external_affinity(object: &mut Value, findings: &mut StaticFindings) {
    let namespace = Value::from(meta::namespace(object));
    let pointer = format!(
        "{}/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution",
        pod_spec_pointer(object)
    );
    let Some(Value::Array(terms)) = object.pointer_mut(&pointer) else {
        return;
    };

    let count = terms.len();
    terms.retain(|term| {
        let namespaces = items(&term["namespaces"]);
        namespaces.is_empty() || namespaces.contains(&namespace)
    });
    if terms.len() < count {
        findings
            .assumption(object, &pod_field(object, "affinity.podAffinity"))
            .because("The required pods of other namespaces are assumed to run on every node.")
            .suggest("Check where they run.");
    }
}

/// Makes an Ingress independent of its controller and of its certificates.
fn adapt_ingress(ingress: &mut Value, findings: &mut StaticFindings) {
    let annotations = meta::annotations(ingress);
    if annotations
        .keys()
        .any(|key| key.contains("ingress.") && !key.ends_with("/ingress.class"))
    {
        findings
            .assumption(ingress, "metadata.annotations")
            .because("The annotations of ingress controllers have no effect.")
            .suggest("Test them on a cluster.");
    }
    remove(&mut ingress["metadata"], "annotations");
    remove(&mut ingress["spec"], "ingressClassName");
    if !items(&remove(&mut ingress["spec"], "tls")).is_empty() {
        assume_tls_works(ingress, "spec.tls", findings);
    }

    for rule in items_mut(ingress, "/spec/rules") {
        for path in items_mut(rule, "/http/paths") {
            // Only the literal start of a regular expression or of a wildcard pattern is kept.
            let is_special =
                |character: char| !character.is_ascii_alphanumeric() && !"/-_.".contains(character);
            let literal = text(&path["path"])
                .split(is_special)
                .next()
                .unwrap_or_default();
            path["path"] =
                format!("/{}", literal.trim_start_matches('/').trim_end_matches('.')).into();
            if path["pathType"] == "ImplementationSpecific" {
                path["pathType"] = "Prefix".into();
            }
        }
    }
}

/// Converts a Gateway's HTTPS listeners to HTTP, and removes those of other protocols. Returns false if none remains.
fn use_plain_http(
    gateway: &mut Value,
    list: &str,
    protocol_pointer: &str,
    findings: &mut StaticFindings,
) -> bool {
    let mut kept = Vec::new();
    for (index, listener) in items(&gateway["spec"][list]).iter().enumerate() {
        let field = format!("spec.{list}[{index}]");
        let mut listener = listener.clone();
        let tls = remove(&mut listener, "tls");
        let terminates_tls = !text(&tls["mode"]).ends_with("PASSTHROUGH");
        let is_http = |protocol: &Value| {
            ["HTTP", "HTTPS", "HTTP2", "GRPC"].contains(&text(protocol).to_uppercase().as_str())
        };

        match listener.pointer_mut(protocol_pointer) {
            Some(protocol) if is_http(protocol) && terminates_tls => *protocol = "HTTP".into(),
            _ => {
                findings
                    .assumption(gateway, &field)
                    .because("Only HTTP and HTTPS listeners are simulated.")
                    .suggest("Test it on a cluster.");
                continue;
            }
        }
        if !tls.is_null() {
            assume_tls_works(gateway, &format!("{field}.tls"), findings);
        }
        kept.push(listener);
    }

    let has_listeners = !kept.is_empty();
    gateway["spec"][list] = kept.into();
    has_listeners
}

fn assume_tls_works(object: &Value, field: &str, findings: &mut StaticFindings) {
    findings
        .assumption(object, field)
        .because("Requests use plain HTTP, so the certificate is assumed to be valid.")
        .suggest("Test it on a cluster.");
}
