//! The simulated machine below the agent's real dispatcher and pod workers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, pending, ready};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use send_wrapper::SendWrapper;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_agent::portable::{
    self, Addresses, ContainerState, NodeBackend, PodBackend, PodEvent, PodState, RecoveredPod,
};
use trireme_client::now;
use trireme_model::ambient;
use trireme_node_lifecycle::{Action, ImageOutcome, Outcome, PodRuntime, Report, SandboxState};

use super::container::{self, Container, RUNTIME_LATENCY};
use super::network::Sandbox;
use super::node::Node;
use super::topology::node_host;
use super::{enrollment, first_status, probe, sidecar, unused};
use crate::scenarios::job::Suite;

/// A pod's files on its node. They survive a power loss.
#[derive(Default)]
pub struct Checkpoint {
    pod: Pod,
    runtime: Option<PodRuntime>,
}

/// The checkpoints of a node's pods by UID.
pub type Checkpoints = Rc<RefCell<BTreeMap<String, Checkpoint>>>;

/// The pods of a node by UID. They survive an agent restart, but not a power loss.
type Pods = Rc<RefCell<BTreeMap<String, Rc<Resources>>>>;

struct Resources {
    uid: String,
    sandbox: Rc<Sandbox>,
    has_sandbox: Cell<bool>,
    containers: RefCell<BTreeMap<(String, u32), Container>>,
    /// In ambient mode, the node proxy's thread for this pod.
    node_proxy: RefCell<Option<AbortOnDropHandle<()>>>,
}

/// The agent requires `Send`, but the simulation has only one thread.
#[derive(Clone)]
pub struct SimulatedNode {
    node: SendWrapper<Rc<Node>>,
    pods: SendWrapper<Pods>,
    checkpoints: SendWrapper<Checkpoints>,
}

struct SimulatedPod {
    host: SimulatedNode,
    resources: SendWrapper<Rc<Resources>>,
    /// Present while the [first status](first_status) is withheld.
    status_deadline: Option<Timestamp>,
}

impl SimulatedNode {
    pub fn new(node: Rc<Node>, checkpoints: Checkpoints) -> SimulatedNode {
        SimulatedNode {
            node: SendWrapper::new(node),
            pods: SendWrapper::new(Pods::default()),
            checkpoints: SendWrapper::new(checkpoints),
        }
    }

    fn require(&self, holds: bool, property: &str) {
        if !holds {
            let Node { world, name, .. } = &**self.node;
            world
                .record
                .violation(format_args!("{property}: node {name}"));
        }
    }

    fn load(&self, uid: &str, checkpoint: &Checkpoint) -> Option<RecoveredPod> {
        let runtime = serde_json::to_vec(checkpoint.runtime.as_ref()?)
            .and_then(|json| serde_json::from_slice(&json));
        self.require(runtime.is_ok(), "a pod checkpoint is readable");
        let mut containers = BTreeMap::new();
        if let Some(pod) = self.pods.borrow().get(uid) {
            for (key, container) in &*pod.containers.borrow() {
                containers.insert(key.clone(), container.state.borrow().clone());
            }
        }
        Some(RecoveredPod {
            pod: checkpoint.pod.clone(),
            runtime: runtime.ok()?,
            containers,
        })
    }
}

impl NodeBackend for SimulatedNode {
    fn addresses(&self) -> Addresses {
        crate::sim::lookup(&node_host(&self.node.name)).into()
    }

    fn check_security(&self, _: &Pod) -> Result<(), Outcome> {
        Ok(())
    }

    fn recover(&mut self) -> Vec<RecoveredPod> {
        self.checkpoints
            .borrow()
            .iter()
            .filter_map(|(uid, checkpoint)| self.load(uid, checkpoint))
            .collect()
    }

    fn remove_orphans(&mut self) -> BoxFuture<'_, ()> {
        let mut checkpoints = self.checkpoints.borrow_mut();
        checkpoints.retain(|_, checkpoint| checkpoint.runtime.is_some());

        let mut pods = self.pods.borrow_mut();
        for (_, orphan) in pods.extract_if(.., |uid, _| !checkpoints.contains_key(uid)) {
            let is_running = orphan.has_live_containers();
            self.require(!is_running, "a running pod has a checkpoint");
        }
        ready(()).boxed()
    }

    fn remove_orphaned_volumes(&mut self) -> BoxFuture<'static, ()> {
        // Simulated volumes have no state on the node.
        ready(()).boxed()
    }

    fn open(&mut self, pod: &Arc<Pod>) -> Box<dyn PodBackend> {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let mut pods = self.pods.borrow_mut();
        let resources = pods.entry(uid.clone()).or_insert_with(|| {
            Rc::new(Resources {
                uid,
                sandbox: Sandbox::new(Rc::clone(&self.node), pod.clone()),
                has_sandbox: Cell::new(false),
                containers: RefCell::default(),
                node_proxy: RefCell::default(),
            })
        });
        Box::new(SimulatedPod {
            host: self.clone(),
            resources: SendWrapper::new(resources.clone()),
            status_deadline: first_status::deadline(&resources.sandbox),
        })
    }
}

