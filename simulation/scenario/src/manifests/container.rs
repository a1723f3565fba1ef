//! The containers of a pod template.

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{is_tcp, unsigned};
use crate::Millis;

/// Longer sleeps stand for "forever", and would overflow sums.
const MAX_SLEEP_S: f64 = 3600.0;

/// A container or an init container of a pod template.
pub(crate) struct Container<'a> {
    /// The path of the container in its workload.
    pub(crate) path: String,
    pub(crate) spec: &'a core::Container,
    pub(crate) is_init: bool,
}

/// The port that a probe connects to.
pub(crate) struct ProbePort {
    /// The path of the port in its workload.
    pub(crate) field: String,
    pub(crate) port: IntOrString,
}

impl<'a> Container<'a> {
    pub(crate) fn name(&self) -> &'a str {
        &self.spec.name
    }

    /// Returns the path of one of the container's fields.
    pub(crate) fn field(&self, name: &str) -> String {
        format!("{}.{name}", self.path)
    }

    /// Returns the last segment of the image's repository, such as `redis` for `example.com/library/redis:7`.
    pub(crate) fn image_name(&self) -> &'a str {
        let image = self.spec.image.as_deref().unwrap_or_default();
        let segment = image.rsplit('/').next().unwrap_or_default();
        segment.split([':', '@']).next().unwrap_or_default()
    }

    pub(crate) fn declared_ports(&self) -> impl Iterator<Item = &'a core::ContainerPort> + use<'a> {
        self.spec.ports.iter().flatten()
    }

    /// Returns the declared TCP ports.
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> + use<'a> {
        self.declared_ports()
            .filter(|port| is_tcp(&port.protocol))
            .filter_map(|port| port.container_port.try_into().ok())
    }

    /// Returns the number of a port that is given by its number or by its name.
    pub(crate) fn resolve_port(&self, port: &IntOrString) -> Option<u16> {
        resolve_port(self.spec, port)
    }

    /// Returns the probes, each with the name of its field.
    fn probes(&self) -> impl Iterator<Item = (&'static str, &'a core::Probe)> {
        let probes = [
            ("startupProbe", &self.spec.startup_probe),
            ("livenessProbe", &self.spec.liveness_probe),
            ("readinessProbe", &self.spec.readiness_probe),
        ];
        probes
            .into_iter()
            .filter_map(|(field, probe)| Some((field, probe.as_ref()?)))
    }

    /// Returns true if a probe uses a path that Spring Boot or Quarkus often serves on a port of its own.
    pub(crate) fn has_management_probe(&self) -> bool {
        self.probes()
            .filter_map(|(_, probe)| probe.http_get.as_ref()?.path.as_ref())
            .any(|path| path.starts_with("/actuator/") || path.starts_with("/q/health"))
    }

    /// Returns the timeout of the probe in a field, such as `livenessProbe`.
    pub(crate) fn probe_timeout(&self, field: &str) -> Millis {
        let probe = self.probes().find(|(name, _)| *name == field);
        let seconds = probe.and_then(|(_, probe)| probe.timeout_seconds);
        Millis::from_secs(unsigned(seconds).unwrap_or(1))
    }

    /// Returns the ports of the probes that connect to the pod itself.
    pub(crate) fn probe_ports(&self) -> Vec<ProbePort> {
        let mut ports = Vec::new();
        for (name, probe) in self.probes() {
            let mut add = |handler, host: Option<&str>, port| {
                if host.is_none_or(str::is_empty) {
                    let field = self.field(&format!("{name}.{handler}.port"));
                    ports.push(ProbePort { field, port });
                }
            };
            if let Some(action) = &probe.http_get {
                add("httpGet", action.host.as_deref(), action.port.clone());
            }
            if let Some(action) = &probe.tcp_socket {
                add("tcpSocket", action.host.as_deref(), action.port.clone());
            }
            if let Some(action) = &probe.grpc {
                add("grpc", None, IntOrString::Int(action.port));
            }
        }
        ports
    }

    /// Returns the numbers of the [`Container::probe_ports`].
    pub(crate) fn probed_ports(&self) -> impl Iterator<Item = u16> {
        self.probe_ports()
            .into_iter()
            .filter_map(|probe| self.resolve_port(&probe.port))
    }

    /// Returns the command and its arguments.
    pub(crate) fn arguments(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.spec
            .command
            .iter()
            .chain(&self.spec.args)
            .flatten()
            .map(String::as_str)
    }

    /// Returns the resource limits by name.
    pub(crate) fn limits(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let limits = self
            .spec
            .resources
            .iter()
            .flat_map(|resources| &resources.limits);
        limits
            .flatten()
            .map(|(name, quantity)| (name.as_str(), quantity.0.as_str()))
    }

    pub(crate) fn limit(&self, resource: &str) -> Option<&'a str> {
        self.limits()
            .find_map(|(name, quantity)| (name == resource).then_some(quantity))
    }

    pub(crate) fn post_start_time(&self) -> Millis {
        let hook = self
            .spec
            .lifecycle
            .as_ref()
            .and_then(|hooks| hooks.post_start.as_ref());
        hook.map_or(Millis::ZERO, hook_time)
    }

    pub(crate) fn pre_stop_time(&self) -> Millis {
        self.pre_stop().map_or(Millis::ZERO, hook_time)
    }

    /// Returns true if the container has a preStop hook whose duration the manifest does not show.
    pub(crate) fn has_unknown_pre_stop(&self) -> bool {
        self.pre_stop().map(hook_time) == Some(Millis::ZERO)
    }

    fn pre_stop(&self) -> Option<&'a core::LifecycleHandler> {
        self.spec.lifecycle.as_ref()?.pre_stop.as_ref()
    }
}

