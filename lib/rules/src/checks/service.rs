//! Service validation.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, name, one_of};

use super::address::{routable, strict};
use super::probe;

/// Maximum session affinity timeout: one day.
const AFFINITY_MAX_SECONDS: i64 = 86_400;

pub fn service(spec: &Value, errors: &mut Errors) {
    let kind = text(spec, "type");
    let headless = text(spec, "clusterIP") == "None"
        || items(&spec["clusterIPs"]).iter().any(|ip| ip == "None");
    let all = items(&spec["ports"]);
    if all.is_empty() && !headless && kind != "ExternalName" {
        errors.push(FieldError::required("spec.ports", ""));
    }

    one_of(
        spec,
        "spec",
        "type",
        &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"],
        errors,
    );
    match kind {
        "LoadBalancer" | "NodePort" if headless => {
            let noun = if kind == "NodePort" {
                "NodePort"
            } else {
                "LoadBalancer"
            };
            let detail = format!("may not be set to 'None' for {noun} services");
            errors.push(FieldError::invalid("spec.clusterIPs[0]", "None", detail));
        }
        "ExternalName" => external_name(spec, errors),
        _ => {}
    }

    ports(spec, errors);
    metadata::labels(&spec["selector"], "spec.selector", errors);
    affinity(spec, errors);
    addresses(spec, errors);
    policies(spec, kind, errors);
}

fn external_name(spec: &Value, errors: &mut Errors) {
    for field in ["clusterIPs", "clusterIP", "ipFamilies", "ipFamilyPolicy"] {
        let set = match &spec[field] {
            Value::Array(list) => !list.is_empty(),
            Value::String(text) => !text.is_empty(),
            _ => false,
        };
        if set {
            let detail = "may not be set when `type` is 'ExternalName'";
            errors.push(FieldError::forbidden(format!("spec.{field}"), detail));
        }
    }
    // Allow the trailing dot of a fully qualified name.
    let target = text(spec, "externalName").trim_end_matches('.');
    if target.is_empty() {
        errors.push(FieldError::required("spec.externalName", ""));
    } else {
        for message in name::subdomain(target) {
            errors.push(FieldError::invalid("spec.externalName", target, message));
        }
    }
}

fn ports(spec: &Value, errors: &mut Errors) {
    let all = items(&spec["ports"]);
    let kind = text(spec, "type");
    let mut names = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    let mut node_ports = BTreeSet::new();
    for (index, port) in all.iter().enumerate() {
        let path = format!("spec.ports[{index}]");
        let port_name = text(port, "name");
        if port_name.is_empty() {
            if all.len() > 1 {
                errors.push(FieldError::required(format!("{path}.name"), ""));
            }
        } else {
            for message in name::label(port_name) {
                errors.push(FieldError::invalid(
                    format!("{path}.name"),
                    port_name,
                    message,
                ));
            }
            if !names.insert(port_name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), port_name));
            }
        }

        let number = port["port"].as_i64().unwrap_or(0);
        for message in name::port_number(number) {
            errors.push(FieldError::invalid(format!("{path}.port"), number, message));
        }
        one_of(port, &path, "protocol", &["SCTP", "TCP", "UDP"], errors);
        if !port["targetPort"].is_null() {
            probe::port_reference(&port["targetPort"], &format!("{path}.targetPort"), errors);
        }

        let protocol = text(port, "protocol");
        if !numbers.insert((protocol, number)) {
            errors.push(FieldError::duplicate(
                path.clone(),
                json!({"protocol": protocol, "port": number}),
            ));
        }

        let node_port = port["nodePort"].as_i64().unwrap_or(0);
        if node_port == 0 {
            continue;
        }
        if kind == "ClusterIP" || kind == "ExternalName" {
            let detail = format!("may not be used when `type` is '{kind}'");
            errors.push(FieldError::forbidden(format!("{path}.nodePort"), detail));
        }

        for message in name::port_number(node_port) {
            errors.push(FieldError::invalid(
                format!("{path}.nodePort"),
                node_port,
                message,
            ));
        }

        if !node_ports.insert((protocol, node_port)) {
            errors.push(FieldError::duplicate(format!("{path}.nodePort"), node_port));
        }
    }
}

