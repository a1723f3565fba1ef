//! Validation of the Gateway API's GatewayClass, Gateway and ReferenceGrant, following the rules in their CRDs.

use std::collections::BTreeSet;

use trireme_model::istio::Object;
use trireme_model::istio::gateway_api::{ClassSpec, GatewaySpec, GrantSpec, Listener, Reference};
use trireme_model::selector::LabelSelector;
use trireme_model::status::FieldError;
use trireme_model::validate::name;

use super::{Report, host, item_path};

pub(super) fn check_max_items(count: usize, limit: usize, path: &str, report: &mut Report) {
    if count > limit {
        report.errors.push(FieldError::too_many(path, count, limit));
    }
}

pub(super) fn check_unique(values: impl Iterator<Item = String>, path: &str, report: &mut Report) {
    let mut seen = BTreeSet::new();
    for (index, value) in values.enumerate() {
        if let Some(duplicate) = seen.replace(value) {
            report
                .errors
                .push(FieldError::duplicate(format!("{path}[{index}]"), duplicate));
        }
    }
}

/// Checks that an optional value is a DNS subdomain.
pub(super) fn domain(text: &str, path: &str, report: &mut Report) {
    if let Some(detail) = name::subdomain(text).pop().filter(|_| !text.is_empty()) {
        report.invalid(path, text, detail);
    }
}

/// Checks an optional hostname, whose first label may be `*`.
pub(super) fn hostname(text: &str, path: &str, report: &mut Report) {
    let without_wildcard = text.strip_prefix("*.").filter(|rest| !rest.is_empty());
    domain(without_wildcard.unwrap_or(text), path, report);
}

pub(super) fn port(number: Option<u32>, path: &str, report: &mut Report) {
    if let Some(number) = number {
        report.check(&format!("{path}.port"), number, host::port(number.into()));
    }
}

pub(super) fn reference(target: &Reference, path: &str, report: &mut Report) {
    domain(&target.group, &format!("{path}.group"), report);
    domain(&target.namespace, &format!("{path}.namespace"), report);
    if !name::label_1035(&target.kind.to_ascii_lowercase()).is_empty() {
        report.invalid(
            format!("{path}.kind"),
            target.kind.as_str(),
            "must be a valid kind name",
        );
    }
    port(target.port, path, report);
}

pub fn class(object: &Object<ClassSpec>, report: &mut Report) {
    let controller = object.spec.controller_name.as_str();
    let parts = controller.split_once('/');
    if !parts.is_some_and(|(domain, path)| name::subdomain(domain).is_empty() && !path.is_empty()) {
        report.invalid("spec.controllerName", controller, "must be DOMAIN/PATH");
    }
}

pub fn grant(object: &Object<GrantSpec>, report: &mut Report) {
    for (field, all) in [("from", &object.spec.from), ("to", &object.spec.to)] {
        check_max_items(all.len(), 16, &format!("spec.{field}"), report);
        for (index, target) in all.iter().enumerate() {
            reference(target, &item_path("spec", field, index), report);
        }
    }
}

pub fn gateway(object: &Object<GatewaySpec>, report: &mut Report) {
    let spec = &object.spec;
    check_max_items(spec.listeners.len(), 64, "spec.listeners", report);
    check_max_items(spec.addresses.len(), 16, "spec.addresses", report);
    check_unique(
        spec.listeners.iter().map(|listener| listener.name.clone()),
        "spec.listeners",
        report,
    );

    let listener_key = |listener: &Listener| {
        format!(
            "{} {}:{}",
            listener.protocol, listener.hostname, listener.port
        )
    };
    check_unique(
        spec.listeners.iter().map(listener_key),
        "spec.listeners",
        report,
    );
    for (index, entry) in spec.listeners.iter().enumerate() {
        listener(entry, &item_path("spec", "listeners", index), report);
    }

    for (index, address) in spec.addresses.iter().enumerate() {
        let path = item_path("spec", "addresses", index);
        let value = address.value.as_str();
        match address.r#type.as_str() {
            "IPAddress" if !value.is_empty() => report.check(&path, value, host::address(value)),
            "Hostname" => hostname(value, &path, report),
            _ => {}
        }
    }

    host::label_map(
        &spec.infrastructure.labels,
        "spec.infrastructure.labels",
        report,
    );
    for key in spec.infrastructure.annotations.keys() {
        if let Some(detail) = name::qualified(key).pop() {
            report.invalid("spec.infrastructure.annotations", key.as_str(), detail);
        }
    }
}

fn listener(listener: &Listener, path: &str, report: &mut Report) {
    domain(&listener.name, &format!("{path}.name"), report);
    hostname(&listener.hostname, &format!("{path}.hostname"), report);
    port(Some(listener.port), path, report);
    let protocol = listener.protocol.as_str();
    if matches!(protocol, "TCP" | "UDP") && !listener.hostname.is_empty() {
        report.forbidden(
            format!("{path}.hostname"),
            format!("must not be set for protocol {protocol}"),
        );
    }

    let field = format!("{path}.tls");
    match (protocol, &listener.tls) {
        ("HTTP" | "TCP" | "UDP", Some(_)) => {
            report.forbidden(field, "may only be set for protocols HTTPS and TLS")
        }
        ("TLS", None) => report.required(field, "tls.mode must be set for protocol TLS"),
        ("HTTPS", Some(tls)) if tls.mode != "Terminate" => report.forbidden(
            field,
            "mode must be Terminate for protocol HTTPS; use protocol TLS for passthrough",
        ),
        (_, Some(tls))
            if tls.mode == "Terminate" && tls.certificate_refs.len() + tls.options.len() == 0 =>
        {
            report.required(
                field + ".certificateRefs",
                "a certificate is required when mode is Terminate",
            );
        }
        _ => {}
    }

    let selector = &listener.allowed_routes.namespaces.selector;
    if let Err(error) = LabelSelector::from_json(selector)
        && !selector.is_null()
    {
        report.invalid(
            format!("{path}.allowedRoutes.namespaces.selector"),
            selector.clone(),
            error.to_string(),
        );
    }
}
