//! Checks the objects that apply to workloads: budgets, autoscalers, webhooks and access policies.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;
use trireme_model::istio::{AuthorizationAction, AuthorizationPolicySpec, PeerAuthenticationSpec};
use trireme_model::meta;

use super::Checker;
use crate::manifests::{
    Autoscaler, Budget, Controller, Decoded, Direction, MeshPolicy, NetworkPolicy, Service,
    is_empty,
};
use crate::{Millis, Rule, Workload};

impl<'a> Checker<'a> {
    pub(super) fn check_policies(&mut self) {
        for budget in self.manifests.all() {
            self.check_budget(budget);
        }
        for autoscaler in self.manifests.all() {
            self.check_autoscaler(autoscaler);
        }
        for policy in self.manifests.all() {
            self.list_unknown_peers(policy);
            let selector = policy.spec.pod_selector.as_ref();
            let selects_all = selector == Some(&LabelSelector::default());
            if !selects_all && self.selected_by(policy.namespace(), selector).is_empty() {
                self.list_unmatched_selector(policy.object, "spec.podSelector");
            }
        }
        for policy in self.manifests.all::<AuthorizationPolicySpec>() {
            let has_target =
                policy.spec.target_ref.is_some() || !policy.spec.target_refs.is_empty();
            self.check_mesh_policy(policy, authorized_ports(policy.spec), has_target);
            if !has_target {
                self.check_unconditional_denial(policy);
            }
        }
        for policy in self.manifests.all::<PeerAuthenticationSpec>() {
            let numbers = policy.spec.port_level_mtls.keys();
            let ports = numbers
                .filter_map(|port| Some(("spec.portLevelMtls".into(), (*port).try_into().ok()?)));
            self.check_mesh_policy(policy, ports.collect(), false);
        }

        for webhook in self.manifests.webhooks() {
            self.check_webhook(&webhook);
        }

        if self.scenario.mode.has_default_load {
            for policy in self.manifests.of_kind("AuthorizationPolicy") {
                self.findings
                    .assumption(policy, "spec")
                    .because("The clients outside the input are assumed to be authorized.")
                    .suggest("Describe the load and the calls in the scenario.");
            }
        }
    }

