//! Warnings about Service fields that are ignored, as in Kubernetes.

use serde_json::Value;
use trireme_model::json::{items, text};

pub(super) fn warnings(service: &Value) -> Vec<String> {
    let spec = &service["spec"];
    let is_headless = spec["type"] == "ClusterIP" && spec["clusterIP"] == "None";
    let is_external_name = spec["type"] == "ExternalName";
    let has_external_ips = !items(&spec["externalIPs"]).is_empty();
    let has_source_annotation = service["metadata"]["annotations"]["service.beta.kubernetes.io/load-balancer-source-ranges"].is_string();
    let checks = [
        (
            has_source_annotation && items(&spec["loadBalancerSourceRanges"]).is_empty(),
            "the annotation load-balancer-source-ranges restricts no clients; set spec.loadBalancerSourceRanges",
        ),
        (
            is_headless && !text(spec, "loadBalancerIP").is_empty(),
            "spec.loadBalancerIP is ignored for headless services",
        ),
        (
            is_headless && has_external_ips,
            "spec.externalIPs is ignored for headless services",
        ),
        (
            is_headless && spec["sessionAffinity"] == "ClientIP",
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            is_external_name && has_external_ips,
            "spec.externalIPs is ignored when spec.type is \"ExternalName\"",
        ),
        (
            !is_external_name && !text(spec, "externalName").is_empty(),
            "spec.externalName is ignored when spec.type is not \"ExternalName\"",
        ),
    ];
    let applicable = checks.into_iter().filter(|(applies, _)| *applies);
    applicable.map(|(_, warning)| warning.to_owned()).collect()
}