fn affinity(spec: &Value, errors: &mut Errors) {
    one_of(
        spec,
        "spec",
        "sessionAffinity",
        &["ClientIP", "None"],
        errors,
    );
    let path = "spec.sessionAffinityConfig.clientIP.timeoutSeconds";
    if let Some(seconds) = spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"].as_i64()
        && !(1..=AFFINITY_MAX_SECONDS).contains(&seconds)
    {
        let detail = format!("must be greater than 0 and less than {AFFINITY_MAX_SECONDS}");
        errors.push(FieldError::invalid(path, seconds, detail));
    }
}

fn addresses(spec: &Value, errors: &mut Errors) {
    ip_families(spec, errors);
    for (index, address) in items(&spec["externalIPs"]).iter().enumerate() {
        let address = address.as_str().unwrap_or("");
        routable(address, &format!("spec.externalIPs[{index}]"), errors);
    }
}

/// Validates `clusterIPs`, `ipFamilies` and `ipFamilyPolicy`, independently of the cluster's configuration.
pub fn ip_families(spec: &Value, errors: &mut Errors) {
    const LIST: &str = "spec.clusterIPs";
    /// Maximum number of cluster IPs that are checked. A list of more than two is invalid anyway, and checking every
    /// entry would be expensive, because each error contains a copy of the whole list.
    const MAX_CHECKED: usize = 8;
    let all = items(&spec["clusterIPs"]);
    let list_error = |detail: &str| FieldError::invalid(LIST, spec["clusterIPs"].clone(), detail);
    let single = text(spec, "clusterIP");
    if let Some(first) = all.first() {
        if single.is_empty() {
            errors.push(list_error(
                "must be empty when `clusterIP` is not specified",
            ));
        } else if first != single {
            errors.push(list_error("first value must match `clusterIP`"));
        }
    }

    if all.len() > 2 {
        errors.push(list_error("may only hold up to 2 values"));
    }
    let families = items(&spec["ipFamilies"]);
    let mut found = BTreeSet::new();
    for (index, address) in all.iter().enumerate().take(MAX_CHECKED) {
        let address = address.as_str().unwrap_or("");
        if address == "None" {
            if all.len() > 1 {
                errors.push(list_error("'None' must be the first and only value"));
            }
            continue;
        }

        let field = format!("{LIST}[{index}]");
        let messages = strict(address);
        if messages.is_empty() {
            let family = if address.contains(':') {
                "IPv6"
            } else {
                "IPv4"
            };
            if !found.insert(family) {
                errors.push(list_error(
                    "may specify no more than one IP for each IP family",
                ));
            } else if let Some(expected_family) = families.get(index).and_then(Value::as_str)
                && expected_family != family
            {
                let detail = format!(
                    "expected an {expected_family} value as indicated by `ipFamilies[{index}]`"
                );
                errors.push(FieldError::invalid(field, address, detail));
            }
            continue;
        }

        for message in messages {
            errors.push(FieldError::invalid(field.clone(), address, message));
        }
    }

    let mut seen = BTreeSet::new();
    for (index, family) in families.iter().enumerate() {
        let field = format!("spec.ipFamilies[{index}]");
        let family = family.as_str().unwrap_or("");
        if family != "IPv4" && family != "IPv6" {
            errors.push(FieldError::not_supported(field, family, &["IPv4", "IPv6"]));
        } else if !seen.insert(family) {
            errors.push(FieldError::duplicate(field, family));
        }
    }

    let policy = text(spec, "ipFamilyPolicy");
    let allowed = ["SingleStack", "PreferDualStack", "RequireDualStack"];
    if !spec["ipFamilyPolicy"].is_null() && !allowed.contains(&policy) {
        errors.push(FieldError::not_supported(
            "spec.ipFamilyPolicy",
            policy,
            &allowed,
        ));
    }
}

