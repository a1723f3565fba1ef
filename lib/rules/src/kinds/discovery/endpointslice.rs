//! EndpointSlice: a subset of the backend addresses of a Service.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name, one_of};

use crate::checks::address::routable;
use crate::checks::check_immutable;
use crate::defaulting::{default, each};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{abridged, list, string, strings};

/// Size limits of a slice, as in Kubernetes.
const MAX_ENDPOINTS: usize = 1000;
const MAX_PORTS: usize = 20_000;
const MAX_ADDRESSES: usize = 100;

pub(in crate::kinds) struct EndpointSlice;

impl Rules for EndpointSlice {
    fn default(&self, object: &mut Value) {
        for port in each(object.as_object_mut(), "ports") {
            let port = map_mut(port);
            default(port, "name", "");
            default(port, "protocol", "TCP");
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn labels_bump_generation(&self) -> bool {
        true
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            (
                "endpoints[].hostname",
                FieldFormat::RequiredName(name::label),
            ),
            ("endpoints[].nodeName", FieldFormat::NON_EMPTY_SUBDOMAIN),
            ("ports[].appProtocol", FieldFormat::QUALIFIED),
            ("endpoints[].hints.forZones", FieldFormat::Keyed("name")),
            (
                "endpoints[].hints.forZones[].name",
                FieldFormat::LABEL_VALUE,
            ),
            ("endpoints[].hints.forNodes", FieldFormat::Keyed("name")),
            (
                "endpoints[].hints.forNodes[]",
                FieldFormat::RequiredField("name"),
            ),
            ("endpoints[].hints.forNodes[].name", FieldFormat::SUBDOMAIN),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let address_type = text(object, "addressType");
        match address_type {
            "" => errors.push(FieldError::required("addressType", "")),
            "IPv4" | "IPv6" | "FQDN" => {}
            other => errors.push(FieldError::not_supported(
                "addressType",
                other,
                &["FQDN", "IPv4", "IPv6"],
            )),
        }

        let entries = items(&object["endpoints"]);
        if entries.len() > MAX_ENDPOINTS {
            errors.push(FieldError::too_many(
                "endpoints",
                entries.len(),
                MAX_ENDPOINTS,
            ));
            return;
        }

        for (index, endpoint) in entries.iter().enumerate() {
            let path = format!("endpoints[{index}].addresses");
            let addresses = items(&endpoint["addresses"]);
            if addresses.is_empty() {
                errors.push(FieldError::required(
                    path.clone(),
                    "must contain at least 1 address",
                ));
            } else if addresses.len() > MAX_ADDRESSES {
                errors.push(FieldError::too_many(
                    path.clone(),
                    addresses.len(),
                    MAX_ADDRESSES,
                ));
            }
            for (index, address) in addresses.iter().enumerate() {
                check_address(
                    address.as_str().unwrap_or(""),
                    address_type,
                    &format!("{path}[{index}]"),
                    errors,
                );
            }
        }

        let ports = items(&object["ports"]);
        if ports.len() > MAX_PORTS {
            errors.push(FieldError::too_many("ports", ports.len(), MAX_PORTS));
            return;
        }

        let mut names = BTreeSet::new();
        for (index, port) in ports.iter().enumerate() {
            let path = format!("ports[{index}]");
            let port_name = text(port, "name");
            if !port_name.is_empty() {
                for problem in name::label(port_name) {
                    errors.push(FieldError::invalid(
                        format!("{path}.name"),
                        port_name,
                        problem,
                    ));
                }
            }
            if !names.insert(port_name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), port_name));
            }
            if let Some(number) = port["port"].as_i64().filter(|number| *number != 0) {
                for problem in name::port_number(number) {
                    errors.push(FieldError::invalid(format!("{path}.port"), number, problem));
                }
            }
            one_of(port, &path, "protocol", &["SCTP", "TCP", "UDP"], errors);
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["addressType"], "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "AddressType",
                "The type of the addresses: IPv4, IPv6 or FQDN.",
            ),
            Column::text("Ports", "The ports that every endpoint exposes."),
            Column::text("Endpoints", "The addresses of the endpoints."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            string(object, "addressType").into(),
            ports(object).into(),
            addresses(object).into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["endpointslices"],
            ..Grants::default()
        }
    }
}

fn check_address(address: &str, address_type: &str, path: &str, errors: &mut Errors) {
    match address_type {
        "IPv4" if address.parse::<std::net::Ipv4Addr>().is_err() => {
            errors.push(FieldError::invalid(
                path,
                address,
                "must be a valid IPv4 address",
            ));
        }
        "IPv6" if address.parse::<std::net::Ipv6Addr>().is_err() => {
            errors.push(FieldError::invalid(
                path,
                address,
                "must be a valid IPv6 address",
            ));
        }
        "IPv4" | "IPv6" => routable(address, path, errors),
        "FQDN" => {
            for problem in name::subdomain(address) {
                errors.push(FieldError::invalid(path, address, problem));
            }
        }
        _ => {}
    }
}

fn ports(object: &Value) -> String {
    let entries: Vec<String> = list(object, "ports")
        .iter()
        .map(
            |port| match (port["port"].as_i64(), port["name"].as_str()) {
                (Some(number), _) => number.to_string(),
                (None, Some(name)) => name.to_string(),
                (None, None) => "*".to_string(),
            },
        )
        .collect();
    abridged(&entries, "<unset>")
}

fn addresses(object: &Value) -> String {
    let entries: Vec<String> = list(object, "endpoints")
        .iter()
        .flat_map(|endpoint| strings(endpoint, "addresses"))
        .map(String::from)
        .collect();
    abridged(&entries, "<unset>")
}
