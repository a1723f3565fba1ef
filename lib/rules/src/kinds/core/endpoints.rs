//! Endpoints: the backend addresses of a Service, in the legacy format that predates EndpointSlices.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name, one_of};

use crate::checks::address::routable;
use crate::defaulting::{default, each};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{abridged, list, number, string};

pub(in crate::kinds) struct Endpoints;

impl Rules for Endpoints {
    fn deprecation_warning(&self) -> Option<&'static str> {
        Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
    }

    fn default(&self, object: &mut Value) {
        for subset in each(object.as_object_mut(), "subsets") {
            for port in each(subset.as_object_mut(), "ports") {
                default(map_mut(port), "protocol", "TCP");
            }
        }
    }

    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("subsets[].addresses[].hostname", FieldFormat::LABEL),
            (
                "subsets[].addresses[].nodeName",
                FieldFormat::NON_EMPTY_SUBDOMAIN,
            ),
            ("subsets[].notReadyAddresses[].hostname", FieldFormat::LABEL),
            (
                "subsets[].notReadyAddresses[].nodeName",
                FieldFormat::NON_EMPTY_SUBDOMAIN,
            ),
            ("subsets[].ports[].appProtocol", FieldFormat::QUALIFIED),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        for (index, subset) in items(&object["subsets"]).iter().enumerate() {
            let path = format!("subsets[{index}]");
            if items(&subset["addresses"]).is_empty()
                && items(&subset["notReadyAddresses"]).is_empty()
            {
                let detail = "must specify `addresses` or `notReadyAddresses`";
                errors.push(FieldError::required(path.clone(), detail));
            }

            for list in ["addresses", "notReadyAddresses"] {
                for (index, entry) in items(&subset[list]).iter().enumerate() {
                    routable(
                        text(entry, "ip"),
                        &format!("{path}.{list}[{index}].ip"),
                        errors,
                    );
                }
            }

            let entries = items(&subset["ports"]);
            for (index, port) in entries.iter().enumerate() {
                let path = format!("{path}.ports[{index}]");
                let port_name = text(port, "name");
                if port_name.is_empty() {
                    if entries.len() > 1 {
                        errors.push(FieldError::required(format!("{path}.name"), ""));
                    }
                } else {
                    for problem in name::label(port_name) {
                        errors.push(FieldError::invalid(
                            format!("{path}.name"),
                            port_name,
                            problem,
                        ));
                    }
                }
                let number = port["port"].as_i64().unwrap_or(0);
                for problem in name::port_number(number) {
                    errors.push(FieldError::invalid(format!("{path}.port"), number, problem));
                }
                one_of(port, &path, "protocol", &["SCTP", "TCP", "UDP"], errors);
            }
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Endpoints", "The ready addresses and ports."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            endpoints(object).into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["endpoints"],
            ..Grants::default()
        }
    }
}

fn host_port(address: &str, port: i64) -> String {
    if address.contains(':') {
        format!("[{address}]:{port}")
    } else {
        format!("{address}:{port}")
    }
}

fn endpoints(object: &Value) -> String {
    let subsets = list(object, "subsets");
    if subsets.is_empty() {
        return "<none>".to_string();
    }
    let mut entries = Vec::new();
    for subset in subsets {
        let addresses = list(subset, "addresses")
            .iter()
            .map(|address| string(address, "ip"));
        let ports = list(subset, "ports");
        if ports.is_empty() {
            entries.extend(addresses.map(String::from));
        } else {
            for port in ports {
                let port = number(port, "port");
                entries.extend(addresses.clone().map(|address| host_port(address, port)));
            }
        }
    }
    abridged(&entries, "")
}