impl PodBackend for SimulatedPod {
    fn save_pod(&mut self, pod: &Pod) -> io::Result<()> {
        let uid = self.resources.uid.clone();
        let mut checkpoints = self.host.checkpoints.borrow_mut();
        checkpoints.entry(uid).or_default().pod = pod.clone();
        Ok(())
    }

    fn save_runtime(&mut self, runtime: &PodRuntime) -> io::Result<()> {
        if self.host.node.world.job.suite == Some(Suite::Application) {
            let lacks_resources = runtime
                .outcome
                .as_ref()
                .is_some_and(|outcome| outcome.reason.starts_with("OutOf"));
            self.host
                .require(!lacks_resources, "no node is overcommitted");
        }
        let uid = self.resources.uid.clone();
        let mut checkpoints = self.host.checkpoints.borrow_mut();
        checkpoints.entry(uid).or_default().runtime = Some(runtime.clone());
        Ok(())
    }

    fn execute(&mut self, state: &mut PodState, action: Action) {
        let resources = &**self.resources;
        let mut latency = RUNTIME_LATENCY;
        let report = match action {
            Action::AllocateDevices => Report::DevicesAllocated(Default::default()),
            Action::PrepareVolumes => {
                return state.spawn(SendWrapper::new(mount_volumes(resources.sandbox.clone())));
            }
            Action::RemoveVolumes => Report::VolumesRemoved,
            Action::CreateSandbox => {
                resources.set_sandbox(true);
                Report::SandboxReady {
                    ip: resources.sandbox.ip.to_string(),
                    second_ip: None,
                }
            }
            Action::RemoveSandbox => {
                self.host.require(
                    !resources.has_live_containers(),
                    "a sandbox outlives its containers",
                );
                resources.set_sandbox(false);
                Report::SandboxRemoved
            }
            Action::EnsureImage {
                container, image, ..
            } => {
                let outcome = ImageOutcome::Present {
                    reference: image.clone(),
                    id: image.clone(),
                };
                Report::Image {
                    container,
                    image,
                    outcome,
                }
            }
            Action::Hook {
                container,
                attempt,
                kind,
                handler,
                timeout_s,
            } => {
                latency += probe::hook_duration(kind, &handler)
                    .min(timeout_s.map_or(Duration::MAX, Duration::from_secs));
                Report::HookDone {
                    container,
                    attempt,
                    kind,
                    error: None,
                }
            }
            Action::Probe {
                container,
                attempt,
                kind,
            } => {
                let sandbox = resources.sandbox.clone();
                return state.spawn(SendWrapper::new(async move {
                    let outcome = probe::run(sandbox, &container, kind).await;
                    [Report::Probe {
                        container,
                        attempt,
                        kind,
                        outcome,
                    }]
                }));
            }
            Action::Start {
                container, attempt, ..
            } => return self.start(state, container, attempt),
            Action::Signal {
                container,
                attempt,
                signal,
                ..
            } => return self.signal(state, container, attempt, &signal),
            // The other actions change only the lifecycle's own state, or need what is not simulated.
            _ => return,
        };
        state.spawn(sleep(latency).map(|()| [report]));
    }

    fn adopt<'a>(&'a mut self, state: &'a PodState, _: bool) -> BoxFuture<'a, bool> {
        let was_ready = matches!(state.runtime.sandbox, SandboxState::Ready { .. });
        ready(was_ready && self.resources.has_sandbox.get()).boxed()
    }

