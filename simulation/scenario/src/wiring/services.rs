//! Checks the selector, the ports and the traffic policies of a Service.

use serde_json::Value;
use trireme_model::meta;

use super::{Checker, list};
use crate::Rule;
use crate::Workload;
use crate::json::{entries, items};

/// Parts of the labels with which a database marks its primary, and a StatefulSet identifies each pod.
const DYNAMIC_LABELS: [&str; 8] = [
    "role",
    "primary",
    "master",
    "leader",
    "active",
    "ready",
    "pod-name",
    "pod-index",
];

impl Checker<'_> {
    pub(super) fn check_service(&mut self, service: &Value) {
        let spec = &service["spec"];
        if spec["type"] == "ExternalName" || entries(&spec["selector"]).next().is_none() {
            self.findings.assumption(
                service,
                "spec",
                "The Service leads outside the cluster, so calls to it always succeed.",
                "Test it on a cluster.",
            );
            return;
        }

        let id = self.manifests.id(service);
        let mut workloads = self.manifests.workloads_behind(&id);
        if workloads.is_empty() {
            workloads.extend(
                self.manifests
                    .workloads()
                    .filter(|set| selects_member(service, set)),
            );
        }
        if workloads.is_empty() {
            return self.report_unmatched_selector(service, &id);
        }
        if workloads.iter().all(|workload| workload.replicas() == 0) {
            return self.report_zero_replicas(&id, &workloads[0]);
        }
        workloads.retain(|workload| workload.replicas() > 0);

        for (index, port) in items(&spec["ports"]).iter().enumerate() {
            if port["protocol"] == "TCP" {
                self.check_target_port(service, index, &workloads);
                self.check_mesh_protocol(service, index, &workloads[0]);
            } else {
                self.check_protocol(service, index, &workloads[0]);
            }
        }
        self.check_traffic_policies(service, &workloads);
    }

    fn report_zero_replicas(&mut self, service: &str, workload: &Workload) {
        let manifests = self.manifests;
        // An idle standby has no route. A HorizontalPodAutoscaler does not scale up from zero, but an operator can.
        let is_needed = self.routed_ports.contains_key(service)
            || manifests.autoscaler_of(workload).is_some()
            || manifests.workloads().all(|other| other.replicas() == 0);
        self.findings
            .mistake(
                Rule::NoReplicas,
                workload.object,
                "spec.replicas",
                &format!("The Service {service} has no pods."),
                "Scale the workload up.",
            )
            .refers_to("0")
            .unless(!is_needed || self.has_operator)
            .explains(service);
    }

    /// Checks a port whose protocol is not TCP.
    fn check_protocol(&mut self, service: &Value, index: usize, workload: &Workload) {
        let ports = items(&service["spec"]["ports"]);
        let port = &ports[index];
        let target = &port["targetPort"];
        let number = workload.resolve_port(target);

        // Containers often declare a port that serves both protocols only once. That works unless it is used by name.
        let is_tcp = workload
            .containers()
            .any(|container| container.ports().any(|tcp| Some(tcp) == number));
        let is_declared = workload
            .containers()
            .flat_map(|container| items(&container.spec["ports"]))
            .any(|declared| declared["protocol"] == port["protocol"]);
        let serves_both = target.is_number()
            && ports
                .iter()
                .any(|other| other["protocol"] == "TCP" && other["targetPort"] == *target);

        let field = format!("spec.ports[{index}].protocol");
        if is_tcp && !is_declared && !serves_both {
            let explanation = format!("{} declares port {target} only for TCP.", workload.id);
            self.findings.mistake(
                Rule::ServicePort,
                service,
                &field,
                &explanation,
                "Use the same protocol in the Service and in the container.",
            );
        } else {
            self.findings.assumption(
                service,
                &field,
                "Only TCP ports get requests.",
                "Test it on a cluster.",
            );
        }
    }

    /// Returns true if a port of a Service is in use. Charts often list optional ports after the main one.
    fn is_required_port(&self, service: &Value, index: usize, workload: &Workload) -> bool {
        let port = &service["spec"]["ports"][index];
        let has_name = |other: &Value| port["name"].is_string() && other["name"] == port["name"];
        let is_routed = self
            .routed_ports
            .get(&self.manifests.id(service))
            .into_iter()
            .flatten()
            .copied()
            .any(|routed| {
                has_name(routed) || *routed == port["port"] || routed["number"] == port["port"]
            });
        let is_declared = workload
            .containers()
            .flat_map(|container| items(&container.spec["ports"]))
            .any(has_name);
        is_routed || service["spec"]["clusterIP"] != "None" && (index == 0 || is_declared)
    }

    fn report_unmatched_selector(&mut self, service: &Value, id: &str) {
        let selector = &service["spec"]["selector"];
        let namespace = meta::namespace(service);
        let neighbours: Vec<Workload> = self
            .manifests
            .workloads()
            .filter(|workload| workload.namespace() == namespace)
            .collect();

        let is_dynamic = |key: &str| {
            self.has_operator
                || DYNAMIC_LABELS
                    .iter()
                    .any(|part| key.to_lowercase().contains(part))
        };
        let may_gain_labels = |workload: &Workload| {
            let labels = &workload.template()["metadata"]["labels"];
            workload.is_stateful_set()
                && entries(selector).all(|(key, value)| {
                    labels[key].is_null() && is_dynamic(key) || labels[key] == *value
                })
        };
        let lacks_service = |workload: &Workload| self.manifests.services_of(workload).is_empty();
        let selects = |pod: &Value| {
            entries(selector).all(|(key, value)| pod["metadata"]["labels"][key] == *value)
        };
        let may_match_later = neighbours.is_empty()
            || neighbours.iter().any(may_gain_labels)
            || self.has_operator && !neighbours.iter().any(lacks_service)
            || self.manifests.in_namespace("Pod", namespace).any(selects)
            || self
                .manifests
                .pod_owners()
                .any(|owner| owner.is_behind(service));

        self.findings
            .mistake(
                Rule::ServiceSelector,
                service,
                "spec.selector",
                &format!("The selector {selector} matches the pod template of no workload."),
                "Correct it, or add the workload to the input.",
            )
            .unless(may_match_later)
            .explains(id);
    }

    fn check_target_port(&mut self, service: &Value, index: usize, workloads: &[Workload]) {
        let id = self.manifests.id(service);
        let port = &service["spec"]["ports"][index];
        let target = &port["targetPort"];
        let field = format!("spec.ports[{index}].targetPort");
        let ports_of = |workload: &Workload| self.scenario.application(&workload.id).ports;
        let serves = |workload: &Workload| {
            workload
                .resolve_port(target)
                .is_some_and(|number| ports_of(workload).contains(&number))
        };
        let is_optional = !self.is_required_port(service, index, &workloads[0]);

        if workloads.iter().any(serves) {
            // A pod that lacks a named port is not an endpoint of that port.
            let mut selected = self
                .manifests
                .pod_owners()
                .filter(|owner| owner.is_behind(service) && owner.replicas() > 0);
            if target.is_number()
                && let Some(other) = selected.find(|owner| !serves(owner))
            {
                let explanation = format!(
                    "The selector also matches the pods of {}, which do not declare port {target}.",
                    other.id
                );
                self.findings
                    .mistake(
                        Rule::ServiceSelector,
                        service,
                        "spec.selector",
                        &explanation,
                        "Select by a label that only the servers have.",
                    )
                    .unless(is_optional)
                    .explains(&id);
            }
            return;
        }

        let workload = &workloads[0];
        let ports = ports_of(workload);
        if workload.resolve_port(target).is_some() && ports.is_empty() {
            let mut probes = workload
                .containers()
                .flat_map(|container| container.probe_ports());
            if target.is_number() && !probes.any(|probe| probe.port == target) {
                self.findings.assumption(
                    service,
                    &field,
                    "The pods declare no port, so the targetPort is assumed to be right.",
                    "Declare it in the container's ports.",
                );
            }
            return;
        }

        let explanation = match target.as_str() {
            Some(name) => format!("No container of {} has a port named {name}.", workload.id),
            None => format!(
                "The targetPort is {target}, but {} listens on {}.",
                workload.id,
                list(ports)
            ),
        };
        self.findings
            .mistake(
                Rule::ServicePort,
                service,
                &field,
                &explanation,
                "Correct it, or declare the port in the container's ports.",
            )
            .unless(is_optional)
            .explains(&id);
    }

    fn check_traffic_policies(&mut self, service: &Value, workloads: &[Workload]) {
        let spec = &service["spec"];
        if spec["internalTrafficPolicy"] == "Local"
            && !workloads.iter().any(Workload::is_daemon_set)
        {
            self.findings
                .mistake(
                    Rule::Unreachable,
                    service,
                    "spec.internalTrafficPolicy",
                    "Clients on nodes without a pod of this Service cannot reach it.",
                    "Use Cluster, or run a DaemonSet.",
                )
                .explains(&self.manifests.id(service));
        }
        if spec["externalTrafficPolicy"] == "Local" {
            self.findings.assumption(
                service,
                "spec.externalTrafficPolicy",
                "The external load balancer is assumed to follow the pods at once.",
                "Make the preStop delay longer than the load balancer's health check.",
            );
        }
        if spec["sessionAffinity"] == "ClientIP" {
            self.findings.assumption(
                service,
                "spec.sessionAffinity",
                "The load is assumed to come from many addresses.",
                "Check that no proxy hides them.",
            );
        }
    }
}

/// Returns true if a Service selects one pod of a StatefulSet by its name.
fn selects_member(service: &Value, set: &Workload) -> bool {
    let is_pod_name = |name: &Value| {
        (0..set.replicas()).any(|ordinal| *name == format!("{}-{ordinal}", meta::name(set.object)))
    };
    set.is_stateful_set()
        && set.namespace() == meta::namespace(service)
        && entries(&service["spec"]["selector"]).all(|(key, value)| match key.as_str() {
            "statefulset.kubernetes.io/pod-name" => is_pod_name(value),
            _ => set.template()["metadata"]["labels"][key] == *value,
        })
}
