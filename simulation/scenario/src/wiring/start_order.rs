//! Checks that no pod waits for something that comes only after it.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::meta;

use super::Checker;
use crate::finding::{StaticFindings, describe};
use crate::inference::dependencies;
use crate::manifests::Container;
use crate::{Millis, Rule, Workload, config, sleep_time};

/// The programs with which an init container waits until a Service has a ready pod.
const CLIENT_PROGRAMS: [&str; 3] = ["nc", "curl", "wget"];
/// A container that sleeps for this long is meant to keep running.
const ENDLESS_SLEEP: Millis = Millis::from_secs(3600);

/// The step of a first installation in which Helm or Argo CD creates an object.
#[derive(PartialEq, PartialOrd)]
struct Step {
    phase: Phase,
    weight: i64,
}

#[derive(PartialEq, PartialOrd)]
enum Phase {
    PreInstall,
    Install,
    Later,
}

impl Step {
    fn of(object: &Value) -> Step {
        let annotation =
            |argo_cd, helm| meta::annotation(object, argo_cd).or(meta::annotation(object, helm));
        let phase = match annotation("argocd.argoproj.io/hook", "helm.sh/hook") {
            Some(hooks) if hooks.contains("pre-install") || hooks.contains("PreSync") => {
                Phase::PreInstall
            }
            None | Some("Sync") => Phase::Install,
            Some(_) => Phase::Later,
        };
        let weight = match phase {
            Phase::PreInstall => annotation("argocd.argoproj.io/sync-wave", "helm.sh/hook-weight"),
            Phase::Install => meta::annotation(object, "argocd.argoproj.io/sync-wave"),
            Phase::Later => None,
        };
        Step {
            phase,
            weight: weight.and_then(|text| text.parse().ok()).unwrap_or(0),
        }
    }
}

impl Checker<'_> {
    pub(super) fn check_start_order(&mut self, workload: &Workload) {
        self.check_init_containers(workload);
        self.check_endless_init_containers(workload);
        if meta::kind(workload.object) == "Job" && self.manifests.snapshot_of.is_none() {
            self.check_hook(workload);
        }
    }

    fn check_endless_init_containers(&mut self, workload: &Workload) {
        for container in workload.containers() {
            if container.is_init
                && container.spec.restart_policy.is_none()
                && sleep_time(container.arguments()) >= ENDLESS_SLEEP
            {
                let field = container.field("restartPolicy");
                self.findings
                    .mistake(Rule::StartOrder, workload.object, &field)
                    .explains(&workload.id)
                    .because("The init container sleeps for an hour or more, and no other container starts before it exits.")
                    .suggest("Set it to Always if the container is a sidecar.");
            }
        }
    }

    /// An installation waits for the Jobs of one step before it starts the next.
    fn check_hook(&mut self, job: &Workload) {
        let manifests = self.manifests;
        let mut require = |field: &str, object: Option<&Value>| {
            if let Some(object) = object.filter(|object| Step::of(object) > Step::of(job.object)) {
                let name = describe(object);
                self.findings
                    .mistake(Rule::StartOrder, job.object, field)
                    .refers_to(meta::name(object))
                    .because(format!("The Job needs {name}, which a first installation creates only after this hook or sync wave."))
                    .suggest("Run the Job later, or make that object an earlier hook.");
            }
        };

        for reference in config::references(job) {
            if !reference.is_optional {
                let object = manifests.config(reference.kind, job.namespace(), reference.name);
                require(&reference.name_field(), object);
            }
        }

        let account = job.pod_spec().service_account_name.as_deref();
        let account = manifests.id_in(job.namespace(), account.unwrap_or_default());
        require(
            &job.pod_field("serviceAccountName"),
            manifests.input_object("ServiceAccount", &account),
        );

        // The simulation does not call the Services of a Job, so it makes no assumption about their addresses.
        let mut ignored = StaticFindings::default();
        for dependency in dependencies::find(manifests, job, &self.shared_config, &mut ignored) {
            if let Ok(target) = manifests.target(&dependency) {
                require(
                    "metadata.annotations",
                    manifests.object("Service", &target.service),
                );
            }
        }
    }

    fn check_init_containers(&mut self, workload: &Workload) {
        for container in workload.containers().filter(|container| container.is_init) {
            if self.waits_for_itself(workload, &container) {
                self.findings
                    .mistake(Rule::StartOrder, workload.object, &container.path)
                    .because("The init container waits for a Service that has no ready pod until this pod has started.")
                    .suggest("Remove the wait, and retry in the application.");
            } else {
                self.findings
                    .assumption(workload.object, &workload.pod_field("initContainers"))
                    .because("The init containers are assumed to succeed, whatever they wait for.")
                    .suggest("Check that they do not depend on these pods.");
            }
        }
    }

    fn waits_for_itself(&self, workload: &Workload, container: &Container) -> bool {
        let mut reached = BTreeSet::new();
        let mut pending = self.awaited_workloads(workload, container);
        while let Some(next) = pending.pop() {
            if reached.insert(next.id.clone()) {
                for container in next.containers().filter(|container| container.is_init) {
                    pending.extend(self.awaited_workloads(&next, &container));
                }
            }
        }
        reached.contains(&workload.id)
    }

    /// Returns the workloads that are alone behind a Service in the condition of an init container's loop.
    fn awaited_workloads(&self, owner: &Workload, container: &Container) -> Vec<Workload<'_>> {
        let is_separator =
            |character: char| character.is_whitespace() || ";\"'".contains(character);
        let hosts = container
            .arguments()
            .flat_map(|argument| argument.split(is_separator))
            // A script with branches may exempt the first pod.
            .take_while(|word| !["do", "if", "case", "exit"].contains(word))
            .skip_while(|word| !["until", "while"].contains(word))
            .skip_while(|word| !CLIENT_PROGRAMS.contains(word))
            .skip(1)
            .filter_map(|word| word.rsplit("://").next()?.split([':', '/']).next());
        hosts
            .map(|host| self.manifests.id_of_host(host, owner.namespace()))
            .map(|service| self.manifests.workloads_behind(&service))
            .filter(|workloads| workloads.len() == 1)
            .flatten()
            .collect()
    }
}
