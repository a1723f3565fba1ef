//! Validation of an Istio Gateway and its servers.

use std::collections::BTreeSet;

use trireme_model::istio::{Gateway, Port, Server, ServerTlsMode};

use super::host::{self, Protocol};
use super::{Report, item_path, tls};

pub fn check(gateway: &Gateway, report: &mut Report) {
    let name = gateway.name();
    if !name.is_empty() && !host::is_dns_label(name) {
        report.invalid(
            "metadata.name",
            name,
            format!("invalid gateway name: {name:?}"),
        );
    }

    let servers = &gateway.spec.servers;
    if servers.is_empty() {
        report.required("spec.servers", "gateway must have at least one server");
    }
    let mut names = BTreeSet::new();
    for (index, entry) in servers.iter().enumerate() {
        let path = item_path("spec", "servers", index);
        server(entry, &path, report);
        let Some(port) = &entry.port else { continue };
        if !names.insert(port.name.as_str()) {
            let detail = format!(
                "port names in servers must be unique: duplicate name {}",
                port.name
            );
            report.invalid(format!("{path}.port.name"), port.name.as_str(), detail);
        }
        let redirects = entry.tls.as_ref().is_some_and(|tls| tls.https_redirect);
        if redirects && Protocol::parse(&port.protocol) != Some(Protocol::Http) {
            let field = format!("{path}.tls.httpsRedirect");
            report.warn(
                &field,
                "tls.httpsRedirect should only be used with http servers",
            );
        }
    }
}

fn server(server: &Server, path: &str, report: &mut Report) {
    for (index, entry) in server.hosts.iter().enumerate() {
        host::host_entry(entry, true, &item_path(path, "hosts", index), report);
    }
    bind(server, path, report);
    if let Some(settings) = &server.tls {
        tls::server(settings, &format!("{path}.tls"), report);
    }

    let Some(server_port) = &server.port else {
        return;
    };
    let before = report.errors.len();
    port(server_port, &format!("{path}.port"), report);
    if report.errors.len() > before {
        return;
    }

    let field = format!("{path}.tls");
    match (Protocol::parse(&server_port.protocol), &server.tls) {
        (Some(Protocol::Tls), None) => {
            report.required(
                field,
                "server must have TLS settings for HTTPS/TLS protocols",
            );
        }
        (Some(Protocol::Http), Some(tls)) => {
            let is_passthrough = matches!(
                tls.mode,
                ServerTlsMode::Passthrough | ServerTlsMode::AutoPassthrough
            );
            let files = [
                &tls.ca_certificates,
                &tls.private_key,
                &tls.server_certificate,
            ];
            if !is_passthrough || files.iter().any(|file| !file.is_empty()) {
                let detail = "server cannot have TLS settings for plain text HTTP ports";
                report.forbidden(field, detail);
            }
        }
        (Some(Protocol::Tls), Some(_)) | (_, None) => {}
        (_, Some(_)) => {
            let detail = "server cannot have TLS settings for non HTTPS/TLS ports";
            report.forbidden(field, detail);
        }
    }
}

fn port(port: &Port, path: &str, report: &mut Report) {
    if Protocol::parse(&port.protocol).is_none() {
        let detail = format!(
            "invalid protocol {:?}, supported protocols are HTTP, HTTP2, GRPC, GRPC-WEB, MONGO, REDIS, MYSQL, TCP",
            port.protocol
        );
        report.invalid(format!("{path}.protocol"), port.protocol.as_str(), detail);
    }
    report.check(
        &format!("{path}.number"),
        port.number,
        host::port(port.number.into()),
    );
}

fn bind(server: &Server, path: &str, report: &mut Report) {
    let bind = server.bind.as_str();
    let field = format!("{path}.bind");
    if bind.starts_with("unix://") {
        report.invalid(field, bind, host::NO_UNIX_SOCKETS);
    } else if !bind.is_empty() {
        report.check(&field, bind, host::address(bind));
    }
}
