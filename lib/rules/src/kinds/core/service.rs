//! Service: a stable name and virtual IP address for a set of pods.

mod update;
mod warnings;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::meta::{self, map_mut};
use trireme_model::metallb;
use trireme_model::selector::format_label_map;
use trireme_model::status::Errors;
use trireme_model::validate::{FieldFormat, FieldFormats, name};

use crate::defaulting::{child, default, default_text, each, text as field};
use crate::kinds::rules::{Grants, Rules, age};

use crate::checks::address::{ADDRESS, strict_cidr};
use crate::checks::service as validate;
use crate::printing::Column;
use crate::printing::cells::{list, number, or, string, strings};

pub(in crate::kinds) struct Service;

impl Rules for Service {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default_text(spec, "sessionAffinity", "None");
        if field(spec, "sessionAffinity") == "None" {
            spec.remove("sessionAffinityConfig");
        } else if field(spec, "sessionAffinity") == "ClientIP" {
            let config = map_mut(
                spec.entry("sessionAffinityConfig")
                    .or_insert_with(|| json!({})),
            );
            let client = map_mut(config.entry("clientIP").or_insert_with(|| json!({})));
            default(client, "timeoutSeconds", 10_800);
        }

        default_text(spec, "type", "ClusterIP");
        for port in each(Some(spec), "ports") {
            let port = map_mut(port);
            default_text(port, "protocol", "TCP");
            let unset = match port.get("targetPort") {
                None => true,
                Some(Value::String(name)) => name.is_empty(),
                Some(number) => number.as_i64() == Some(0),
            };
            if unset && let Some(number) = port.get("port").cloned() {
                port.insert("targetPort".to_owned(), number);
            }
        }

        let kind = field(spec, "type").to_owned();
        let external = spec
            .get("externalIPs")
            .and_then(Value::as_array)
            .is_some_and(|list| !list.is_empty());
        if matches!(kind.as_str(), "NodePort" | "LoadBalancer") || (kind == "ClusterIP" && external)
        {
            default_text(spec, "externalTrafficPolicy", "Cluster");
        }

        if matches!(kind.as_str(), "ClusterIP" | "NodePort" | "LoadBalancer") {
            default(spec, "internalTrafficPolicy", "Cluster");
            let address = field(spec, "clusterIP").to_owned();
            if !address.is_empty()
                && spec
                    .get("clusterIPs")
                    .and_then(Value::as_array)
                    .is_none_or(Vec::is_empty)
            {
                spec.insert("clusterIPs".to_owned(), json!([address]));
            }
        }

        if kind == "LoadBalancer" {
            default(spec, "allocateLoadBalancerNodePorts", true);
        }
    }

    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"loadBalancer": {}}))
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        update::prepare_update(new, old);
    }

    fn prepare_status(&self, new: &mut Value, _old: &Value) {
        if new["spec"]["type"] != "LoadBalancer" {
            return;
        }
        let load_balancer = new.pointer_mut("/status/loadBalancer");
        for ingress in each(load_balancer.and_then(Value::as_object_mut), "ingress") {
            let ingress = map_mut(ingress);
            if !field(ingress, "ip").is_empty() {
                default(ingress, "ipMode", "VIP");
            }
        }
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("spec.ports[].appProtocol", FieldFormat::QUALIFIED),
            ("spec.loadBalancerClass", FieldFormat::QUALIFIED),
            (
                "spec.internalTrafficPolicy",
                FieldFormat::OneOf(&["Cluster", "Local"]),
            ),
            (
                "status.loadBalancer.ingress[]",
                FieldFormat::Custom(validate::ingress),
            ),
            (
                "spec.loadBalancerSourceRanges[]",
                FieldFormat::RequiredName(|cidr| strict_cidr(cidr.trim())),
            ),
            ("status.loadBalancer.ingress[].ip", ADDRESS),
            (
                "status.loadBalancer.ingress[].ipMode",
                FieldFormat::OneOf(&["Proxy", "VIP"]),
            ),
            (
                "status.loadBalancer.ingress[].hostname",
                FieldFormat::SUBDOMAIN,
            ),
        ];
        FORMATS
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::label(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        errors.extend(crate::mesh_fields::check_metadata("Service", object).0);
        validate::service(&object["spec"], errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        validate::update(new, old, errors);
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        let mesh = crate::mesh_fields::check_metadata("Service", object).1;
        [warnings::warnings(object), metallb::warnings(object), mesh].concat()
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Type", "How the service is exposed."),
            Column::text("Cluster-IP", "The Service's IP address inside the cluster."),
            Column::text(
                "External-IP",
                "The Service's addresses outside the cluster.",
            ),
            Column::text(
                "Port(s)",
                "The ports, each followed by its node port if it has one.",
            ),
            Column::AGE,
            Column::wide("Selector", "The labels that select the backend pods."),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        vec![
            meta::name(object).into(),
            string(spec, "type").into(),
            cluster_address(spec).into(),
            external_address(spec, status).into(),
            or(&ports(spec), "<none>").into(),
            age(object, now),
            format_label_map(&spec["selector"]).into(),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["services", "services/status"],
            edit_reads: &["services/proxy"],
            edit: &["services", "services/proxy"],
            ..Grants::default()
        }
    }
}

fn cluster_address(spec: &Value) -> String {
    let first = strings(spec, "clusterIPs").first().copied();
    or(first.unwrap_or(string(spec, "clusterIP")), "<none>").to_string()
}

fn external_address(spec: &Value, status: &Value) -> String {
    let external = strings(spec, "externalIPs");
    match string(spec, "type") {
        "ClusterIP" | "NodePort" => or(&external.join(","), "<none>").to_string(),
        "LoadBalancer" => {
            let assigned: BTreeSet<&str> = list(&status["loadBalancer"], "ingress")
                .iter()
                .map(|ingress| or(string(ingress, "ip"), string(ingress, "hostname")))
                .filter(|address| !address.is_empty())
                .collect();
            let all: Vec<&str> = assigned.into_iter().chain(external).collect();
            or(&all.join(","), "<pending>").to_string()
        }
        "ExternalName" => string(spec, "externalName").to_string(),
        _ => "<unknown>".to_string(),
    }
}

fn ports(spec: &Value) -> String {
    let ports: Vec<String> = list(spec, "ports")
        .iter()
        .map(|port| {
            let number_ = number(port, "port");
            let protocol = or(string(port, "protocol"), "TCP");
            match number(port, "nodePort") {
                0 => format!("{number_}/{protocol}"),
                node_port => format!("{number_}:{node_port}/{protocol}"),
            }
        })
        .collect();
    ports.join(",")
}
