//! EndpointSlice: a part of the addresses that a service's traffic goes to.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::defaults::{default, each};
use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Grants, Rules, age};
use crate::meta::{self, map_mut};
use crate::status::FieldError;
use crate::table::Column;
use crate::table::cells::{abridged, list, string, strings};
use crate::validate::address::routable;
use crate::validate::{Form, Forms, fixed, items, name, one_of, text};

pub static ROW: Row = grouped(
    "discovery.k8s.io",
    "io.k8s.api.discovery.v1",
    "EndpointSlice",
    "endpointslices",
    "endpointslice",
    "/registry/discovery.k8s.io/endpointslices",
    &EndpointSlice,
);

/// As Kubernetes limits a slice.
const ENDPOINTS_MAX: usize = 1000;
const PORTS_MAX: usize = 20_000;
const ADDRESSES_MAX: usize = 100;

struct EndpointSlice;

impl Rules for EndpointSlice {
    fn default(&self, object: &mut Value) {
        for port in each(object.as_object_mut(), "ports") {
            let port = map_mut(port);
            default(port, "name", "");
            default(port, "protocol", "TCP");
        }
    }

    fn counts_generations(&self) -> bool {
        true
    }

    fn forms(&self) -> Forms {
        const FORMS: Forms = &[
            ("endpoints[].hostname", Form::Filled(name::label)),
            ("endpoints[].nodeName", Form::FILLED_SUBDOMAIN),
            ("ports[].appProtocol", Form::QUALIFIED),
            ("endpoints[].hints.forZones", Form::Keyed("name")),
            ("endpoints[].hints.forZones[].name", Form::LABEL_VALUE),
            ("endpoints[].hints.forNodes", Form::Keyed("name")),
            ("endpoints[].hints.forNodes[]", Form::With("name")),
            ("endpoints[].hints.forNodes[].name", Form::SUBDOMAIN),
        ];
        FORMS
    }

    fn check(&self, object: &Value, errors: &mut Errors) {
        let family = text(object, "addressType");
        match family {
            "" => errors.push(FieldError::required("addressType", "")),
            "IPv4" | "IPv6" | "FQDN" => {}
            other => errors.push(FieldError::not_supported(
                "addressType",
                other,
                &["FQDN", "IPv4", "IPv6"],
            )),
        }
        let all = items(&object["endpoints"]);
        if all.len() > ENDPOINTS_MAX {
            errors.push(FieldError::too_many("endpoints", all.len(), ENDPOINTS_MAX));
            return;
        }
        for (index, endpoint) in all.iter().enumerate() {
            let path = format!("endpoints[{index}].addresses");
            let addresses = items(&endpoint["addresses"]);
            if addresses.is_empty() {
                errors.push(FieldError::required(
                    path.clone(),
                    "must contain at least 1 address",
                ));
            } else if addresses.len() > ADDRESSES_MAX {
                errors.push(FieldError::too_many(
                    path.clone(),
                    addresses.len(),
                    ADDRESSES_MAX,
                ));
            }
            for (index, address) in addresses.iter().enumerate() {
                slice_address(
                    address.as_str().unwrap_or(""),
                    family,
                    &format!("{path}[{index}]"),
                    errors,
                );
            }
        }
        let ports = items(&object["ports"]);
        if ports.len() > PORTS_MAX {
            errors.push(FieldError::too_many("ports", ports.len(), PORTS_MAX));
            return;
        }
        let mut names = BTreeSet::new();
        for (index, port) in ports.iter().enumerate() {
            let path = format!("ports[{index}]");
            let own = text(port, "name");
            if !own.is_empty() {
                for fault in name::label(own) {
                    errors.push(FieldError::invalid(format!("{path}.name"), own, fault));
                }
            }
            if !names.insert(own) {
                errors.push(FieldError::duplicate(format!("{path}.name"), own));
            }
            if let Some(number) = port["port"].as_i64().filter(|number| *number != 0) {
                for fault in name::port_number(number) {
                    errors.push(FieldError::invalid(format!("{path}.port"), number, fault));
                }
            }
            one_of(port, &path, "protocol", &["SCTP", "TCP", "UDP"], errors);
        }
    }

    fn check_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        fixed(new, old, &["addressType"], "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("AddressType", "Family of the addresses."),
            Column::text("Ports", "Ports of every endpoint."),
            Column::text("Endpoints", "Addresses of the endpoints."),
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

fn slice_address(given: &str, family: &str, path: &str, errors: &mut Errors) {
    match family {
        "IPv4" if given.parse::<std::net::Ipv4Addr>().is_err() => {
            errors.push(FieldError::invalid(
                path,
                given,
                "must be a valid IPv4 address",
            ));
        }
        "IPv6" if given.parse::<std::net::Ipv6Addr>().is_err() => {
            errors.push(FieldError::invalid(
                path,
                given,
                "must be a valid IPv6 address",
            ));
        }
        "IPv4" | "IPv6" => routable(given, path, errors),
        "FQDN" => {
            for fault in name::subdomain(given) {
                errors.push(FieldError::invalid(path, given, fault));
            }
        }
        _ => {}
    }
}

fn ports(object: &Value) -> String {
    let all: Vec<String> = list(object, "ports")
        .iter()
        .map(
            |port| match (port["port"].as_i64(), port["name"].as_str()) {
                (Some(number), _) => number.to_string(),
                (None, Some(name)) => name.to_string(),
                (None, None) => "*".to_string(),
            },
        )
        .collect();
    abridged(&all, "<unset>")
}

fn addresses(object: &Value) -> String {
    let all: Vec<String> = list(object, "endpoints")
        .iter()
        .flat_map(|endpoint| strings(endpoint, "addresses"))
        .map(String::from)
        .collect();
    abridged(&all, "<unset>")
}
