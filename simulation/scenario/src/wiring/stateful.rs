//! Checks that a workload keeps its data, and that the members of a StatefulSet can find each other.

use serde_json::Value;
use trireme_model::meta;

use super::Checker;
use crate::inference::{DATABASE_IMAGES, has_image, may_drop_connections};
use crate::json::{items, text};
use crate::manifests::Container;
use crate::{Check, ProbeHandling, Rule, Workload, config};

/// The kinds of volumes whose content ends with the pod.
const EPHEMERAL_VOLUMES: [&str; 6] = [
    "emptyDir",
    "ephemeral",
    "configMap",
    "secret",
    "projected",
    "downwardAPI",
];

impl Checker<'_> {
    pub(super) fn check_state(&mut self, workload: &Workload) {
        let application = self.scenario.application(&workload.id);
        let main = workload.container(&application.container);
        let is_store = !workload.is_batch() && may_drop_connections(workload, &application);
        if is_store && !application.single_writer && self.scenario.has_check(Check::ZeroDowntime) {
            self.findings.assumption(workload.object, "expectations", "The workload is a database, so its requests and those of its callers may fail during drains and rollouts.", "To require more, expect a successRate in the scenario.");
        }
        if is_store && (application.quorum > 0 || has_image(&main, &DATABASE_IMAGES)) {
            self.check_persistence(workload, &main);
        }
        if !workload.is_stateful_set() {
            return;
        }

        let service = self.check_peer_service(workload);
        if application.quorum > 1 && main.spec["readinessProbe"].is_object() {
            let needs_quorum = application.probes == ProbeHandling::Full || probes_quorum(&main);
            self.check_quorum_start(workload, service.as_deref(), needs_quorum);
        }
    }

    fn check_persistence(&mut self, workload: &Workload, main: &Container) {
        let volumes = items(&workload.pod_spec()["volumes"])
            .iter()
            .filter(|volume| {
                EPHEMERAL_VOLUMES
                    .iter()
                    .all(|kind| volume.get(kind).is_none())
            });
        let templates = items(&workload.object["spec"]["volumeClaimTemplates"])
            .iter()
            .map(|template| &template["metadata"]);
        let persistent: Vec<&Value> = volumes
            .chain(templates)
            .map(|volume| &volume["name"])
            .collect();

        let is_mounted = workload
            .containers()
            .flat_map(|container| {
                items(&container.spec["volumeMounts"])
                    .iter()
                    .chain(items(&container.spec["volumeDevices"]))
            })
            .any(|mount| persistent.contains(&&mount["name"]));
        if !is_mounted {
            // A store without any volume can be a cache.
            self.findings.mistake(
                Rule::UnmountedVolume,
                workload.object,
                &main.field("volumeMounts"),
                "No persistent volume is mounted, so each drain or rollout erases a pod's data.",
                "Mount a PersistentVolumeClaim at the data directory, unless the data is disposable.",
            ).unless(persistent.is_empty());
        }
    }

    /// Returns the ID of the Service that gives the pods their DNS names, if it is in the input.
    fn check_peer_service(&mut self, set: &Workload) -> Option<String> {
        let id = self
            .manifests
            .id_in(set.namespace(), text(&set.object["spec"]["serviceName"]));
        let service = self.manifests.object("Service", &id);
        if service.is_some_and(|service| set.is_behind(service)) {
            return Some(id);
        }

        let first_pod = format!("{}-0.", meta::name(set.object));
        let uses_names = config::settings(self.manifests, set)
            .iter()
            .any(|setting| setting.value.contains(&first_pod));
        let has_headless_service = self
            .manifests
            .services_of(set)
            .iter()
            .any(|service| service["spec"]["clusterIP"] == "None");
        if uses_names || has_headless_service {
            self.findings.mistake(
                Rule::Unreachable,
                set.object,
                "spec.serviceName",
                "No Service of this name selects the pods, so their own DNS names do not resolve.",
                "Set it to the name of a headless Service that selects the pods.",
            ).unless(!uses_names);
        }
        None
    }

    fn check_quorum_start(&mut self, set: &Workload, service: Option<&str>, needs_quorum: bool) {
        if let Some(service) = service.and_then(|id| self.manifests.object("Service", id))
            && service["spec"]["clusterIP"] == "None"
            && service["spec"]["publishNotReadyAddresses"] != true
        {
            self.findings.mistake(
                Rule::StartOrder,
                service,
                "spec.publishNotReadyAddresses",
                "Only ready members have DNS names. If their readiness needs a quorum, they never find each other.",
                "Set it to true, and give the clients another Service.",
            ).unless(!needs_quorum);
        }
        if set.object["spec"]["podManagementPolicy"] != "Parallel" {
            self.findings.mistake(
                Rule::StartOrder,
                set.object,
                "spec.podManagementPolicy",
                "The second member starts when the first is ready. If readiness needs a quorum, that never happens.",
                "Use Parallel.",
            ).unless(!needs_quorum);
        }
    }
}

/// Returns true if the readiness probe is a health check of etcd, Consul or ZooKeeper that fails without a leader.
fn probes_quorum(container: &Container) -> bool {
    let probe = &container.spec["readinessProbe"];
    let command: Vec<&str> = items(&probe["exec"]["command"]).iter().map(text).collect();
    let command = command.join(" ");
    has_image(container, &["etcd"])
        && matches!(text(&probe["httpGet"]["path"]), "/health" | "/readyz")
        || ["endpoint health", "/v1/status/leader", "zkServer.sh status"]
            .iter()
            .any(|check| command.contains(check))
}