    fn wait_for_start(
        &self,
        container: &str,
        attempt: u32,
    ) -> BoxFuture<'static, Option<ContainerState>> {
        self.resources.wait_for(container, attempt, |state| {
            *state != ContainerState::Creating
        })
    }

    fn wait_for_exit(
        &self,
        _: &PodState,
        container: &str,
        attempt: u32,
    ) -> BoxFuture<'static, Report> {
        let exited = self.resources.wait_for(container, attempt, |state| {
            matches!(state, ContainerState::Exited(_))
        });
        let container = container.to_owned();
        Box::pin(async move {
            let Some(ContainerState::Exited(exit)) = exited.await else {
                // Removing a container before its exit is already a violation.
                return pending().await;
            };
            Report::Exited {
                container,
                attempt,
                exit_code: exit.exit_code,
                signal: exit.signal,
                oom_killed: exit.oom_killed,
                message: String::new(),
                at: exit.finished_at,
            }
        })
    }

    fn remove_container(&mut self, container: &str, attempt: u32) {
        let key = (container.to_owned(), attempt);
        let removed = self.resources.containers.borrow_mut().remove(&key);
        self.host.require(
            removed.is_none_or(|container| !container.is_live()),
            "the agent removes no running container",
        );
    }

    fn notify(&mut self, state: &mut PodState, event: PodEvent<'_>) {
        if let PodEvent::Updated { .. } = event {
            self.resources.sandbox.pod.replace(state.pod.clone());
            if portable::pod_failure_end(&state.pod, now()).is_some() {
                for container in self.resources.containers.borrow().values() {
                    container.kill.cancel();
                }
            }
        }
    }

    fn sync(&mut self, state: &mut PodState, status: &mut PodStatus) -> Option<Timestamp> {
        let world = &self.host.node.world;
        if world.job.suite.is_none() {
            unused::trim_status(status);
        }
        if self.resources.node_proxy.borrow().is_some() {
            let conditions = status.conditions.get_or_insert_default();
            conditions.push(PodCondition {
                type_: ambient::CONDITION.into(),
                status: "True".into(),
                ..Default::default()
            });
            // The ambient mesh needs the address of a pod before the pod can send requests.
            self.status_deadline = None;
        }

        self.status_deadline.take_if(|deadline| {
            *deadline <= now() || first_status::matters(&self.resources.sandbox, &state.uid, status)
        });
        self.status_deadline
    }

    fn reports_status(&self) -> bool {
        self.status_deadline.is_none()
    }

    fn clean_up(&mut self) -> BoxFuture<'_, ()> {
        let resources = &**self.resources;
        self.host.require(
            resources.containers.borrow().is_empty(),
            "a removed pod leaves no container",
        );
        self.host.require(
            !resources.has_sandbox.get(),
            "a removed pod leaves no sandbox",
        );
        self.host.pods.borrow_mut().remove(&resources.uid);
        self.host.checkpoints.borrow_mut().remove(&resources.uid);
        ready(()).boxed()
    }
}

impl SimulatedPod {
    fn start(&self, state: &mut PodState, container: String, attempt: u32) {
        let mut all = self.resources.containers.borrow_mut();
        let is_running = all
            .iter()
            .any(|(key, other)| key.0 == container && other.is_live());
        self.host
            .require(!is_running, "a container never runs twice");
        self.host.require(
            self.resources.has_sandbox.get(),
            "a container starts in a sandbox",
        );
        all.insert(
            (container.clone(), attempt),
            Container::start(self.resources.sandbox.clone(), container.clone()),
        );
        drop(all);
        state.spawn(self.wait_for_start(&container, attempt).map(move |_| {
            [Report::Started {
                id: format!("{container}-{attempt}"),
                container,
                attempt,
                at: now(),
            }]
        }));
    }

    fn signal(&self, state: &PodState, container: String, attempt: u32, signal: &str) {
        // In Trireme's own suites, no liveness probe or hook fails, so only a terminating pod gets signals (I6).
        let is_expected =
            self.host.node.world.job.suite.is_none() || state.runtime.termination.is_some();
        self.host
            .require(is_expected, "an agent restart stops no container");
        let containers = self.resources.containers.borrow();
        match containers.get(&(container, attempt)) {
            Some(container) if signal == "SIGKILL" => container.kill.cancel(),
            Some(container) => container.terminate.cancel(),
            None => {}
        }
    }
}

impl Resources {
    fn has_live_containers(&self) -> bool {
        self.containers.borrow().values().any(Container::is_live)
    }

    fn set_sandbox(&self, exists: bool) {
        self.has_sandbox.set(exists);
        let proxy = || {
            container::spawn_process(sidecar::run(self.sandbox.clone(), CancellationToken::new()))
        };
        self.node_proxy
            .replace((exists && enrollment::is_ambient(&self.sandbox.pod())).then(proxy));
    }

    fn wait_for(
        &self,
        container: &str,
        attempt: u32,
        condition: fn(&ContainerState) -> bool,
    ) -> BoxFuture<'static, Option<ContainerState>> {
        let containers = self.containers.borrow();
        let found = containers.get(&(container.to_owned(), attempt));
        let state = found.map(|container| container.state.clone());
        Box::pin(async move { Some(state?.wait_for(condition).await.ok()?.clone()) })
    }
}

async fn mount_volumes(sandbox: Rc<Sandbox>) -> Option<Report> {
    loop {
        sleep(RUNTIME_LATENCY).await;
        let pod = sandbox.pod();
        let world = &sandbox.node.world;
        let can_mount = match &world.mirror {
            Some(mirror) => mirror
                .borrow()
                .model
                .can_mount_volumes(&serde_json::json!(pod)),
            None => world
                .disks
                .are_attached(&pod, sandbox.node.object.borrow().as_deref()),
        };
        if can_mount || pod.metadata.deletion_timestamp.is_some() {
            return Some(Report::VolumesReady);
        }
    }
}
