//! Detects Services without backends from manifests alone: a selector that matches no pod, or a named target port that
//! no container defines.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::typed::Typed;

type Labels = BTreeMap<String, String>;

/// A source of pods that a Service could select: either a pod or a workload with a pod template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// Display name, such as `Deployment web`.
    pub name: String,
    labels: Labels,
    /// The name and protocol of each container port.
    ports: Vec<(String, String)>,
}

/// A problem with a Service, with a message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// The selector matches no pod.
    Selector(String),
    /// The selected pods do not define a named target port.
    Port(String),
}

impl Source {
    pub fn new(name: String, metadata: Option<&ObjectMeta>, spec: &PodSpec) -> Source {
        let sidecars = spec.init_containers.iter().flatten();
        let sidecars =
            sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
        let ports = spec.containers.iter().chain(sidecars);
        let ports = ports.flat_map(|container| container.ports.iter().flatten());
        Source {
            name,
            labels: metadata
                .and_then(|metadata| metadata.labels.clone())
                .unwrap_or_default(),
            ports: ports
                .map(|port| {
                    let protocol = port.protocol.as_deref().unwrap_or("TCP").to_owned();
                    (port.name.clone().unwrap_or_default(), protocol)
                })
                .collect(),
        }
    }

    /// Creates a `Source` from a pod template or a pod. Returns `None` if the value is neither.
    pub fn read(name: String, template: Value) -> Option<Source> {
        let template = PodTemplateSpec::read(template).ok()?;
        let spec = template.spec.as_ref()?;
        Some(Source::new(name, template.metadata.as_ref(), spec))
    }

    fn is_selected(&self, selector: &Labels) -> bool {
        let has = |(key, value): (&String, &String)| self.labels.get(key) == Some(value);
        !selector.is_empty() && selector.iter().all(has)
    }

    /// Returns true if a Service `selector` that matches no pod was probably meant for the pods of this pod template or
    /// pod. Three conditions must hold. The pods have a label key that the selector uses. They declare ports. They
    /// match none of the other Services' selectors (`others`).
    pub fn is_likely_target(&self, selector: &Labels, others: &[Labels]) -> bool {
        let shares_key = selector.keys().any(|key| self.labels.contains_key(key));
        shares_key && !self.ports.is_empty() && !others.iter().any(|other| self.is_selected(other))
    }

    /// Formats the pod labels whose keys appear in `selector`, as comma-separated `key=value` pairs.
    pub fn labels_for(&self, selector: &Labels) -> String {
        let labels = selector
            .keys()
            .filter_map(|key| self.labels.get_key_value(key));
        format_labels(labels)
    }
}

fn format_labels<'a>(labels: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    let pairs: Vec<String> = labels
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    pairs.join(",")
}

/// Returns a Service's pod selector, or `None` if it has none or is of type ExternalName.
pub fn selector(service: &Service) -> Option<&Labels> {
    let spec = service.spec.as_ref()?;
    let is_external = spec.type_.as_deref() == Some("ExternalName");
    let selector = spec
        .selector
        .as_ref()
        .filter(|selector| !selector.is_empty());
    selector.filter(|_| !is_external)
}

/// Returns the problems of a Service, given all pods and workloads that it could select.
pub fn problems(service: &Service, sources: &[Source]) -> Vec<Problem> {
    let Some(selector) = selector(service) else {
        return Vec::new();
    };
    let selected = sources.iter().filter(|source| source.is_selected(selector));
    let selected: Vec<&Source> = selected.collect();
    if selected.is_empty() {
        let labels = format_labels(selector.iter());
        return vec![Problem::Selector(format!("no pod has the labels {labels}"))];
    }
    let ports = service.spec.iter();
    let ports = ports
        .flat_map(|spec| spec.ports.iter().flatten())
        .enumerate();
    ports
        .filter_map(|(index, port)| check_target_port(index, port, &selected))
        .collect()
}

fn check_target_port(index: usize, port: &ServicePort, selected: &[&Source]) -> Option<Problem> {
    let Some(IntOrString::String(port_name)) = &port.target_port else {
        return None;
    };
    if port_name.is_empty() {
        return None;
    }
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let all = || selected.iter().flat_map(|source| &source.ports);
    if all().any(|(name, port_protocol)| name == port_name && port_protocol == protocol) {
        return None;
    }
    let mut available: Vec<String> = all()
        .filter(|(name, _)| !name.is_empty())
        .map(|(name, protocol)| format!("{name} ({protocol})"))
        .collect();
    available.sort();
    available.dedup();
    let available = match available.is_empty() {
        true => "the pods have no named ports".to_owned(),
        false => format!("the named ports are {}", available.join(", ")),
    };
    Some(Problem::Port(format!(
        "spec.ports[{index}].targetPort: the selected pods have no {protocol} port {port_name:?}: {available}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn source(name: &str, labels: Value, ports: Value) -> Source {
        let template = json!({"metadata": {"labels": labels},
            "spec": {"containers": [{"name": "main", "ports": ports}]}});
        Source::read(name.to_owned(), template).unwrap()
    }

    fn service(selector: Value, port: Value) -> Service {
        let service =
            json!({"spec": {"selector": selector, "ports": [{"port": 80, "targetPort": port}]}});
        serde_json::from_value(service).unwrap()
    }

    #[test]
    fn selector_must_match_a_pod() {
        let web = source("Deployment web", json!({"app": "web", "v": "1"}), json!([]));
        let all = [web];
        assert_eq!(
            problems(&service(json!({"app": "web"}), json!(8080)), &all),
            []
        );
        let problem = Problem::Selector("no pod has the labels app=wbe".to_owned());
        assert_eq!(
            problems(&service(json!({"app": "wbe"}), json!(8080)), &all),
            [problem]
        );
        // A Service without a selector has manually managed endpoints.
        assert_eq!(problems(&service(json!({}), json!("x")), &all), []);
    }

    #[test]
    fn named_target_port_must_exist() {
        let ports = json!([{"name": "http", "containerPort": 80},
            {"name": "dns", "containerPort": 53, "protocol": "UDP"}]);
        let all = [source("pod web", json!({"app": "web"}), ports)];
        let port_protocol =
            |port: &str| problems(&service(json!({"app": "web"}), json!(port)), &all);
        assert_eq!(port_protocol("http"), []);
        let problem = "spec.ports[0].targetPort: the selected pods have no TCP port \"dns\": the named ports are dns (UDP), \
             http (TCP)";
        assert_eq!(port_protocol("dns"), [Problem::Port(problem.to_owned())]);
    }

    #[test]
    fn unselected_workload_is_a_likely_target() {
        let selector = |value: &str| Labels::from([("app".to_owned(), value.to_owned())]);
        let ports = json!([{"containerPort": 80}]);
        let web = source("Deployment web", json!({"app": "web"}), ports.clone());
        assert!(web.is_likely_target(&selector("wbe"), &[selector("api")]));
        assert!(!web.is_likely_target(&selector("wbe"), &[selector("web")]));
        assert_eq!(web.labels_for(&selector("wbe")), "app=web");
        let worker = source("Deployment worker", json!({"app": "worker"}), json!([]));
        assert!(!worker.is_likely_target(&selector("wbe"), &[]));
        let other = source("Deployment other", json!({"name": "web"}), ports);
        assert!(!other.is_likely_target(&selector("wbe"), &[]));
    }
}
