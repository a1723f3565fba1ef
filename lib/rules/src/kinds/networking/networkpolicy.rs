//! NetworkPolicy: restricts the ingress and egress traffic of pods.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::metadata;
use trireme_model::validate::name::{self, INVALID_CIDR};

use crate::checks::address::strict_cidr;
use crate::defaulting::{child, default, each};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::selector;

const TYPES: [&str; 2] = ["Egress", "Ingress"];
const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

pub(in crate::kinds) struct NetworkPolicy;

impl Rules for NetworkPolicy {
    /// `policyTypes` defaults to `Ingress`, plus `Egress` if there are egress rules.
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        for direction in ["ingress", "egress"] {
            for rule in each(Some(spec), direction) {
                for port in each(rule.as_object_mut(), "ports") {
                    default(map_mut(port), "protocol", "TCP");
                }
            }
        }
        if items(spec.get("policyTypes").unwrap_or(&Value::Null)).is_empty() {
            let mut types = vec![Value::from("Ingress")];
            if !items(spec.get("egress").unwrap_or(&Value::Null)).is_empty() {
                types.push("Egress".into());
            }
            spec.insert("policyTypes".to_owned(), types.into());
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        metadata::selector(&spec["podSelector"], "spec.podSelector", errors);
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            for (index, rule) in items(&spec[direction]).iter().enumerate() {
                let path = format!("spec.{direction}[{index}]");
                for (index, input) in items(&rule["ports"]).iter().enumerate() {
                    check_port(input, &format!("{path}.ports[{index}]"), errors);
                }
                for (index, input) in items(&rule[peers]).iter().enumerate() {
                    check_peer(input, &format!("{path}.{peers}[{index}]"), errors);
                }
            }
        }
        let types = items(&spec["policyTypes"]);
        if types.len() > TYPES.len() {
            let detail = "may not specify more than two policyTypes";
            let error =
                FieldError::invalid("spec.policyTypes", spec["policyTypes"].clone(), detail);
            errors.push(error);
            return;
        }
        for (index, input) in types.iter().filter_map(Value::as_str).enumerate() {
            if !TYPES.contains(&input) {
                let path = format!("spec.policyTypes[{index}]");
                errors.push(FieldError::not_supported(path, input, &TYPES));
            }
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "Pod-Selector",
                "The selector for the pods that the policy applies to.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            selector(&object["spec"]["podSelector"]).into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["networkpolicies"],
            edit: &["networkpolicies"],
            ..Grants::default()
        }
    }
}

fn check_port(input: &Value, path: &str, errors: &mut Errors) {
    let protocol = text(input, "protocol");
    if !PROTOCOLS.contains(&protocol) {
        let path = format!("{path}.protocol");
        errors.push(FieldError::not_supported(path, protocol, &PROTOCOLS));
    }

    let port_path = format!("{path}.port");
    let last = input["endPort"].as_i64();
    let end_port_path = format!("{path}.endPort");
    match &input["port"] {
        Value::Null if last.is_some() => {
            let detail = "may not be specified when `port` is not specified";
            errors.push(FieldError::invalid(end_port_path, last, detail));
        }
        Value::Null => {}
        Value::String(port) => {
            if let Some(last) = last {
                let detail = "may not be specified when `port` is non-numeric";
                errors.push(FieldError::invalid(end_port_path, last, detail));
            }
            for problem in name::port_name(port) {
                errors.push(FieldError::invalid(
                    port_path.clone(),
                    port.as_str(),
                    problem,
                ));
            }
        }
        number => {
            let first = number.as_i64().unwrap_or(0);
            for problem in name::port_number(first) {
                errors.push(FieldError::invalid(port_path.clone(), first, problem));
            }
            if let Some(last) = last.filter(|last| *last < first) {
                let detail = "must be greater than or equal to `port`";
                errors.push(FieldError::invalid(end_port_path.clone(), last, detail));
            }
            for (last, problem) in last.into_iter().flat_map(|last| {
                let problems = name::port_number(last).into_iter();
                problems.map(move |problem| (last, problem))
            }) {
                errors.push(FieldError::invalid(end_port_path.clone(), last, problem));
            }
        }
    }
}

fn check_peer(input: &Value, path: &str, errors: &mut Errors) {
    let [pods, namespaces, block] =
        ["podSelector", "namespaceSelector", "ipBlock"].map(|field| &input[field]);
    if pods.is_null() && namespaces.is_null() && block.is_null() {
        let detail = "must specify a peer";
        errors.push(FieldError::required(path, detail));
        return;
    }

    for (field, selector) in [("podSelector", pods), ("namespaceSelector", namespaces)] {
        metadata::selector(selector, &format!("{path}.{field}"), errors);
    }
    if block.is_null() {
        return;
    }

    let path = format!("{path}.ipBlock");
    if !(pods.is_null() && namespaces.is_null()) {
        let detail = "may not specify both ipBlock and another peer";
        errors.push(FieldError::forbidden(path, detail));
        return;
    }

    let input = text(block, "cidr");
    let Some(cidr) = parse_cidr(input) else {
        let path = format!("{path}.cidr");
        errors.push(match input.is_empty() {
            true => FieldError::required(path, ""),
            false => FieldError::invalid(path, input, INVALID_CIDR),
        });
        return;
    };
    check_strict_cidr(input, &format!("{path}.cidr"), errors);

    for (index, input) in items(&block["except"]).iter().enumerate() {
        let path = format!("{path}.except[{index}]");
        let input = input.as_str().unwrap_or_default();
        match parse_cidr(input) {
            None => errors.push(FieldError::invalid(path, input, INVALID_CIDR)),
            Some(subnet) if !is_strict_subset(subnet, cidr) => {
                let detail = format!("must be a strict subset of `cidr`: {}", text(block, "cidr"));
                errors.push(FieldError::invalid(path, input, detail));
            }
            Some(_) => check_strict_cidr(input, &path, errors),
        }
    }
}

