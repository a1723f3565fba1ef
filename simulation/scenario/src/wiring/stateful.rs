//! Checks that a workload keeps its data, and that the members of a StatefulSet can find each other.

use k8s_openapi::api::core::v1::{Probe, Volume};
use trireme_model::meta;

use super::Checker;
use crate::inference::{DATABASE_IMAGES, contains_any, has_image, may_drop_connections};
use crate::manifests::{Container, Service, command_of};
use crate::{Check, ProbeHandling, Rule, Workload, config};

/// Parts of the commands of etcd, Consul and ZooKeeper that fail without a leader.
const QUORUM_CHECKS: [&str; 3] = ["endpoint health", "/v1/status/leader", "zkServer.sh status"];

impl<'a> Checker<'a> {
    pub(super) fn check_state(&mut self, workload: &Workload) {
        let application = self.scenario.application(&workload.id);
        let main = workload.container(&application.container);
        let is_store = !workload.is_batch() && may_drop_connections(workload, &application);
        if is_store && !application.single_writer && self.scenario.has_check(Check::ZeroDowntime) {
            self.findings
                .assumption(workload.object, "expectations")
                .because("The workload is a database, so its requests and those of its callers may fail during drains and rollouts.")
                .suggest("To require more, expect a successRate in the scenario.");
        }
        if is_store && (application.quorum > 0 || has_image(&main, &DATABASE_IMAGES)) {
            self.check_persistence(workload, &main);
        }
        let Some(spec) = workload.stateful_set() else {
            return;
        };

        let service_name = spec.service_name.as_deref().unwrap_or_default();
        let service = self.check_peer_service(workload, service_name);
        if application.quorum > 1
            && let Some(probe) = &main.spec.readiness_probe
        {
            let needs_quorum =
                application.probes == ProbeHandling::Full || probes_quorum(&main, probe);
            self.check_quorum_start(workload, service, needs_quorum);
        }
    }

    fn check_persistence(&mut self, workload: &Workload, main: &Container) {
        let volumes = workload
            .volumes()
            .iter()
            .filter(|volume| !is_ephemeral(volume));
        let templates = workload.claim_templates().iter();
        let persistent: Vec<&String> = volumes
            .map(|volume| &volume.name)
            .chain(templates.flat_map(|template| &template.metadata.name))
            .collect();

        let is_mounted = workload.containers().any(|container| {
            let mounts = container.spec.volume_mounts.iter().flatten();
            let devices = container.spec.volume_devices.iter().flatten();
            mounts
                .map(|mount| &mount.name)
                .chain(devices.map(|device| &device.name))
                .any(|name| persistent.contains(&name))
        });
        if !is_mounted {
            // A store without any volume can be a cache.
            let field = main.field("volumeMounts");
            self.findings
                .mistake(Rule::UnmountedVolume, workload.object, &field)
                .unless(persistent.is_empty())
                .because("No persistent volume is mounted, so each drain or rollout erases a pod's data.")
                .suggest("Mount a PersistentVolumeClaim at the data directory, unless the data is disposable.");
        }
    }

    /// Returns the Service that gives the pods their DNS names, if it is in the input.
    fn check_peer_service(&mut self, set: &Workload, name: &str) -> Option<Service<'a>> {
        let service = self
            .manifests
            .get(&self.manifests.id_in(set.namespace(), name));
        if service.is_some_and(|service| set.is_behind(service)) {
            return service;
        }

        let first_pod = format!("{}-0.", meta::name(set.object));
        let uses_names = config::settings(self.manifests, set)
            .iter()
            .any(|setting| setting.value.contains(&first_pod));
        let has_headless_service = self
            .manifests
            .services_of(set)
            .iter()
            .any(Service::is_headless);
        if uses_names || has_headless_service {
            self.findings
                .mistake(Rule::Unreachable, set.object, "spec.serviceName")
                .unless(!uses_names)
                .because("No Service of this name selects the pods, so their own DNS names do not resolve.")
                .suggest("Set it to the name of a headless Service that selects the pods.");
        }
        None
    }

    fn check_quorum_start(&mut self, set: &Workload, service: Option<Service>, needs_quorum: bool) {
        if let Some(service) = service
            && service.is_headless()
            && !service.publishes_unready_pods()
        {
            self.findings
                .mistake(Rule::StartOrder, service.object, "spec.publishNotReadyAddresses")
                .unless(!needs_quorum)
                .because("Only ready members have DNS names. If their readiness needs a quorum, they never find each other.")
                .suggest("Set it to true, and give the clients another Service.");
        }
        if set.starts_in_order() {
            self.findings
                .mistake(Rule::StartOrder, set.object, "spec.podManagementPolicy")
                .unless(!needs_quorum)
                .because("The second member starts when the first is ready. If readiness needs a quorum, that never happens.")
                .suggest("Use Parallel.");
        }
    }
}

/// Returns true for a volume whose content ends with the pod.
fn is_ephemeral(volume: &Volume) -> bool {
    volume.empty_dir.is_some()
        || volume.ephemeral.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

/// Returns true if a probe is a health check of etcd, Consul or ZooKeeper that fails without a leader.
fn probes_quorum(container: &Container, probe: &Probe) -> bool {
    let command = Vec::from_iter(command_of(&probe.exec)).join(" ");
    let path = probe.http_get.as_ref().and_then(|get| get.path.as_deref());
    has_image(container, &["etcd"]) && matches!(path, Some("/health" | "/readyz"))
        || contains_any(&command, &QUORUM_CHECKS)
}
