//! A pod worker. The agent's lifecycle logic decides, and a simulated container runtime carries out the actions.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, LocalBoxFuture};
use k8s_openapi::api::core::v1::{LifecycleHandler, Pod, PodCondition};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use trireme_client::now;
use trireme_model::ambient::{self, PROXY_CONTAINER};
use trireme_node::StatusWriter;
use trireme_node_lifecycle::{
    Action, ContainerClass, ImageOutcome, Instance, PodRuntime, ProbeOutcome, Report, SandboxState,
    containers, decide,
};

use super::network::Sandbox;
use super::node::{self, Node};
use super::{application, sidecar};
use crate::scenarios::driver::LOAD_LABEL;

/// The time of an operation of the container runtime. Images are already on the node.
const RUNTIME_LATENCY: Duration = Duration::from_millis(30);
const AGENT_DOWNTIME: Duration = Duration::from_millis(500);
const MAX_SLEEP: Duration = Duration::from_secs(3600);

/// The signals of a running container.
#[derive(Clone, Default)]
struct Process {
    terminate: CancellationToken,
    kill: CancellationToken,
}

struct Worker {
    sandbox: Rc<Sandbox>,
    workload: String,
    runtime: PodRuntime,
    status: StatusWriter,
    processes: BTreeMap<String, Process>,
    /// The actions in progress. They end with the agent.
    tasks: JoinSet<Option<Report>>,
    /// The containers, which outlive the agent.
    containers: JoinSet<Report>,
    /// In ambient mode, the node proxy's thread for this pod.
    node_proxy: Option<AbortOnDropHandle<()>>,
}

/// Runs a program whose tasks all end with it.
async fn as_process(program: LocalBoxFuture<'static, ()>) {
    LocalSet::new().run_until(program).await;
}

pub async fn run(node: Rc<Node>, workload: String, mut versions: watch::Receiver<Arc<Pod>>) {
    let sandbox = Sandbox::new(node.clone(), versions.clone());
    let mut worker = Worker {
        runtime: PodRuntime::new(
            &crate::sim::lookup(&node::host(&node.name)).to_string(),
            now(),
        ),
        status: StatusWriter::start(node.client.clone(), &sandbox.pod()),
        sandbox,
        workload,
        processes: BTreeMap::new(),
        tasks: JoinSet::new(),
        containers: JoinSet::new(),
        node_proxy: None,
    };
    let mut restarts = node.agent_restarts.subscribe();
    worker.adopt_after_reboot();
    while let Some(pause) = worker.sync() {
        tokio::select! {
            biased;
            Some(report) = worker.tasks.join_next() => worker.observe(report.ok().flatten()),
            Some(report) = worker.containers.join_next() => worker.observe(report.ok()),
            Ok(()) = restarts.changed() => worker.restart().await,
            changed = versions.changed(), if !worker.runtime.gone => {
                worker.status.observe(&worker.sandbox.pod());
                worker.observe(changed.err().map(|_| Report::Deleted));
            }
            () = sleep(pause) => {}
        }
    }
}

async fn mount_volumes(sandbox: Rc<Sandbox>) -> Option<Report> {
    loop {
        sleep(RUNTIME_LATENCY).await;
        let (pod, mirror) = (sandbox.pod(), sandbox.node.world.mirror.as_ref());
        if pod.metadata.deletion_timestamp.is_some()
            || mirror.is_none_or(|it| it.borrow().model.can_mount_volumes(&serde_json::json!(pod)))
        {
            return Some(Report::VolumesReady);
        }
    }
}

/// Returns the report of a container's exit. A container without an exit code was killed.
fn exited(container: String, attempt: u32, code: Option<i32>) -> Report {
    Report::Exited {
        container,
        attempt,
        exit_code: code.unwrap_or(128 + libc::SIGKILL),
        signal: code.is_none().then_some(libc::SIGKILL),
        oom_killed: false,
        message: String::new(),
        at: now(),
    }
}

/// Returns how long a hook sleeps. Other hooks take no time.
fn hook_duration(handler: &LifecycleHandler) -> Duration {
    let words = handler
        .exec
        .iter()
        .flat_map(|it| it.command.iter().flatten())
        .flat_map(|it| it.split([' ', ';']));
    let in_command = words
        .skip_while(|it| !it.ends_with("sleep"))
        .nth(1)
        .and_then(|it| it.parse().ok());
    Duration::from_secs(
        handler
            .sleep
            .as_ref()
            .map(|it| it.seconds.unsigned_abs())
            .or(in_command)
            .unwrap_or(0),
    )
}

