//! Checks the configuration, the probes and the hooks of a pod template.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;
use trireme_model::quantity::Quantity;

use super::{Checker, list};
use crate::config::{self, Content, Reference};
use crate::manifests::{Claim, Container, is_empty};
use crate::nodes::HOSTNAME_LABEL;
use crate::{Application, FaultType, ProbeHandling, Rule, Workload, pod_spec_pointer};

/// The ConfigMaps that the cluster creates in every namespace.
const BUILT_IN_CONFIG_MAPS: [&str; 2] = ["kube-root-ca.crt", "istio-ca-root-cert"];
/// A container runtime needs more than this to start a process.
const MIN_MEMORY_BYTES: i128 = 1 << 20;

impl Checker<'_> {
    pub(super) fn check_pods(&mut self, workload: &Workload) {
        // A snapshot has no ConfigMaps and Secrets.
        if self.manifests.snapshot_of.is_none() {
            for reference in config::references(workload) {
                self.check_config(workload, &reference);
            }
        }

        let application = self.scenario.application(&workload.id);
        for container in workload.containers() {
            self.check_probe_ports(workload, &container, &application);
            self.check_pre_stop(workload, &container);
            self.check_variable_order(workload, &container);
            self.check_runtime_settings(workload, &container);
            self.check_mounts(workload, &container);
        }
        self.check_shared_ports(workload);
        self.check_dns_policy(workload, &application);
        if workload.is_batch() {
            self.check_job_sidecars(workload, &application);
        } else {
            self.list_unknown_costs(workload, &application);
            self.check_volume_handover(workload);
            self.check_placement(workload);
        }
    }

    fn check_config(&mut self, workload: &Workload, reference: &Reference) {
        let Reference { kind, name, .. } = *reference;
        if reference.is_optional || BUILT_IN_CONFIG_MAPS.contains(&name) {
            return;
        }

        let Some(content) = Content::of(self.manifests, kind, workload.namespace(), name) else {
            // Secrets are usually kept out of the repository.
            let field = reference.name_field();
            self.findings
                .mistake(Rule::MissingObject, workload.object, &field)
                .unless(kind == "Secret")
                .because(format!(
                    "The {kind} {name} is not in the input. Without it, the pods do not start."
                ))
                .suggest("Correct the name, or add the object to the input.");
            return;
        };

        for (field, key) in reference.keys() {
            if content.keys().all(|known| known != key) {
                // A controller fills an empty object.
                let is_empty = content.data.is_empty();
                self.findings
                    .mistake(Rule::MissingObject, workload.object, &field)
                    .unless(is_empty)
                    .because(format!(
                        "The {kind} {name} has no key {key}. Without it, the pods do not start."
                    ))
                    .suggest("Correct the key, or add it.");
            }
        }
    }

    fn check_probe_ports(
        &mut self,
        workload: &Workload,
        container: &Container,
        application: &Application,
    ) {
        let ports = &application.ports;
        for probe in container.probe_ports() {
            let explanation = match container.resolve_port(&probe.port) {
                None => format!("The container has no port named {}.", json!(probe.port)),
                Some(port) if ports.is_empty() || ports.contains(&port) => continue,
                Some(port) => format!(
                    "The probe uses port {port}, but {} listens on {}.",
                    workload.id,
                    list(ports)
                ),
            };
            self.findings
                .mistake(Rule::ProbePort, workload.object, &probe.field)
                .explains(&workload.id)
                .because(explanation)
                .suggest(
                    "Correct it, or declare the port in the container's ports or in the scenario.",
                );
        }
    }

    fn check_shared_ports(&mut self, workload: &Workload) {
        let mut taken = BTreeSet::new();
        for container in workload.app_containers() {
            if let Some(port) = container.ports().find(|port| taken.contains(port)) {
                let field = container.field("ports");
                self.findings
                    .mistake(Rule::ContainerSettings, workload.object, &field)
                    .unless(self.manifests.snapshot_of.is_some())
                    .because(format!(
                        "Two containers declare port {port}, but only one can listen on it."
                    ))
                    .suggest("Give each container its own port.");
            }
            taken.extend(container.ports());
        }
    }

    /// A variable can refer only to those before it.
    fn check_variable_order(&mut self, workload: &Workload, container: &Container) {
        let variables = container.spec.env.as_deref().unwrap_or_default();
        let mut undefined: BTreeSet<&str> = variables
            .iter()
            .map(|variable| variable.name.as_str())
            .collect();
        for (index, variable) in variables.iter().enumerate() {
            let value = variable
                .value
                .as_deref()
                .unwrap_or_default()
                .replace("$$", "");
            let mut references = value
                .split("$(")
                .skip(1)
                .filter_map(|rest| rest.split(')').next());
            if let Some(name) = references.find(|name| undefined.contains(name)) {
                let field = container.field(&format!("env[{index}].value"));
                self.findings
                    .mistake(Rule::ContainerSettings, workload.object, &field)
                    .unless(container.spec.env_from.is_some())
                    .because(format!(
                        "$({name}) is not expanded, because no earlier variable has that name."
                    ))
                    .suggest("Define that variable first.");
            }
            undefined.remove(variable.name.as_str());
        }
    }

    fn check_job_sidecars(&mut self, job: &Workload, application: &Application) {
        let pod_spec = job.object.pointer(pod_spec_pointer(job.object));
        let others = job
            .app_containers()
            .filter(|container| container.name() != application.container);
        for container in others {
            let is_proxy = container.image_name().contains("proxy");
            let may_be_stopped = job.pod_spec().share_process_namespace == Some(true)
                || pod_spec.is_some_and(|spec| spec.to_string().contains("quitquitquit"))
                || container
                    .arguments()
                    .any(|argument| argument.contains("kill"));
            self.findings
                .mistake(Rule::JobSidecar, job.object, &container.path)
                .unless(!is_proxy || may_be_stopped)
                .because("The Job never completes unless this container exits too.")
                .suggest("Move a sidecar to initContainers, with restartPolicy: Always.");
        }
    }

    fn check_pre_stop(&mut self, workload: &Workload, container: &Container) {
        let delay = container.pre_stop_time();
        let grace_period = workload.grace_period();
        if delay > grace_period {
            let field = workload.pod_field("terminationGracePeriodSeconds");
            self.findings
                .mistake(Rule::GracePeriod, workload.object, &field)
                .because(format!("The preStop hook sleeps for {delay}, but the container is killed after {grace_period}, with no time to shut down."))
                .suggest("Make the grace period longer than the hook and the shutdown together.");
        } else if container.has_unknown_pre_stop() {
            self.findings
                .assumption(workload.object, &container.field("lifecycle.preStop"))
                .because("The hook is assumed to wait until the pod gets no more requests.")
                .suggest("Make it sleep for a few seconds first.");
        }
    }

    /// Checks the settings with which no container starts, whatever it runs.
    fn check_runtime_settings(&mut self, workload: &Workload, container: &Container) {
        let own = container.spec.security_context.as_ref();
        let of_pod = workload.pod_spec().security_context.as_ref();
        let run_as_non_root = own
            .and_then(|context| context.run_as_non_root)
            .or_else(|| of_pod?.run_as_non_root);
        let run_as_user = own
            .and_then(|context| context.run_as_user)
            .or_else(|| of_pod?.run_as_user);
        if run_as_non_root == Some(true) && run_as_user == Some(0) {
            let field = container.field("securityContext.runAsNonRoot");
            self.findings
                .mistake(Rule::ContainerSettings, workload.object, &field)
                .because("The container does not start, because its runAsUser is 0.")
                .suggest("Use another user, or exempt this container.");
        }

        // An empty value in a chart leaves such a reference.
        let image = container.spec.image.as_deref().unwrap_or_default();
        if image.starts_with(['/', ':'])
            || image.ends_with([':', '@'])
            || image.contains("//")
            || image.contains("<nil>")
        {
            let field = container.field("image");
            self.findings
                .mistake(Rule::ContainerSettings, workload.object, &field)
                .because(format!(
                    "\"{image}\" is not a valid image reference, so the container does not start."
                ))
                .suggest("Complete its registry, name and tag.");
        }

        if let Some(limit) = container.limit("memory")
            && Quantity::parse(limit)
                .is_ok_and(|quantity| (1..MIN_MEMORY_BYTES).contains(&quantity.value()))
        {
            let field = container.field("resources.limits.memory");
            self.findings
                .mistake(Rule::ContainerSettings, workload.object, &field)
                .explains(&workload.id)
                .because(format!("No container starts within \"{limit}\"."))
                .suggest("Check the unit: m is a thousandth of a byte.");
        }
    }

    fn check_dns_policy(&mut self, workload: &Workload, application: &Application) {
        let pod_spec = workload.pod_spec();
        let uses_node_dns = match pod_spec.dns_policy.as_deref().unwrap_or_default() {
            "" | "ClusterFirst" => pod_spec.host_network == Some(true),
            policy => policy == "Default",
        };
        if uses_node_dns && application.is_client() {
            let field = workload.pod_field("dnsPolicy");
            self.findings
                .mistake(Rule::Unreachable, workload.object, &field)
                .because("The pods call Services, but use the node's DNS servers, which do not know them.")
                .suggest("Use ClusterFirst, or ClusterFirstWithHostNet with hostNetwork.");
        }
    }

    /// A simulated rollout misses this mistake whenever the new pod happens to get the node of the old one.
    fn check_volume_handover(&mut self, workload: &Workload) {
        let keeps_node = workload.pod_affinity().is_some()
            || selects_hostname(workload)
            || self.manifests.nodes().count() == 1;
        let is_disk = |claim: &Claim| self.manifests.is_network_disk(claim.spec);
        if workload.is_deployment()
            && workload.replicas() == 1
            && !stops_old_pod_first(workload)
            && !keeps_node
            && self
                .manifests
                .exclusive_claims_of(workload)
                .iter()
                .any(is_disk)
        {
            self.findings
                .mistake(Rule::StuckRollout, workload.object, "spec.strategy.type")
                .because("A rollout never finishes if the new pod gets another node, because the old pod keeps the ReadWriteOnce volume.")
                .suggest("Use Recreate, or a StatefulSet.");
        }
    }

    /// Lists the settings that the default model of an application cannot test.
    fn list_unknown_costs(&mut self, workload: &Workload, application: &Application) {
        let default = Application::default();
        let main = workload.container(&application.container);

        let lacks_cpu = main.limit("cpu").is_some() && application.cpu == default.cpu;
        let lacks_memory = main.limit("memory").is_some() && application.memory == default.memory;
        if lacks_cpu || lacks_memory {
            self.findings
                .assumption(workload.object, &main.field("resources.limits"))
                .because("The application's resource usage is unknown, so its limits are assumed to suffice.")
                .suggest("Set its cpu and memory in the scenario.");
        }

        let Some(probe) = &main.spec.liveness_probe else {
            return;
        };
        if main.spec.startup_probe.is_none() && application.startup == default.startup {
            self.findings
                .assumption(workload.object, &main.field("startupProbe"))
                .because(format!("The application is assumed to start in {}, before its liveness probe kills it.", default.startup))
                .suggest("Set its startup in the scenario, or add a startup probe.");
        }

        let timeout = main.probe_timeout("livenessProbe");
        let can_fail = application.latency >= timeout || !application.calls.is_empty();
        if probe.http_get.is_some() && application.probes == ProbeHandling::Queued && can_fail {
            self.findings
                .assumption(workload.object, &main.field("livenessProbe.httpGet.path"))
                .because("A probe of a path without load is assumed to skip the application's latency and calls.")
                .suggest("Set its probes to full or separate in the scenario.");
        }
    }

    fn check_placement(&mut self, workload: &Workload) {
        let replicas = workload.replicas();
        let has_rule = !is_empty(&workload.pod_spec().topology_spread_constraints)
            || workload.pod_anti_affinity().is_some();
        let is_drained = self
            .scenario
            .faults
            .iter()
            .any(|fault| fault.fault_type == FaultType::NodeUpgrade);
        if is_drained && replicas > 1 && self.manifests.budgets_of(workload).is_empty() {
            self.findings
                .assumption(workload.object, "PodDisruptionBudget")
                .because("No budget protects the pods, so the verdict depends on nodes being drained slowly and one at a time.")
                .suggest("Add a PodDisruptionBudget with maxUnavailable: 1.");
        }
        if self.manifests.snapshot_of.is_some() || !self.scenario.nodes.is_empty() {
            return;
        }

        if workload.needs_node_per_pod() && workload.is_deployment() {
            self.findings
                .assumption(workload.object, "nodes")
                .because("Each pod needs its own node, so drains and rollouts depend on the spare nodes of the default cluster.")
                .suggest("Describe your nodes in the scenario.");
        } else if replicas > 1 && !has_rule && !must_share_node(workload) {
            let field = workload.pod_field("affinity.podAntiAffinity");
            self.findings
                .assumption(workload.object, &field)
                .because("Only the scheduler's preference spreads the pods. On unevenly loaded nodes, they can share a node.")
                .suggest("Add an anti-affinity or topologySpreadConstraints.");
        }
    }
}

