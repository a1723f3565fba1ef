//! Checks the address and the protocol on which a container listens. A simulated one serves HTTP on every address.

use super::Checker;
use crate::inference::DATABASE_PORTS;
use crate::manifests::{Container, Service, target_port};
use crate::{Rule, Workload, config};

const LOOPBACK_HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
/// The flags and variables that set the address of a container's main port.
const ADDRESS_OPTIONS: [&str; 4] = ["--host", "--bind", "-b", "HOST"];
const TLS_PORTS: [u16; 2] = [443, 8443];

impl Checker<'_> {
    pub(super) fn check_bind_addresses(&mut self, workload: &Workload) {
        if self.manifests.services_of(workload).is_empty() {
            return;
        }

        let main = workload.container(&self.scenario.application(&workload.id).container);
        // With a second container, the address can be that of an upstream, or a proxy can forward to it.
        let is_certain = workload.containers().count() == 1 && main.ports().count() == 1;
        let mut option = "";
        for setting in config::settings(self.manifests, workload) {
            for word in setting
                .name
                .split_whitespace()
                .chain(setting.value.split([' ', '=']))
            {
                if setting.field.starts_with(&main.path) && binds_to_loopback(&main, option, word) {
                    self.findings
                        .mistake(Rule::Unreachable, workload.object, &setting.field)
                        .unless(!is_certain)
                        .because(format!("If the container listens only on {word}, neither probes nor clients reach it."))
                        .suggest("Listen on 0.0.0.0 if the port is meant for other pods.");
                }
                option = word;
            }
        }
    }

    /// The mesh takes a port's protocol from its `appProtocol`, or else from the start of its name.
    pub(super) fn check_mesh_protocol(
        &mut self,
        service: Service,
        index: usize,
        workload: &Workload,
    ) {
        let port = &service.ports()[index];
        let (field, protocol) = match &port.app_protocol {
            Some(protocol) => ("appProtocol", protocol.as_str()),
            None => ("name", port.name.as_deref().unwrap_or_default()),
        };
        let is_http = matches!(protocol.split('-').next(), Some("http" | "http2" | "grpc"));
        if let Some(number) = workload.resolve_port(&target_port(port))
            && is_http
            && self.manifests.is_meshed(workload)
            && (DATABASE_PORTS.contains(&number) || TLS_PORTS.contains(&number))
        {
            let path = format!("spec.ports[{index}].{field}");
            self.findings
                .mistake(Rule::ServicePort, service.object, &path)
                .unless(TLS_PORTS.contains(&number))
                .because(format!("The mesh parses this traffic as plain HTTP, which port {number} usually does not serve."))
                .suggest("Set appProtocol to tcp, or to tls for an encrypted port.");
        }
    }
}

fn binds_to_loopback(container: &Container, option: &str, address: &str) -> bool {
    let is_main_option = ADDRESS_OPTIONS.contains(&option);
    let Some((host, port)) = address.split_once(':') else {
        return is_main_option && LOOPBACK_HOSTS.contains(&address);
    };

    let name = option.to_lowercase();
    (is_main_option || name.contains("bind") || name.contains("listen"))
        && LOOPBACK_HOSTS.contains(&host)
        && container
            .ports()
            .any(|declared| port.parse() == Ok(declared))
}