/// The modelled application is the first container that is not the proxy.
fn is_main(pod: &Pod, container: &str) -> bool {
    let mut names = pod
        .spec
        .iter()
        .flat_map(|it| &it.containers)
        .map(|it| &it.name);
    names
        .find(|it| *it != PROXY_CONTAINER)
        .is_some_and(|it| it == container)
}

impl Drop for Worker {
    fn drop(&mut self) {
        let mut checkpoints = self.sandbox.node.world.checkpoints.borrow_mut();
        checkpoints.extend(
            self.sandbox
                .pod()
                .metadata
                .uid
                .clone()
                .filter(|_| !self.runtime.gone)
                .map(|uid| (uid, self.runtime.clone())),
        );
    }
}

impl Worker {
    /// Continues from the pod's checkpoint, if it has one. Its containers, sandbox and mounts are gone.
    fn adopt_after_reboot(&mut self) {
        let uid = self.sandbox.pod().metadata.uid.clone().unwrap_or_default();
        let Some(checkpoint) = self
            .sandbox
            .node
            .world
            .checkpoints
            .borrow_mut()
            .remove(&uid)
        else {
            return;
        };
        self.runtime = checkpoint;
        self.runtime.adopt(|_, _| false);
        if matches!(self.runtime.sandbox, SandboxState::Ready { .. }) {
            self.observe(Some(Report::SandboxLost));
        }
        self.observe(Some(Report::VolumesLost));
        for (container, record) in self.runtime.containers.clone() {
            if let Instance::Running { attempt, .. } = record.instance {
                self.observe(Some(exited(container, attempt, None)));
            }
        }
    }

    /// Abandons the actions in progress and continues from the checkpoint. Checks invariant I6: no container is disturbed.
    async fn restart(&mut self) {
        self.tasks.shutdown().await;
        sleep(AGENT_DOWNTIME).await;
        let (pod, node) = (self.sandbox.pod(), self.sandbox.node.clone());
        let signals = |runtime: &PodRuntime| {
            decide(&pod, runtime, now())
                .actions
                .iter()
                .any(|it| matches!(it, Action::Signal { .. }))
        };
        let was_stopping = signals(&self.runtime) || self.runtime.termination.is_some();
        match serde_json::to_vec(&self.runtime).and_then(|it| serde_json::from_slice(&it)) {
            Ok(runtime) => self.runtime = runtime,
            Err(error) => node
                .world
                .record
                .violation(format_args!("a pod checkpoint is readable: {error}")),
        }
        self.runtime.adopt(|_, _| true);
        self.status = StatusWriter::start(node.client.clone(), &pod);
        if !was_stopping && signals(&self.runtime) {
            node.world
                .record
                .violation("an agent restart stops no container");
        }
    }

    fn observe(&mut self, report: Option<Report>) {
        if let Some(report) = report {
            self.runtime.observe(&self.sandbox.pod(), report, now());
        }
    }

    /// Starts all due actions. Returns the time until the next one, or `None` once the pod is removed.
    fn sync(&mut self) -> Option<Duration> {
        let (pod, now) = (self.sandbox.pod(), now());
        loop {
            let mut plan = decide(&pod, &self.runtime, now);
            let failure_end = trireme_node::pod_failure_end(&pod, now);
            if failure_end.is_some() {
                self.processes.values().for_each(|it| it.kill.cancel());
                plan.actions
                    .retain(|it| !matches!(it, Action::Start { .. }));
            }
            self.runtime.record_status(&plan.status);
            plan.actions
                .iter()
                .for_each(|it| self.runtime.begin(it, now));
            if plan.actions.is_empty() || plan.actions.contains(&Action::DeleteObject) {
                let enrolled = || PodCondition {
                    type_: ambient::CONDITION.into(),
                    status: "True".into(),
                    ..Default::default()
                };
                plan.status
                    .conditions
                    .get_or_insert_default()
                    .extend(self.node_proxy.as_ref().map(|_| enrolled()));
                self.status.report(&Arc::new(plan.status));
            }
            if plan.actions.is_empty() {
                let next = failure_end.into_iter().chain(plan.wake_at).min();
                return Some(next.map_or(MAX_SLEEP, |it| {
                    it.duration_since(now).try_into().unwrap_or_default()
                }));
            }
            for action in plan.actions {
                if action == Action::CleanUp {
                    return None;
                }
                self.execute(&pod, action);
            }
        }
    }