fn check_strict_cidr(input: &str, path: &str, errors: &mut Errors) {
    for detail in strict_cidr(input) {
        errors.push(FieldError::invalid(path, input, detail));
    }
}

/// Parses a CIDR into its network address and prefix length. IPv4 is converted to IPv4-mapped IPv6.
fn parse_cidr(text: &str) -> Option<(u128, u32)> {
    let (address, bits) = text.split_once('/')?;
    let bits: u32 = bits.parse().ok()?;
    let (address, bits) = match address.parse().ok()? {
        std::net::IpAddr::V4(address) if bits <= 32 => (address.to_ipv6_mapped(), bits + 96),
        std::net::IpAddr::V6(address) if bits <= 128 => (address, bits),
        _ => return None,
    };
    Some((network_address(address.to_bits(), bits), bits))
}

fn network_address(address: u128, bits: u32) -> u128 {
    match bits {
        0 => 0,
        bits => address >> (128 - bits) << (128 - bits),
    }
}

fn is_strict_subset(subnet: (u128, u32), cidr: (u128, u32)) -> bool {
    subnet.1 > cidr.1 && network_address(subnet.0, cidr.1) == cidr.0
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds::policy_references_pods;

    use super::*;

    fn policy(spec: Value) -> Value {
        let mut policy = json!({"metadata": {"name": "p"}, "spec": spec});
        NetworkPolicy.default(&mut policy);
        policy
    }

    fn invalid_fields(spec: Value) -> Vec<String> {
        let mut errors = Errors::new();
        NetworkPolicy.validate(&policy(spec), &mut errors);
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn policy_types_default_from_rules() {
        let types = |spec: Value| policy(spec)["spec"]["policyTypes"].clone();
        assert_eq!(types(json!({"podSelector": {}})), json!(["Ingress"]));
        let both = json!({"podSelector": {}, "egress": [{"ports": [{"port": 53}]}]});
        assert_eq!(types(both.clone()), json!(["Ingress", "Egress"]));
        assert_eq!(
            policy(both)["spec"]["egress"][0]["ports"][0]["protocol"],
            "TCP"
        );
        let explicit = json!({"podSelector": {}, "policyTypes": ["Egress"]});
        assert_eq!(types(explicit), json!(["Egress"]));
    }

    #[test]
    fn selectors_and_named_ports_reference_pods() {
        let names = |direction: &str, rule: Value| {
            let mut spec = json!({"podSelector": {}});
            spec[direction] = json!([rule]);
            policy_references_pods(&policy(spec))
        };
        let block = json!([{"ipBlock": {"cidr": "10.0.0.0/8"}}]);
        let named_port = json!([{"port": "http"}]);
        assert!(!names(
            "ingress",
            json!({"from": block, "ports": named_port})
        ));
        assert!(names("egress", json!({"to": block, "ports": named_port})));
        assert!(!names("egress", json!({"ports": [{"port": 53}]})));
        assert!(names("egress", json!({"to": [{"podSelector": {}}]})));
        assert!(names(
            "ingress",
            json!({"from": [{"namespaceSelector": {}}]})
        ));
    }

    #[test]
    fn peers_and_ports_are_validated() {
        let from =
            |peer: Value| invalid_fields(json!({"podSelector": {}, "ingress": [{"from": [peer]}]}));
        let at = |port: Value| {
            invalid_fields(json!({"podSelector": {}, "ingress": [{"ports": [port]}]}))
        };
        let block =
            |cidr: &str, except: &str| from(json!({"ipBlock": {"cidr": cidr, "except": [except]}}));
        assert_eq!(
            from(json!({"podSelector": {}, "namespaceSelector": {}})),
            [""; 0]
        );
        assert_eq!(block("10.0.0.0/8", "10.1.0.0/16"), [""; 0]);
        assert_eq!(block("::/0", "2001:db8::/32"), [""; 0]);
        assert_eq!(at(json!({"port": 80, "endPort": 90})), [""; 0]);

        let peer = "spec.ingress[0].from[0]";
        assert_eq!(from(json!({})), [peer]);
        assert_eq!(
            block("10.0.0.0", "10.1.0.0/16"),
            [format!("{peer}.ipBlock.cidr")]
        );
        for other in ["11.0.0.0/16", "10.0.0.0/8", "none"] {
            assert_eq!(
                block("10.0.0.0/8", other),
                [format!("{peer}.ipBlock.except[0]")]
            );
        }

        assert_eq!(
            from(json!({"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}})),
            [format!("{peer}.ipBlock")]
        );
        let port = "spec.ingress[0].ports[0]";
        assert_eq!(at(json!({"endPort": 90})), [format!("{port}.endPort")]);
        assert_eq!(
            at(json!({"port": 91, "endPort": 90})),
            [format!("{port}.endPort")]
        );
        assert_eq!(
            at(json!({"port": "http", "endPort": 90})),
            [format!("{port}.endPort")]
        );
        assert_eq!(at(json!({"port": 0})), [format!("{port}.port")]);
        assert_eq!(
            at(json!({"protocol": "ICMP"})),
            [format!("{port}.protocol")]
        );
    }
}
