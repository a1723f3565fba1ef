//! Checks the selector, the ports and the traffic policies of a Service.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::selector::LabelSelector;

use super::{Checker, list};
use crate::inference::contains_any;
use crate::manifests::{Labels, Service, is_tcp, target_port};
use crate::{Rule, Workload};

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
    pub(super) fn check_service(&mut self, service: Service) {
        let Some(selector) = service.selector().filter(|_| !service.is_external_name()) else {
            self.findings
                .assumption(service.object, "spec")
                .because("The Service leads outside the cluster, so calls to it always succeed.")
                .suggest("Test it on a cluster.");
            return;
        };

        let id = self.manifests.id(service.object);
        let mut workloads = self.manifests.workloads_behind(&id);
        if workloads.is_empty() {
            let neighbours = self.manifests.workloads_in(service.namespace());
            workloads.extend(neighbours.filter(|set| selects_member(selector, set)));
        }
        if workloads.is_empty() {
            return self.report_unmatched_selector(service, selector, &id);
        }
        if !workloads.iter().any(Workload::has_replicas) {
            return self.report_zero_replicas(&id, &workloads[0]);
        }
        workloads.retain(Workload::has_replicas);

        for (index, port) in service.ports().iter().enumerate() {
            if is_tcp(&port.protocol) {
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
            .mistake(Rule::NoReplicas, workload.object, "spec.replicas")
            .refers_to("0")
            .unless(!is_needed || self.has_operator)
            .explains(service)
            .because(format!("The Service {service} has no pods."))
            .suggest("Scale the workload up.");
    }

    /// Checks a port whose protocol is not TCP.
    fn check_protocol(&mut self, service: Service, index: usize, workload: &Workload) {
        let port = &service.ports()[index];
        let target = target_port(port);
        let number = workload.resolve_port(&target);

        // Containers often declare a port that serves both protocols only once. That works unless it is used by name.
        let has_tcp_port = workload.ports().any(|tcp| Some(tcp) == number);
        let is_declared = workload
            .declared_ports()
            .any(|declared| declared.protocol == port.protocol);
        let serves_both = matches!(target, IntOrString::Int(_))
            && service
                .ports()
                .iter()
                .any(|other| is_tcp(&other.protocol) && target_port(other) == target);

        let field = format!("spec.ports[{index}].protocol");
        if has_tcp_port && !is_declared && !serves_both {
            let explanation = format!(
                "{} declares port {} only for TCP.",
                workload.id,
                json!(target)
            );
            self.findings
                .mistake(Rule::ServicePort, service.object, &field)
                .because(explanation)
                .suggest("Use the same protocol in the Service and in the container.");
        } else {
            self.findings
                .assumption(service.object, &field)
                .because("Only TCP ports get requests.")
                .suggest("Test it on a cluster.");
        }
    }

    /// Returns true if a port of a Service is in use. Charts often list optional ports after the main one.
    fn is_required_port(&self, service: Service, index: usize, workload: &Workload) -> bool {
        let port = &service.ports()[index];
        let is_routed = self
            .routed_ports
            .get(&self.manifests.id(service.object))
            .into_iter()
            .flatten()
            .any(|routed| routed.matches(port));
        let is_declared = workload
            .declared_ports()
            .any(|declared| port.name.is_some() && declared.name == port.name);
        is_routed || !service.is_headless() && (index == 0 || is_declared)
    }

    fn report_unmatched_selector(&mut self, service: Service, selector: &Labels, id: &str) {
        let namespace = service.namespace();
        let neighbours: Vec<Workload> = self.manifests.workloads_in(namespace).collect();

        let is_dynamic =
            |key: &str| self.has_operator || contains_any(&key.to_lowercase(), &DYNAMIC_LABELS);
        let may_gain_labels = |workload: &Workload| {
            workload.is_stateful_set()
                && selector
                    .iter()
                    .all(|(key, value)| match workload.labels().get(key) {
                        Some(own) => own == value,
                        None => is_dynamic(key),
                    })
        };
        let lacks_service = |workload: &Workload| self.manifests.services_of(workload).is_empty();
        let selects = |pod: &Value| LabelSelector::from_map(selector).matches_object(pod);
        let is_unused = |key: &String| {
            neighbours
                .iter()
                .all(|workload| !workload.labels().contains_key(key))
        };
        let may_match_later = neighbours.is_empty()
            || self.manifests.has_crds() && selector.keys().any(is_unused)
            || neighbours.iter().any(may_gain_labels)
            || self.has_operator && !neighbours.iter().any(lacks_service)
            || self.manifests.in_namespace("Pod", namespace).any(selects)
            || self.manifests.skipped_templates(namespace).any(selects)
            || self
                .manifests
                .pod_owners()
                .any(|owner| owner.is_behind(service));

        self.findings
            .mistake(Rule::ServiceSelector, service.object, "spec.selector")
            .unless(may_match_later)
            .explains(id)
            .because(format!(
                "The selector {} matches the pod template of no workload.",
                json!(selector)
            ))
            .suggest("Correct it, or add the workload to the input.");
    }

    fn check_target_port(&mut self, service: Service, index: usize, workloads: &[Workload]) {
        let id = self.manifests.id(service.object);
        let port = &service.ports()[index];
        let target = &target_port(port);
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
                .filter(|owner| owner.is_behind(service) && owner.has_replicas());
            if let IntOrString::Int(target) = target
                && let Some(other) = selected.find(|owner| !serves(owner))
            {
                let explanation = format!(
                    "The selector also matches the pods of {}, which do not declare port {target}.",
                    other.id
                );
                self.findings
                    .mistake(Rule::ServiceSelector, service.object, "spec.selector")
                    .unless(is_optional)
                    .explains(&id)
                    .because(explanation)
                    .suggest("Select by a label that only the servers have.");
            }
            return;
        }

        let workload = &workloads[0];
        let ports = ports_of(workload);
        if workload.resolve_port(target).is_some() && ports.is_empty() {
            let mut probes = workload
                .containers()
                .flat_map(|container| container.probe_ports());
            if matches!(target, IntOrString::Int(_)) && !probes.any(|probe| probe.port == *target) {
                self.findings
                    .assumption(service.object, &field)
                    .because("The pods declare no port, so the targetPort is assumed to be right.")
                    .suggest("Declare it in the container's ports.");
            }
            return;
        }

        let explanation = match target {
            IntOrString::String(name) => {
                format!("No container of {} has a port named {name}.", workload.id)
            }
            IntOrString::Int(target) => format!(
                "The targetPort is {target}, but {} listens on {}.",
                workload.id,
                list(ports)
            ),
        };
        self.findings
            .mistake(Rule::ServicePort, service.object, &field)
            .unless(is_optional)
            .explains(&id)
            .because(explanation)
            .suggest("Correct it, or declare the port in the container's ports.");
    }

    fn check_traffic_policies(&mut self, service: Service, workloads: &[Workload]) {
        let spec = service.spec;
        if spec.internal_traffic_policy.as_deref() == Some("Local")
            && !workloads.iter().any(Workload::is_daemon_set)
        {
            self.findings
                .mistake(
                    Rule::Unreachable,
                    service.object,
                    "spec.internalTrafficPolicy",
                )
                .explains(&self.manifests.id(service.object))
                .because("Clients on nodes without a pod of this Service cannot reach it.")
                .suggest("Use Cluster, or run a DaemonSet.");
        }
        if spec.external_traffic_policy.as_deref() == Some("Local") {
            self.findings
                .assumption(service.object, "spec.externalTrafficPolicy")
                .because("The external load balancer is assumed to follow the pods at once.")
                .suggest("Make the preStop delay longer than the load balancer's health check.");
        }
        if spec.session_affinity.as_deref() == Some("ClientIP") {
            self.findings
                .assumption(service.object, "spec.sessionAffinity")
                .because("The load is assumed to come from many addresses.")
                .suggest("Check that no proxy hides them.");
        }
    }
}

/// Returns true if the selector of a Service selects one pod of a StatefulSet by its name.
fn selects_member(selector: &Labels, set: &Workload) -> bool {
    let is_pod_name = |name: &str| {
        (0..set.replicas()).any(|ordinal| name == format!("{}-{ordinal}", meta::name(set.object)))
    };
    set.is_stateful_set()
        && selector.iter().all(|(key, value)| match key.as_str() {
            "statefulset.kubernetes.io/pod-name" => is_pod_name(value),
            _ => set.labels().get(key) == Some(value),
        })
}
