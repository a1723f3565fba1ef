//! A simulated container. Like a real one, it outlives the agent.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use k8s_openapi::api::core::v1::Container as Spec;
use send_wrapper::SendWrapper;
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_agent::portable::{ContainerState, Exit};
use trireme_client::now;
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_model::quantity::Quantity;
use trireme_node_lifecycle::{ContainerClass, containers, resources};
use trireme_scenario::{FaultType, SymptomKind, sleep_time};

use super::cgroup::{Cgroup, Limits};
use super::network::{Role, Sandbox};
use super::{application, load, sidecar};

/// The time of an operation of the container runtime. Images are already on the node.
pub const RUNTIME_LATENCY: Duration = Duration::from_millis(20);

pub struct Container {
    pub state: watch::Receiver<ContainerState>,
    pub terminate: CancellationToken,
    pub kill: CancellationToken,
    _process: AbortOnDropHandle<()>,
}

/// Starts a program whose tasks all end with it.
pub fn spawn_process(program: impl Future<Output = ()> + 'static) -> AbortOnDropHandle<()> {
    let process = async {
        // As a task, the program is polled when it is woken, and not whenever one of the other tasks is.
        let tasks = LocalSet::new();
        let main = tasks.spawn_local(program);
        // The panic hook has already ended the simulation if the task failed.
        let _ = tasks.run_until(main).await;
    };
    AbortOnDropHandle::new(tokio::spawn(SendWrapper::new(process.boxed_local())))
}

/// Returns the limits of a container. It can use its whole node unless it has lower ones.
fn limits(sandbox: &Sandbox, container: &Spec) -> Limits {
    let node = sandbox.node.object.borrow();
    let allocatable = node
        .as_ref()
        .and_then(|node| node.status.as_ref()?.allocatable.as_ref());
    let node_limit = |name| Quantity::parse(&allocatable?.get(name)?.0).ok();
    let own_limit = |name| resources::limit(container.resources.as_ref(), name);
    let amount = |limit: Option<Quantity>, scale: fn(&Quantity) -> i128| {
        limit
            .filter(|limit| !limit.is_zero())
            .and_then(|limit| scale(&limit).try_into().ok())
            .unwrap_or(u64::MAX)
    };
    let node_millicores = amount(node_limit("cpu"), Quantity::milli);
    Limits {
        millicores: amount(own_limit("cpu"), Quantity::milli).min(node_millicores),
        memory: amount(own_limit("memory"), Quantity::value),
        node_memory: amount(node_limit("memory"), Quantity::value),
    }
}

/// The way in which a container's program ends.
#[derive(Clone, Copy, PartialEq)]
enum End {
    Code(i32),
    Killed,
    OutOfMemory,
}

impl Container {
    pub fn start(sandbox: Rc<Sandbox>, name: String) -> Container {
        let (sender, state) = watch::channel(ContainerState::Creating);
        let terminate = CancellationToken::new();
        let kill = CancellationToken::new();
        let program = kill
            .clone()
            .run_until_cancelled_owned(run(sandbox, name, terminate.clone()));
        let _process = spawn_process(async move {
            sleep(RUNTIME_LATENCY).await;
            let started_at = now();
            sender.send_replace(ContainerState::Running { pid: 1, started_at });
            let end = program.await.flatten().unwrap_or(End::Killed);
            let code = match end {
                End::Code(code) => Some(code),
                End::Killed | End::OutOfMemory => None,
            };
            sender.send_replace(ContainerState::Exited(Exit {
                exit_code: code.unwrap_or(128 + libc::SIGKILL),
                signal: code.is_none().then_some(libc::SIGKILL),
                oom_killed: end == End::OutOfMemory,
                started_at: Some(started_at),
                finished_at: now(),
                error: None,
            }));
        });
        Container {
            state,
            terminate,
            kill,
            _process,
        }
    }

    pub fn is_live(&self) -> bool {
        !matches!(*self.state.borrow(), ContainerState::Exited(_))
    }
}

/// Runs the container's program. Returns `None` if a signal ended it.
async fn run(sandbox: Rc<Sandbox>, name: String, terminate: CancellationToken) -> Option<End> {
    let pod = sandbox.pod();
    let entry = containers(&pod)
        .into_iter()
        .find(|entry| entry.container.name == name)?;
    let main = sandbox
        .is_main(&name)
        .then(|| sandbox.node.world.running.add(&sandbox.node, &pod));
    if let Some(task) = main.as_ref().and_then(|container| container.task) {
        let work = sleep(Duration::from_secs(task.seconds.unsigned_abs()));
        terminate.run_until_cancelled(work).await?;
        return main?.complete().map(End::Code);
    }

    if name == PROXY_CONTAINER {
        // The future of a proxy would multiply the size of every container.
        Box::pin(sidecar::run(sandbox, terminate)).await;
    } else if let Role::Load(index) = sandbox.role {
        load::run(sandbox, index).map(drop).await;
    } else if main.is_some() {
        return run_main(sandbox, &entry.container, terminate).await;
    } else if entry.class == ContainerClass::Init
        || sandbox.is_batch() && entry.class != ContainerClass::Sidecar
    {
        let Spec { command, args, .. } = &entry.container;
        let arguments = command.iter().chain(args).flatten();
        let time = RUNTIME_LATENCY + sleep_time(arguments.map(String::as_str)).duration();
        terminate.run_until_cancelled(sleep(time)).await;
    } else {
        terminate.cancelled().await;
    }
    Some(End::Code(0))
}

async fn run_main(sandbox: Rc<Sandbox>, spec: &Spec, terminate: CancellationToken) -> Option<End> {
    let cgroup = Cgroup::new(limits(&sandbox, spec), sandbox.node.memory_used.clone());
    sandbox.cgroup.replace(Rc::downgrade(&cgroup));
    let _memory = cgroup.allocate(sandbox.model.memory.0);

    let program = async {
        match sandbox.is_batch() {
            true => terminate.run_until_cancelled(run_job(&sandbox)).await?,
            false => application::serve(sandbox.clone(), cgroup.clone(), terminate).await,
        }
        Some(End::Code(0))
    };
    cgroup
        .out_of_memory
        .run_until_cancelled(program)
        .await
        .unwrap_or_else(|| {
            // The agent can restart the container before it reports the exit.
            sandbox.report(SymptomKind::OomKilled(spec.name.clone()), "");
            Some(End::OutOfMemory)
        })
}

async fn run_job(sandbox: &Sandbox) {
    sleep(RUNTIME_LATENCY + sandbox.model.runtime.duration()).await;
    let world = &sandbox.node.world;
    let hang = || world.application_fault(FaultType::JobHang, &sandbox.workload);
    while hang().is_some() {
        sleep(Duration::from_secs(1)).await;
    }
}