    fn execute(&mut self, pod: &Arc<Pod>, action: Action) {
        let mut latency = RUNTIME_LATENCY;
        let report = match action {
            Action::AllocateDevices => Report::DevicesAllocated(Default::default()),
            Action::PrepareVolumes => {
                return drop(self.tasks.spawn_local(mount_volumes(self.sandbox.clone())));
            }
            Action::RemoveVolumes => Report::VolumesRemoved,
            Action::CreateSandbox => {
                let proxy = || {
                    as_process(
                        sidecar::run(self.sandbox.clone(), CancellationToken::new()).boxed_local(),
                    )
                };
                self.node_proxy = sidecar::is_ambient(pod)
                    .then(|| AbortOnDropHandle::new(tokio::task::spawn_local(proxy())));
                Report::SandboxReady {
                    ip: self.sandbox.ip.to_string(),
                    second_ip: None,
                }
            }
            Action::RemoveSandbox => {
                self.node_proxy = None;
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
                latency +=
                    hook_duration(&handler).min(timeout_s.map_or(MAX_SLEEP, Duration::from_secs));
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
                let passes = match &*container {
                    PROXY_CONTAINER => self
                        .sandbox
                        .proxy
                        .borrow()
                        .upgrade()
                        .is_some_and(|it| it.shared.is_ready()),
                    name => !is_main(pod, name) || self.sandbox.is_application_listening(),
                };
                let outcome = if passes {
                    ProbeOutcome::Success
                } else {
                    ProbeOutcome::Failure("connection refused".into())
                };
                return self.observe(Some(Report::Probe {
                    container,
                    attempt,
                    kind,
                    outcome,
                }));
            }
            Action::Start {
                container, attempt, ..
            } => return self.start(pod, container, attempt),
            Action::Signal {
                container, signal, ..
            } => {
                let process = self.processes.entry(container).or_default();
                return if signal == "SIGKILL" {
                    &process.kill
                } else {
                    &process.terminate
                }
                .cancel();
            }
            Action::DeleteObject => {
                let (flushed, client, pod) = (
                    self.status.flushed(),
                    self.sandbox.node.client.clone(),
                    pod.clone(),
                );
                self.tasks.spawn_local(
                    flushed.then(async move |()| trireme_node::delete_object(&client, &pod).await),
                );
                return;
            }
            // The other actions change only the lifecycle's own state, or need what is not simulated.
            _ => return,
        };
        self.tasks
            .spawn_local(sleep(latency).map(|()| Some(report)));
    }

    fn start(&mut self, pod: &Pod, container: String, attempt: u32) {
        let (process, sandbox) = (Process::default(), self.sandbox.clone());
        self.processes.insert(container.clone(), process.clone());
        let class = containers(pod)
            .iter()
            .find(|it| it.container.name == container)
            .map(|it| it.class);
        let is_batch = pod
            .spec
            .as_ref()
            .is_some_and(|it| it.restart_policy.as_deref() != Some("Always"));
        let load = pod
            .metadata
            .labels
            .as_ref()
            .and_then(|it| it.get(LOAD_LABEL)?.parse().ok());
        let registration =
            is_main(pod, &container).then(|| sandbox.node.world.running.add(&sandbox.node, pod));
        let (task, terminate) = (
            registration.as_ref().and_then(|it| it.task),
            process.terminate.clone(),
        );
        let program = match load {
            _ if let Some(task) = task => process
                .terminate
                .run_until_cancelled_owned(sleep(Duration::from_secs(task.seconds.unsigned_abs())))
                .map(drop)
                .boxed_local(),
            _ if container == PROXY_CONTAINER => {
                sidecar::run(sandbox, process.terminate).boxed_local()
            }
            Some(index) => application::generate_load(sandbox, index)
                .map(drop)
                .boxed_local(),
            _ if class == Some(ContainerClass::Init)
                || is_batch && class != Some(ContainerClass::Sidecar) =>
            {
                sleep(RUNTIME_LATENCY).boxed_local()
            }
            _ if registration.is_some() => {
                application::serve(sandbox, self.workload.clone(), process.terminate).boxed_local()
            }
            _ => process.terminate.cancelled_owned().boxed_local(),
        };
        self.observe(Some(Report::Started {
            container: container.clone(),
            attempt,
            id: format!("{container}-{attempt}"),
            at: now(),
        }));
        self.containers.spawn_local(async move {
            let ended = process.kill.run_until_cancelled(as_process(program)).await;
            let code = ended.and_then(|()| match task {
                None => Some(0),
                Some(_) if terminate.is_cancelled() => None,
                Some(_) => registration?.complete(),
            });
            exited(container, attempt, code)
        });
    }
}