/// Returns the number of a container's port that is given by its number or by its name.
pub fn resolve_port(container: &core::Container, port: &IntOrString) -> Option<u16> {
    port_number(port).or_else(|| {
        let IntOrString::String(name) = port else {
            return None;
        };
        let mut ports = container.ports.iter().flatten();
        let declared = ports.find(|declared| declared.name.as_ref() == Some(name))?;
        declared.container_port.try_into().ok()
    })
}

pub(super) fn port_number(port: &IntOrString) -> Option<u16> {
    match port {
        IntOrString::String(digits) => digits.parse().ok(),
        IntOrString::Int(number) => (*number).try_into().ok(),
    }
}

/// Returns the command of a probe or a hook.
pub(crate) fn command_of(action: &Option<core::ExecAction>) -> impl Iterator<Item = &str> {
    action
        .iter()
        .flat_map(|action| &action.command)
        .flatten()
        .map(String::as_str)
}

/// Returns how long the handler of a lifecycle hook sleeps.
pub fn hook_time(handler: &core::LifecycleHandler) -> Millis {
    match unsigned(handler.sleep.as_ref().map(|sleep| sleep.seconds)) {
        Some(seconds) => Millis::from_secs(seconds.min(MAX_SLEEP_S as u64)),
        None => sleep_time(command_of(&handler.exec)),
    }
}

/// Returns the time of the first `sleep` in a command, unless a loop or a condition precedes it.
pub fn sleep_time<'a>(arguments: impl Iterator<Item = &'a str>) -> Millis {
    let is_separator = |character: char| character.is_whitespace() || ";&'\"".contains(character);
    let operand = arguments
        .flat_map(|argument| argument.split(is_separator))
        .filter(|word| !word.is_empty())
        .take_while(|word| !["while", "until", "for", "if", "||"].contains(word))
        .skip_while(|word| *word != "sleep" && !word.ends_with("/sleep"))
        .nth(1)
        .unwrap_or_default();

    let unit_s = match operand.chars().last() {
        Some('m') => 60.0,
        Some('h') => 3600.0,
        _ => 1.0,
    };
    let count: f64 = operand
        .trim_end_matches(['s', 'm', 'h'])
        .parse()
        .unwrap_or(0.0);
    Millis(((count * unit_s).min(MAX_SLEEP_S) * 1e3) as u64)
}