    /// Returns the workloads, Jobs and CronJobs in a namespace that a label selector matches.
    fn selected_by(&self, namespace: &str, selector: Option<&LabelSelector>) -> Vec<Workload<'a>> {
        self.manifests
            .pod_owners()
            .filter(|owner| owner.namespace() == namespace && owner.matches(selector))
            .collect()
    }

    /// No other policy can allow a request that a `DENY` policy matches.
    fn check_unconditional_denial(&mut self, policy: Decoded<AuthorizationPolicySpec>) {
        let manifests = self.manifests;
        let is_affected = |workload: &Workload| {
            workload.has_mesh_policy(policy)
                && manifests.is_meshed(workload)
                && !manifests.services_of(workload).is_empty()
        };
        let mut rules = policy.spec.rules.iter();
        if policy.spec.action == AuthorizationAction::Deny
            && meta::annotation(policy.object, "istio.io/dry-run") != Some("true")
            && rules.any(|rule| rule.from.is_empty() && rule.to.is_empty() && rule.when.is_empty())
            && let Some(workload) = manifests.workloads().find(is_affected)
        {
            self.findings
                .mistake(Rule::MeshPolicy, policy.object, "spec.rules")
                .because(format!(
                    "An empty rule denies every request to {}, whatever other policies allow.",
                    workload.id
                ))
                .suggest("To deny by default, use an ALLOW policy without rules.");
        }
    }

    fn check_budget(&mut self, budget: Budget) {
        let selected = self.selected_by(budget.namespace(), budget.spec.selector.as_ref());
        if selected.is_empty() {
            // Charts also ship budgets for components that are disabled.
            let has_candidate = self.manifests.workloads().any(|workload| {
                workload.namespace() == budget.namespace()
                    && (workload.replicas() > 1
                        || meta::name(workload.object) == meta::name(budget.object))
                    && self.manifests.budgets_of(&workload).is_empty()
            });
            self.findings
                .mistake(Rule::BudgetSelector, budget.object, "spec.selector")
                .unless(self.has_operator || !has_candidate)
                .because("The selector matches no workload, so the budget protects no pod.")
                .suggest("Use the workload's own selector.");
        }

        for job in selected.iter().filter(|owner| owner.is_batch()) {
            // Only an integer minAvailable works without the number of replicas.
            let needs_replicas = !matches!(budget.spec.min_available, Some(IntOrString::Int(_)));
            let explanation = match needs_replicas {
                true => format!(
                    "The selector matches the pods of {}, which has no replicas. While one exists, no eviction is allowed.",
                    job.id
                ),
                false => format!(
                    "The selector matches the pods of {}, which count as available.",
                    job.id
                ),
            };
            let is_brief = matches!(job.controller(), Controller::Job(spec) if spec.ttl_seconds_after_finished.is_some())
                || meta::annotation(job.object, "helm.sh/hook-delete-policy")
                    .is_some_and(|policy| policy.contains("succeeded"));
            self.findings
                .mistake(Rule::BudgetSelector, budget.object, "spec.selector")
                .refers_to(&job.id)
                .unless(!needs_replicas || is_brief || selected.len() == 1)
                .because(explanation)
                .suggest("Select by a label that only the servers have.");
        }
    }

    fn list_unmatched_selector(&mut self, policy: &Value, field: &str) {
        self.findings
            .assumption(policy, field)
            .because(
                "The selector matches no workload of the input, so the policy has no effect here.",
            )
            .suggest("Correct it, or add the workload to the input.");
    }

    /// Checks the selector of an Istio policy, and its ports, each of which comes with the path of its field.
    fn check_mesh_policy(
        &mut self,
        policy: Decoded<impl MeshPolicy>,
        ports: Vec<(String, u16)>,
        has_target: bool,
    ) {
        let manifests = self.manifests;
        let mut workloads: Vec<Workload> = manifests
            .pod_owners()
            .filter(|owner| owner.has_mesh_policy(policy))
            .collect();
        let selector = policy.spec.selector();
        if workloads.is_empty()
            && selector.is_some_and(|selector| !selector.match_labels.is_empty())
        {
            self.list_unmatched_selector(policy.object, "spec.selector");
        }
        workloads.retain(|owner| !owner.is_batch());

        // Istio's policies see the port of a pod, and not that of its Service.
        for (field, number) in ports {
            let is_pod_port = |workload: &Workload| {
                let ports = self.scenario.application(&workload.id).ports;
                ports.is_empty() || ports.contains(&number)
            };
            let services: Vec<Service> = workloads
                .iter()
                .flat_map(|workload| manifests.services_of(workload))
                .filter(|service| service.has_port(number))
                .collect();
            if let Some(service) = services.first()
                && !workloads.iter().any(is_pod_port)
            {
                let id = manifests.id(service.object);
                let explanation = format!(
                    "{number} is a port of the Service {id}, and matches no request to its pods."
                );
                // A policy with a target applies at a waypoint, which does see the Service's port.
                self.findings
                    .mistake(Rule::MeshPolicy, policy.object, &field)
                    .unless(has_target)
                    .explains(&id)
                    .because(explanation)
                    .suggest("Use the Service's targetPort.");
            }
        }
    }

    fn check_autoscaler(&mut self, autoscaler: Autoscaler) {
        let Autoscaler { object, spec } = autoscaler;
        let Some(workload) = self.manifests.scale_target(object) else {
            let is_built_in = matches!(
                spec.scale_target_ref.kind.as_str(),
                "Deployment" | "StatefulSet"
            );
            self.findings
                .mistake(Rule::Autoscaler, object, "spec.scaleTargetRef.name")
                .unless(!is_built_in)
                .because("The target is not a workload of the input.")
                .suggest("Correct its kind and name.");
            return;
        };

        if self
            .manifests
            .autoscaler_of(&workload)
            .is_none_or(|first| first.object != object)
        {
            self.findings
                .mistake(Rule::Autoscaler, object, "spec.scaleTargetRef.name")
                .because("Another autoscaler has the same target, so neither scales it.")
                .suggest("Put all metrics into one autoscaler.");
        }

        if spec
            .metrics
            .iter()
            .flatten()
            .any(|metric| !metric.type_.ends_with("Resource"))
        {
            self.findings
                .assumption(object, "spec.metrics")
                .because("Only CPU and memory metrics are simulated.")
                .suggest("Test the others on a cluster.");
        } else if self.scenario.application(&workload.id).cpu == Millis::ZERO {
            self.findings
                .assumption(object, "spec.metrics")
                .because(
                    "Requests are assumed to take no CPU, so the autoscaler adds no pods for them.",
                )
                .suggest("Set the application's cpu and the load in the scenario.");
        }

        if let Some(&written) = self.manifests.written_replicas.get(&workload.id) {
            let minimum = self.manifests.min_replicas(&workload);
            self.findings
                .mistake(Rule::Autoscaler, workload.object, "spec.replicas")
                .unless(written >= minimum)
                .because(format!("Each apply scales the workload to {written}, although its autoscaler keeps it at {minimum} or more."))
                .suggest("Remove spec.replicas from the manifest.");
        }
    }

    fn list_unknown_peers(&mut self, policy: NetworkPolicy) {
        let mut ingress = policy.spec.ingress.iter().flatten();
        if ingress.any(|rule| !is_empty(&rule.from)) {
            self.findings
                .assumption(policy.object, "spec.ingress[*].from")
                .because("The load and the gateway are assumed to be among the allowed peers.")
                .suggest(
                    "Add the clients to the input, and set their dependencies in the scenario.",
                );
        }

        let mut egress = policy.spec.egress.iter().flatten();
        let allows_all = egress.any(|rule| is_empty(&rule.to) && is_empty(&rule.ports));
        if policy.isolates(Direction::Egress) && !allows_all {
            self.findings
                .assumption(policy.object, "spec.policyTypes")
                .because("Egress is checked only for DNS and for the known calls and dependencies.")
                .suggest("Set the dependencies of the selected workloads in the scenario.");
        }
    }
}

/// Returns the field and the number of each port in an AuthorizationPolicy.
fn authorized_ports(spec: &AuthorizationPolicySpec) -> Vec<(String, u16)> {
    let mut ports = Vec::new();
    for (rule_index, rule) in spec.rules.iter().enumerate() {
        for (index, to) in rule.to.iter().enumerate() {
            let field = format!("spec.rules[{rule_index}].to[{index}].operation.ports");
            for port in to.operation.iter().flat_map(|operation| &operation.ports) {
                ports.extend(port.parse().map(|number| (field.clone(), number)));
            }
        }
    }
    ports
}