fn policies(spec: &Value, kind: &str, errors: &mut Errors) {
    let policy = text(spec, "externalTrafficPolicy");
    if !matches!(policy, "" | "Cluster" | "Local") {
        let path = "spec.externalTrafficPolicy";
        errors.push(FieldError::not_supported(
            path,
            policy,
            &["Cluster", "Local"],
        ));
    }

    let distribution = &spec["trafficDistribution"];
    let supported = ["PreferClose", "PreferSameNode", "PreferSameZone"];
    if !distribution.is_null() && !supported.iter().any(|value| distribution == value) {
        let path = "spec.trafficDistribution";
        errors.push(FieldError::not_supported(
            path,
            distribution.clone(),
            &supported,
        ));
    }

    let external = !items(&spec["externalIPs"]).is_empty();
    let is_externally_accessible =
        matches!(kind, "NodePort" | "LoadBalancer") || (kind == "ClusterIP" && external);
    if !policy.is_empty() && !is_externally_accessible {
        let detail = "may only be set for externally-accessible services";
        errors.push(FieldError::invalid(
            "spec.externalTrafficPolicy",
            policy,
            detail,
        ));
    }

    let health_port = spec["healthCheckNodePort"].as_i64().unwrap_or(0);
    if health_port != 0 && (kind != "LoadBalancer" || spec["externalTrafficPolicy"] != "Local") {
        let detail =
            "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        errors.push(FieldError::invalid(
            "spec.healthCheckNodePort",
            health_port,
            detail,
        ));
    }

    for field in [
        "allocateLoadBalancerNodePorts",
        "loadBalancerClass",
        "loadBalancerSourceRanges",
    ] {
        if kind != "LoadBalancer" && !spec[field].is_null() && spec[field] != json!([]) {
            let detail = "may only be used when `type` is 'LoadBalancer'";
            errors.push(FieldError::forbidden(format!("spec.{field}"), detail));
        }
    }
}

/// Validates an entry of `status.loadBalancer.ingress`.
pub fn ingress(entry: &Value, path: &str, errors: &mut Errors) {
    if text(entry, "ip").is_empty() && !entry["ipMode"].is_null() {
        let detail = "may not be specified when `ip` is not set";
        errors.push(FieldError::forbidden(format!("{path}.ipMode"), detail));
    }
}

/// Validates a Service update. Cluster IPs are immutable, with two exceptions. The type may change to or from
/// ExternalName, and a secondary cluster IP may be added or removed.
pub fn update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = &new["spec"];
    let old = &old["spec"];
    if text(old, "type") == "ExternalName" || text(new, "type") == "ExternalName" {
        return;
    }

    let class = &new["loadBalancerClass"];
    if [new, old].iter().all(|spec| spec["type"] == "LoadBalancer")
        && *class != old["loadBalancerClass"]
    {
        let path = "spec.loadBalancerClass";
        let detail = "may not change once set";
        errors.push(FieldError::invalid(path, class.clone(), detail));
    }

    let [after, before] = [new, old].map(|spec| spec["healthCheckNodePort"].as_i64().unwrap_or(0));
    if before != 0 && after != 0 && after != before {
        errors.push(FieldError::forbidden(
            "spec.healthCheckNodePort",
            "field is immutable",
        ));
    }

    let mut check_unchanged = |field: &str, unset_detail: &str| {
        let before = items(&old[field]);
        let after = items(&new[field]);
        for (index, stored) in before.iter().enumerate() {
            let detail = match after.get(index) {
                Some(now) if now == stored => continue,
                Some(_) => "may not change once set",
                None if index == 0 => unset_detail,
                None => continue,
            };
            let path = format!("spec.{field}[{index}]");
            errors.push(FieldError::invalid(path, new[field].clone(), detail));
        }
    };
    check_unchanged("clusterIPs", "primary clusterIP can not be unset");

    // A headless Service has no allocated IPs, so its IP families may change.
    if text(old, "clusterIP") != "None" && text(new, "clusterIP") != "None" {
        check_unchanged("ipFamilies", "primary ipFamily can not be unset");
    }
}