/// Returns true if the pods of a workload require each other's node, so that the simulation does not spread them.
fn must_share_node(workload: &Workload) -> bool {
    workload
        .pod_affinity()
        .into_iter()
        .flat_map(|rules| &rules.required_during_scheduling_ignored_during_execution)
        .flatten()
        .any(|term| {
            term.topology_key == HOSTNAME_LABEL && workload.matches(term.label_selector.as_ref())
        })
}

/// Returns true if the rollout of a Deployment with one replica may stop the old pod before the new one is ready.
fn stops_old_pod_first(workload: &Workload) -> bool {
    let rolling_update = workload
        .strategy()
        .and_then(|strategy| strategy.rolling_update.as_ref());
    workload.uses_recreate()
        || rolling_update.is_some_and(|update| match &update.max_unavailable {
            Some(IntOrString::Int(1..)) => true,
            Some(IntOrString::String(percent)) if percent == "100%" => true,
            _ => update.max_surge == Some(IntOrString::Int(0)),
        })
}

/// Returns true if the node selector or any term of the node affinity refers to the names of nodes.
fn selects_hostname(workload: &Workload) -> bool {
    let rules = json!([workload.pod_spec().node_selector, workload.node_affinity()]);
    rules.to_string().contains(HOSTNAME_LABEL)
}
